//! A copy or a view comes back from the past. Nothing overwrites the good copies.

use std::fs;
use std::path::Path;
use std::process::Command;

use support::clones::{MIB, assert_reads};
use support::exporter::Exporter;
use support::guest::Guest;
use support::loopback::run;
use support::nodes::{assert_equal, fail, succeed};
use support::pattern::pattern;
use support::site::{COMPUTE, Disk, Site};
use support::wait_until;

use super::events::{idle_disk, start, stored_view};

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("--archive").args([from, to]));
}

/// Ends all hosts, and boots node-c alone with the copy that was put aside.
fn boot_with_old_copy(site: &mut Site, disk: &Disk) {
    (0..3).for_each(|host| site.kill(host));
    fs::remove_dir_all(site.copy(2, disk)).unwrap();
    fs::rename(site.path("aside"), site.copy(2, disk)).unwrap();
    site.boot(2);
}

#[test]
fn rolled_back_node_that_comes_up_first_stops_all_writers_until_one_command() {
    let mut site = start("");
    (0..3).for_each(|host| site.enter(host));
    let disk = idle_disk(&site, "vm", &pattern(1, MIB));
    let service = site.serve(COMPUTE, &disk);
    copy(&site.copy(2, &disk), &site.path("aside"));
    // A single write, after the last change of the view.
    Guest::connect(&service.socket).write(0, &[2; 4096]);
    service.process.terminate();
    let good = fs::read(site.copy(0, &disk).join("data")).unwrap();

    // Nothing shows yet that the copy is old. The writer that goes on from it ends before the others return.
    boot_with_old_copy(&mut site, &disk);
    site.assert_has(2, &disk, "", &pattern(1, MIB));
    (0..2).for_each(|host| site.boot(host));
    wait_until("the stored verdict", || stored_view(&site, &disk)["features"][0] == "diverged");
    Exporter::start([site.run_dir(COMPUTE)]).await_that("the outlook", |scrape| scrape.0.contains("\"diverged\""));

    (0..2).for_each(|host| site.kill(host));
    let listed = site.run("volume list --all");
    assert!(listed.contains("0/3") && listed.contains("DIVERGED"), "{listed}");
    let serve = format!("serve --config {}", site.install(2, &disk).display());
    for mut writer in [site.command(2, &serve), site.volume_command(2, "snapshot", &disk, "@a")] {
        let error = fail(&mut writer);
        assert!(error.contains("the copies have diverged"), "{error}");
    }
    assert!((0..2).all(|host| fs::read(site.copy(host, &disk).join("data")).unwrap() == good));

    (0..2).for_each(|host| site.boot(host));
    let restore = format!("volume restore-view {} --yes", disk.id);
    assert!(fail(&mut site.command(COMPUTE, &restore)).contains("--node"));
    site.run(&format!("{restore} --node node-b"));
    site.await_all_on([0, 1, 2]);
    assert!((0..3).all(|host| fs::read(site.copy(host, &disk).join("data")).unwrap() == good));
}

mod tier_system {
    use super::*;

    #[test]
    fn list_shows_a_store_that_was_restored_and_no_deletion_trusts_it() {
        let site = start("");
        let old = idle_disk(&site, "old", &pattern(1, MIB));
        copy(&site.path("views"), &site.path("backup"));
        site.volume("snapshot", &old, "@later");
        let new = idle_disk(&site, "new", &pattern(2, MIB));
        fs::rename(site.path("views"), site.path("lost")).unwrap();
        fs::rename(site.path("backup"), site.path("views")).unwrap();

        let output = succeed(&mut site.command(COMPUTE, "volume list --all"));
        let listed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(listed.contains("0/3") && listed.contains("the list of copies is outdated"), "{listed}");
        assert!(listed.contains(&format!("volume {} has copies on node-a, node-b, node-c", new.id)), "{listed}");
        let error = fail(&mut site.volume_command(COMPUTE, "delete", &old, " --yes"));
        assert!(error.contains("nothing was deleted"), "{error}");

        site.run(&format!("volume restore-view {} --yes", old.id));
        site.await_all_on([0, 1, 2]);
        site.assert_has(COMPUTE, &old, "@later", &pattern(1, MIB));
    }

    #[test]
    fn copy_that_a_salvage_has_given_up_is_deleted_only_on_request() {
        let mut site = start("");
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        site.kill(2);
        site.import(&disk, &pattern(2, MIB));
        (0..2).for_each(|host| site.kill(host));
        site.boot(2);
        let said = site.run(&format!("disk salvage {} --yes", disk.id));
        assert!(said.contains(&format!("sealblk disk set {} --copies 3", disk.id)), "{said}");

        site.boot(0);
        let clean = |host, option: &str| {
            let words = format!("replica clean {} --yes {option}", site.root(host).display());
            String::from_utf8(succeed(&mut site.command(host, &words)).stdout).unwrap()
        };
        assert!(clean(0, "").contains("--given-up") && site.copy(0, &disk).exists());
        assert!(clean(2, "--given-up").contains("no copy can be deleted"));
        assert!(clean(0, "--given-up").contains("deleted") && !site.copy(0, &disk).exists());
        site.assert_has(COMPUTE, &disk, "", &pattern(1, MIB));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn forerunner_of_a_rebuilt_copy_is_not_served_although_it_is_alone() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        site.kill(2);
        fs::rename(site.copy(2, &disk), site.path("aside")).unwrap();
        site.boot(2);
        site.await_all_on([0, 1, 2]);
        site.import(&disk, &pattern(2, MIB));

        boot_with_old_copy(&mut site, &disk);
        let listed = site.run("volume list --all");
        assert!(
            listed.contains("0/3") && listed.contains("node-c: its copy has returned to an earlier state"),
            "{listed}"
        );
        let mut service = site.begin(2, &format!("serve --config {}", site.install(2, &disk).display()));
        service.await_line("the copies in sync, on node-a, node-b, cannot be reached");
        (0..2).for_each(|host| site.boot(host));
        service.await_line("ready:");
        assert_reads(&mut Guest::connect(&site.run_dir(2).join("vm")), &pattern(2, MIB));
        site.await_all_on([0, 1, 2]);
        assert_equal(&site.copy(0, &disk), [site.copy(2, &disk)]);
    }

    #[test]
    fn good_copies_that_were_replaced_meanwhile_stop_the_writer_when_they_return() {
        let mut site = start("--replace-after 1s");
        site.boot(4);
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        let service = site.serve(COMPUTE, &disk);
        copy(&site.copy(2, &disk), &site.path("aside"));
        Guest::connect(&service.socket).write(0, &[2; 4096]);
        service.process.terminate();

        boot_with_old_copy(&mut site, &disk);
        let mut service = site.serve(COMPUTE, &disk);
        (2..5).for_each(|host| site.enter(host));
        site.await_all_on([2, 3, 4]);
        site.boot(0);
        site.enter(0);
        service.process.await_line("the copies have diverged");
        wait_until("the stored verdict", || stored_view(&site, &disk)["features"][0] == "diverged");

        assert!(site.run(&format!("volume restore-view {} --yes --node node-a", disk.id)).contains("LOST"));
        site.await_listed("0 incomplete");
        let mut content = pattern(1, MIB);
        content[..4096].fill(2);
        site.assert_has(COMPUTE, &disk, "", &content);
    }
}
