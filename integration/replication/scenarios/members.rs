//! Members are added, removed, moved and replaced while a guest works. All members' copies stay equal. A lost member
//! can be removed although writes wait for it.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use admin::volume_status::{CopyState, ReplicationStatus};
use rustix::fs::FlockOperation;
use support::PATIENCE;
use support::guest::{Guest, Options};
use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan, name};
use support::request::{Layout, OK, Request};
use support::workload::{Load, Manner};

const SPARE: Plan = Plan { spares: 1, ..Plan::USUAL };

/// The nodes that are members, in order, and how many of them are in sync.
fn members(status: &ReplicationStatus) -> (Vec<String>, usize) {
    let mut nodes: Vec<String> = status.present().map(|member| member.node.clone()).collect();
    nodes.sort();
    assert_eq!(status.in_sync, status.present().filter(|member| member.state == CopyState::InSync).count());
    (nodes, status.in_sync)
}

fn names(nodes: &[usize]) -> Vec<String> {
    nodes.iter().map(|&node| name(node)).collect()
}

#[test]
fn deleted_copy_folder_is_recreated_by_add_member() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let model = Model::new(Plan::USUAL.size_bytes as usize / BLOCK);
    let load = Load::start(&writer.socket, model, Manner::usual(12));
    load.await_progress(300);
    nodes.volume(0, "remove-member", &[&name(2)]).unwrap();
    fs::remove_dir_all(nodes.copy(2)).unwrap();
    let node_c = nodes.member(2);
    nodes.volume(0, "add-member", &[&node_c, "--wait"]).unwrap();
    load.await_progress(300);
    load.finish();
    writer.process.terminate();
    nodes.assert_equal();
}

mod tier_long {
    use super::*;

    #[test]
    fn member_changes_under_load() {
        let mut nodes = Nodes::start(&SPARE);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let model = Model::new(SPARE.size_bytes as usize / BLOCK);
        let load = Load::start(&writer.socket, model, Manner::usual(11));
        load.await_progress(300);

        // Add one.
        let node_d = nodes.member(3);
        let said = nodes.volume(0, "add-member", &[&node_d, "--wait"]).unwrap();
        assert!(said.contains("node-d has a copy, and is in sync"), "{said}");
        assert_eq!(members(&nodes.status(0)), (names(&[0, 1, 2, 3]), 4));
        load.await_progress(300);

        // A slip: there is a copy already.
        let node_b = nodes.member(1);
        let refusal = nodes.volume(0, "move", &[&name(2), &node_b]).unwrap_err();
        assert!(refusal.contains("node node-b has a copy already"), "{refusal}");
        assert_eq!(members(&nodes.status(0)), (names(&[0, 1, 2, 3]), 4));

        // Remove one. It keeps its copy, and gets no more writes.
        nodes.volume(0, "remove-member", &[&name(1)]).unwrap();
        let status = nodes.status(0);
        assert_eq!(members(&status), (names(&[0, 2, 3]), 3));
        let retired = status.members.iter().find(|member| member.node == name(1)).unwrap();
        assert!(retired.state == CopyState::Retired && !retired.connected, "{status:#?}");
        load.await_progress(300);
        assert!(nodes.volume(0, "status", &[]).unwrap().contains("removed       node-b"));

        // The disk of one is lost. Another node, which still has an old copy, takes its place.
        nodes.kill_replica(2);
        fs::remove_dir_all(nodes.copy(2)).unwrap();
        let said = nodes.volume(0, "move", &[&name(2), &node_b]).unwrap();
        assert!(said.contains("moved the copy from node node-c to node node-b"), "{said}");
        assert_eq!(members(&nodes.status(0)), (names(&[0, 1, 3]), 3));
        load.await_progress(300);

        // It returns with a new disk.
        nodes.start_replica(2);
        let node_c = nodes.member(2);
        nodes.volume(0, "add-member", &[&node_c, "--wait"]).unwrap();
        assert_eq!(members(&nodes.status(0)), (names(&[0, 1, 2, 3]), 4));
        load.await_progress(300);

        load.finish();
        writer.process.terminate();
        nodes.assert_equal();

        // The next writer reads the members from the view.
        let writer = nodes.serve(3, &[]);
        assert_eq!(members(&nodes.status(3)).0, names(&[0, 1, 2, 3]));
        writer.process.terminate();
    }

    #[test]
    fn local_copy_of_writer_moves_under_load() {
        let mut nodes = Nodes::start(&SPARE);
        let writer = nodes.serve(0, &["--scrub-every", "1s", "--scrub-rate", "1G"]);
        nodes.await_in_sync(0);
        let model = Model::new(SPARE.size_bytes as usize / BLOCK);
        let load = Load::start(&writer.socket, model, Manner::usual(13));
        load.await_progress(300);
        let node_d = nodes.member(3);
        nodes.volume(0, "move", &[&name(0), &node_d]).unwrap();
        load.await_progress(300);

        // The writer has closed its copy. It answers on its socket, and continues like one without a copy.
        nodes.await_status_at(&writer.socket, "the copy is gone", |status| {
            members(status) == (names(&[1, 2, 3]), 3) && !nodes.copy(0).join("writer.sock").exists()
        });
        let lock = File::open(nodes.copy(0).join("data")).unwrap();
        let deadline = Instant::now() + PATIENCE;
        while rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            assert!(Instant::now() < deadline, "the copy is held still");
            std::thread::sleep(Duration::from_millis(50));
        }
        drop(lock);
        nodes.kill_replica(1);
        load.await_progress(300);
        nodes.start_replica(1);
        load.await_progress(300);
        fs::remove_dir_all(nodes.copy(0)).unwrap();

        // The replica of that node keeps the next copy there.
        let node_a = nodes.member(0);
        nodes.volume_at(0, &writer.socket, "add-member", &[&node_a, "--wait"]).unwrap();
        load.await_progress(300);
        nodes.await_status_at(&writer.socket, "all are in sync", |status| members(status).1 == 4);
        let said = nodes.volume_at(0, &writer.socket, "verify", &[]).unwrap();
        assert!(said.contains("node-a"), "{said}");
        load.finish();
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn last_reachable_copy_cannot_be_removed() {
        let mut nodes = Nodes::start(&Plan { nodes: 2, ..Plan::USUAL });
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &[1; BLOCK]);
        nodes.kill_replica(1);
        nodes.await_out_of_sync(0, 1);
        let error = nodes.volume(0, "remove-member", &[&name(0)]).unwrap_err();
        assert!(error.contains("no other copy in sync answers"), "{error}");
        guest.write(BLOCK as u64, &[2; BLOCK]);
        nodes.start_replica(1);
        nodes.await_in_sync(0);
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn invalid_member_changes_are_refused() {
        let mut nodes = Nodes::start(&Plan { nodes: 2, ..SPARE });
        let refused = |nodes: &Nodes, node, subcommand: &str, argument: &str, reason: &str| {
            let error = nodes.volume(node, subcommand, &[argument]).unwrap_err();
            assert!(error.contains(reason), "{error}");
            assert_eq!(error.trim_end().lines().count(), 1, "{error}");
        };
        refused(&nodes, 0, "remove-member", "node-b", "is not served on this node");
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let before = nodes.status(0).view;

        refused(&nodes, 1, "remove-member", "node-b", "is not served on this node");
        refused(&nodes, 0, "remove-member", "node-x", "node node-x has no copy");
        let (node_b, node_c) = (nodes.member(1), nodes.member(2));
        refused(&nodes, 0, "add-member", &node_b, "node node-b has a copy already");
        refused(&nodes, 0, "add-member", "node-c=nowhere:port", "is not an address");
        assert_eq!(nodes.status(0).view, before, "what is refused changes nothing");

        // The replica is down and cannot create a copy, so the node does not become a member.
        nodes.kill_replica(2);
        refused(&nodes, 0, "add-member", &node_c, "cannot reach node node-c");
        assert_eq!(members(&nodes.status(0)), (names(&[0, 1]), 2));
        nodes.start_replica(2);
        nodes.volume(0, "add-member", &[&node_c, "--wait"]).unwrap();
        assert_eq!(members(&nodes.status(0)), (names(&[0, 1, 2]), 3));
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn removing_lost_member_releases_waiting_writes() {
        let mut nodes = Nodes::start(&Plan { failure_mode: "hard", ..Plan::USUAL });
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR.queues(2));
        guest.stay();
        guest.write(0, &[1; BLOCK]);
        nodes.kill_replica(1);
        fs::remove_dir_all(nodes.copy(1)).unwrap();
        nodes.await_out_of_sync(0, 1);

        let data = [2; BLOCK];
        let write = Request::write(4096, &data);
        let waiting = guest.submit(0, &write, &Layout::usual(&write));
        guest.kick(0);
        let taken = guest.rings[0].taken();
        let until = Instant::now() + Duration::from_secs(1);
        while Instant::now() < until {
            assert_eq!(guest.rings[0].used_index(&guest.memory), taken, "a write ended below the minimum");
            std::thread::sleep(Duration::from_millis(10));
        }
        // Removing another would leave fewer copies than a write needs.
        let error = nodes.volume(0, "remove-member", &[&name(2)]).unwrap_err();
        assert!(error.contains("copies in sync would be 1, and writes need 2"), "{error}");

        nodes.volume(0, "remove-member", &[&name(1)]).unwrap();
        assert_eq!(guest.finish(&waiting).status, OK);
        let status = nodes.status(0);
        assert_eq!(members(&status), (names(&[0, 2]), 2));
        assert!(status.writable);

        // A new member counts only once it is in sync, so no write waits for it.
        nodes.start_replica(1);
        let node_b = nodes.member(1);
        nodes.volume(0, "add-member", &[&node_b]).unwrap();
        guest.write(8192, &data);
        nodes.await_in_sync(0);
        assert_eq!(members(&nodes.status(0)), (names(&[0, 1, 2]), 3));
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
    }
}
