//! A guest outlives the only drive of its disk. It goes on unless it has lost writes without knowing.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};

use block_io::cache_seal;
use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::loopback::{LoopDevice, Mount};
use support::pattern::pattern;
use support::request::{FLUSH, IOERR, Request};
use support::served::Served;
use support::volume::Volume;
use tempfile::TempDir;

const BYTES: usize = 64 << 10;

/// A volume on its own drive, whose guest has one flushed write and one unflushed write after it.
struct Disk {
    guest: Guest,
    served: Served,
    volume: Volume,
    mount: Mount,
    _folder: TempDir,
}

impl Disk {
    fn new() -> Disk {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let device = LoopDevice::attach(folder.path(), 128 << 20, 512);
        let mount = Mount::ext4(device, folder.path());
        let volume = Volume::create_in(&mount.path, Configuration::USUAL, 4 << 20);
        rustix::fs::syncfs(File::open(&mount.path).unwrap()).unwrap();
        let served = Served::start(&volume);
        let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR);
        guest.write(0, &pattern(1, BYTES));
        guest.flush();
        guest.write(BYTES as u64, &pattern(2, BYTES));
        Disk { guest, served, volume, mount, _folder: folder }
    }

    fn bring_drive_back(&mut self) {
        self.served.kill();
        self.mount.mount_anew();
        self.served = Served::start(&self.volume);
    }

    fn assert_goes_on(&mut self) {
        self.guest.reconnect(self.served.socket());
        assert!(self.guest.read(0, BYTES) == pattern(1, BYTES));
    }

    fn assert_refused(&mut self, arrive: fn(&mut Guest, &std::path::Path)) {
        let arrival = catch_unwind(AssertUnwindSafe(|| arrive(&mut self.guest, self.served.socket())));
        assert!(arrival.is_err(), "the guest goes on");
        let reason = "unflushed writes of this virtual machine may be lost";
        self.served.wait_for("the reason", |served| served.stderr().contains(reason));
    }
}

#[test]
fn guest_with_unflushed_writes_is_refused_even_after_a_reader() {
    let mut disk = Disk::new();
    disk.mount.fail();
    disk.bring_drive_back();
    assert!(disk.served.guest().read(0, BYTES) == pattern(1, BYTES));
    disk.served.kill();
    disk.served = Served::start(&disk.volume);
    disk.assert_refused(Guest::reconnect);
}

#[test]
fn guest_that_was_saved_after_the_failure_is_refused() {
    let mut disk = Disk::new();
    disk.mount.fail();
    disk.guest.stop_queue(0);
    disk.bring_drive_back();
    disk.assert_refused(Guest::migrate);
}

#[test]
fn guest_that_has_flushed_goes_on() {
    let mut disk = Disk::new();
    disk.guest.flush();
    disk.mount.fail();
    disk.bring_drive_back();
    disk.assert_goes_on();
}

#[test]
fn guest_whose_writes_a_new_process_has_flushed_goes_on() {
    let mut disk = Disk::new();
    disk.served = disk.served.replace(&disk.volume, &[]);
    disk.guest.read(0, BYTES);
    disk.mount.fail();
    disk.bring_drive_back();
    disk.assert_goes_on();
    assert!(disk.guest.read(BYTES as u64, BYTES) == pattern(2, BYTES));
}

#[test]
fn guest_that_has_seen_its_flush_fail_goes_on() {
    let mut disk = Disk::new();
    disk.mount.fail();
    assert_eq!(disk.guest.call(0, &Request::bare(FLUSH, 0)).status, IOERR);
    disk.bring_drive_back();
    disk.assert_goes_on();
}

#[test]
fn guest_goes_on_after_a_kill_although_linux_has_dropped_the_seal() {
    let mut disk = Disk::new();
    disk.served.kill();
    cache_seal::clear(&File::open(disk.volume.directory()).unwrap()).unwrap();
    disk.served = Served::start(&disk.volume);
    disk.assert_goes_on();
}
