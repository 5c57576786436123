//! Snapshots of a disk in one folder: taken and deleted under a guest, beside a paused one, and without any.

mod way_out;

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use disk_format::LockHolder;
use serde_json::Value;
use support::configuration::Configuration;
use support::exporter::Exporter;
use support::features::{NO_FEATURES, features};
use support::loopback::{Frozen, LoopDevice, Mount, SmallMemory, fill, run};
use support::model::{BLOCK, Model};
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{DISCARD, Layout, OK, Request};
use support::rot::put_back;
use support::served::Served;
use support::snapshots::{Counter, await_merged, content};
use support::timing::repeat_if_late;
use support::volume::{Volume, is_zero};
use support::workload::{Load, Manner};
use tempfile::TempDir;
use vhost::vhost_user::VhostUserFrontend;

use super::file::{Folder, MIB};

const SIZE: u64 = 16 << 20;

support::under_configuration!(
    io_uring,
    "io-uring",
    true,
    512,
    snapshot_is_one_instant,
    snapshots_come_and_go_under_load
);

fn command(subcommand: &str, place: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(sealblk_program());
    command.args(["volume", subcommand]).arg(place).args(arguments);
    command
}

fn say(subcommand: &str, place: &Path, arguments: &[&str]) -> String {
    String::from_utf8(succeed(&mut command(subcommand, place, arguments)).stdout).unwrap()
}

fn list(place: &Path) -> Value {
    serde_json::from_str(&say("snapshots", place, &["--json"])).unwrap()
}

fn of(volume: &Volume, name: &str) -> Vec<u8> {
    content(volume.directory(), name, volume.key())
}

/// A volume that is not served, whose first bytes are a pattern.
fn written(volume: Volume, bytes: usize) -> Volume {
    let served = Served::start(&volume);
    served.guest().write(0, &pattern(1, bytes));
    served.terminate().assert_clean();
    volume
}

fn snapshot_is_one_instant(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let served = Served::start(&volume);
    let counter = Counter::start(served.socket());
    let take = |name: &str, place: &Path| assert!(say("snapshot", place, &[name]).contains("Writes waited"));
    let first = counter.during(|| take("a", served.socket()));
    let second = counter.during(|| take("b", volume.directory()));
    counter.during(|| ());
    counter.stop();
    assert!(first.contains(&Counter::last_in(&of(&volume, "a"))));
    assert!(second.contains(&Counter::last_in(&of(&volume, "b"))));
    served.terminate().assert_clean();
}

fn snapshots_come_and_go_under_load(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let record = fs::read(volume.directory().join("volume.json")).unwrap();
    let mut served = Served::start(&volume);
    let load = Load::start(served.socket(), Model::new(SIZE as usize / BLOCK), Manner::usual(32));
    let mut kept = Vec::new();
    for name in ["a", "b", "c", "d"] {
        load.await_progress(500);
        say("snapshot", served.socket(), &[name]);
        kept.push((name, of(&volume, name)));
    }
    // From the middle, the top, the bottom, and the last one.
    for name in ["b", "d", "a", "c"] {
        load.await_progress(300);
        say("delete-snapshot", volume.directory(), &[name]);
        if name == "d" {
            served = served.replace(&volume, &[]);
        }
        load.await_that("the merge has ended", || list(volume.directory())["merging_bytes"].is_null());
        kept.retain(|(other, _)| *other != name);
        assert!(kept.iter().all(|(name, before)| of(&volume, name) == *before), "after {name} has gone");
    }
    await_merged(volume.directory());
    load.await_progress(300);
    let model = load.finish();
    served.terminate().assert_clean();
    assert_eq!(fs::read(volume.directory().join("volume.json")).unwrap(), record);
    let served = Served::start(&volume);
    Load::start(served.socket(), model, Manner::usual(33)).finish();
}

#[test]
fn paused_guest_goes_on_after_a_snapshot_and_its_merge() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    for (seed, subcommand) in [(1, "snapshot"), (2, "delete-snapshot")] {
        guest.write(0, &pattern(seed, MIB));
        let stopped_at = guest.stop_queue(0);
        say(subcommand, served.socket(), &["a"]);
        if seed == 2 {
            await_merged(volume.directory());
        }
        guest.start_queue(0, stopped_at);
        guest.enable(0, true);
        assert!(guest.read(0, MIB) == pattern(seed, MIB));
    }
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn deleted_files_outlast_a_pause_and_are_rescued() {
    for name in ["data", "layers/1"] {
        let volume = Volume::create(Configuration::USUAL, SIZE);
        let served = Served::start(&volume);
        let mut guest = served.guest();
        guest.write(0, &pattern(1, 2 * MIB));
        say("snapshot", served.socket(), &["a"]);
        guest.write(0, &pattern(2, MIB));
        let holder = LockHolder::read(volume.directory()).unwrap().unwrap();
        let file = volume.directory().join(name);
        fs::remove_file(&file).unwrap();
        fail(Command::new(sealblk_program()).args(["volume", "delete-snapshot"]).arg(served.socket()).arg("a"));
        guest.write(0, &pattern(3, MIB));

        guest.pause();
        put_back(&holder, &file);
        served.terminate();
        let served = Served::start(&volume);
        guest.reconnect(served.socket());
        assert!(guest.read(0, MIB) == pattern(3, MIB), "{name}");
        assert!(guest.read(MIB as u64, MIB) == pattern(1, 2 * MIB)[MIB..], "{name}");
    }
}

/// What another guest writes goes to a layer, and leaves `data` as it is.
#[test]
fn paused_guest_is_refused_after_another_has_written_over_a_snapshot() {
    let volume = written(Volume::create(Configuration::USUAL, SIZE), MIB);
    say("snapshot", volume.directory(), &["a"]);
    let (mut served, other) = (Served::start(&volume), Served::start(&volume));
    let mut guest = served.guest();
    guest.write(0, &pattern(2, BLOCK));
    guest.enable(0, false);
    other.guest().write(0, &pattern(3, BLOCK));
    other.terminate().assert_clean();
    assert!(guest.frontend.set_vring_enable(0, true).is_err());
    served.wait_for("the refusal", |served| served.stderr().contains("has changed the disk"));
}

#[test]
fn disk_img_has_all_layers_and_their_holes() {
    let (volume, folder) = (written(Volume::create(Configuration::USUAL, SIZE), 2 * MIB), Folder::new());
    say("snapshot", volume.directory(), &["a"]);
    let served = folder.serve(&volume, &[]);
    let mut guest = served.guest();
    guest.write(8 << 20, &pattern(2, BLOCK));
    assert_eq!(guest.ranges(DISCARD, &[(0, 8, 0)]), OK);
    drop(guest);
    let copy = volume.folder().join("copy");
    run(Command::new("cp").arg("--sparse=always").arg(folder.image()).arg(&copy));
    let mut wanted = vec![0; SIZE as usize];
    wanted[BLOCK..2 * MIB].copy_from_slice(&pattern(1, 2 * MIB)[BLOCK..]);
    wanted[8 << 20..][..BLOCK].copy_from_slice(&pattern(2, BLOCK));
    assert!(fs::read(&copy).unwrap() == wanted);
    let hole = rustix::fs::seek(folder.open(), rustix::fs::SeekFrom::Hole(0)).unwrap();
    assert_eq!(hole, 2 << 20);
}

#[test]
fn import_export_and_growth_go_through_the_layers() {
    let volume = written(Volume::create(Configuration::USUAL, SIZE), 4 * MIB);
    let (dir, image) = (volume.directory(), volume.folder().join("image"));
    say("snapshot", dir, &["a"]);
    say("resize", dir, &["32M"]);
    fs::write(&image, pattern(2, MIB + 512)).unwrap();
    succeed(command("import", dir, &[]).arg(&image).args(volume.key_arguments()));
    let exported = succeed(command("export", dir, &["-"]).args(volume.key_arguments())).stdout;
    assert!(exported[..MIB + 512] == pattern(2, MIB + 512) && is_zero(&exported[MIB + 512..]));
    assert_eq!(exported.len(), 32 * MIB);
    let before = of(&volume, "a");
    assert!(before.len() == SIZE as usize && before[..4 * MIB] == pattern(1, 4 * MIB));
    let error = fail(command("export", dir, &[]).arg(dir.join("layers/1")).arg("--force").args(volume.key_arguments()));
    assert!(error.contains("layers/1"), "{error}");

    let info: Value = serde_json::from_str(&say("info", dir, &["--json"])).unwrap();
    assert!(info["allocated_bytes"].as_u64().unwrap() > 5 << 20, "{info}");
    say("delete-snapshot", dir, &["a", "--wait"]);
    assert!(volume.allocated_bytes() < 2 << 20, "what the import has replaced is free");
    volume.assert_image(&fs::read(volume.data_path()).unwrap(), 0, &pattern(2, MIB + 512));
}

#[test]
fn list_and_metrics_show_time_and_changes() {
    let volume = written(Volume::create(Configuration::USUAL, SIZE), 4 * MIB);
    assert_eq!(say("snapshots", volume.directory(), &[]), "no snapshots\n");
    let served = Served::start(&volume);
    for (name, bytes) in [("monday", 2 * MIB), ("tuesday", MIB)] {
        say("snapshot", served.socket(), &[name]);
        served.guest().write(0, &pattern(2, bytes));
    }
    let listed = list(served.socket());
    assert_eq!(listed, list(volume.directory()));
    let [monday, tuesday] = [&listed["snapshots"][0], &listed["snapshots"][1]];
    assert_eq!([&monday["changed_bytes"], &tuesday["changed_bytes"]], [2 * MIB, MIB]);
    assert!(admin::snapshots::now_s() - monday["taken_s"].as_u64().unwrap() < 600);
    let text = say("snapshots", served.socket(), &[]);
    assert!(text.lines().nth(1).is_some_and(|line| line.starts_with("monday ") && line.ends_with(" 2 MiB")), "{text}");

    let exporter = Exporter::start([volume.folder()]);
    let scrape = exporter.await_value("sealblk_snapshot_changed_bytes", "snapshot=\"tuesday\"", MIB as f64);
    assert_eq!(
        scrape.values("sealblk_snapshot_timestamp_seconds", "\"monday\""),
        [monday["taken_s"].as_f64().unwrap()]
    );
    assert_eq!(scrape.values("sealblk_snapshot_merging_bytes", ""), [0.0]);
}

#[test]
fn mistakes_are_refused_by_name() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let dir = volume.directory();
    say("snapshot", dir, &["a"]);
    let plain = Volume::create(Configuration::new("io-uring", false, 512), SIZE);
    let folder = TempDir::new().unwrap();
    let device = LoopDevice::attach(folder.path(), SIZE, 512);
    let on_device = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let read_only = Served::start_with(&volume, &["--read-only"]);
    for (subcommand, place, name, says) in [
        ("snapshot", dir, "a", "snapshot a exists since"),
        ("snapshot", dir, "a/b", "a snapshot's name has"),
        ("snapshot", dir, "b", "has the volume open: name its socket"),
        ("snapshot", read_only.socket(), "b", "served read-only"),
        ("delete-snapshot", dir, "b", "has no snapshot b"),
        ("snapshot", plain.directory(), "a", "without encryption cannot have snapshots"),
        ("snapshot", on_device.directory(), "a", "on a device"),
        ("snapshot", &volume.folder().join("none"), "a", "none"),
    ] {
        let error = fail(&mut command(subcommand, place, &[name]));
        assert!(error.contains(says), "{subcommand} {name}: {error}");
    }
    assert!(!plain.directory().join("layers").exists() && !on_device.directory().join("layers").exists());
    assert_eq!(list(dir)["snapshots"].as_array().unwrap().len(), 1);
}

#[test]
fn snapshot_is_deleted_on_a_full_disk_and_the_waiting_guest_goes_on() {
    let folder = TempDir::new().unwrap();
    let disk = Mount::ext4(LoopDevice::attach(folder.path(), 96 << 20, 512), folder.path());
    let volume = written(Volume::create_in(&disk.path, Configuration::USUAL, 4 * SIZE), 12 * MIB);
    let mut served = Served::start(&volume);
    let mut guest = served.guest();
    say("snapshot", served.socket(), &["a"]);
    guest.write(4 << 20, &pattern(2, 8 * MIB));
    // To merge this takes room, and it comes first.
    guest.write(0, &pattern(3, BLOCK));
    guest.write(16 << 20, &pattern(4, 2 * MIB));
    guest.flush();
    fill(&disk.path);
    let error = fail(&mut command("snapshot", served.socket(), &["b"]));
    assert!(error.contains("a snapshot needs room"), "{error}");
    let data = pattern(5, MIB);
    let write = Request::write(32 << 20, &data);
    let waiting = guest.submit(0, &write, &Layout::usual(&write));
    guest.kick(0);
    served.wait_for("a line about the full disk", |served| served.stderr().contains("the disk is full"));

    say("delete-snapshot", served.socket(), &["a", "--wait"]);
    assert_eq!(guest.finish(&waiting).status, OK);
    for (at, seed, bytes) in [(0, 3, BLOCK), (4, 2, 8 * MIB), (16, 4, 2 * MIB), (32, 5, MIB)] {
        assert!(guest.read(at << 20, bytes) == pattern(seed, bytes), "at {at} MiB");
    }
    await_merged(volume.directory());
}

/// The first chunk has nothing below it, so only a later one frees any room.
#[test]
fn merge_on_a_full_disk_begins_where_it_frees_room() {
    let folder = TempDir::new().unwrap();
    let disk = SmallMemory::mount(folder.path().to_owned(), 16 << 20);
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    guest.write(8 << 20, &pattern(1, 4 * MIB));
    say("snapshot", served.socket(), &["a"]);
    guest.write(0, &pattern(2, 2 * MIB));
    guest.write(8 << 20, &pattern(3, 4 * MIB));
    disk.fill();
    say("delete-snapshot", served.socket(), &["a", "--wait"]);
    assert!(guest.read(0, 2 * MIB) == pattern(2, 2 * MIB) && guest.read(8 << 20, 4 * MIB) == pattern(3, 4 * MIB));
}

/// Each chunk begins with more than the reserve that has nothing below it.
#[test]
fn merge_on_a_full_disk_ends_if_every_chunk_needs_room() {
    let folder = TempDir::new().unwrap();
    let disk = SmallMemory::mount(folder.path().to_owned(), 40 << 20);
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    (0..4).for_each(|chunk| guest.write((4 * chunk + 1) << 20, &pattern(1, 3 * MIB)));
    say("snapshot", served.socket(), &["a"]);
    let mut wanted = pattern(2, 16 * MIB);
    assert_eq!(guest.ranges(DISCARD, &[(0, 8192, 0)]), OK);
    guest.write(0, &wanted);
    assert_eq!(guest.ranges(DISCARD, &[(4096, 8, 0)]), OK);
    wanted[2 * MIB..][..BLOCK].fill(0);
    disk.fill();
    say("delete-snapshot", served.socket(), &["a"]);
    await_merged(volume.directory());
    assert!(guest.read(0, 16 * MIB) == wanted);
}

#[test]
fn snapshot_of_a_disk_that_hangs_fails_after_five_seconds() {
    repeat_if_late(|timing| {
        let folder = TempDir::new().unwrap();
        let disk = Mount::ext4(LoopDevice::attach(folder.path(), 64 << 20, 512), folder.path());
        let volume = written(Volume::create_in(&disk.path, Configuration::USUAL, SIZE), MIB);
        let served = Served::start(&volume);
        let mut guest = served.guest();
        guest.read(0, BLOCK);
        let (frozen, began) = (Frozen::freeze(&disk.path), Instant::now());
        let error = fail(&mut command("snapshot", served.socket(), &["a"]));
        assert!(error.contains("did not flush in time"), "{error}");
        timing.expect_below("the refusal", began.elapsed(), Duration::from_secs(15));
        assert!(guest.read(0, MIB) == pattern(1, MIB), "requests are not held");
        drop(frozen);
        say("snapshot", served.socket(), &["b"]);
        assert_eq!(list(served.socket())["snapshots"].as_array().unwrap().len(), 1);
    });
}

#[test]
fn files_that_root_makes_belong_to_the_owner_of_the_volume() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    chown(volume.data_path(), Some(4711), Some(4712)).unwrap();
    say("snapshot", volume.directory(), &["a"]);
    for name in ["volume.json", "layers", "layers/1", "layers/1.marks", "layers/reserve"] {
        let file = volume.directory().join(name).metadata().unwrap();
        assert_eq!((file.uid(), file.gid(), file.mode() & 0o077), (4711, 4712, 0), "{name}");
    }
}

/// Releases without snapshots refuse a disk that names this feature.
#[test]
fn disk_names_the_feature_of_layers_until_the_last_merge() {
    let volume = written(Volume::create(Configuration::USUAL, SIZE), MIB);
    let dir = volume.directory();
    let record = dir.join("volume.json");
    assert_eq!(features(&record), NO_FEATURES);
    say("snapshot", dir, &["a"]);
    assert_eq!(features(&record), ["layers"]);
    Served::start(&volume).guest().write(0, &pattern(2, BLOCK));
    assert!(of(&volume, "a")[..MIB] == pattern(1, MIB));
    assert_eq!(features(&record), ["layers"]);
    say("delete-snapshot", dir, &["a", "--wait"]);
    assert_eq!(features(&record), NO_FEATURES);
    let exported = succeed(command("export", dir, &["-"]).args(volume.key_arguments())).stdout;
    assert!(exported[..BLOCK] == pattern(2, BLOCK) && exported[BLOCK..MIB] == pattern(1, MIB)[BLOCK..]);
}

mod tier_system {
    use super::*;

    #[test]
    fn killed_process_loses_no_write_and_no_snapshot() {
        let volume = Volume::create(Configuration::USUAL, SIZE);
        let (mut model, mut kept) = (Model::new(SIZE as usize / BLOCK), Vec::new());
        for round in 0..12u64 {
            let mut served = Served::start(&volume);
            let load = Load::start(served.socket(), model, Manner::usual(round));
            load.await_progress(300);
            let (subcommand, name) = if round % 3 == 2 { ("delete-snapshot", round - 1) } else { ("snapshot", round) };
            let mut editing = command(subcommand, served.socket(), &[&format!("s{name}")]).spawn().unwrap();
            std::thread::sleep(Duration::from_millis(round * 4));
            served.kill();
            editing.wait().unwrap();
            model = load.abandon();
            let listed = list(volume.directory());
            let names: Vec<&str> =
                listed["snapshots"].as_array().unwrap().iter().filter_map(|one| one["name"].as_str()).collect();
            if subcommand == "snapshot" {
                let name = format!("s{name}");
                say("snapshot", volume.directory(), &[&name, "--if-missing"]);
                kept.push((of(&volume, &name), name));
            } else if !names.contains(&format!("s{name}").as_str()) {
                kept.pop();
            }
            assert!(kept.iter().all(|(before, name)| of(&volume, name) == *before), "round {round}");
        }
        let served = Served::start(&volume);
        Load::start(served.socket(), model, Manner::usual(99)).finish();
    }
}

mod tier_long {
    use super::*;

    support::under_configuration!(
        threads,
        "threads",
        true,
        4096,
        snapshot_is_one_instant,
        snapshots_come_and_go_under_load
    );

    #[test]
    fn space_is_what_the_list_says_and_returns_in_any_order_without_a_second_trim() {
        let used_kib = |volume: &Volume| {
            let said = succeed(Command::new("du").args(["-sk", "--exclude=reserve"]).arg(volume.directory())).stdout;
            String::from_utf8(said).unwrap().split('\t').next().unwrap().parse::<u64>().unwrap()
        };
        for first in 0..5 {
            let volume = written(Volume::create(Configuration::USUAL, SIZE), 16 * MIB);
            let served = Served::start(&volume);
            let mut guest = served.guest();
            for number in 0..5 {
                say("snapshot", served.socket(), &[&format!("s{number}")]);
                guest.write(number << 20, &pattern(number, 4 * MIB));
            }
            guest.flush();
            let listed = list(served.socket());
            let changed =
                listed["snapshots"].as_array().unwrap().iter().map(|one| one["changed_bytes"].as_u64().unwrap());
            assert!((used_kib(&volume) - (SIZE + changed.sum::<u64>()) / 1024) * 100 < used_kib(&volume));

            assert_eq!(guest.ranges(DISCARD, &[(16384, 16384, 0)]), OK);
            let content = guest.read(0, 16 * MIB);
            for number in (0..5).map(|turn| (first + 2 * turn) % 5) {
                say("delete-snapshot", served.socket(), &[&format!("s{number}"), "--wait"]);
            }
            await_merged(volume.directory());
            assert!(guest.read(0, 16 * MIB) == content && used_kib(&volume) < 8 * 1024 + 128, "{}", used_kib(&volume));
        }
    }
}
