//! `sealblk volume resize`: a volume grows, also while its guest runs.

use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use support::PATIENCE;
use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::model::{BLOCK, Model};
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{IOERR, Request};
use support::served::Served;
use support::volume::Volume;
use support::workload::{Load, Manner};
use vhost::vhost_user::VhostUserFrontend;
use vhost::vhost_user::message::VhostUserProtocolFeatures;

const SIZE: u64 = 16 << 20;

support::under_every_engine!(volume_grows_under_load);

fn volume_grows_under_load(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let served = Served::start(&volume);
    let load = Load::start(served.socket(), Model::new(SIZE as usize / BLOCK), Manner::usual(3));
    for size in [17 << 20, 32 << 20, 32 << 20] {
        load.await_progress(300);
        succeed(&mut resize(served.socket(), size));
    }
    load.await_progress(300);
    load.finish();
    let mut guest = served.guest();
    assert_eq!(capacity(&mut guest), 32 << 20);
    guest.write((32 << 20) - 8192, &pattern(1, 8192));
    assert!(guest.read((32 << 20) - 8192, 8192) == pattern(1, 8192));
    drop(guest);
    served.terminate().assert_clean();
    assert!(Served::start(&volume).guest().read((32 << 20) - 8192, 8192) == pattern(1, 8192));
}

/// As QEMU does, which then tells the guest's driver.
#[test]
fn front_end_is_told_of_the_new_size() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let usual = Options::CLOUD_HYPERVISOR;
    let mut guest =
        served.guest_as(Options { protocol: usual.protocol | VhostUserProtocolFeatures::BACKEND_REQ, ..usual });
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    guest.frontend.set_backend_request_fd(&theirs).unwrap();
    drop(theirs);
    ours.set_read_timeout(Some(PATIENCE)).unwrap();
    guest.write(0, &pattern(1, 4096));
    // Its successor has the channel, too. QEMU does not read the size from that one.
    let served = served.replace(&volume, &[]);
    succeed(&mut resize(volume.directory(), 2 * SIZE));
    let mut message = [0; 12];
    ours.read_exact(&mut message).unwrap();
    let config_change = [2u32, 1, 0].map(u32::to_ne_bytes);
    assert_eq!(message, *config_change.as_flattened());
    assert_eq!(capacity(&mut guest), 2 * SIZE);
    guest.write(2 * SIZE - 4096, &pattern(2, 4096));
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn paused_guest_goes_on_after_its_volume_has_grown() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    guest.write(0, &pattern(1, 4096));
    let stopped_at = guest.stop_queue(0);
    succeed(&mut resize(served.socket(), 2 * SIZE));
    guest.start_queue(0, stopped_at);
    guest.enable(0, true);
    assert!(guest.read(0, 4096) == pattern(1, 4096));
    guest.write(2 * SIZE - 4096, &pattern(2, 4096));
    drop(guest);
    served.terminate().assert_clean();
}

/// The command does not find the process, which listens in the folder only while a guest runs.
#[test]
fn paused_guest_goes_on_after_its_folder_was_resized() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    guest.write(0, &pattern(1, 4096));
    succeed(Command::new(sealblk_program()).args(["volume", "snapshot"]).arg(served.socket()).arg("a"));
    guest.write(4096, &pattern(2, 4096));
    let stopped_at = guest.stop_queue(0);
    succeed(&mut resize(volume.directory(), 2 * SIZE));
    guest.start_queue(0, stopped_at);
    guest.enable(0, true);
    assert!(guest.read(0, 8192) == [pattern(1, 4096), pattern(2, 4096)].concat());
    drop(guest);
    served.terminate().assert_clean();
}

/// Cloud Hypervisor and Firecracker ask for the size once.
#[test]
fn next_machine_finds_size_that_its_server_was_not_told() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    for (options, size) in [(Options::CLOUD_HYPERVISOR, 2 * SIZE), (Options::FIRECRACKER, 3 * SIZE)] {
        // No virtual machine uses the volume, so this changes it by itself.
        succeed(&mut resize(volume.directory(), size));
        let guest = Guest::negotiate(served.socket(), options);
        assert_eq!(u64::from_le_bytes(*guest.config.first_chunk().unwrap()) * 512, size);
    }
    served.terminate().assert_clean();
}

#[test]
fn volume_that_is_not_served_grows_and_never_shrinks() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let output = succeed(&mut resize(volume.directory(), 2 * SIZE));
    assert!(String::from_utf8_lossy(&output.stdout).contains(" has 32 MiB (33554432 bytes) now"), "{output:?}");
    let served = Served::start(&volume);
    for place in [served.socket(), volume.directory()] {
        let error = fail(&mut resize(place, SIZE));
        assert!(error.contains("cannot become smaller"), "{error}");
    }
    let mut guest = served.guest();
    assert_eq!(capacity(&mut guest), 2 * SIZE);
    assert_eq!(guest.call(0, &Request::write(2 * SIZE, &[1; 512])).status, IOERR);
    drop(guest);
    served.terminate().assert_clean();
    assert!(fail(&mut resize(volume.directory(), SIZE)).contains("cannot become smaller"));
    assert!(fail(&mut resize(&volume.folder().join("none"), SIZE)).contains("none"));
}

#[test]
fn read_only_disk_does_not_grow() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start_with(&volume, &["--read-only"]);
    assert!(fail(&mut resize(served.socket(), 2 * SIZE)).contains("served read-only"));
    served.terminate().assert_clean();
}

fn resize(place: &Path, size: u64) -> Command {
    let mut command = Command::new(sealblk_program());
    command.args(["volume", "resize"]).arg(place).arg(size.to_string());
    command
}

/// As the front end reads it now.
fn capacity(guest: &mut Guest) -> u64 {
    let config = guest.read_config(0x100);
    u64::from_le_bytes(*config.first_chunk().unwrap()) * 512
}
