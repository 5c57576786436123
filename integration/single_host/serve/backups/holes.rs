//! A backup does not read what the guest has discarded or zeroed.

use std::fs;

use support::configuration::Configuration;
use support::pattern::pattern;
use support::request::{OK, WRITE_ZEROES};
use support::served::Served;

use super::{CREATE, Disk, MIB, SIZE};

/// Makes a full backup, checks that it restores, and returns how many MiB it has read.
fn read_mib_of_full_backup(disk: &Disk) -> usize {
    let report = &disk.json(&format!("{CREATE} --full"))[0];
    disk.assert_restores("volume", &disk.content);
    report["read_bytes"].as_u64().unwrap() as usize / MIB
}

#[test]
fn trim_of_a_thin_disk_is_not_read() {
    let disk = Disk::with_data();
    disk.run("volume resize volume 4G --key file:key");
    let served = Served::start(&disk.volume);
    let mut guest = served.guest();
    disk.back_up();
    for start in (4 * MIB..1 << 30).step_by(64 * MIB) {
        assert_eq!(guest.ranges(WRITE_ZEROES, &[(start as u64 / 512, 64 * MIB as u32 / 512, 1)]), OK);
    }
    let trimmed = disk.back_up();
    assert_eq!((trimmed.read_bytes, trimmed.added_blocks), (0, 0));
    disk.run("backup prune TARGET --keep-last 1");
    assert_eq!(disk.pieces().len(), 1 + 2, "a pack and two maps");
}

#[test]
fn full_backup_does_not_read_discarded_data_that_a_snapshot_keeps() {
    for sector_size in [512, 4096] {
        let mut disk = Disk::new(Configuration { sector_size, ..Configuration::USUAL });
        disk.import(&pattern(1, 9 * MIB));
        disk.run("volume snapshot volume monday");
        let served = Served::start(&disk.volume);
        let mut guest = served.guest();
        let border = 3 * MIB + sector_size as usize;
        disk.zero(&mut guest, MIB, border - MIB);
        disk.zero(&mut guest, border, SIZE as usize - border);
        disk.write(&mut guest, 6 * MIB + 8192, &pattern(2, 4096));
        assert_eq!(read_mib_of_full_backup(&disk), 2);
    }
}

#[test]
fn full_backup_of_a_clone_does_not_read_what_was_discarded_in_it_or_in_its_parent() {
    let mut disk = Disk::new(Configuration::USUAL);
    fs::remove_dir_all(disk.path("volume")).unwrap();
    fs::write(disk.path("golden-key"), pattern(7, 64)).unwrap();
    disk.run(&format!("volume create golden --size {SIZE} --key file:golden-key"));
    for (snapshot, mebibytes) in [("old", 8), ("v1", 5)] {
        fs::write(disk.path("image"), pattern(1, mebibytes * MIB)).unwrap();
        disk.run("volume import golden image --key file:golden-key --raw");
        disk.run(&format!("volume snapshot golden {snapshot}"));
    }
    disk.content[..5 * MIB].copy_from_slice(&pattern(1, 5 * MIB));
    disk.run("volume clone golden@v1 volume --key file:key --source-key file:golden-key");
    let served = Served::start(&disk.volume);
    let mut guest = served.guest();
    disk.zero(&mut guest, MIB, 3 * MIB + 4096);
    disk.write(&mut guest, 2 * MIB + 512, &pattern(3, 512));
    assert_eq!(read_mib_of_full_backup(&disk), 3);
}
