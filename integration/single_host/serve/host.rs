//! The host's file systems: direct I/O in units of 4096 bytes under a guest of 512, and memory
//! file systems that know no direct I/O.

use std::fs::{self, OpenOptions};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::thread;

use process::probe;
use rustix::event::{PollFd, PollFlags, Timespec};
use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::loopback::{Frozen, LoopDevice, Mount};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{DISCARD, Layout, OK, Request, WRITE_ZEROES};
use support::served::Served;
use support::volume::Volume;
use support::wait_until;
use tempfile::TempDir;
use vhost::vhost_user::VhostUserFrontend;

const SIZE: u64 = 16 << 20;

support::under_every_pair!(volume_on_disk_with_4096_byte_sectors, volume_on_tmpfs);
support::under_every_engine!(server_hangs_up_after_last_completion);

fn volume_on_disk_with_4096_byte_sectors(configuration: Configuration) {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let device = LoopDevice::attach(folder.path(), 128 << 20, 4096);
    let mount = Mount::ext4(device, folder.path());
    exercise(configuration, &mount.path);
}

fn volume_on_tmpfs(configuration: Configuration) {
    exercise(configuration, Path::new("/dev/shm"));
}

/// A front end that saw the connection end earlier would record the rings' positions while they still change.
fn server_hangs_up_after_last_completion(configuration: Configuration) {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let mount = Mount::ext4(LoopDevice::attach(folder.path(), 128 << 20, 512), folder.path());
    let volume = Volume::create_in(&mount.path, configuration, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    let data = pattern(3, 4096);
    let frozen = Frozen::freeze(&mount.path);
    let request = |slot: u64| Request::write(slot * 4096, &data);
    let writes: Vec<_> = (0..8).map(|slot| guest.submit(0, &request(slot), &Layout::usual(&request(slot)))).collect();
    guest.kick(0);
    wait_until("a write on its way to the disk", || probe::waits_for_thaw(served.pid()));
    served.signal(libc::SIGTERM);
    wait_until("a server that has handled the signal", || probe::is_at_rest(served.pid()));
    assert!(!is_hung_up(&guest), "its writes are still with the disk");
    drop(frozen);
    wait_until("the server hangs up", || is_hung_up(&guest));
    let given_back = guest.rings[0].used_index(&guest.memory);
    assert!(given_back > 0, "none was given back");
    served.wait().assert_clean();
    assert_eq!(guest.rings[0].used_index(&guest.memory), given_back, "more were given back later");
    for pending in &writes[..given_back.into()] {
        assert_eq!(guest.finish(pending).status, OK);
    }
    drop(volume);
}

pub fn is_hung_up(guest: &Guest) -> bool {
    // SAFETY: the descriptor is open for as long as the guest is there.
    let socket = unsafe { BorrowedFd::borrow_raw(guest.frontend.as_raw_fd()) };
    let mut polled = [PollFd::new(&socket, PollFlags::RDHUP)];
    rustix::event::poll(&mut polled, Some(&Timespec::default())).expect("the state of the socket") > 0
}

#[test]
fn block_device_is_opened_exclusively() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let device = LoopDevice::attach(folder.path(), SIZE, 512);
    let volume = Volume::create(Configuration::USUAL, SIZE);
    fs::remove_file(volume.data_path()).expect("removing the file");
    symlink(&device.path, volume.data_path()).expect("a link to the device");
    // The kernel holds a device like this for a killed process until the disk has finished its requests.
    let claim = || OpenOptions::new().write(true).custom_flags(libc::O_EXCL).open(&device.path);
    let claimed = claim().expect("the device");
    let served = Served::start(&volume);
    let mut guest = thread::scope(|scope| {
        let connecting = scope.spawn(|| served.guest());
        wait_until("an attempt to open the device", || probe::is_between_attempts(served.pid()));
        assert!(!connecting.is_finished(), "it was written to by two");
        drop(claimed);
        connecting.join().expect("the guest")
    });
    guest.done(0, &Request::write(0, &pattern(1, 4096)));
    assert!(claim().is_err(), "it can be mounted meanwhile");
    drop(guest);

    let mut claimed = None;
    wait_until("the device is free when no guest uses it", || {
        claimed = claim().ok();
        claimed.is_some()
    });
    let mut guest = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    guest.set_up();
    assert!(guest.frontend.set_vring_enable(0, true).is_err(), "it was written to by two");
    drop(guest);
    let reason = served.terminate().stderr;
    assert!(reason.contains("resource busy") && reason.contains("lsblk"), "{reason}");

    let image = folder.path().join("image");
    fs::write(&image, pattern(2, 4096)).expect("an image");
    let before = fs::read(&device.path).expect("reading the device");
    let mut import = Command::new(sealblk_program());
    import.args(["volume", "import"]).arg(volume.directory()).arg(&image).args(volume.key_arguments());
    let output = import.output().expect("running sealblk");
    let reason = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && reason.contains("resource busy"), "{reason}");
    assert!(fs::read(&device.path).expect("reading the device") == before, "it was written to");
    drop(claimed);
    assert!(import.status().expect("running sealblk").success());
}

/// Single sectors, and runs of them that begin and end anywhere in a block of the host's.
fn exercise(configuration: Configuration, parent: &Path) {
    let volume = Volume::create_in(parent, configuration, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    let block = configuration.sector_size as usize;
    let mut model = vec![0; 1 << 20];
    for first in 0..9 {
        for count in [1, 2, 7, 8, 9, 17] {
            let data = pattern((first * 100 + count) as u64, count * block);
            let start = (first + 3 * count) * block;
            guest.done(0, &Request::write(start as u64, &data));
            model[start..start + data.len()].copy_from_slice(&data);
            let read = guest.done(0, &Request::read(start as u64, data.len()));
            assert!(read == data, "{count} sectors at sector {first}");
        }
    }
    for (kind, first) in [(DISCARD, 5), (WRITE_ZEROES, 23)] {
        let per_block = block as u64 / 512;
        let segment = (first * per_block, 9 * per_block as u32, 0);
        assert_eq!(guest.ranges(kind, &[segment]), OK);
        let start = first as usize * block;
        model[start..start + 9 * block].fill(0);
    }
    guest.flush();
    assert!(guest.read(0, model.len()) == model);
    drop(guest);
    served.terminate().assert_clean();
    volume.assert_holds(0, &model);
}
