//! A full host disk: the guest's writes wait until there is space, and all other requests continue.

use std::fs;
use std::path::PathBuf;

use process::probe::{is_at_rest, waits_of_thread};
use support::configuration::Configuration;
use support::dirty_log::DirtyLog;
use support::guest::{Guest, Options};
use support::loopback::{LoopDevice, Mount, SmallMemory, fill};
use support::pattern::pattern;
use support::request::{IOERR, Layout, OK, Pending, Request, UNTOUCHED, WRITE_ZEROES};
use support::ring::Used;
use support::served::Served;
use support::volume::Volume;
use support::wait_until;
use tempfile::TempDir;

const SIZE: u64 = 64 << 20;
/// More than any file system keeps for itself.
const BYTES: usize = 1 << 20;
const PLACE: u64 = 8 << 20;
const FULL: &str = "the disk is full (No space left on device";
const ROOM: &str = "there is room again";
const TWO_QUEUES: Options = Options::CLOUD_HYPERVISOR.queues(2);

support::under_every_engine!(full_disk_delays_only_writes);

/// A volume on a small disk in memory.
struct Fixture {
    // The volume is removed before the disk that it is on.
    volume: Volume,
    disk: SmallMemory,
    _folder: TempDir,
}

impl Fixture {
    fn new(configuration: Configuration) -> Fixture {
        let folder = TempDir::new().expect("a directory");
        let disk = SmallMemory::mount(folder.path().to_owned(), 4 << 20);
        Fixture { volume: Volume::create_in(&disk.path, configuration, SIZE), disk, _folder: folder }
    }

    /// A guest that has written something, and whose next write finds no room.
    fn full(&self, arguments: &[&str], options: Options) -> (Served, Guest, PathBuf) {
        let served = Served::start_with(&self.volume, arguments);
        let mut guest = served.guest_as(options);
        guest.write(0, &pattern(1, BYTES));
        (served, guest, fill(&self.disk.path))
    }
}

/// A write that waits for room.
fn waiting(served: &mut Served, guest: &mut Guest) -> Pending {
    let data = pattern(2, BYTES);
    let write = Request::write(PLACE, &data);
    let waiting = guest.submit(0, &write, &Layout::usual(&write));
    guest.kick(0);
    served.wait_for("a line about the full disk", |served| served.stderr().contains(FULL));
    waiting
}

fn assert_untouched(guest: &Guest, pending: &Pending) {
    let nothing = Used { head: 0, length: 0 };
    assert_eq!(guest.reply(pending, nothing).status, UNTOUCHED, "it was given back");
}

fn full_disk_delays_only_writes(configuration: Configuration) {
    let fixture = Fixture::new(configuration);
    let (mut served, mut guest, filling) = fixture.full(&[], TWO_QUEUES);
    let write = waiting(&mut served, &mut guest);
    for round in 0..2 {
        for queue in 0..2 {
            assert!(guest.done(queue, &Request::read(0, BYTES)) == pattern(1, BYTES), "round {round}");
            guest.done(queue, &Request::flush());
            // An overwrite needs no new space.
            guest.done(queue, &Request::write(4096, &pattern(1, BYTES)[4096..8192]));
        }
        wait_until("a queue that sleeps", || is_at_rest(served.pid()));
        let waits = waits_of_thread(served.pid(), "queue-0");
        wait_until("another attempt of the write", || waits_of_thread(served.pid(), "queue-0") > waits);
    }
    assert_untouched(&guest, &write);

    fs::remove_file(filling).expect("making room");
    assert_eq!(guest.finish(&write).status, OK);
    assert!(guest.read(PLACE, BYTES) == pattern(2, BYTES));
    drop(guest);
    let exit = served.terminate();
    exit.assert_clean();
    for line in [FULL, ROOM] {
        assert_eq!(exit.stderr.matches(line).count(), 1, "{line}: {}", exit.stderr);
    }
    let folder = fixture.volume.directory().display().to_string();
    assert!(exit.stderr.contains(&format!("{folder}/data: the disk")), "{}", exit.stderr);
    fixture.volume.assert_holds(PLACE, &pattern(2, BYTES));
}

/// QEMU stops queues when a machine pauses, is saved or moves, and the whole machine waits for the answer. Nothing may be in flight
/// then, as the guest may go on elsewhere, with other memory for requests in flight or none.
fn stopped_queue_keeps_waiting_write(options: Options, go_on: impl FnOnce(&Served, &mut Guest, u16)) {
    let fixture = Fixture::new(Configuration::USUAL);
    let other = Served::start(&fixture.volume);
    let (mut served, mut guest, filling) = fixture.full(&[], options);
    let write = waiting(&mut served, &mut guest);
    // It has its place in the ring after that of the write, and is done already.
    assert!(guest.done(0, &Request::read(0, BYTES)) == pattern(1, BYTES));
    let base = guest.stop_queue(0);
    assert_eq!(base, guest.rings[0].used_index(&guest.memory), "a request is in flight");
    assert_untouched(&guest, &write);
    fs::remove_file(filling).expect("making room");
    go_on(&other, &mut guest, base);
    assert_eq!(guest.finish(&write).status, OK);
    assert!(guest.read(PLACE, BYTES) == pattern(2, BYTES));
    let ring = &guest.rings[0];
    assert_eq!(ring.used_index(&guest.memory), ring.available_index(), "a request was done twice");
    drop(guest);
    served.terminate().assert_clean();
    other.terminate().assert_clean();
}

#[test]
fn paused_machine_keeps_write_that_waits_for_space() {
    for options in [TWO_QUEUES, Options::FIRECRACKER] {
        stopped_queue_keeps_waiting_write(options, |_, guest, base| {
            guest.share_memory();
            guest.start_queue(0, base);
        });
    }
}

#[test]
fn saved_machine_keeps_write_that_waits_for_space() {
    for options in [TWO_QUEUES, Options::FIRECRACKER] {
        stopped_queue_keeps_waiting_write(options, |other, guest, _| guest.migrate(other.socket()));
    }
}

#[test]
fn migrated_machine_keeps_write_that_waits_for_space() {
    let fixture = Fixture::new(Configuration::USUAL);
    let (mut served, mut guest, _filling) = fixture.full(&[], TWO_QUEUES);
    let write = waiting(&mut served, &mut guest);
    guest.start_log(&DirtyLog::over(&guest));
    assert_eq!(guest.stop_queue(0), guest.rings[0].used_index(&guest.memory), "a request is in flight");
    assert_untouched(&guest, &write);
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn next_server_resumes_write_that_waits_for_space() {
    let fixture = Fixture::new(Configuration::USUAL);
    let (mut served, mut guest, filling) = fixture.full(&[], TWO_QUEUES);
    let write = waiting(&mut served, &mut guest);
    served.terminate().assert_clean();
    assert_untouched(&guest, &write);
    let served = Served::start(&fixture.volume);
    guest.reconnect(served.socket());
    fs::remove_file(filling).expect("making room");
    assert_eq!(guest.finish(&write).status, OK);
    assert!(guest.read(PLACE, BYTES) == pattern(2, BYTES));
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn replaced_server_leaves_write_that_waits_for_space() {
    for options in [TWO_QUEUES, Options::FIRECRACKER] {
        let fixture = Fixture::new(Configuration::USUAL);
        let (mut served, mut guest, filling) = fixture.full(&[], options);
        let write = waiting(&mut served, &mut guest);
        for _ in 0..2 {
            served = served.replace(&fixture.volume, &[]);
            assert!(guest.done(0, &Request::read(0, BYTES)) == pattern(1, BYTES));
            assert_untouched(&guest, &write);
        }
        fs::remove_file(filling).expect("making room");
        assert_eq!(guest.finish(&write).status, OK);
        assert!(guest.read(PLACE, BYTES) == pattern(2, BYTES));
        drop(guest);
        served.terminate().assert_clean();
    }
}

#[test]
fn full_disk_fails_writes_with_on_full_error() {
    let fixture = Fixture::new(Configuration::USUAL);
    let (served, mut guest, filling) = fixture.full(&["--on-full", "error"], TWO_QUEUES);
    assert_eq!(guest.call(0, &Request::write(PLACE, &pattern(2, BYTES))).status, IOERR);
    fs::remove_file(filling).expect("making room");
    guest.write(PLACE, &pattern(2, BYTES));
    guest.flush();
    drop(guest);
    served.terminate().assert_clean();
}

/// With direct I/O. The zeroed blocks free the space that the write waits for.
#[test]
fn freed_space_resumes_waiting_write() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let mount = Mount::ext4(LoopDevice::attach(folder.path(), 16 << 20, 512), folder.path());
    let volume = Volume::create_in(&mount.path, Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest_as(TWO_QUEUES);
    guest.write(0, &pattern(1, 2 * BYTES));
    guest.write(PLACE, &pattern(3, BYTES / 2));
    let _filling = fill(&mount.path);
    let write = waiting(&mut served, &mut guest);
    assert_eq!(guest.ranges(WRITE_ZEROES, &[(0, 2 * BYTES as u32 / 512, 0)]), OK);
    assert_eq!(guest.finish(&write).status, OK);
    guest.flush();
    assert!(guest.read(PLACE, BYTES) == pattern(2, BYTES));
    drop(guest);
    served.terminate().assert_clean();
}
