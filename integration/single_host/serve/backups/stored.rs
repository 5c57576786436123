//! A target that the first version with backups has written stays readable.

use std::fs;
use std::process::Command;

use support::configuration::Configuration;
use support::nodes::succeed;

use super::Disk;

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
