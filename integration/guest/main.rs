//! Real guests on a sealblk disk: Linux under QEMU writes, checks, reboots, loses its power,
//! discards, and boots from the disk itself.
//!
//! The guest's side of each test is a shell script beside this file. `vm-images/` builds the kernel and the programs
//! that the guests run.

mod block_device;
mod crashes;
mod firmware;
mod host;
mod migration;
mod rot;

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use openssl::hash::{MessageDigest, hash};
use support::backend::{Backend, Disk, Engine};
use support::images::Images;
use support::loopback::{Frozen, LoopDevice, Mount};
use support::machine::{Machine, RunningMachine, Start};
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::wait_until;

const MIB: u64 = 1 << 20;
const SERIAL: &str = "guest-disk-0001";

// Every pair of queue count, sector size and engine occurs in one of the two.

#[test]
fn disk_with_512_byte_sectors_keeps_what_its_guests_write() {
    a_disk_keeps_what_its_guests_write(512, [(1, Engine::IoUring), (4, Engine::Threads)]);
}

#[test]
fn disk_with_4096_byte_sectors_keeps_what_its_guests_write() {
    a_disk_keeps_what_its_guests_write(4096, [(4, Engine::IoUring), (1, Engine::Threads)]);
}

/// A guest fills the disk, reboots, and checks everything. After a power failure another machine, with as many queues as
/// the second pair says and a back end with its engine, checks it again, and then frees all space.
fn a_disk_keeps_what_its_guests_write(sector_size: u32, [first, second]: [(u16, Engine); 2]) {
    let disk = Disk::create(768, sector_size);
    let start = |engine| Backend::start(&disk, engine, &["--serial", SERIAL]);
    let boot = |backend: &Backend, queues| {
        Machine { disk: &backend.socket(), queues, start: Start::Kernel, job: include_str!("disk.sh") }.boot()
    };

    let (queues, engine) = first;
    let backend = start(engine);
    let mut guest = boot(&backend, queues);
    guest.booted();
    guest.answer_to("stage", "fill");
    let written = fill(&mut guest, queues, sector_size);
    guest.answer_to("stage", "restart");

    guest.booted();
    guest.answer_to("stage", "verify");
    verify(&mut guest, &written);
    guest.answer_to("stage", "fall");
    guest.all_ok(&["ext4-mount", "xfs-mount"]);
    guest.asked("fall");
    guest.kill();
    backend.stop();

    let (queues, engine) = second;
    let backend = start(engine);
    let mut guest = boot(&backend, queues);
    guest.booted();
    guest.answer_to("stage", "verify");
    verify(&mut guest, &written);
    guest.answer_to("stage", "give_back");
    give_back(&mut guest, &disk);
    guest.answer_to("stage", "end");
    guest.done();
    backend.stop();
}

/// Checksums of the file systems that a guest made.
struct Written {
    ext4_digest: String,
    xfs_digest: String,
}

fn fill(guest: &mut RunningMachine, queues: u16, sector_size: u32) -> Written {
    assert_eq!(guest.ok("serial"), SERIAL);
    assert_eq!(guest.ok("sector"), sector_size.to_string());
    assert_eq!(guest.ok("queues"), queues.to_string());
    assert_eq!(guest.ok("processors"), queues.to_string());
    assert_eq!(guest.ok("read-only"), "0");

    assert_eq!(guest.ok("cache"), "write back");
    assert_eq!(guest.ok("cache-through"), "write through, write through");
    guest.ok("fio-through");
    assert_eq!(guest.ok("cache-back"), "write back, write back");

    guest.all_ok(&["partitions", "fio-4k", "fio-mixed"]);
    guest.all_ok(&["ext4-make", "ext4-mount", "ext4-copy", "ext4-compare", "ext4-random"]);
    let ext4_digest = guest.ok("ext4-digest");
    guest.all_ok(&["ext4-unmount", "ext4-fsck"]);
    guest.all_ok(&["xfs-make", "xfs-mount", "xfs-copy", "xfs-compare", "xfs-random"]);
    let xfs_digest = guest.ok("xfs-digest");
    guest.all_ok(&["xfs-unmount", "xfs-fsck"]);
    Written { ext4_digest, xfs_digest }
}

fn verify(guest: &mut RunningMachine, written: &Written) {
    guest.ok("ext4-mount");
    assert_eq!(guest.ok("ext4-digest"), written.ext4_digest);
    guest.all_ok(&["ext4-unmount", "ext4-fsck", "xfs-mount"]);
    assert_eq!(guest.ok("xfs-digest"), written.xfs_digest);
    guest.all_ok(&["xfs-unmount", "xfs-fsck"]);
}

/// Every way to free space must reduce the space that the host counts.
fn give_back(guest: &mut RunningMachine, disk: &Disk) {
    let allocated_at = |guest: &mut RunningMachine, question: &str| {
        guest.asked(question);
        let allocated = disk.allocated_bytes();
        guest.answer("go on");
        allocated
    };

    for kind in ["ext4", "xfs"] {
        guest.ok(&format!("{kind}-mount"));
        let full = allocated_at(guest, &format!("{kind}-full"));
        guest.ok(&format!("{kind}-trim"));
        let trimmed = allocated_at(guest, &format!("{kind}-trimmed"));
        guest.all_ok(&[&format!("{kind}-unmount"), &format!("{kind}-fsck")]);
        // The files are the guest's libraries and drivers, and 8 MiB of random bytes.
        assert!(trimmed + 12 * MIB < full, "fstrim on {kind}: {full} bytes allocated before, {trimmed} after");
    }

    guest.ok("random");
    let full = allocated_at(guest, "random-full");
    guest.ok("zero");
    let zeroed = allocated_at(guest, "random-zeroed");
    assert!(zeroed + 7 * MIB < full, "8 MiB of WRITE_ZEROES: {full} bytes allocated before, {zeroed} after");
    guest.all_ok(&["zero-reads", "discard"]);
    let discarded = allocated_at(guest, "random-discarded");
    assert!(discarded + 7 * MIB < zeroed, "8 MiB of DISCARD: {zeroed} bytes allocated before, {discarded} after");
    guest.all_ok(&["discard-reads", "all"]);
    let empty = allocated_at(guest, "all-discarded");
    assert!(empty < MIB, "{empty} bytes allocated on an empty disk");
}

#[test]
fn read_only_disk_refuses_writes() {
    let image = fs::read(Images::get().boot_disk()).expect("the boot disk");
    let disk = Disk::create(image.len() as u64 / MIB, 512);
    disk.import(&Images::get().boot_disk());
    let backend = Backend::start(&disk, Engine::Threads, &["--read-only"]);
    let mut guest =
        Machine { disk: &backend.socket(), queues: 1, start: Start::Kernel, job: include_str!("read_only.sh") }.boot();
    guest.booted();
    assert_eq!(guest.ok("read-only"), "1");
    assert_eq!(guest.ok("digest"), md5(&image));
    guest.ok("write-refused");
    guest.done();
    backend.stop();
}

mod tier_host {
    use super::*;

    #[test]
    fn guest_survives_killed_back_end() {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mount = Mount::ext4(LoopDevice::attach(folder.path(), 256 << 20, 512), folder.path());
        let place = mount.path.clone();
        let disk = Disk::create_in(&place, 128, 512);
        let mut backend = Backend::start(&disk, Engine::IoUring, &[] as &[&str]);
        let socket = backend.socket();
        let machine = Machine { disk: &socket, queues: 2, start: Start::Kernel, job: include_str!("killed.sh") };
        let mut guest = machine.boot();
        guest.booted();
        guest.asked("begun");
        let (over, is_over) = channel();
        let kills = Arc::new(AtomicU32::new(0));
        let counted = kills.clone();
        let killer = thread::spawn(move || {
            while is_over.recv_timeout(Duration::from_millis(2500)) == Err(RecvTimeoutError::Timeout) {
                // Meanwhile reads end, and writes that came before them do not.
                let frozen = Frozen::freeze(&place);
                thread::sleep(Duration::from_millis(500));
                backend.kill();
                drop(frozen);
                backend.start_again();
                counted.fetch_add(1, Ordering::Relaxed);
            }
            backend
        });
        guest.answer("go on");
        guest.asked("killed");
        while kills.load(Ordering::Relaxed) < 4 {
            guest.answer("go on");
            guest.asked("killed");
        }
        guest.answer("enough");
        guest.ok("fio");
        over.send(()).unwrap();
        let backend = killer.join().unwrap();
        guest.ok("fio-again");
        guest.done();
        backend.stop();
        drop(disk);
        drop(mount);
    }
}

mod tier_system {
    use super::*;

    /// Its kernel sees the new size without a reboot, also after a pause in which the back end has restarted.
    #[test]
    fn disk_grows_while_guest_runs() {
        let disk = Disk::create(64, 512);
        let mut backend = Backend::start(&disk, Engine::IoUring, &[""; 0]);
        let socket = backend.socket();
        let machine = Machine { disk: &socket, queues: 2, start: Start::Kernel, job: include_str!("resize.sh") };
        let mut guest = machine.boot();
        guest.booted();
        let resize = |mib: u64| {
            succeed(Command::new(sealblk_program()).args(["volume", "resize"]).arg(&socket).arg(format!("{mib}M")))
        };
        let assert_uses = |guest: &mut RunningMachine, mib: u64| {
            guest.answer_to("sectors", &(mib * MIB / 512).to_string());
            guest.ok("grown");
        };
        assert_uses(&mut guest, 64);
        resize(96);
        assert_uses(&mut guest, 96);

        guest.monitor().execute("stop", serde_json::json!({})).unwrap();
        let shows_machine = || {
            let status = Command::new(sealblk_program()).args(["volume", "status"]).arg(&socket).output().unwrap();
            String::from_utf8_lossy(&status.stdout).contains("qemu-system")
        };
        backend.restart();
        wait_until("the paused machine in the status", shows_machine);
        resize(128);
        backend.restart();
        wait_until("the paused machine in the status", shows_machine);
        guest.monitor().execute("cont", serde_json::json!({})).unwrap();
        assert!(shows_machine(), "the disk looks unused until QEMU has connected again");
        assert_uses(&mut guest, 128);
        resize(1 << 20);
        assert_uses(&mut guest, 1 << 20);
        guest.answer_to("sectors", "end");
        guest.done();
        backend.stop();
    }
}

/// As `md5sum` prints it. It finds damage as well as others, in half the time under emulation.
fn md5(bytes: &[u8]) -> String {
    let digest = hash(MessageDigest::md5(), bytes).expect("a digest");
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
