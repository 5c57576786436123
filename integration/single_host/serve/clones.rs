//! Clones in folders, of snapshots and of images. Mounting needs root.

mod direct_reads;
mod gc;
mod generations;
mod last_release;
mod rename;

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use process::probe;
use serde_json::Value;
use support::clones::{MIB, SIZE, assert_reads, change, change_during, golden, rounds, without_fill, write_image};
use support::exporter::Exporter;
use support::features::{NO_FEATURES, features};
use support::guest::Guest;
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use support::request::{IOERR, Request};
use support::search::Traces;
use support::serving::Serving;
use support::snapshots::await_merged;
use support::wait_until;
use tempfile::TempDir;

use super::file::Folder;

/// A folder with volumes. The key of each is in `keys`, under its name.
struct Host(TempDir);

impl Host {
    fn new() -> Host {
        let host = Host(TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
        fs::create_dir(host.path("keys")).unwrap();
        write_image(&host.path("keys/image"), &golden());
        host
    }

    /// With the snapshot `golden@v1`, which has [`golden`].
    fn with_golden(sector_size: u32) -> Host {
        let host = Host::new();
        host.run("golden", &format!("create golden --size {SIZE} --sector-size {sector_size}"));
        host.run("golden", "import golden keys/image");
        host.run("golden", "snapshot golden v1");
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn key(&self, volume: &str) -> String {
        let path = self.path("keys").join(volume);
        if !path.exists() {
            fs::write(&path, pattern(volume.bytes().fold(7, |seed, byte| seed * 31 % 1_000_003 + u64::from(byte)), 64))
                .unwrap();
        }
        format!("--key=file:{}", path.display())
    }

    fn volume(&self, words: &str) -> Command {
        let mut command = Command::new(sealblk_program());
        command.arg("volume").args(words.split(' ')).current_dir(self.0.path());
        command
    }

    /// `sealblk volume` with the key of a volume.
    fn command(&self, volume: &str, words: &str) -> Command {
        let mut command = self.volume(words);
        command.arg(self.key(volume));
        command
    }

    fn run(&self, volume: &str, words: &str) -> String {
        String::from_utf8(succeed(&mut self.command(volume, words)).stdout).unwrap()
    }

    fn clone(&self, parent: &str, new: &str) -> String {
        self.run(new, &format!("clone {parent}@v1 {new} --source-key file:keys/{parent}"))
    }

    fn delete(&self, volume: &str) -> String {
        self.run(volume, &format!("delete {volume} --yes"))
    }

    fn assert_has(&self, what: &str, content: &[u8]) {
        let exported = succeed(&mut self.command(what.split('@').next().unwrap(), &format!("export {what} -")));
        assert!(exported.stdout == content, "{what} has other content");
    }

    fn serve(&self, volume: &str, more: &[&str]) -> (Serving, Guest) {
        let serving =
            Serving::start(&self.path(volume), &[&[self.key(volume).as_str()], &without_fill(more)[..]].concat());
        let guest = Guest::connect(serving.socket());
        (serving, guest)
    }

    fn json(&self, words: &str) -> Value {
        serde_json::from_slice(&succeed(self.volume(words).arg("--json")).stdout).unwrap()
    }

    fn volumes(&self) -> Vec<String> {
        let names = fs::read_dir(self.0.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| name != "keys").collect();
        names.sort();
        names
    }

    fn allocated_kib(&self, volume: &str) -> u64 {
        self.path(volume).join("data").metadata().unwrap().blocks() / 2
    }
}

#[test]
fn clone_is_ready_at_once_and_fills_under_its_guest_until_it_needs_nobody() {
    for (sector_size, engine) in [(512, "io-uring"), (4096, "threads")] {
        let host = Host::with_golden(sector_size);
        let (parent, mut parents) = host.serve("golden", &[]);
        parents.write(0, &[7; MIB]);
        host.run("vm", "clone golden@v1 vm --source-key file:keys/golden --size 20M");
        assert_eq!(host.allocated_kib("vm"), 0);
        let mut content = [golden(), vec![0; 4 * MIB]].concat();
        let (served, mut guest) = host.serve("vm", &["--engine", engine]);
        change(&mut guest, &mut content, 1);
        let monday = content.clone();
        host.run("vm", "snapshot vm monday");
        change(&mut guest, &mut content, 2);
        assert_reads(&mut guest, &content);
        host.assert_has("vm@monday", &monday);
        assert_eq!(host.allocated_kib("vm"), 0, "the fill waits for its delay");
        let listed = host.run("golden", "snapshots golden");
        assert!(listed.contains("NEEDED BY") && listed.contains("/vm, filled to 0 %"), "{listed}");
        assert!(host.json("status vm")["device"]["origin"]["name"].as_str().unwrap().ends_with("/golden@v1"));

        let said = host.run("golden", "delete-snapshot golden v1");
        assert!(said.contains("with the last clone that needs it"), "{said}");
        assert!(
            fail(&mut host.command("late", "clone golden@v1 late --source-key file:keys/golden"))
                .contains("no snapshot")
        );
        change_during(&mut guest, &mut content, || _ = succeed(&mut host.volume("fill vm")));
        await_merged(&host.path("golden"));
        assert!(parents.read(0, MIB) == [7; MIB]);
        drop(parents);
        parent.terminate();
        host.delete("golden");
        change(&mut guest, &mut content, 0);
        assert_reads(&mut guest, &content);
        host.assert_has("vm@monday", &monday);
        host.run("vm", "delete-snapshot vm monday --wait");
        await_merged(&host.path("vm"));
        drop(guest);
        served.terminate();
        assert!(host.allocated_kib("vm") < 6 << 10, "holes stay holes");
        assert_eq!(features(&host.path("vm/volume.json")), NO_FEATURES, "a release without clones would refuse it");
        host.assert_has("vm", &content);
        assert_eq!(host.volumes(), ["vm"]);
    }
}

#[test]
fn fill_goes_on_after_its_process_was_killed_or_replaced() {
    let (host, mut content) = (Host::with_golden(512), golden());
    host.clone("golden", "vm");
    let slowly = ["--fill-after", "0s", "--resync-rate-max", "512K"];
    let (served, mut guest) = host.serve("vm", &slowly);
    change(&mut guest, &mut content, 1);
    wait_until("a note of the fill", || host.json("info vm")["origin"]["filled_bytes"] != 0);
    drop((served, guest));
    let filled_bytes = host.json("info vm")["origin"]["filled_bytes"].as_u64().unwrap();
    // A crash may leave anything there.
    let data = File::options().write(true).open(host.path("vm/data")).unwrap();
    data.write_all_at(&pattern(9, 4096), (9 * MIB as u64).max(filled_bytes)).unwrap();
    drop(data);
    host.assert_has("vm", &content);

    let (mut served, mut guest) = host.serve("vm", &[]);
    change(&mut guest, &mut content, 2);
    let mut next = Command::new(sealblk_program());
    next.arg("serve").arg(host.path("vm")).args([&host.key("vm"), "--replace", "--fill-after=0s", "--socket"]);
    let mut next = Process::start("next", &host.path("keys"), next.arg(served.socket()));
    served.assert_ends();
    next.await_line("filled, and needs");
    assert_reads(&mut guest, &content);
    assert!(!host.path("golden/holds").exists());
}

#[test]
fn what_cannot_be_a_clone_is_refused_before_anything_is_made() {
    let host = Host::with_golden(512);
    succeed(&mut host.volume("create plain --size 1M --no-encryption"));
    fs::create_dir(host.path("keys/taken")).unwrap();
    fs::write(host.path("keys/taken/data"), "other").unwrap();
    let of_golden = "--source-key file:keys/golden";
    for (mut command, says) in [
        (host.volume(&format!("clone golden@v1 vm --no-encryption {of_golden}")), "a key of its own"),
        (host.command("vm", "clone plain@v1 vm"), "not encrypted"),
        (host.command("vm", "clone golden@v1 vm"), "--source-key"),
        (host.command("vm", "clone golden@v1 vm --source-key file:keys/vm"), "this is not the key"),
        (host.command("golden", &format!("clone golden@v1 vm {of_golden}")), "the same key"),
        (host.command("vm", &format!("clone golden@v2 vm {of_golden}")), "no snapshot v2"),
        (host.command("vm", &format!("clone golden vm {of_golden}")), "DISK@NAME"),
        (host.command("vm", &format!("clone golden@v1 vm --size 8M {of_golden}")), "smaller"),
        (host.command("vm", &format!("clone golden@v1 plain {of_golden}")), "plain"),
        (host.command("vm", &format!("clone golden@v1 keys/taken {of_golden}")), "taken"),
        (host.command("vm", &format!("clone golden@v1 golden/vm {of_golden}")), "in its parent's directory"),
        (host.volume("create vm --from keys/image --no-encryption"), "not be encrypted"),
        (host.command("vm", "create vm --from keys/image --size 8M"), "smaller"),
        (host.command("vm", "create vm --from keys/none"), "keys/none"),
        (host.command("vm", "create vm --from keys"), "keys"),
    ] {
        let error = fail(&mut command);
        assert!(error.contains(says), "{command:?}: {error}");
        assert!(host.volumes() == ["golden", "plain"] && !host.path("golden/holds").exists(), "{command:?}");
    }
}

#[test]
fn clone_has_no_key_in_the_clear_and_older_programs_or_a_changed_record_do_not_open_it() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    let (path, keys) =
        (host.path("vm/volume.json"), ["golden", "vm"].map(|key| fs::read(host.path("keys").join(key)).unwrap()));
    assert_eq!(Traces::of(&[&keys[0], &keys[1]]).count_in_file(&path), 0);
    assert!(fail(&mut host.command("golden", "export vm -")).contains("this is not the key"));
    assert_eq!(features(&path), ["layers", "origin"], "a release without clones would open it");

    // A forged record must not get the clone to read another snapshot.
    host.run("golden", "snapshot golden v2");
    let record = fs::read(&path).unwrap();
    let mut forged: Value = serde_json::from_slice(&record).unwrap();
    forged["layers"][0]["origin"]["parent"]["layer"] = 2.into();
    forged.as_object_mut().unwrap().remove("checksum");
    fs::write(&path, disk_format::checksum::render(&forged)).unwrap();
    let error = fail(&mut host.command("vm", "export vm -"));
    assert!(error.contains("by someone without its key"), "{error}");
    fs::write(&path, record).unwrap();
    fs::remove_file(host.path("keys/golden")).unwrap();
    host.assert_has("vm", &golden());
}

#[test]
fn clone_whose_parent_is_lost_says_so_and_can_do_without() {
    let (host, mut content) = (Host::with_golden(512), vec![0; SIZE]);
    host.clone("golden", "vm");
    let (serving, mut saved) = host.serve("vm", &[]);
    change(&mut saved, &mut content, 1);
    saved.stop_queue(0);
    drop(serving);
    fs::rename(host.path("golden"), host.path("keys/moved")).unwrap();
    for words in ["export vm -", "fill vm"] {
        assert!(fail(&mut host.command("vm", words)).contains("correct the clone's link `origin`"));
    }
    assert!(fail(&mut host.command("vm", "fill vm --without-origin")).contains("--yes"));
    assert!(host.run("vm", "fill vm --without-origin --yes").contains("from 0 bytes to 16 MiB"));
    host.assert_has("vm", &content);
    let serving = Serving::start(&host.path("vm"), &[host.key("vm").as_str()]);
    assert!(catch_unwind(AssertUnwindSafe(|| saved.migrate(serving.socket()))).is_err(), "the saved guest goes on");
}

#[test]
fn machine_runs_on_an_image_while_its_disk_loads() {
    let host = Host::new();
    for (format, options) in [("raw", &[][..]), ("qcow2", &["-c"]), ("qcow2", &["-o", "cluster_size=4k"])] {
        let (image, mut content, folder) = (host.path("keys/source"), golden(), Folder::new());
        succeed(
            Command::new("qemu-img")
                .args(["convert", "-O", format])
                .args(options)
                .arg(host.path("keys/image"))
                .arg(&image),
        );
        host.run("vm", "create vm --from keys/source");
        let served = Serving::start(&host.path("vm"), &[&host.key("vm"), "--mount", folder.path("").to_str().unwrap()]);
        succeed(Command::new("cp").arg("--sparse=always").arg(folder.image()).arg(host.path("keys/copy")));
        assert!(fs::read(host.path("keys/copy")).unwrap() == content, "{format}");
        let mut guest = Guest::connect(served.socket());
        change(&mut guest, &mut content, 1);
        assert_reads(&mut guest, &content);
        assert_eq!(host.allocated_kib("vm"), 0);
        succeed(&mut host.volume("fill vm"));
        fs::remove_file(image).unwrap();
        assert_reads(&mut guest, &content);
        drop(guest);
        served.terminate();
        host.assert_has("vm", &content);
        host.delete("vm");
    }
}

#[test]
fn image_that_has_changed_is_an_error_and_nothing_of_it_is_stored() {
    let changes: [fn(&Host); 3] = [
        |host| File::options().write(true).open(host.path("keys/image")).unwrap().set_len(MIB as u64).unwrap(),
        |host| File::options().write(true).open(host.path("keys/image")).unwrap().write_all_at(&[1], 0).unwrap(),
        |host| {
            write_image(&host.path("keys/other"), &pattern(5, SIZE));
            fs::rename(host.path("keys/other"), host.path("keys/image")).unwrap();
        },
    ];
    for spoil in changes {
        let host = Host::new();
        host.run("vm", "create vm --from keys/image");
        let (served, mut guest) = host.serve("vm", &[]);
        guest.write(8192, &[3; 4096]);
        assert!(guest.read(0, 4096) == golden()[..4096]);
        spoil(&host);
        assert_eq!(guest.call(0, &Request::read(0, 4096)).status, IOERR);
        assert_eq!(guest.read(8192, 4096), [3; 4096]);
        let exporter = Exporter::start([served.socket().parent().unwrap()]);
        let scrape = exporter.await_value("sealblk_volume_origin_failing", "", 1.0);
        assert_eq!(scrape.values("sealblk_volume_origin_unfilled_bytes", ""), [SIZE as f64]);
        let trouble = host.json("status vm")["device"]["origin"]["trouble"].to_string();
        assert!(trouble.contains("keys/image") && trouble.contains("changed"), "{trouble}");
        drop(guest);
        served.terminate();
        assert!(fail(&mut host.command("vm", "fill vm")).contains("changed"));
        assert_eq!(host.allocated_kib("vm"), 0);
    }
}

#[test]
fn origin_that_can_be_read_is_neither_given_up_nor_overwritten() {
    let host = Host::new();
    host.run("vm", "create vm --from keys/image");
    for words in ["export vm keys/image", "export vm keys/image --force"] {
        assert!(fail(&mut host.command("vm", words)).contains("still reads"));
    }
    host.run("vm", "snapshot vm v1");
    host.clone("vm", "child");
    host.run("child", "snapshot child v1");
    for words in ["export child keys/image", "export child@v1 keys/image --force"] {
        assert!(fail(&mut host.command("child", words)).contains("still reads"));
    }
    host.run("vm", "fill vm --without-origin --yes");
    host.assert_has("vm", &golden());
}

#[test]
fn backups_of_clone_and_parent_are_filled_and_deleted_without_harm() {
    let host = Host::with_golden(512);
    let back_up = |volume, to| succeed(Command::new("cp").arg("-a").args([host.path(volume), host.path(to)]));
    host.clone("golden", "vm");
    host.clone("golden", "filled");
    back_up("golden", "golden.bak");
    host.run("filled", "fill filled");
    assert!(!host.delete("golden.bak").contains("clones"));
    host.delete("filled");
    host.delete("golden");
    let kept = host.volumes().remove(0);
    assert!(fail(&mut host.volume(&format!("delete {kept} --yes"))).contains("clones"));

    back_up("vm", "deleted");
    host.delete("deleted");
    back_up("vm", "filled");
    host.run("vm", "fill filled");
    host.delete("filled");
    // Neither of these is where the hold says.
    fs::rename(host.path("vm"), host.path("moved")).unwrap();
    back_up("moved", "other");
    let said = succeed(&mut host.volume("delete other --yes")).stderr;
    assert!(String::from_utf8(said).unwrap().contains("--drop-hold"));
    fs::rename(host.path("moved"), host.path("vm")).unwrap();
    host.assert_has("vm", &golden());
    host.delete("vm");
    assert!(host.volumes().is_empty());
}

#[test]
fn deleted_parent_is_listed_as_such() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    host.delete("golden");
    let kept = host.volumes().remove(0);
    assert_eq!(host.json(&format!("snapshots {kept}"))["snapshots"][0]["deleted"], true);
    let listed = host.json(&format!("list {}", host.0.path().display()));
    assert_eq!([&listed[0]["deleted"], &listed[1]["deleted"]], [true, false]);
}

#[test]
fn clones_that_were_moved_are_listed_as_not_found() {
    let host = Host::with_golden(512);
    let listed = || String::from_utf8(succeed(&mut host.volume("snapshots golden")).stdout).unwrap();
    host.clone("golden", "vm");
    fs::rename(host.path("vm"), host.path("moved")).unwrap();
    assert!(listed().contains("/vm, which was not found"), "{}", listed());
    host.clone("golden", "other");
    assert!(listed().contains("/vm (not found)") && !listed().contains("/other (not found)"), "{}", listed());
}

#[test]
fn deleted_parent_goes_although_its_last_clone_finds_it_locked() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    host.delete("golden");
    let kept = File::open(host.path(&host.volumes()[0])).unwrap();
    kept.lock().unwrap();
    let mut deletion = host.command("vm", "delete vm --yes").spawn().unwrap();
    wait_until("the end of the clone's data", || !host.path("vm/data").exists());
    wait_until("an attempt to lock the parent", || probe::is_between_attempts(deletion.id()));
    kept.unlock().unwrap();
    assert!(deletion.wait().unwrap().success());
    assert!(host.volumes().is_empty());
}

#[test]
fn command_gives_up_on_an_origin_that_fails_and_the_process_does_not() {
    let host = Host::new();
    host.run("vm", "create vm --from keys/image");
    let (served, mut guest) = host.serve("vm", &[]);
    fs::rename(host.path("keys/image"), host.path("keys/away")).unwrap();
    let error = fail(&mut host.volume("fill vm"));
    assert!(error.contains("keys/image") && error.contains("Its process keeps trying"), "{error}");
    fs::rename(host.path("keys/away"), host.path("keys/image")).unwrap();
    wait_until("the end of the fill", || served.log().contains("filled, and needs"));
    assert_reads(&mut guest, &golden());
}

mod tier_system {
    use super::*;

    #[test]
    fn fill_begins_a_minute_after_the_machine() {
        let host = Host::with_golden(512);
        host.clone("golden", "vm");
        let served = Serving::start(&host.path("vm"), &[&host.key("vm")]);
        let (began, _guest) = (Instant::now(), Guest::connect(served.socket()));
        wait_until("the end of the fill", || served.log().contains("filled, and needs"));
        assert!(began.elapsed() >= Duration::from_secs(60), "{:?}", began.elapsed());
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn parent_snapshot_and_clones_are_deleted_in_every_order() {
        let steps = ["snapshot", "golden", "a", "b"];
        for order in (0..256).map(|number| [0, 2, 4, 6].map(|shift| steps[number >> shift & 3])) {
            let place = |step| order.iter().position(|other| *other == step);
            // A snapshot goes with its volume, and the two clones differ only in how they end.
            if steps.iter().any(|step| place(*step).is_none()) || place("snapshot") > place("golden") {
                continue;
            }
            let host = Host::with_golden(512);
            let mut clones = vec!["a", "b"];
            clones.iter().for_each(|clone| _ = host.clone("golden", clone));
            for step in order {
                match step {
                    "snapshot" => host.run("golden", "delete-snapshot golden v1 --wait"),
                    "b" => host.run("b", "fill b"),
                    _ => host.delete(step),
                };
                clones.retain(|clone| *clone != step || step == "b");
                clones.iter().for_each(|clone| host.assert_has(clone, &golden()));
            }
            assert_eq!(host.volumes(), ["b"], "{order:?}");
            assert!(!host.path("b/layers").exists() && !host.path("b/origin").is_symlink());
        }
    }

    #[test]
    fn parent_is_deleted_and_made_anew_under_ten_machines_of_many_clones() {
        let host = Host::with_golden(512);
        let clones: Vec<String> = (0..200).map(|number| format!("vm-{number}")).collect();
        thread::scope(|scope| {
            for part in clones.chunks(50) {
                scope.spawn(|| part.iter().for_each(|clone| _ = host.clone("golden", clone)));
            }
        });
        assert!(host.run("golden", "snapshots golden").contains("and 197 more"));
        let mut machines: Vec<_> = clones[..10].iter().map(|clone| host.serve(clone, &[])).collect();
        thread::scope(|scope| {
            for (_, guest) in &mut machines {
                scope.spawn(|| (0..2).for_each(|_| assert_reads(guest, &golden())));
            }
            assert!(host.delete("golden").contains("Its clones still read it"));
            host.run("golden", "create golden --size 16M");
            host.run("golden", "snapshot golden v1");
        });
        clones[10..].iter().for_each(|clone| _ = host.delete(clone));
        for (clone, (_, guest)) in clones.iter().zip(&mut machines) {
            assert!(host.volumes()[0].starts_with(".deleted-"));
            succeed(&mut host.volume(&format!("fill {clone}")));
            assert_reads(guest, &golden());
        }
        wait_until("the end of the parent", || !host.volumes()[0].starts_with(".deleted-"));
        assert_eq!(host.volumes().len(), 11);
    }

    /// `ROUNDS=1000` takes some minutes.
    #[test]
    fn snapshot_clone_and_deletion_can_be_repeated_for_ever() {
        let host = Host::with_golden(512);
        for _ in 0..rounds(70) {
            host.clone("golden", "vm");
            host.run("golden", "delete-snapshot golden v1");
            host.run("golden", "snapshot golden v1");
            host.delete("vm");
        }
        host.assert_has("golden@v1", &golden());
        assert_eq!(host.json("snapshots golden")["snapshots"].as_array().unwrap().len(), 1);
        let names = fs::read_dir(host.path("golden/layers")).unwrap().map(|entry| entry.unwrap().file_name());
        let names: Vec<_> = names.filter(|name| name != "0.marks").collect();
        assert!(names.len() < 8 && !host.path("golden/holds").exists(), "{names:?}");
    }
}
