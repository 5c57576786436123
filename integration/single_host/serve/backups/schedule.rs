//! `sealblk backup run`, and the metrics of its outcome.

use std::fs;

use support::exporter::Exporter;
use support::nodes::fail;

use super::Disk;

const RUN: &str = "backup run --disks disks --state .";
const NEWEST: &str = "sealblk_backup_newest_timestamp_seconds";
const FAILED: &str = "sealblk_backup_failed";

#[test]
fn disks_are_backed_up_and_pruned_by_their_settings_and_the_defaults() {
    let mut disk = Disk::with_data();
    let here = disk.volume.folder().display().to_string();
    disk.run("volume create scratch --size 1M --key file:key");
    fs::create_dir(disk.path("disks")).unwrap();
    let key = format!("key: file:{here}/key\n");
    fs::write(disk.path("disks/vm-1.yaml"), format!("dir: {here}/volume\nsocket: {here}/1.sock\n{key}")).unwrap();
    fs::write(disk.path("disks/vm-2.yaml"), format!("dir: {here}/scratch\nsocket: {here}/2.sock\n{key}backup: off\n"))
        .unwrap();
    fs::write(disk.path("defaults.yaml"), format!("backup: {here}/target\nbackup-keep: last=2\n")).unwrap();
    disk.variables.push(("SEALBLK_DEFAULTS", format!("{here}/defaults.yaml")));

    for _ in 0..3 {
        disk.run(RUN);
    }
    let listed = disk.json("backup list TARGET");
    let disks: Vec<&str> = listed.as_array().unwrap().iter().map(|backup| backup["disk"].as_str().unwrap()).collect();
    assert_eq!(disks, ["vm-1", "vm-1"]);
    disk.assert_restores("vm-1", &disk.content);
    assert!(fail(&mut disk.command("backup run --disks typo --state .")).contains("cannot open typo"));
    let taken_s = listed[1]["taken_s"].as_f64().unwrap();
    let exporter = Exporter::start([disk.volume.folder()]);
    assert_eq!(exporter.await_value(NEWEST, "vm-1", taken_s).values(FAILED, ""), [0.0]);

    // A failure does not make the newest backup look any newer.
    fs::rename(disk.path("target"), disk.path("unmounted")).unwrap();
    assert!(fail(&mut disk.command(RUN)).contains("no such directory"));
    assert_eq!(exporter.await_value(FAILED, "vm-1", 1.0).values(NEWEST, ""), [taken_s]);
}
