//! Disks with copies on several nodes.

use std::fs;
use std::thread;
use std::time::Duration;

use support::guest::Guest;

use crate::content::{self, Content};
use crate::folders::check_snapshots;
use crate::host::{Host, NODES, address, tls};
use crate::with_each;

#[test]
fn copies_that_were_stopped_in_order() {
    with_each("copies", |host| check(host, &NODES[..3], KEY));
}

#[test]
fn copies_that_were_never_served() {
    with_each("copies-never-served", |host| check(host, &NODES[..3], KEY));
}

#[test]
fn copy_that_was_behind() {
    with_each("copies-behind", |host| check(host, &NODES[..3], KEY));
}

#[test]
fn copies_that_differ_since_all_processes_were_killed() {
    with_each("copies-killed", |host| check(host, &NODES[..3], KEY));
}

#[test]
fn copies_that_differ_beside_one_that_was_behind() {
    with_each("copies-behind-killed", |host| check(host, &NODES[..3], KEY));
}

#[test]
fn copy_with_write_that_was_lost() {
    with_each("copies-with-lost-write", |host| check(host, &NODES[..3], KEY));
}

#[test]
fn copy_that_was_added_and_not_in_sync_yet() {
    with_each("copies-added", |host| check(host, &NODES[..3], KEY));
}

#[test]
fn copies_without_encryption() {
    with_each("copies-not-encrypted", check_without_encryption);
}

/// The node that was removed still has its old copy, and is added again.
#[test]
fn copies_of_which_one_was_removed() {
    with_each("copies-removed", |host| {
        check(host, &["node-a", "node-c"], KEY);
        start_replicas(host, &NODES[..3]);
        let served = host.serve(&format!("{} {KEY} {}", host.on("node-a"), tls("node-a")));
        let member = format!("node-b={},zone=west", address("node-b"));
        host.run(&format!("volume add-member node-a/{} {member} --wait", host.volume()));
        served.stop();
        host.stop_replicas();
        assert_equal_copies(host, &NODES[..3]);
    });
}

#[test]
fn copies_of_an_unfinished_scrub() {
    with_each("copies-half-scrubbed", |host| check(host, &NODES[..3], &format!("{KEY} --scrub-every 1h")));
}

#[test]
fn copies_that_have_grown() {
    with_each("copies-grown", |host| check(host, &NODES[..3], KEY));
}

/// The copies in sync are lost for good. The last one has everything until its replica was killed.
#[test]
fn volume_continues_from_copy_that_was_behind() {
    with_each("copies-behind", |host| {
        certify(host);
        ["node-a", "node-b"].iter().for_each(|node| fs::remove_dir_all(host.path(node)).expect("removing copies"));
        start_replicas(host, &["node-c"]);
        host.run(&format!("volume salvage --id {} {} --yes {}", host.volume(), host.view(), tls("node-c")));
        host.stop_replicas();
        fs::rename(host.path("guest-until-node-c-was-killed"), host.path("guest")).expect("what the copy has");
        check(host, &["node-c"], KEY);
    });
}

#[test]
fn copies_can_be_compared_enlarged_exported_and_deleted() {
    with_each("copies", |host| {
        certify(host);
        start_replicas(host, &NODES[..3]);
        let volume = host.volume();
        let served = host.serve(&format!("{} {KEY} {}", host.on("node-a"), tls("node-a")));
        host.await_in_sync("node-a", 3);
        host.run(&format!("volume scrub node-a/{volume}"));
        host.run(&format!("volume resize node-a/{volume} 20M"));
        assert_eq!(content::disk_bytes(&Guest::connect(&served.socket)), 20 << 20);
        served.stop();
        let options = format!("{KEY} {} {}", host.view(), tls("node-a"));
        host.run(&format!("volume export node-a/{volume} disk.raw {options}"));
        Content::load(&host.path("guest")).check_image(&host.path("disk.raw"));
        host.run(&format!("volume delete {volume} --yes {options}"));
        assert!(NODES[..3].iter().all(|node| !host.path(node).join(&volume).exists()), "a copy is still there");
    });
}

/// A copy that was away when the volume was deleted does not bring it back.
#[test]
fn deleted_volume_stays_deleted() {
    with_each("copies-deleted", |host| {
        certify(host);
        start_replicas(host, &NODES[..3]);
        let copy = host.path("node-c").join(host.volume());
        let serve = format!("serve {} --socket disk.sock {KEY} {}", host.on("node-c"), tls("node-c"));
        let error = host.try_run(&serve).expect_err("it serves a deleted volume");
        assert!(error.contains("deleted"), "{error}");
        host.run(&format!("replica clean node-c {} --yes", host.view()));
        assert!(!copy.exists(), "the copy is still there");
    });
}

mod tier_host {
    use super::*;

    #[test]
    fn copies_with_snapshots_that_one_of_them_lacked() {
        with_each("copies-snapshots", |host| {
            check(host, &NODES[..3], KEY);
            start_replicas(host, &["node-c"]);
            check_snapshots(
                host,
                &format!("node-c/{}", host.volume()),
                &format!("{KEY} {} {}", host.view(), tls("node-c")),
            );
        });
    }
}

mod tier_long {
    use super::*;

    /// Its region table has more than one block.
    #[test]
    fn copies_of_a_large_disk() {
        with_each("copies-large", |host| check(host, &NODES[..3], KEY));
    }

    /// Its records are of the earlier version when all others are of today's, and the guest has written on.
    #[test]
    fn copy_that_comes_back_after_the_upgrade() {
        for disk in ["copies", "copies-killed", "copies-behind"] {
            with_each(disk, |host| {
                certify(host);
                start_replicas(host, &["node-a", "node-b"]);
                let mut content = Content::load(&host.path("guest"));
                let served = host.serve(&format!("{} {KEY} {}", host.on("node-a"), tls("node-a")));
                let mut guest = Guest::connect(&served.socket);
                guest.stay();
                content.check(&mut guest);
                for region in 0..4 {
                    content.write(&mut guest, (region << 22) + 8192, 512);
                }
                host.start_replica("node-c");
                host.await_in_sync("node-a", 3);
                content.check(&mut guest);
                drop(guest);
                served.stop();
                host.stop_replicas();
                assert_equal_copies(host, &NODES[..3]);
            });
        }
    }

    /// All processes are killed again and again, each time a little later.
    #[test]
    fn upgrade_that_is_interrupted_goes_on() {
        with_each("copies-behind-killed", |host| {
            certify(host);
            let arguments = format!("{} {KEY} {}", host.on("node-a"), tls("node-a"));
            for round in 0..20 {
                NODES[..3].iter().for_each(|node| host.begin_replica(node));
                let served = host.begin_to_serve(&arguments);
                thread::sleep(Duration::from_millis(15) * round);
                served.process.kill();
                NODES[..3].iter().for_each(|node| host.kill_replica(node));
            }
            check(host, &NODES[..3], KEY);
        });
    }

    #[test]
    fn view_that_is_lost_is_restored_from_copies() {
        for disk in ["copies", "copies-behind", "copies-killed"] {
            with_each(disk, |host| {
                certify(host);
                fs::remove_dir_all(host.path("views")).expect("removing the view");
                fs::create_dir(host.path("views")).expect("a directory for views");
                start_replicas(host, &NODES[..3]);
                let member = format!("--member node-b={}", address("node-b"));
                host.run(&format!(
                    "volume restore-view --id {} {} {member} --yes {}",
                    host.volume(),
                    host.view(),
                    tls("node-b")
                ));
                host.stop_replicas();
                check(host, &NODES[..3], KEY);
            });
        }
    }
}

/// Serves the volume on the last member and then on the first, reads every sector each time, and compares the copies.
pub fn check(host: &mut Host, members: &[&'static str], options: &str) {
    certify(host);
    let (mut content, volume) = (Content::load(&host.path("guest")), host.volume());
    host.run(&format!("volume info {}/{volume}", members[0]));
    host.run(&format!("volume status {}", host.named()));
    for node in [members[members.len() - 1], members[0]] {
        start_replicas(host, members);
        let served = host.serve(&format!("{} {options} {}", host.on(node), tls(node)));
        let mut guest = Guest::connect(&served.socket);
        guest.stay();
        content.check(&mut guest);
        host.await_in_sync(node, members.len());
        content.write(&mut guest, 8192, 4096);
        drop(guest);
        served.stop();
        host.stop_replicas();
        assert_equal_copies(host, members);
        // The next start finds records of today's form.
        let copies = members.iter().map(|member| host.path(member).join(&volume).join("view.json"));
        let stored = host.path(format!("views/{volume}.json"));
        for record in copies.chain([stored]).filter(|record| record.exists()) {
            let text = fs::read_to_string(&record).expect("a view");
            assert!(text.contains("\"size_bytes\"") && !text.contains("\"writers\""), "{}: {text}", record.display());
        }
    }
}

/// As [`check`], for a volume that `node-d` may write without having a copy.
pub fn check_without_encryption(host: &mut Host) {
    check(host, &NODES[..3], "--no-encryption");
    start_replicas(host, &NODES[..3]);
    let served = host.serve(&format!("{} --no-encryption {}", host.on("node-d"), tls("node-d")));
    Guest::connect(&served.socket).write(0, &[1; 4096]);
    served.stop();
    host.stop_replicas();
}

/// Makes new certificates: those of then have expired.
pub fn certify(host: &Host) {
    host.run(&format!("tls bootstrap tls --node {}", NODES.join(" --node ")));
}

pub fn start_replicas(host: &mut Host, nodes: &[&'static str]) {
    nodes.iter().for_each(|node| host.start_replica(node));
}

fn assert_equal_copies(host: &Host, nodes: &[&str]) {
    let volume = host.volume();
    let data = |node: &str| host.path(node).join(&volume).join("data");
    let length = |node: &str| data(node).metadata().expect("a copy").len();
    let first = nodes[0];
    let sectors = content::read_file(&data(first));
    for node in &nodes[1..] {
        assert_eq!(length(first), length(node), "the copies of {first} and {node} have different lengths");
        let others = content::read_file(&data(node));
        let differing = sectors.keys().chain(others.keys()).find(|sector| sectors.get(sector) != others.get(sector));
        assert_eq!(differing, None, "the copies of {first} and {node} differ in this sector");
    }
}

pub const KEY: &str = "--key file:key.yaml";
