//! A virtual machine on a node without a copy of its volume: reads come from the copies on other nodes, writes go to
//! all of them, and the loss of one causes no error.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::thread;
use std::time::Instant;

use admin::volume_status::{CopyState, ReplicationStatus};
use rustix::process::Signal;
use support::PATIENCE;
use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, PEER_TIMEOUT_TIME, Plan, name, succeed};
use support::search::Traces;
use support::workload::{Load, Manner};

use crate::fixture::{Fixture, REPLACED, kill_writers, move_about, new_model};

/// Three nodes with a copy, and one without.
const PLAN: Plan = Plan { diskless: 1, ..Plan::USUAL };
/// The one without.
const HOME: usize = 3;

fn fixture(manner: Manner) -> Fixture {
    Fixture::new(&PLAN, HOME, manner)
}

/// The guest's node must still hold no copy.
fn end(fixture: Fixture) {
    let nodes = fixture.end();
    let stored: Vec<_> = fs::read_dir(nodes.path(&name(HOME))).unwrap().collect();
    assert!(stored.is_empty(), "{stored:?}");
}

#[test]
fn acknowledged_writes_survive_killed_diskless_writer() {
    kill_writers(&PLAN, &[HOME, HOME, 1, HOME], 2, 80);
}

mod tier_long {
    use super::*;

    #[test]
    fn member_changes_and_verify_by_diskless_writer() {
        let (spare, home) = (3, 4);
        let mut nodes = Nodes::start(&Plan { spares: 1, ..PLAN });
        let writer = nodes.serve(home, &[]);
        nodes.await_in_sync(home);
        let load = Load::start(&writer.socket, new_model(&PLAN), Manner::usual(79));
        load.await_progress(300);
        let said = nodes.volume(home, "move", &[&name(1), &nodes.member(spare)]).unwrap();
        assert!(said.contains("moved the copy from node node-b to node node-d"), "{said}");
        load.await_progress(300);
        let output = nodes.verify(home, &[]).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains(r#""outcome""#), "{said}");
        let said = nodes.volume(home, "remove-member", &[&name(1)]).unwrap_err();
        assert!(said.contains("node node-b has no copy"), "{said}");
        load.finish();
        writer.process.terminate();
        nodes.assert_equal_with(&[2, spare]);

        // The same after the writer has ended.
        let said = nodes.volume(home, "remove-member", &[&name(2)]).unwrap_err();
        assert!(said.contains("neither a volume directory nor the socket"), "{said}");
    }

    #[test]
    fn diskless_reads_survive_loss_of_any_copy() {
        let mut fixture = fixture(Manner { seed: 70, depth: 4, reads: 80 });
        // Each copy is lost once, so that reads are in flight to one of them.
        for member in 0..PLAN.nodes {
            let before = fixture.nodes.status(HOME).view;
            fixture.nodes.kill_replica(member);
            fixture.nodes.await_out_of_sync(HOME, member);
            fixture.load.await_progress(300);
            let status = fixture.nodes.status(HOME);
            assert!(status.view > before && status.writable && status.in_sync == 2, "{status:#?}");
            fixture.nodes.start_replica(member);
            fixture.nodes.await_in_sync(HOME);
            fixture.load.await_progress(300);
        }
        end(fixture);
    }

    #[test]
    fn diskless_read_is_hedged_when_copy_stops() {
        let mut nodes = Nodes::start(&Plan { lease: "60s", ..PLAN });
        let writer = nodes.serve(HOME, &["--peer-timeout", "40s"]);
        nodes.await_in_sync(HOME);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        guest.write(0, &[7; BLOCK]);
        let view = nodes.status(HOME).view;
        nodes.signal_replica(1, Signal::STOP);
        // One read after the other, so that each copy gets some.
        for _ in 0..2 * PLAN.nodes {
            assert_eq!(guest.read(0, BLOCK), [7; BLOCK]);
        }
        let status = nodes.status(HOME);
        assert_eq!((status.view, status.members[1].state), (view, CopyState::InSync), "it was not waited for");
        // Its late answers are ignored.
        nodes.signal_replica(1, Signal::CONT);
        nodes.await_status(HOME, "it has answered", |status| status.members[1].requests_in_flight == 0);
        guest.write(0, &[8; BLOCK]);
        for _ in 0..2 * PLAN.nodes {
            assert_eq!(guest.read(0, BLOCK), [8; BLOCK]);
        }
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn diskless_reads_use_every_copy() {
        let fixture = fixture(Manner { seed: 71, depth: 4, reads: 100 });
        let sent =
            |fixture: &Fixture| (0..PLAN.nodes).map(|node| fixture.nodes.network.sent_bytes(node)).collect::<Vec<_>>();
        // A copy whose disk was slow is tried again within seconds, and blocks that were never written come as a few
        // bytes: so many from each copy are answers to hundreds of reads.
        let before = sent(&fixture);
        let deadline = Instant::now() + PATIENCE;
        loop {
            fixture.load.await_progress(1000);
            let answered: Vec<_> = before.iter().zip(sent(&fixture)).map(|(before, after)| after - before).collect();
            if answered.iter().all(|&bytes| bytes > 30_000) {
                break;
            }
            assert!(Instant::now() < deadline, "a copy answers no reads: bytes from each: {answered:?}");
        }
        end(fixture);
    }

    #[test]
    fn replicas_never_hold_the_key() {
        let mut fixture = fixture(Manner::usual(72));
        fixture.load.await_progress(1000);
        let traces = Traces::of(&[&fixture.nodes.key()]);
        let found = traces.in_process(fixture.writer.process.pid());
        assert!(!found.is_empty(), "a key that is nowhere cannot be used");
        assert!(found.iter().all(|found| found.mapping.is_protected()), "{found:?}");
        for node in 0..PLAN.nodes {
            let found = traces.in_process(fixture.nodes.replica(node).pid());
            assert!(found.is_empty(), "the key is in the replica of {}: {found:?}", name(node));
        }
        end(fixture);
    }

    #[test]
    fn volume_moves_between_diskless_and_storage_nodes() {
        move_about(&PLAN, &[HOME, 1, HOME, 0, HOME], 73);
    }

    /// The writer sends acknowledged writes that were not flushed again to the restarted replicas.
    #[test]
    fn acknowledged_writes_survive_loss_of_all_replicas() {
        let mut fixture = fixture(Manner::usual(75));
        // The replicas return before the peer timeout, and long after it.
        for absence in [PEER_TIMEOUT_TIME / 8, PEER_TIMEOUT_TIME * 2] {
            fixture.load.await_progress(1000);
            (0..PLAN.nodes).for_each(|node| fixture.nodes.signal_replica(node, Signal::KILL));
            (0..PLAN.nodes).for_each(|node| fixture.nodes.kill_replica(node));
            thread::sleep(absence);
            (0..PLAN.nodes).for_each(|node| fixture.nodes.start_replica(node));
            fixture.load.await_progress(1000);
            fixture.nodes.await_in_sync(HOME);
        }
        end(fixture);
    }

    #[test]
    fn status_from_diskless_node() {
        let mut fixture = fixture(Manner::usual(76));
        let nodes = &mut fixture.nodes;
        nodes.kill_replica(1);
        nodes.await_out_of_sync(HOME, 1);
        let status = nodes.status(HOME);
        assert_eq!((status.writer.as_deref(), status.in_sync), (Some("node-d"), 2), "{status:#?}");
        assert_eq!(status.members[0].state, CopyState::InSync);
        let text = String::from_utf8(succeed(&mut nodes.ask_for_status(HOME)).stdout).unwrap();
        assert!(text.contains("served by     node-d") && text.contains("in sync       2 of 3"), "{text}");

        let mut command = nodes.ask_for_status(HOME);
        let mut watching = command.args(["--json", "--watch"]).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(watching.stdout.take().unwrap()).lines().take(2);
        let told: Vec<ReplicationStatus> = lines.map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
        watching.kill().unwrap();
        watching.wait().unwrap();
        assert!(told.len() == 2 && told.iter().all(|told| told.writer == status.writer), "{told:#?}");

        nodes.start_replica(1);
        let socket = fixture.writer.socket.clone();
        end(fixture);
        let left: Vec<_> = fs::read_dir(socket.parent().unwrap()).map(|files| files.collect()).unwrap_or_default();
        assert!(left.is_empty(), "{left:?}");
    }

    #[test]
    fn unencrypted_volume_restricts_diskless_writers() {
        let (home, stranger) = (HOME, HOME + 1);
        let plan = Plan { diskless: 2, encrypted: false, writers: &[HOME], ..PLAN };
        let mut nodes = Nodes::start(&plan);
        let mut old = nodes.serve(home, &[]);
        nodes.await_in_sync(home);
        let mut load = Load::start(&old.socket, new_model(&plan), Manner::usual(77));
        load.await_progress(300);
        // A copy that was away learns from its own record which nodes may write it.
        nodes.kill_replica(1);
        nodes.await_out_of_sync(home, 1);
        nodes.start_replica(1);
        nodes.await_in_sync(home);
        for node in [0, home] {
            load.await_progress(300);
            let new = nodes.take_over(node);
            let model = load.abandon();
            old.process.await_line(REPLACED);
            old.process.terminate();
            load = Load::start(&new.socket, model, Manner::usual(78));
            nodes.await_in_sync(node);
            old = new;
        }
        load.await_progress(300);

        let before = nodes.stored_view();
        let mut refused = nodes.begin_to_serve(stranger, &[]);
        assert_eq!(refused.process.await_end().code(), Some(1));
        let said = refused.process.said();
        assert!(
            said.contains("node node-e may not serve volume") && said.contains("(node-a, node-b, node-c)"),
            "{said}"
        );
        assert_eq!(nodes.stored_view(), before, "nothing was claimed");
        load.await_progress(300);
        load.finish();
        nodes.await_in_sync(home);
        old.process.terminate();
        nodes.assert_equal();

        // If only members may write the volume, the writer's node must stay a member.
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let error = nodes.volume(0, "remove-member", &[&name(0)]).unwrap_err();
        assert!(error.contains("without encryption only a member may do that"), "{error}");
        writer.process.terminate();
    }

    #[test]
    fn attach_errors_leave_view_unchanged() {
        let mut nodes = Nodes::start(&PLAN);
        nodes.serve(0, &[]).process.terminate();
        let id = nodes.id().to_string();
        fs::write(nodes.path("wrong"), [7u8; 32].into_iter().chain([9; 32]).collect::<Vec<u8>>()).unwrap();
        fs::set_permissions(nodes.path("wrong"), fs::metadata(nodes.path("key")).unwrap().permissions()).unwrap();
        let before = nodes.stored_view();
        let refused = |nodes: &mut Nodes, node: usize, arguments: &[&str], says: &[&str]| {
            let mut writer = nodes.begin_to_serve_as(node, arguments);
            let status = writer.process.await_end();
            let said = writer.process.said();
            assert_eq!(status.code(), Some(1), "{said}");
            let lines: Vec<_> = said.lines().filter(|line| line.starts_with("sealblk: ")).collect();
            assert!(lines.len() == 1 && says.iter().all(|part| lines[0].contains(part)), "{says:?}: {said}");
            assert_eq!(nodes.stored_view(), before, "{says:?}");
        };
        let wrong = "this is not the key of volume";
        refused(&mut nodes, HOME, &["--id", &id, "--key", "file:wrong"], &[wrong, &id]);
        refused(&mut nodes, HOME, &["--id", &id, "--no-encryption"], &["is encrypted: give its key"]);
        let unknown = "00000000-0000-4000-8000-000000000000";
        refused(&mut nodes, HOME, &["--id", unknown, "--key", "file:key"], &[unknown, "does not exist"]);
        // A member whose copy is not where it has to be, as when its disk is not mounted.
        let there = ["--id", &id, "--key", "file:key", "--root", "node-d"];
        refused(&mut nodes, 1, &there, &["node node-b should have a copy of volume", "node-d", "check --root"]);

        // The network is cut, and the view alone is not enough to attach the volume.
        nodes.network.isolate(HOME);
        let nobody = ["no node with a copy in sync of volume", "node-a", "node-b", "node-c", "took too long"];
        refused(&mut nodes, HOME, &["--id", &id, "--key", "file:key"], &nobody);
        nodes.network.heal();
        (0..PLAN.nodes).for_each(|node| nodes.kill_replica(node));
        let nobody = ["no node with a copy in sync of volume", "node-a", "node-b", "node-c", "cannot reach"];
        refused(&mut nodes, HOME, &["--id", &id, "--key", "file:key"], &nobody);

        // One of them is enough, also while another process has its copy.
        nodes.start_replica(2);
        let writer = nodes.begin_to_serve(HOME, &[]);
        (0..2).for_each(|node| nodes.start_replica(node));
        let writer = writer.serving();
        nodes.await_in_sync(HOME);
        writer.process.terminate();
    }
}
