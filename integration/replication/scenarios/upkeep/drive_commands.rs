//! `sealblk drive` and `--class`, on three nodes without a spare one.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use support::clones::MIB;
use support::exporter::Exporter;
use support::gentle_load::GentleLoad;
use support::loopback::SmallMemory;
use support::nodes::{Writer, fail, name, succeed};
use support::pattern::pattern;
use support::site::{COMPUTE, Site};
use support::{releases, wait_until};

use super::events::idle_disk;

#[test]
fn drain_says_why_it_waits_and_empties_a_drive_under_a_guest() {
    let site = start();
    let old = plug(&site, NODE, "default/a");
    let disk = site.create_with("vm", &pattern(1, MIB));
    let service = site.serve(NODE, &disk);
    let load = GentleLoad::start(&service.socket);
    assert!(run(&site, "disk list node-c --json").contains(&format!("node-c/{}", disk.id)));
    assert!(refusal(&site, "drive remove default/a --root node-c").contains("still has copies"));
    assert!(refusal(&site, "drive remove root --root node-c").contains("can only be drained"));
    assert!(refusal(&site, "drive drain default/x --root node-c").contains("no such drive"));

    // Otherwise the root would take the copy.
    run(&site, "drive drain root --root node-c");
    let mut drain = site.begin(NODE, "drive drain default/a --root node-c");
    drain.await_line("no drive of the class default has room");
    run(&site, "drive add default/a --root node-c");
    drain.await_line("another command has ended its drain");
    assert!(!drain.await_end().success());

    let _new = plug(&site, NODE, "default/b");
    run(&site, "drive list");
    run(&site, "volume create node-c/_drives/default/a/local --size 1M --no-encryption");
    assert!(run(&site, "disk list node-c").contains("default/a/local"));
    for verb in ["drain", "remove"] {
        assert!(
            refusal(&site, &format!("drive {verb} default/a --root node-c")).contains("disks without copies: local")
        );
    }
    run(&site, "volume delete node-c/_drives/default/a/local --no-encryption --yes");
    assert!(run(&site, "drive drain default/a --root node-c").contains("is drained"));
    assert!(is_on(&site, NODE, &disk.id, "default/b"));
    run(&site, "drive remove default/a --root node-c");
    drop(old);
    wait_until("a list without the drive", || !site.run("drive list").contains("default/a"));
    load.finish();
}

mod tier_system {
    use super::*;

    #[test]
    fn dead_drive_is_named_and_removed_beside_its_successor() {
        let site = start();
        let dead = plug(&site, NODE, "default/a");
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        drop(dead);
        fs::create_dir_all(place(&site, NODE, "stray")).unwrap();
        let _stray = SmallMemory::mount(place(&site, NODE, "stray"), 1 << 20);
        let words =
            format!("status --json {} --settings {}", site.run_dir(NODE).display(), site.settings(NODE).display());
        wait_until("a status with both mount points", || {
            let said = String::from_utf8(site.command(NODE, &words).output().unwrap().stdout).unwrap();
            said.contains("drive default/a of node-c") && said.contains("_drives/stray")
        });
        assert!(run(&site, "node list").contains("node-c: its drive default/a is not mounted"));
        assert!(run(&site, "replica status node-c").contains("default/a: FAULTY, 1 copy"));
        Exporter::start([site.run_dir(COMPUTE)]).await_value("sealblk_upkeep_drive_fault", "default/a", 1.0);
        assert!(refusal(&site, "drive drain default/a --root node-c").contains("sealblk drive remove"));

        let _successor = plug(&site, NODE, "default/a");
        assert!(refusal(&site, "drive remove default/a --root node-c").contains("--yes"));
        run(&site, "drive remove default/a --root node-c --yes");
        wait_until("the copy on the successor", || is_on(&site, NODE, &disk.id, "default/a"));
        site.await_all_on([0, 1, 2]);
        wait_until("one drive of the name", || site.run("drive list").matches("default/a").count() == 1);
    }

    #[test]
    fn recall_waits_for_a_lost_view_and_for_the_choice_after_another_recall() {
        let mut site = start();
        let _drives = [1, NODE].map(|host| plug(&site, host, "default/a"));
        let disk = site.create_with("vm", &pattern(1, MIB));
        for host in [1, NODE] {
            keep_as_former(&mut site, host, &disk.id);
        }
        let recall = "drive recall vm --root node-c --yes";
        fs::remove_file(site.path(&format!("views/{}.json", disk.id))).unwrap();
        assert!(refusal(&site, recall).contains("the list of copies is lost"));
        run(&site, &format!("disk restore-view --id {} --member node-c={} --yes", disk.id, site.address(NODE)));

        succeed(&mut site.command(1, "drive recall vm --root node-b --yes"));
        assert!(refusal(&site, recall).contains("the copy on node node-b has diverged"));
        assert!(former_folder(&site, NODE, &disk.id).exists());
    }

    #[test]
    fn recall_refuses_the_copy_of_another_node() {
        let mut site = start();
        let _own = plug(&site, NODE, "default/a");
        let disk = site.create_with("vm", &pattern(1, MIB));
        keep_as_former(&mut site, NODE, &disk.id);
        site.start_replica(3);
        let _other = plug(&site, 3, "default/a");
        succeed(Command::new("mv").args([NODE, 3].map(|host| former_folder(&site, host, &disk.id))));
        site.kill(3);
        site.start_replica(3);
        let said = fail(&mut site.command(3, "drive recall vm --root node-d --yes"));
        assert!(said.contains("or another node's"), "{said}");
        site.assert_has(0, &disk, "", &pattern(1, MIB));
    }

    #[test]
    fn salvage_goes_on_from_a_copy_that_has_missed_a_growth() {
        let mut site = start();
        let disk = site.create_with("vm", &pattern(1, MIB));
        site.kill(NODE);
        site.import(&disk, &pattern(2, MIB));
        site.volume("resize", &disk, " 2M");
        (0..2).for_each(|host| site.kill(host));
        site.start_replica(NODE);
        run(&site, &format!("disk salvage --id {} --yes", disk.id));
        // A writer on the copy's own node would enlarge the copy for the other host.
        for host in [COMPUTE, NODE] {
            site.assert_has(host, &disk, "", &[pattern(1, MIB), vec![0; MIB]].concat());
        }
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn class_is_refused_beside_release_0_8_and_then_kept_by_clones_and_restores() {
        let mut site = start();
        let disk = site.create_with("vm", &pattern(1, MIB));
        site.volume("snapshot", &disk, "@v1");
        let service = site.serve(NODE, &disk);
        let load = GentleLoad::start(&service.socket);
        let set = format!("disk set {} --class nvme", service.socket.display());
        let create = format!("volume create --size 1M --no-encryption --name new --class nvme {MEMBERS}");
        let _two = [0, 1].map(|host| plug(&site, host, "nvme/a"));
        assert!(refusal(&site, &set).contains("only 2 of the site's nodes"));
        assert!(refusal(&site, &create).contains("node node-c has no drive of the class nvme"));
        let _third = plug(&site, NODE, "nvme/a");

        site.start_replica_of(3, &releases::Release::V0_8.program());
        site.enter(3);
        for words in [&set, &create] {
            assert!(refusal(&site, words).contains("node node-d knows no classes"));
        }
        site.kill(3);
        assert!(refusal(&site, &set).contains("node node-d does not list its drives"));
        site.run("node remove node-d --yes");

        run(&site, &set);
        let is_on_nvme = |volume: &str| (0..3).all(|host| is_on(&site, host, volume, "nvme/a"));
        wait_until("all copies on the class", || is_on_nvme(&disk.id));
        site.await_all_on([0, 1, 2]);
        load.finish();
        assert!(run(&site, &format!("disk status {}", service.socket.display())).contains("class         nvme"));

        run(&site, &create);
        site.clone_anywhere(&disk, "clone");
        fs::create_dir(site.path("backups")).unwrap();
        let target = site.path("backups").display().to_string();
        run(&site, &format!("backup create {}@v1 {target} --key file:key-vm --key-is-saved --root node-c", disk.id));
        run(
            &site,
            &format!("backup restore vm {target} --key file:key-vm --name back --no-service --root node-c {MEMBERS}"),
        );
        run(&site, "volume create node-c/_drives/nvme/a/local --size 1M --no-encryption");
        run(&site, "volume replicate node-c/_drives/nvme/a/local --no-encryption --copies 3 --root node-c");
        let volumes: Vec<Value> = site.volumes();
        assert_eq!(volumes.len(), 5);
        for volume in volumes {
            assert!(is_on_nvme(volume["volume"].as_str().unwrap()), "{volume}");
        }

        let refused = site.command_as_installed(NODE, "go-back 0.8.0 --dry-run").output().unwrap();
        let said = String::from_utf8_lossy(&refused.stdout);
        assert!(
            said.contains("0.8.0 has no classes of drives") && said.contains("5 copies below _drives"),
            "{refused:?}"
        );
    }

    #[test]
    fn recall_saves_a_disk_whose_other_copies_die_during_a_renewal() {
        let mut site = start();
        let _old = plug(&site, NODE, "default/a");
        let content = pattern(1, 16 * MIB);
        let disk = site.create_with("vm", &content);
        let words =
            format!("serve --config {} --resync-rate-max 2M --resync-rate-min 1M", site.install(0, &disk).display());
        let service = Writer { process: site.begin(0, &words), socket: site.run_dir(0).join("vm") }.serving();
        let _new = plug(&site, NODE, "default/b");
        assert!(refusal(&site, "drive recall vm --root node-c --yes").contains("no such former copy"));
        run(&site, "drive drain default/a --root node-c --no-wait");
        wait_until("the new copy", || is_on(&site, NODE, &disk.id, "default/b"));
        (0..2).for_each(|host| site.kill(host));
        service.process.kill();

        assert!(run(&site, "replica clean node-c --given-up --yes").contains("no copy can be deleted"));
        let salvage = format!("disk salvage --id {} --yes", disk.id);
        assert!(refusal(&site, &salvage).contains("newer: run `sealblk disk recover` there"));
        run(&site, "drive recall vm --root node-c --yes");
        run(&site, &salvage);
        site.assert_has(NODE, &disk, "", &content);

        run(&site, "replica clean node-c --given-up --yes");
        wait_until("no former copy", || !site.run("drive list").contains("former"));
        site.assert_has(NODE, &disk, "", &content);
    }

    #[test]
    fn recall_keeps_both_sides_until_one_is_chosen() {
        let older = [pattern(1, MIB), vec![0; MIB]].concat();
        let newer = pattern(2, 2 * MIB);
        for (chosen, content) in [("node-c", &older), ("node-a", &newer)] {
            let mut site = start();
            let _drive = plug(&site, NODE, "default/a");
            let disk = site.create_with("vm", &pattern(1, MIB));
            site.volume("snapshot", &disk, " early");
            keep_as_former(&mut site, NODE, &disk.id);
            site.volume("delete-snapshot", &disk, " early");
            site.volume("resize", &disk, " 2M");
            site.import(&disk, &newer);
            site.volume("snapshot", &disk, " late");
            let service = site.serve(0, &disk);
            site.await_all_on([0, 1, 2]);
            assert!(refusal(&site, "drive recall vm --root node-c --yes").contains("is in use"));
            service.process.terminate();

            run(&site, "drive recall vm --root node-c --yes");
            assert!(fail(&mut site.volume_command(0, "export", &disk, " -")).contains("diverged"));
            assert!(run(&site, "replica clean node-c --given-up --yes").contains("no copy can be deleted"));
            let said = run(&site, &format!("disk restore-view --id {} --node {chosen} --yes", disk.id));
            assert!(said.contains("LOST") && !said.contains("node-b, node-c"), "{said}");
            site.await_all_on([0, 1, 2]);
            for host in 0..3 {
                site.assert_has(host, &disk, "", content);
            }
        }
    }
}

/// Duplicates a host's copy as a former one. The host is left without upkeep, which would delete that.
fn keep_as_former(site: &mut Site, host: usize, volume: &str) {
    site.kill(host);
    let present = place(site, host, "default/a").join(volume);
    succeed(Command::new("cp").arg("--archive").arg(present).arg(former_folder(site, host, volume)));
    site.start_replica(host);
}

fn former_folder(site: &Site, host: usize, volume: &str) -> PathBuf {
    place(site, host, "default/a").join(format!(".former-{volume}-7"))
}

fn start() -> Site {
    let mut site = Site::new("--interval 300ms");
    for host in 0..3 {
        site.boot(host);
        site.enter(host);
    }
    site.start_upkeep(COMPUTE);
    site
}

/// Mounts a new drive on a host, and waits until its replica uses the drive.
fn plug(site: &Site, host: usize, drive: &str) -> SmallMemory {
    fs::create_dir_all(place(site, host, drive)).unwrap();
    let mounted = SmallMemory::mount(place(site, host, drive), 512 << 20);
    let words = format!("drive add {drive} --root {}", name(host));
    wait_until(&words, || site.command(host, &words).status().unwrap().success());
    mounted
}

fn place(site: &Site, host: usize, drive: &str) -> PathBuf {
    site.root(host).join("_drives").join(drive)
}

fn is_on(site: &Site, host: usize, volume: &str, drive: &str) -> bool {
    site.root(host).join(volume).canonicalize().is_ok_and(|dir| dir.ends_with(format!("{drive}/{volume}")))
}

/// Runs a command on node-c, and returns its output.
fn run(site: &Site, words: &str) -> String {
    let said = String::from_utf8(succeed(&mut site.command(NODE, words)).stdout).unwrap();
    println!("$ sealblk {words}\n{said}");
    said
}

/// Runs a command on node-c that must fail, and returns its error.
fn refusal(site: &Site, words: &str) -> String {
    let said = fail(&mut site.command(NODE, words));
    println!("$ sealblk {words}\n{said}");
    said
}

const NODE: usize = 2;
const MEMBERS: &str = "--member node-a --member node-b --member node-c";
