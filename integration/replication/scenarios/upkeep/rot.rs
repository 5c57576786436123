//! What upkeep does about copies that rot.

use std::fs;

use support::clones::MIB;
use support::nodes::{fail, succeed};
use support::pattern::pattern;
use support::rot::{flip, stored_block};
use support::site::{COMPUTE, Disk, Site};
use support::wait_until;

/// A site of four nodes, and an idle disk with copies on the first three.
fn start(policy: &str) -> (Site, Disk) {
    let mut site = Site::new(&format!("--interval 500ms {policy}"));
    for host in 0..4 {
        site.start_replica(host);
        site.enter(host);
    }
    let disk = site.create_with("vm", &content());
    site.install(COMPUTE, &disk);
    (site, disk)
}

fn content() -> Vec<u8> {
    pattern(1, 20 * MIB)
}

#[test]
fn copy_that_keeps_rotting_is_replaced() {
    let (mut site, disk) = start("--scrub-every 1s");
    flip(&site.copy(2, &disk).join("data"), 0);
    (0..16).for_each(|place| flip(&site.copy(1, &disk).join("data"), 4096 + place * (MIB as u64 + 4096)));
    site.start_upkeep(COMPUTE);
    site.await_all_on([0, 2, 3]);
    site.assert_has(COMPUTE, &disk, "", &content());

    let summaries = || fs::read_dir(site.run_dir(COMPUTE)).unwrap().flat_map(|file| fs::read_to_string(file?.path()));
    wait_until("the healed block in upkeep's metrics", || {
        summaries().any(|text| text.contains(r#""node":"node-c","healed_blocks":1"#))
    });
}

mod tier_system {
    use super::*;

    #[test]
    fn drain_compares_copies_without_sums_before_it_deletes_one() {
        let (mut site, disk) = start("");
        succeed(&mut site.command_as_installed(COMPUTE, "volume set vm --sums off"));
        let data = |site: &Site, host| site.copy(host, &disk).join("data");
        // Whichever copy the new one is made from, it gets a wrong block.
        (0..3).for_each(|host| flip(&data(&site, host), host as u64 * 4096));
        let good = [stored_block(&data(&site, 1), 0), stored_block(&data(&site, 0), 4096)];

        site.start_upkeep(COMPUTE);
        site.run("node drain node-b");
        site.await_all_on([0, 2, 3]);
        for host in [0, 2, 3] {
            assert!([0, 4096].map(|offset| stored_block(&data(&site, host), offset)) == good, "host {host}");
        }
        site.assert_has(COMPUTE, &disk, "", &content());
    }

    #[test]
    fn fewer_copies_are_refused_until_those_that_stay_are_seen_to_be_good() {
        let (site, disk) = start("");
        let set = || site.command_as_installed(COMPUTE, "disk set vm --copies 1");
        succeed(&mut site.command_as_installed(COMPUTE, "disk set vm --sums off"));
        // No two copies agree.
        (0..2).for_each(|host| flip(&site.copy(host, &disk).join("data"), host as u64));
        let refusal = fail(&mut set());
        assert!(refusal.contains("all of them stay"), "{refusal}");
        site.await_all_on([0, 1, 2]);

        succeed(&mut site.command_as_installed(COMPUTE, "disk scrub vm --repair --trust node-c"));
        succeed(&mut set());
        assert!(site.run("disk list --all").contains(" 1/1 "));
        site.assert_has(COMPUTE, &disk, "", &content());
    }

    #[test]
    fn fewer_copies_come_after_the_repair_of_those_that_stay() {
        let (site, disk) = start("");
        // Whichever copy would stay has a bad block.
        (0..3).for_each(|host| flip(&site.copy(host, &disk).join("data"), host as u64 * 4096));
        succeed(&mut site.command_as_installed(COMPUTE, "disk set vm --copies 1"));
        assert!(site.run("disk list --all").contains(" 1/1 "));
        site.assert_has(COMPUTE, &disk, "", &content());
    }

    #[test]
    fn move_of_an_idle_disk_keeps_the_old_copy_while_the_copies_differ() {
        let (site, disk) = start("");
        let command = |words: &str| site.command_as_installed(COMPUTE, words);
        succeed(&mut command("disk set vm --sums off"));
        // No two copies agree.
        (0..2).for_each(|host| flip(&site.copy(host, &disk).join("data"), host as u64));
        let refusal = fail(&mut command("disk move vm node-c node-d"));
        assert!(refusal.contains("node-c stays for now: the copies differ"), "{refusal}");

        succeed(&mut command("disk scrub vm --repair --trust node-c"));
        // The writer of the scrub may have ended the move.
        command("disk move vm node-c node-d").output().unwrap();
        site.await_all_on([0, 1, 3]);
        site.assert_has(COMPUTE, &disk, "", &content());
    }
}
