//! The way out of a full disk, for a disk in one folder: discards and deleted snapshots, on file systems without a free block.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use rustix::fs::FallocateFlags;
use support::configuration::Configuration;
use support::loopback::{LoopDevice, Mount, run};
use support::model::BLOCK;
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{DISCARD, Layout, OK, Request};
use support::served::Served;
use support::snapshots::await_merged;
use support::volume::{Volume, is_zero};
use tempfile::TempDir;

use super::MIB;

const SIZE: u64 = 16 << 20;

/// Does `volume SUBCOMMAND PLACE ARGUMENTS`.
fn volume_command(subcommand: &str, place: &Path, arguments: &[&str]) {
    succeed(Command::new(sealblk_program()).args(["volume", subcommand]).arg(place).args(arguments));
}

fn write_all(volume: &Volume, seed: u64) {
    let served = Served::start(volume);
    served.guest().write(0, &pattern(seed, 4 * MIB));
    served.terminate().assert_clean();
}

fn reflink(volume: &Volume) {
    run(Command::new("cp")
        .args(["-a", "--reflink=always"])
        .arg(volume.directory())
        .arg(volume.folder().join("backup")));
}

/// Another program, which takes every block that becomes free.
struct Hog(File);

impl Hog {
    /// Makes its file now: a full XFS makes none.
    fn on(disk: &Mount) -> Hog {
        Hog(File::create(disk.path.join("hog")).unwrap())
    }

    fn take_all(&self) {
        rustix::fs::syncfs(&self.0).unwrap();
        for bytes in [16 << 20, 1 << 20, 64 << 10, 4 << 10] {
            let end = || self.0.metadata().unwrap().len();
            while rustix::fs::fallocate(&self.0, FallocateFlags::empty(), end(), bytes).is_ok() {}
        }
    }
}

/// Takes several snapshots, and deletes each of them on a disk that is full again.
fn delete_snapshots_on_a_full_disk(disk: &Mount, before_it_fills: fn(&Volume)) {
    let hog = Hog::on(disk);
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
    let names = ["a", "b", "c", "d", "e", "f"];
    write_all(&volume, 1);
    names.iter().for_each(|name| volume_command("snapshot", volume.directory(), &[name]));
    before_it_fills(&volume);
    write_all(&volume, 2);
    for name in names {
        hog.take_all();
        volume_command("delete-snapshot", volume.directory(), &[name]);
    }
    hog.take_all();
    let served = Served::start(&volume);
    let mut guest = served.guest();
    await_merged(volume.directory());
    assert!(guest.read(0, 4 * MIB) == pattern(2, 4 * MIB));
}

#[test]
fn snapshots_are_deleted_on_a_full_ext4() {
    let folder = TempDir::new().unwrap();
    let disk = Mount::ext4(LoopDevice::attach(folder.path(), 64 << 20, 512), folder.path());
    delete_snapshots_on_a_full_disk(&disk, |_| ());
}

#[test]
fn snapshots_are_deleted_on_a_full_xfs_after_a_reflink() {
    let folder = TempDir::new().unwrap();
    let disk = Mount::xfs(LoopDevice::attach(folder.path(), 320 << 20, 512), folder.path(), 4096);
    delete_snapshots_on_a_full_disk(&disk, reflink);
}

#[test]
fn snapshots_are_deleted_on_a_full_xfs_with_large_blocks() {
    let folder = TempDir::new().unwrap();
    let disk = Mount::xfs(LoopDevice::attach(folder.path(), 400 << 20, 512), folder.path(), 65536);
    delete_snapshots_on_a_full_disk(&disk, |_| ());
}

/// Every piece of the merge has blocks that are new, and so needs room.
#[test]
fn merge_frees_the_space_of_a_snapshot_without_any_reserve() {
    let folder = TempDir::new().unwrap();
    let disk = Mount::ext4(LoopDevice::attach(folder.path(), 64 << 20, 512), folder.path());
    let hog = Hog::on(&disk);
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    (0..16).for_each(|piece| guest.write((piece << 18) + (128 << 10), &pattern(1, 128 << 10)));
    volume_command("snapshot", served.socket(), &["a"]);
    guest.write(0, &pattern(2, 4 * MIB));
    fs::remove_file(volume.directory().join("layers/reserve")).unwrap();
    hog.take_all();
    volume_command("delete-snapshot", served.socket(), &["a"]);
    await_merged(volume.directory());
    assert!(guest.read(0, 4 * MIB) == pattern(2, 4 * MIB));
}

#[test]
fn discard_over_a_snapshot_makes_room_on_a_full_ext4() {
    let folder = TempDir::new().unwrap();
    let disk = Mount::ext4(LoopDevice::attach(folder.path(), 96 << 20, 512), folder.path());
    let hog = Hog::on(&disk);
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, 32 << 30);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    guest.write(0, &pattern(1, MIB));
    volume_command("snapshot", served.socket(), &["a"]);
    guest.write(31 << 30, &pattern(2, 4 * MIB));
    guest.flush();
    hog.take_all();

    // The marks for these take more than the reserve has, and only the last discard frees anything.
    assert_eq!(guest.ranges(DISCARD, &[(1, 2, 0)]), OK);
    for gib in 0..32 {
        assert_eq!(guest.ranges(DISCARD, &[(gib << 21, 1 << 21, 0)]), OK);
    }
    guest.write(0, &pattern(3, 2 * MIB));
    assert!(is_zero(&guest.read(31 << 30, MIB)));
}

/// XFS allows direct I/O in units of sectors only for files that were never reflinked.
#[test]
fn unaligned_memory_is_read_into_after_a_reflink_and_a_snapshot() {
    let folder = TempDir::new().unwrap();
    let disk = Mount::xfs(LoopDevice::attach(folder.path(), 320 << 20, 512), folder.path(), 4096);
    for is_data_reflinked in [true, false] {
        let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
        if is_data_reflinked {
            write_all(&volume, 1);
        } else {
            volume_command("snapshot", volume.directory(), &["before"]);
            write_all(&volume, 1);
        }
        reflink(&volume);
        volume_command("snapshot", volume.directory(), &["after"]);
        let served = Served::start(&volume);
        let mut guest = served.guest();
        guest.write(0, &pattern(2, BLOCK));
        let wanted = [&pattern(2, BLOCK), &pattern(1, 4 * MIB)[BLOCK..2 * BLOCK]].concat();
        // The first read makes the map, by which the second goes straight to the files.
        for skew in [0, 8, 8] {
            let read = Request::read(0, 2 * BLOCK);
            let reply = guest.call_in(0, &read, &Layout { skew, ..Layout::usual(&read) });
            assert!(reply.status == OK && reply.data == wanted, "status {} with a skew of {skew}", reply.status);
        }
    }
}
