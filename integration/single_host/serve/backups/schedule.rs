//! `sealblk backup run`, and the metrics of its outcome.

use std::fs;
use std::process::Command;

use support::exporter::Exporter;
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::served::Served;

use super::losses::flip_bit;
use super::{Disk, MIB};

pub(super) const RUN: &str = "backup run --disks disks --state .";
const NEWEST: &str = "sealblk_backup_newest_timestamp_seconds";
const FAILED: &str = "sealblk_backup_failed";
const DAMAGED: &str = "sealblk_backup_damaged";

impl Disk {
    /// A disk with data, whose host has these defaults beside its target.
    pub(super) fn scheduled(defaults: &str) -> Disk {
        let mut disk = Disk::with_data();
        fs::create_dir(disk.path("disks")).unwrap();
        disk.set_defaults(&format!("backup: {}\n{defaults}", disk.path("target").display()));
        disk.variables.push(("SEALBLK_DEFAULTS", disk.path("defaults.yaml").display().to_string()));
        disk.set("volume", "");
        disk
    }

    fn set_defaults(&self, defaults: &str) {
        fs::write(self.path("defaults.yaml"), defaults).unwrap();
    }

    /// Writes the settings of the disk whose volume is in the directory `name`.
    pub(super) fn set(&self, name: &str, more: &str) {
        let here = self.volume.folder().display();
        let settings = format!("dir: {here}/{name}\nsocket: {here}/{name}.sock\nkey: file:{here}/key\n{more}\n");
        fs::write(self.path(&format!("disks/{name}.yaml")), settings).unwrap();
    }

    /// The nightly run, with a clock that is so many days ahead.
    pub(super) fn night(&self, days: u32) -> Command {
        let mut run = self.command(RUN);
        // The command `faketime` fails if a test in another PID namespace has the same process id.
        run.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1").env("FAKETIME", format!("+{days}d"));
        run.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        run
    }

    /// The first entry in the record of the last night.
    fn recorded(&self) -> serde_json::Value {
        let record: serde_json::Value = serde_json::from_slice(&fs::read(self.path(".backups")).unwrap()).unwrap();
        record[0].clone()
    }

    pub(super) fn backup_count(&self) -> usize {
        self.json("backup list TARGET").as_array().unwrap().len()
    }
}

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

#[test]
fn mistake_in_the_settings_fails_the_run_and_prunes_nothing() {
    let disk = Disk::scheduled("backup-keep: last=1");
    disk.run(RUN);
    let exporter = Exporter::start([disk.volume.folder()]);
    let mistakes = ["backup_keep: last=30", "backup-keep: last=0", "backup-keep: daily=7,daily=1", "backup-keep: 30"];
    for (count, mistake) in (2..).zip(mistakes) {
        disk.set("volume", mistake);
        assert!(fail(&mut disk.command(RUN)).contains("volume.yaml, line 4"), "{mistake}");
        fail(&mut disk.command("check-config disks/volume.yaml"));
        assert_eq!(disk.backup_count(), count, "{mistake}");
    }
    exporter.await_value(FAILED, "volume", 1.0);
    disk.set("volume", "backup-keep: all");
    disk.run(RUN);
    assert_eq!(disk.backup_count(), 6);

    // A disk that never had a backup gets its metric, too.
    for (defaults, own) in [("", "backups: /srv"), ("backups: /srv", "")] {
        fs::remove_file(disk.path(".backups")).unwrap();
        disk.set_defaults(defaults);
        disk.set("volume", own);
        assert!(fail(&mut disk.command(RUN)).contains("backups"));
        assert_eq!(exporter.await_value(NEWEST, "volume", 0.0).values(FAILED, ""), [1.0]);
    }
}

#[test]
fn night_finds_rot_and_the_next_night_mends_it() {
    let disk = Disk::scheduled("backup-keep: last=1\nbackup-verify: 1d");
    disk.run(RUN);
    let first = disk.json("backup list TARGET")[0].clone();
    assert!(first["verified_s"].is_u64(), "{first}");
    flip_bit(&disk.packs()[0]);
    assert!(fail(&mut disk.night(1)).contains("its digest is wrong"));
    assert_eq!(disk.backup_count(), 2, "no backup is whole, so all stay");
    let exporter = Exporter::start([disk.volume.folder()]);
    exporter.await_value(DAMAGED, "volume", 2.0);

    succeed(&mut disk.night(2));
    let metrics = exporter.await_value(DAMAGED, "volume", 0.0);
    assert_eq!([metrics.values(FAILED, ""), metrics.values("sealblk_backup_mended_pieces", "")], [[0.0], [1.0]]);
    disk.assert_restores("volume", &disk.content);
}

#[test]
fn night_that_misses_one_piece_reads_all_the_others() {
    let mut disk = Disk::scheduled("backup-keep: last=1");
    disk.import(&pattern(2, 12 * MIB));
    disk.run(RUN);
    let packs = disk.packs();
    fs::remove_file(&packs[0]).unwrap();
    flip_bit(&packs[1]);
    assert!(fail(&mut disk.command(RUN)).contains("its digest is wrong"));
}

#[test]
fn night_with_the_clock_ahead_costs_no_later_backup() {
    let disk = Disk::scheduled("backup-keep: daily=3");
    for days in [0, 365, 2, 3, 4] {
        succeed(&mut disk.night(days));
    }
    let listed = disk.json("backup list TARGET");
    let days: Vec<u64> = listed.as_array().unwrap().iter().map(|backup| backup["taken_s"].as_u64().unwrap()).collect();
    assert_eq!(days.iter().map(|time_s| (time_s - days[0]) / 86_400).collect::<Vec<_>>(), [0, 1, 2]);
}

#[test]
fn running_guest_is_frozen_once_around_the_snapshots_of_its_disks() {
    let disk = Disk::scheduled("");
    disk.run("volume create second --size 1M --key file:key");
    let count = format!(
        "for d in volume second; do {} volume snapshots $d; done | grep -c ^backup- >> counts; true",
        sealblk_program()
    );
    disk.set("second", "backup-group: db");
    disk.set("volume", &format!("backup-group: db\nbackup-freeze: '{count}'\nbackup-thaw: '{count}'"));
    disk.run(RUN);
    assert!(!disk.path("counts").exists(), "the VM is off");

    let served = Served::start(&disk.volume);
    let mut guest = served.guest();
    guest.write(0, &[1; 4096]);
    disk.run(RUN);
    assert_eq!(fs::read_to_string(disk.path("counts")).unwrap(), "2\n4\n");

    disk.set("volume", "backup-freeze: 'false'\nbackup-thaw: touch thawed");
    assert!(fail(&mut disk.command(RUN)).contains("the guest is not frozen"));
    assert!(disk.path("thawed").exists());
    assert_eq!(disk.backup_count(), 6);
    guest.write(4096, &[2; 4096]);
    assert!(guest.read(0, 8192) == [[1; 4096], [2; 4096]].concat());
}

#[test]
fn new_disk_is_not_backed_up_to_a_target_that_another_disk_finds_unmounted() {
    let disk = Disk::scheduled("");
    disk.in_namespace(&format!("mount -t tmpfs none target; sealblk {RUN}"));
    disk.run("volume create new --size 1M --key file:key");
    disk.set("new", "");
    assert!(fail(&mut disk.command(RUN)).contains("new: nothing is mounted"));
    assert_eq!(fs::read_dir(disk.path("target")).unwrap().count(), 0);
}

#[test]
fn backups_expire_only_by_the_setting_and_only_when_their_volume_is_gone() {
    let disk = Disk::scheduled("");
    for name in ["deleted", "parked"] {
        disk.run(&format!("volume create {name} --size 1M --key file:key"));
        disk.set(name, "");
    }
    disk.run(RUN);
    for name in ["volume", "deleted", "parked"] {
        fs::remove_file(disk.path(&format!("disks/{name}.yaml"))).unwrap();
    }
    fs::remove_dir_all(disk.path("deleted")).unwrap();
    let run_nights = |nights: [u32; 3]| nights.map(|days| succeed(&mut disk.night(days)));
    run_nights([1, 50, 51]);
    assert_eq!(disk.backup_count(), 3);

    // The volume of a disk that still has its settings may be on a drive that is missing.
    disk.set_defaults(&format!("backup: {}\nbackup-expire: 30d", disk.path("target").display()));
    disk.set("deleted", "backup: off");
    run_nights([1, 50, 51]);
    assert_eq!(disk.backup_count(), 3);

    fs::remove_file(disk.path("disks/deleted.yaml")).unwrap();
    run_nights([1, 50, 51]);
    let listed = disk.json("backup list TARGET");
    let names: Vec<&str> = listed.as_array().unwrap().iter().map(|backup| backup["disk"].as_str().unwrap()).collect();
    assert_eq!(names, ["parked", "volume"]);
}

#[test]
fn night_names_the_backups_of_earlier_copies_of_the_directory_with_the_command_that_ends_them() {
    let disk = Disk::scheduled("backup-keep: last=1\nbackup-verify: off\n");
    succeed(Command::new("cp").args(["--archive", "volume", "original"]).current_dir(disk.volume.folder()));
    for day in 0..2 {
        succeed(
            Command::new("sh")
                .args(["-c", "mv volume old-$0; cp --archive original volume", &day.to_string()])
                .current_dir(disk.volume.folder()),
        );
        succeed(&mut disk.night(day));
    }
    let record: serde_json::Value = serde_json::from_slice(&fs::read(disk.path(".backups")).unwrap()).unwrap();
    let remedy = record[0]["surplus"][0]["remedy"].as_str().expect("a finding for `sealblk status`");
    assert_eq!(disk.backup_count(), 2);
    disk.run(remedy.strip_prefix("sealblk ").unwrap());
    assert_eq!(disk.backup_count(), 1);
}

#[test]
fn verify_finds_a_damaged_wrapped_key_and_the_night_mends_it() {
    let disk = Disk::scheduled("wrapping-key: saved");
    fs::write(disk.path("saved"), Vec::from_iter(1..=64)).unwrap();
    disk.run(RUN);
    let object = disk.objects().into_iter().find(|file| file.parent().unwrap().ends_with("keys")).unwrap();
    assert_eq!(disk.recorded()["key"]["opens"].as_str(), object.file_name().unwrap().to_str());
    let passes_elsewhere =
        || disk.command("backup verify TARGET").env("SEALBLK_DEFAULTS", "").output().unwrap().status.success();
    assert!(passes_elsewhere());

    let whole = fs::read(&object).unwrap();
    let mut altered = whole.clone();
    altered[40] = if whole[40] == b'B' { b'C' } else { b'B' };
    let shortened = [&whole[..40], &whole[44..]].concat();
    for content in [&[], &whole[..60], &shortened, &altered] {
        fs::write(&object, content).unwrap();
        for words in ["backup verify TARGET", "backup verify TARGET --wrapping-key saved"] {
            assert!(fail(&mut disk.command(words)).contains("have a damaged wrapped key"));
        }
        assert_eq!(passes_elsewhere(), content == altered);
    }
    disk.run(RUN);
    disk.run("backup verify TARGET --wrapping-key saved");
    fs::rename(&object, object.with_file_name("0123456789abcdef")).unwrap();
    disk.run("backup verify TARGET");
}

#[test]
fn figures_of_one_target_do_not_hold_for_another() {
    let disk = Disk::scheduled("");
    disk.run(RUN);
    assert_eq!(disk.recorded()["key"], "absent");
    let other = disk.path("unmounted").display().to_string();
    disk.set("volume", &format!("backup: {other}"));
    fail(&mut disk.command(RUN));
    let recorded = disk.recorded();
    assert_eq!(recorded["target"], other);
    assert_eq!(recorded["newest_s"], 0);
    assert_eq!(recorded["key"], "untried");
}
