//! A copy that is lost or too slow leaves the in-sync set. The guest waits no longer than the peer timeout, and gets no
//! error. When it returns it is resynced, and all copies are equal.

use admin::volume_status::CopyState;
use rustix::process::Signal;
use support::networked::Plan;
use support::timing::repeat_if_late;
use support::workload::Manner;

use crate::fixture::{Fixture, PAUSE_MAX};

fn fixture(seed: u64) -> Fixture {
    Fixture::new(&Plan::USUAL, 0, Manner::usual(seed))
}

#[test]
fn killed_replica_returns_by_resync() {
    repeat_if_late(|timing| {
        let mut fixture = fixture(2);
        fixture.nodes.kill_replica(1);
        fixture.await_gone(1, PAUSE_MAX, timing);
        let status = fixture.nodes.status(0);
        assert!(status.writable && status.in_sync == 2, "{status:#?}");
        assert_eq!(status.members[2].state, CopyState::InSync);
        assert!(!status.members[1].connected);

        fixture.nodes.start_replica(1);
        fixture.nodes.await_status(0, "node-b is back", |status| status.members[1].connected);
        fixture.end();
    });
}

#[test]
fn partition_drops_copy_and_heals() {
    repeat_if_late(|timing| {
        let fixture = fixture(4);
        fixture.nodes.network.cut(0, 1);
        fixture.await_gone(1, PAUSE_MAX, timing);
        let said = fixture.writer.process.said();
        assert!(said.contains("no longer in sync") && !said.contains("too slow"), "{said}");
        fixture.nodes.network.heal();
        fixture.end();
    });
}

mod tier_long {
    use super::*;

    #[test]
    fn replica_that_ends_in_order_does_not_cost_the_peer_timeout() {
        repeat_if_late(|timing| {
            let mut fixture = Fixture::with(&Plan::USUAL, 0, Manner::usual(12), &["--peer-timeout", "8s"]);
            fixture.nodes.stop_replica(1);
            fixture.await_gone(1, PAUSE_MAX, timing);
            fixture.nodes.start_replica(1);
            fixture.end();
        });
    }

    #[test]
    fn stopped_replica_times_out_and_returns() {
        repeat_if_late(|timing| {
            let fixture = fixture(3);
            fixture.nodes.signal_replica(2, Signal::STOP);
            fixture.await_gone(2, PAUSE_MAX, timing);
            fixture.nodes.signal_replica(2, Signal::CONT);
            fixture.end();
        });
    }

    #[test]
    fn one_way_partition_drops_copy_and_heals() {
        repeat_if_late(|timing| {
            let fixture = fixture(5);
            for (deaf, mute) in [(0, 1), (1, 0)] {
                fixture.nodes.network.deafen(deaf, mute);
                fixture.await_gone(1, PAUSE_MAX, timing);
                fixture.nodes.network.heal();
                fixture.nodes.await_in_sync(0);
                fixture.load.longest();
            }
            fixture.end();
        });
    }
}
