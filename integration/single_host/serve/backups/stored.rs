//! A target that the first version with backups has written stays readable.

use std::fs;
use std::process::Command;

use support::configuration::Configuration;
use support::nodes::succeed;
use support::releases;
use support::served::Served;

use super::{CREATE, Disk, MIB};

#[test]
fn backups_of_format_1_are_restored_and_pruned() {
    let disk = Disk::new(Configuration::USUAL);
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/single_host/serve/backups/format-1.tar.xz");
    succeed(Command::new("tar").args(["--extract", "--file", archive]).current_dir(disk.volume.folder()));
    disk.run("backup verify TARGET --key file:key");
    let listed = disk.json("backup list TARGET");
    for (index, image) in ["monday.raw", "tuesday.raw"].into_iter().enumerate() {
        let name = format!("stored@{}", listed[index]["backup"].as_str().unwrap());
        disk.assert_restores(&name, &fs::read(disk.path(image)).unwrap());
    }
    disk.run("backup prune TARGET --keep-last 1");
    disk.assert_restores("stored", &fs::read(disk.path("tuesday.raw")).unwrap());
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn last_release_does_no_harm_to_packs_that_build_on_its_pieces() {
        let mut disk = Disk::with_data();
        let released = |disk: &Disk, words: &str| {
            let mut command = Command::new(releases::program());
            command
                .args(words.replace("TARGET", "target").split(' '))
                .current_dir(disk.volume.folder())
                .output()
                .unwrap()
        };
        assert!(released(&disk, CREATE).status.success());
        let served = Served::start(&disk.volume);
        disk.write(&mut served.guest(), 8192, &[7; 4096]);
        let packed = disk.back_up();
        assert_eq!((packed.read_bytes, packed.added_blocks), (4096, 1), "the upgrade costs no full backup");

        disk.write(&mut served.guest(), 0, &vec![8; 6 * MIB]);
        let verified = released(&disk, "backup verify TARGET --disk volume");
        let id = packed.name.split_once('@').unwrap().1;
        assert!(String::from_utf8_lossy(&[verified.stdout, verified.stderr].concat()).contains(id));
        assert!(!disk.run("backup list TARGET").contains("DAMAGED"));
        assert!(!released(&disk, "backup restore volume TARGET --key file:key --dir restored").status.success());
        assert!(released(&disk, CREATE).status.success());
        released(&disk, "backup prune TARGET --keep-last 1 --unowned");
        disk.run("backup verify TARGET");
        disk.assert_restores(&packed.name, &packed.content);

        let deleted = released(&disk, &format!("backup delete {} TARGET", packed.name));
        assert!(deleted.status.success(), "{deleted:?}");
        assert!(released(&disk, "backup prune TARGET --keep-last 1").status.success());
        disk.assert_restores("volume", &disk.content);
        disk.run("backup prune TARGET --keep-last 1");
        assert_eq!(disk.packs().len(), 0);
    }
}
