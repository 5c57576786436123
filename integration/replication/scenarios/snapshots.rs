//! Snapshots of a volume with copies: each is the same on all of them, whatever happens to one.

mod way_out;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use support::features::{NO_FEATURES, features};
use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, WITHOUT_SNAPSHOTS, succeed};
use support::nodes::fail;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::snapshots::{Counter, await_merged, content};
use support::wait_until;
use support::workload::{Load, Manner};

use crate::fixture::{Fixture, new_model};

const PLAN: Plan = Plan { size_bytes: 16 << 20, ..Plan::USUAL };

fn of(nodes: &Nodes, node: usize, name: &str) -> Vec<u8> {
    content(&nodes.copy(node), name, &nodes.key())
}

/// Takes a snapshot on node 0, and returns its content.
fn take(nodes: &Nodes, name: &'static str) -> (&'static str, Vec<u8>) {
    nodes.volume(0, "snapshot", &[name]).unwrap();
    (name, of(nodes, 0, name))
}

fn assert_kept(nodes: &Nodes, on: &[usize], kept: &[(&str, Vec<u8>)]) {
    for (node, (name, wanted)) in on.iter().flat_map(|node| kept.iter().map(move |one| (*node, one))) {
        assert!(of(nodes, node, name) == *wanted, "snapshot {name} has changed on node {node}");
    }
}

fn names(listed: &str) -> Vec<String> {
    let listed: Value = serde_json::from_str(listed).unwrap();
    listed["snapshots"].as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
}

/// Deletes all snapshots, and waits until each copy is one file again.
fn delete_all(nodes: &Nodes, writer: usize, on: &[usize]) {
    for name in names(&nodes.volume(writer, "snapshots", &["--json"]).unwrap()) {
        nodes.volume(writer, "delete-snapshot", &[&name]).unwrap();
    }
    on.iter().for_each(|node| await_merged(&nodes.copy(*node)));
}

#[test]
fn snapshot_is_one_instant_on_all_copies() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, ..PLAN });
    // From a node with a copy, and from one without.
    for (node, name) in [(0, "a"), (3, "b")] {
        let writer = nodes.serve(node, &[]);
        nodes.await_in_sync(node);
        Guest::connect(&writer.socket).write(0, &vec![0; 16 << 20]);
        let counter = Counter::start(&writer.socket);
        let instant = counter.during(|| println!("{}", nodes.volume(node, "snapshot", &[name]).unwrap()));
        counter.during(|| ());
        counter.stop();
        let kept = of(&nodes, 0, name);
        assert!(instant.contains(&Counter::last_in(&kept)));
        assert_kept(&nodes, &[1, 2], &[(name, kept)]);
        writer.process.terminate();
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn copy_that_was_away_gets_new_snapshots_and_loses_deleted_ones() {
        let mut fixture = Fixture::new(&PLAN, 0, Manner::usual(1));
        let Fixture { nodes, load, .. } = &mut fixture;
        let mut kept = vec![take(nodes, "a")];
        load.await_progress(500);
        take(nodes, "deleted");
        load.await_progress(500);
        nodes.kill_replica(2);
        nodes.await_out_of_sync(0, 2);
        for name in ["b", "brief", "c"] {
            load.await_progress(500);
            kept.push(take(nodes, name));
        }
        for name in ["deleted", "brief"] {
            nodes.volume(0, "delete-snapshot", &[name]).unwrap();
        }
        kept.retain(|(name, _)| *name != "brief");
        nodes.start_replica(2);
        nodes.await_in_sync(0);
        assert_kept(nodes, &[0, 1, 2], &kept);
        succeed(&mut nodes.verify(0, &[]));
        delete_all(nodes, 0, &[0, 1, 2]);
        fixture.end();
    }

    #[test]
    fn new_member_gets_all_snapshots_also_of_a_volume_that_has_grown() {
        let mut fixture = Fixture::new(&Plan { spares: 1, ..PLAN }, 0, Manner::usual(2));
        let Fixture { nodes, load, .. } = &mut fixture;
        let mut kept = vec![take(nodes, "a")];
        load.await_progress(500);
        nodes.volume(0, "resize", &["40M"]).unwrap();
        load.await_progress(500);
        kept.push(take(nodes, "b"));
        load.await_progress(500);
        nodes.volume(0, "add-member", &[&nodes.member(3)]).unwrap();
        kept.push(take(nodes, "c"));
        nodes.await_in_sync(0);
        assert_eq!([kept[0].1.len(), kept[1].1.len()], [16 << 20, 40 << 20]);
        assert_kept(nodes, &[0, 1, 2, 3], &kept);
        delete_all(nodes, 0, &[0, 1, 2, 3]);
        fixture.end();
    }

    #[test]
    fn killed_writers_leave_snapshots_equal_or_absent() {
        let mut nodes = Nodes::start(&PLAN);
        let (mut model, mut kept) = (new_model(&PLAN), Vec::new());
        for (round, name) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
            let node = round % 3;
            let writer = nodes.serve(node, &[]);
            let load = Load::start(&writer.socket, model, Manner::usual(round as u64));
            load.await_progress(300);
            nodes.await_in_sync(node);
            if let Some(last) = ["a", "b", "c", "d"].get(round.wrapping_sub(1)) {
                nodes.volume(node, "snapshot", &[last, "--if-missing"]).unwrap();
                kept.push((*last, of(&nodes, node, last)));
            }
            assert_kept(&nodes, &[0, 1, 2], &kept);
            load.await_progress(300);
            std::thread::scope(|scope| {
                let mut command = std::process::Command::new(sealblk_program());
                command.args(["volume", "snapshot"]).arg(&writer.socket).arg(name);
                scope.spawn(move || command.output());
                std::thread::sleep(Duration::from_millis(15 + 25 * round as u64));
                writer.process.kill();
            });
            model = load.abandon();
        }
        let writer = nodes.serve(2, &[]);
        Load::start(&writer.socket, model, Manner::usual(9)).finish();
        nodes.await_in_sync(2);
        assert_kept(&nodes, &[0, 1, 2], &kept);
        delete_all(&nodes, 2, &[0, 1, 2]);
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn copy_that_hangs_is_named_and_the_next_try_does_without_it() {
        let mut nodes = Nodes::start(&PLAN);
        let writer = nodes.serve(0, &["--peer-timeout", "20s"]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, BLOCK));
        nodes.signal_replica(1, Signal::STOP);
        let error = nodes.volume(0, "snapshot", &["a"]).unwrap_err();
        assert!(error.contains("node-b"), "{error}");
        assert_eq!(nodes.volume(0, "snapshots", &[]).unwrap(), "no snapshots\n");
        nodes.kill_replica(1);
        nodes.await_out_of_sync(0, 1);
        let kept = [take(&nodes, "a")];
        guest.write(0, &pattern(2, BLOCK));
        nodes.start_replica(1);
        nodes.await_in_sync(0);
        assert!(kept[0].1[..BLOCK] == pattern(1, BLOCK));
        assert_kept(&nodes, &[1, 2], &kept);
    }

    /// The command claims the volume for a moment, and the replicas merge when it has gone.
    #[test]
    fn volume_that_is_not_served_gets_and_loses_snapshots() {
        let mut nodes = Nodes::start(&Plan { diskless: 1, ..PLAN });
        let fill = |nodes: &mut Nodes, seed| {
            let writer = nodes.serve(0, &[]);
            nodes.await_in_sync(0);
            let mut guest = Guest::connect(&writer.socket);
            guest.write(0, &pattern(seed, 16 << 20));
            let error = fail(&mut nodes.image(1, "snapshot", "elsewhere"));
            assert!(error.contains("on node node-a: run this command there"), "{error}");
            drop(guest);
            writer.process.terminate();
        };
        fill(&mut nodes, 1);
        succeed(&mut nodes.image(3, "snapshot", "a"));
        fill(&mut nodes, 2);
        assert_kept(&nodes, &[0, 1, 2], &[("a", pattern(1, 16 << 20))]);
        assert_eq!(
            names(&String::from_utf8(succeed(&mut nodes.image(3, "snapshots", "--json")).stdout).unwrap()),
            ["a"]
        );
        succeed(&mut nodes.image(1, "delete-snapshot", "a"));
        (0..3).for_each(|node| await_merged(&nodes.copy(node)));
        nodes.assert_equal();
        assert!(Guest::connect(&nodes.serve(2, &[]).socket).read(0, 16 << 20) == pattern(2, 16 << 20));
    }

    #[test]
    fn paused_guest_goes_on_after_a_snapshot_by_another_node() {
        let mut nodes = Nodes::start(&PLAN);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, BLOCK));
        let standby = nodes.serve(1, &[]);
        for (place, name) in [(&writer.socket, "here"), (&standby.socket, "there")] {
            let stopped_at = guest.stop_queue(0);
            nodes.volume_at(0, place, "snapshot", &[name]).unwrap();
            guest.start_queue(0, stopped_at);
            guest.enable(0, true);
            assert!(guest.read(0, BLOCK) == pattern(1, BLOCK));
            guest.write(BLOCK as u64, &pattern(2, BLOCK));
        }
    }

    #[test]
    fn snapshots_stay_and_are_merged_while_the_machine_moves() {
        let mut nodes = Nodes::start(&Plan { diskless: 1, ..PLAN });
        let mut writer = nodes.serve(0, &[]);
        let (mut guest, mut kept) = (Guest::connect(&writer.socket), Vec::new());
        for (seed, (name, node)) in (1..).zip([("a", 3), ("b", 1), ("c", 0)]) {
            let target = nodes.serve(node, &[]);
            for name in ["brief", name] {
                guest.write(0, &pattern(seed + name.len() as u64, 16 << 20));
                nodes.volume_at(0, &writer.socket, "snapshot", &[name]).unwrap();
            }
            kept.push((name, pattern(seed + 1, 16 << 20)));
            nodes.volume_at(0, &writer.socket, "delete-snapshot", &["brief"]).unwrap();
            guest.migrate(&target.socket);
            assert!(guest.read(0, 16 << 20) == pattern(seed + 1, 16 << 20));
            std::mem::replace(&mut writer, target).process.terminate();
        }
        nodes.await_in_sync(0);
        assert_kept(&nodes, &[0, 1, 2], &kept);
        delete_all(&nodes, 0, &[0, 1, 2]);
    }

    #[test]
    fn scrub_repairs_a_snapshot_that_has_rotted_on_one_copy() {
        let mut nodes = Nodes::start(&PLAN);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, 1 << 20));
        let kept = [take(&nodes, "a")];
        guest.write(0, &pattern(2, 1 << 20));
        nodes.await_settled(0);
        let data = File::options().write(true).open(nodes.copy(1).join("data")).unwrap();
        data.write_all_at(&[7; BLOCK], 8192).and_then(|()| data.sync_all()).unwrap();
        drop(data);
        let found = nodes.verify(0, &[]).output().unwrap();
        let said = String::from_utf8_lossy(&[found.stdout, found.stderr].concat()).into_owned();
        assert!(!found.status.success() && said.contains("\"before_snapshot\""), "{said}");
        succeed(&mut nodes.verify(0, &["--repair"]));
        assert_kept(&nodes, &[1], &kept);
        assert!(guest.read(0, 1 << 20) == pattern(2, 1 << 20));
    }

    #[test]
    fn salvage_gives_up_the_snapshots_that_the_copy_lacks() {
        let mut nodes = Nodes::start(&PLAN);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, BLOCK));
        let kept = [take(&nodes, "early")];
        nodes.kill_replica(2);
        nodes.await_out_of_sync(0, 2);
        guest.write(0, &pattern(2, BLOCK));
        take(&nodes, "late");
        drop(guest);
        writer.process.terminate();
        [0, 1].into_iter().for_each(|node| fs::remove_dir_all(nodes.copy(node)).unwrap());
        nodes.start_replica(2);
        let said = nodes.recover(2, "salvage").unwrap();
        assert!(said.contains("These snapshots are LOST, too: late."), "{said}");
        let _writer = nodes.serve(2, &[]);
        assert_eq!(names(&nodes.volume(2, "snapshots", &["--json"]).unwrap()), ["early"]);
        assert_kept(&nodes, &[2], &kept);
    }

    #[test]
    fn volume_without_encryption_is_refused() {
        let mut nodes = Nodes::start(&Plan { encrypted: false, ..PLAN });
        let _writer = nodes.serve(0, &[]);
        let error = nodes.volume(0, "snapshot", &["a"]).unwrap_err();
        assert!(error.contains("without encryption cannot have snapshots"), "{error}");
    }

    #[test]
    fn replica_of_protocol_5_never_has_a_copy_with_snapshots() {
        let mut fixture = Fixture::new(&PLAN, 0, Manner::usual(3));
        let Fixture { nodes, load, .. } = &mut fixture;
        nodes.restart_with_protocol(2, WITHOUT_SNAPSHOTS);
        load.await_progress(300);
        nodes.await_in_sync(0);
        let error = nodes.volume(0, "snapshot", &["a"]).unwrap_err();
        assert!(error.contains("on node node-c: its sealblk knows no snapshots"), "{error}");

        // It is away at the snapshot, and returns as old as it was.
        nodes.stop_replica(2);
        nodes.await_out_of_sync(0, 2);
        let kept = [take(nodes, "a")];
        nodes.start_replica(2);
        wait_until("the status says why", || {
            nodes.volume(0, "status", &["--json"]).unwrap_or_else(|said| said).contains("knows no snapshots")
        });
        assert!(!nodes.copy(2).join("layers").exists());
        nodes.restart_with_protocol(2, None);
        nodes.await_in_sync(0);
        assert_kept(nodes, &[2], &kept);
        assert_eq!(nodes.view_features(), ["snapshots"]);
        assert_eq!(features(&nodes.copy(2).join("volume.json")), ["layers"]);

        delete_all(nodes, 0, &[0, 1, 2]);
        assert_eq!(nodes.view_features(), NO_FEATURES);
        for record in ["volume.json", "view.json"] {
            assert_eq!(features(&nodes.copy(2).join(record)), NO_FEATURES, "{record}");
        }
        nodes.restart_with_protocol(2, WITHOUT_SNAPSHOTS);
        fixture.end();
    }

    #[test]
    fn replica_of_protocol_5_is_not_added_to_a_volume_with_snapshots() {
        let mut nodes = Nodes::start(&Plan { spares: 1, ..PLAN });
        let _writer = nodes.serve(0, &[]);
        take(&nodes, "a");
        nodes.restart_with_protocol(3, WITHOUT_SNAPSHOTS);
        let error = nodes.volume(0, "add-member", &[&nodes.member(3)]).unwrap_err();
        assert!(error.contains("upgrade") && !nodes.copy(3).exists(), "{error}");
    }
}
