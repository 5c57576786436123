//! Links that are slow, unsteady, broken, or drop everything: the guest's disk is slower for a while, and the guest
//! gets no error.

use std::time::Duration;

use admin::volume_status::CopyState;
use support::networked::{Nodes, PATIENT, PEER_TIMEOUT_TIME, Plan};
use support::proxy::Weather;
use support::timing::repeat_if_late;
use support::workload::{Load, Manner};

use crate::fixture::{Fixture, new_model};

/// Behind proxies.
fn fixture(seed: u64) -> Fixture {
    Fixture::new(&Plan { proxies: true, ..Plan::USUAL }, 0, Manner::usual(seed))
}

/// All links are well.
fn end(fixture: Fixture) {
    (0..Plan::USUAL.nodes).for_each(|node| fixture.nodes.proxy(node).set(Weather::default()));
    fixture.end();
}

mod tier_long {
    use super::*;

    #[test]
    fn slow_links_with_resets_cause_no_error() {
        let fixture = fixture(40);
        let (delay, jitter) = (Duration::from_millis(2), Duration::from_millis(6));
        for node in 0..Plan::USUAL.nodes {
            fixture.nodes.proxy(node).set(Weather { delay, jitter, silent: false });
        }
        for turn in 0..RESETS {
            fixture.load.await_progress(100);
            fixture.nodes.proxy(1 + turn % 2).reset();
        }
        fixture.load.await_progress(100);
        end(fixture);
    }

    #[test]
    fn copy_behind_slow_link_times_out_and_stays_out() {
        repeat_if_late(|timing| {
            let fixture = fixture(41);
            let delay = PEER_TIMEOUT_TIME * 2;
            fixture.nodes.proxy(1).set(Weather { delay, ..Weather::default() });
            fixture.await_gone(1, PAUSE_MAX, timing);
            for _ in 0..5 {
                std::thread::sleep(PEER_TIMEOUT_TIME / 2);
                fixture.load.await_progress(100);
                let state = fixture.nodes.status(0).members[1].state;
                assert_ne!(state, CopyState::InSync, "it has come back over a link that limps");
            }
            end(fixture);
        });
    }

    #[test]
    fn black_hole_link_times_out() {
        repeat_if_late(|timing| {
            let fixture = fixture(42);
            fixture.nodes.proxy(1).set(Weather { silent: true, ..Weather::default() });
            fixture.await_gone(1, PAUSE_MAX, timing);
            end(fixture);
        });
    }

    #[test]
    fn mtu_mismatch_does_not_block_guest() {
        repeat_if_late(|timing| {
            // So long that an overloaded machine alone does not hold the guest up as much.
            let peer_timeout = Duration::from_secs(8);
            let plan = Plan { lease: "9s", ..Plan::USUAL };
            let fixture = Fixture::with(&plan, 0, Manner::usual(43), &["--peer-timeout", "8s"]);
            fixture.nodes.network.lose_large_frames(1);
            fixture.await_gone(1, PAUSE_MAX, timing);
            // Its replica connects again and again, and answers all small messages.
            for _ in 0..3 {
                std::thread::sleep(peer_timeout / 2);
                fixture.load.await_progress(100);
                let pause = fixture.load.longest();
                timing.expect_below("a request while the copy is not in sync", pause, peer_timeout * 3 / 4);
            }
            fixture.nodes.network.heal();
            fixture.end();
        });
    }

    #[test]
    fn dns_outage_drops_no_copy() {
        let mut nodes = Nodes::start(&Plan { proxies: true, named: true, ..Plan::USUAL });
        let writer = nodes.serve(0, &PATIENT);
        nodes.await_in_sync(0);
        let view = nodes.status(0).view;
        nodes.forget_names();
        // A new guest opens connections for each queue, and broken ones are opened again.
        let mut model = new_model(&Plan::USUAL);
        for turn in 0..3 {
            let load = Load::start(&writer.socket, model, Manner::usual(44 + turn));
            load.await_progress(100);
            nodes.proxy(1).reset();
            load.await_progress(100);
            model = load.abandon();
        }
        nodes.await_in_sync(0);
        assert_eq!(nodes.status(0).view, view, "a copy has left");
        writer.process.terminate();
        nodes.assert_equal();
    }
}

const RESETS: usize = 8;

/// A bad link takes longer to notice than a dead one.
const PAUSE_MAX: Duration = Duration::from_secs(14);
