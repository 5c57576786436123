//! The readiness probe of a replica: it succeeds when the copies in use there are in sync, not as soon as the replica
//! listens.

use admin::replica_status::{LocalCopyState, ReplicaStatus};
use rustix::process::Signal;
use serde_json::Value;
use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan};
use support::workload::{Load, Manner};

mod tier_long {
    use super::*;

    #[test]
    fn replica_readiness_follows_resync() {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let ready = |nodes: &Nodes| nodes.replica_status(1, &["--ready"]);
        assert!(ready(&nodes).status.success(), "nobody uses a copy");
        let writer = nodes.serve(0, &["--resync-rate-min", "4M", "--resync-rate-max", "8M"]);
        nodes.await_in_sync(0);
        let load = Load::start(&writer.socket, Model::new(Plan::USUAL.size_bytes as usize / BLOCK), Manner::usual(32));
        load.await_progress(300);
        load.await_that("the copy is in sync, as its replica knows", || ready(&nodes).status.success());
        let output = nodes.replica_status(1, &["--json"]);
        let status: ReplicaStatus = serde_json::from_slice(&output.stdout).expect("a status in JSON");
        let [copy] = &status.copies[..] else { panic!("{status:?}") };
        assert_eq!((copy.volume, copy.state), (nodes.id(), LocalCopyState::InSync));
        assert!(copy.connections > 0 && status.nodes == ["node-b"] && status.certificate_seconds > 0, "{status:?}");

        // The copy returns after an absence and is resynced.
        nodes.kill_replica(1);
        nodes.await_out_of_sync(0, 1);
        let gone = ready(&nodes);
        assert!(String::from_utf8_lossy(&gone.stderr).contains("no replica is running for node-b"), "{gone:?}");
        load.await_progress(1000);
        nodes.start_replica(1);
        load.await_that("it lacks something, and says so", || {
            let output = ready(&nodes);
            let alive = nodes.replica_status(1, &[]).status.success();
            alive && String::from_utf8_lossy(&output.stderr).contains("is not in sync")
        });
        nodes.await_status(0, "its replica says that it is ready", |_| ready(&nodes).status.success());
        // The writer's status follows a moment after the stored view, when all copies have accepted that view.
        let stored: Value = serde_json::from_slice(&nodes.stored_view()).expect("a view in JSON");
        let member = &stored["view"]["members"][1];
        assert!(member["state"]["in-sync"].is_string(), "the replica is ready before the view says so: {stored}");
        nodes.await_in_sync(0);

        // A stopped process still listens, as far as the kernel knows, and does not answer.
        nodes.signal_replica(1, Signal::STOP);
        let output = nodes.replica_status(1, &[]);
        nodes.signal_replica(1, Signal::CONT);
        assert!(String::from_utf8_lossy(&output.stderr).contains("does not answer"), "{output:?}");
        nodes.await_in_sync(0);
        load.finish();
        writer.process.terminate();
    }
}
