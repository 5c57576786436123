//! Snapshots that are taken and deleted, and copies that are made equal in all layers.

use super::*;
use model::{Layer, SNAPSHOTS_MAX, Snapshot};

impl Bench {
    fn take(&mut self, token: u64, name: &str) {
        self.change(token, MemberEdit::TakeSnapshot { name: name.parse().unwrap(), taken_s: 7 });
    }

    fn delete(&mut self, token: u64, name: &str) {
        self.change(token, MemberEdit::DeleteSnapshot { name: name.parse().unwrap() });
    }

    /// A writer that attaches two copies with this many snapshots, whose layers are numbered from 1.
    pub(super) fn with_snapshots(count: usize, intents: bool, change: impl Fn(&mut View)) -> Self {
        let in_sync = MemberState::InSync(Incarnation(Uuid::from_u128(1)));
        let members = ["node-0", "node-1"].map(|node| Member::example(node, in_sync));
        let size_bytes = 4 * REGION_BYTES;
        let snapshots = (1..=count as u64).map(|layer| Snapshot {
            layer: Layer(layer),
            name: format!("s{layer}").parse().unwrap(),
            taken_s: 7,
            size_bytes,
            committed: Some(Checkpoint(0)),
        });
        let (number, snapshots) = (ViewNumber(100), snapshots.collect());
        let mut view = View { number, size_bytes, snapshots, lease_ms: LEASE_MS, ..View::example(members) };
        change(&mut view);
        Self::attach(view, None, &[1, 1], intents)
    }

    fn names(&self) -> Vec<&str> {
        self.writer.view().snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect()
    }

    /// The layers of the writes that a member was sent.
    pub(super) fn written_layers(&self, of: u8) -> Vec<Option<Layer>> {
        let layer = |action: &Action| match action {
            Action::Send { member, request: Request::Write { layer, .. }, .. } if member.0 == of => Some(*layer),
            _ => None,
        };
        self.seen.iter().filter_map(layer).collect()
    }
}

fn slow(node: &str) -> Option<Result<(), EditRefusal>> {
    Some(Err(EditRefusal::SlowCopy(node.parse().unwrap())))
}

#[test]
fn snapshot_is_flushed_stored_flushed_accepted_and_committed() {
    let mut bench = Bench::serving(&[1], false);
    bench.seen.clear();
    bench.take(1, "daily");
    let step = |action: &Action| match action {
        Action::Send { request: Request::Flush, .. } => Some("flush"),
        Action::Send { request: Request::Accept(_), .. } => Some("accept"),
        Action::Send { request: Request::Settle { .. }, .. } => Some("note"),
        Action::Swap { .. } => Some("store"),
        Action::Edited { result: Ok(()), .. } => Some("done"),
        _ => None,
    };
    let steps: Vec<&str> = bench.seen.iter().filter_map(step).collect();
    assert_eq!(steps.join(" "), "flush store flush accept flush note flush note store accept done");
    let (name, committed) = ("daily".parse().unwrap(), Some(Checkpoint(2)));
    let snapshot = Snapshot { layer: Layer(3), name, taken_s: 7, size_bytes: 4 * REGION_BYTES, committed };
    assert_eq!((&bench.writer.view().snapshots[..], bench.writer.view().check()), (&[snapshot][..], Ok(())));
}

#[test]
fn repeated_snapshot_edits_change_nothing() {
    let mut bench = Bench::with_snapshots(2, false, |_| {});
    bench.run();
    bench.seen.clear();
    bench.take(1, "s1");
    bench.delete(2, "unknown");
    assert_eq!((bench.edited(1), bench.edited(2), bench.seen.len()), (Some(Ok(())), Some(Ok(())), 2));
}

#[test]
fn snapshot_beyond_the_maximum_is_refused() {
    let mut bench = Bench::with_snapshots(SNAPSHOTS_MAX, false, |_| {});
    bench.run();
    bench.take(1, "more");
    assert_eq!(bench.edited(1), Some(Err(EditRefusal::TooManySnapshots)));
    bench.delete(2, "s30");
    bench.take(3, "more");
    assert_eq!((bench.edited(2), bench.edited(3)), (Some(Ok(())), Some(Ok(()))));
    assert_eq!((bench.names().len(), bench.names().contains(&"s30")), (SNAPSHOTS_MAX, false));
}

#[test]
fn slow_flush_refuses_the_snapshot_and_holds_no_write() {
    let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1], false, FailureMode::AlwaysOn);
    bench.run();
    bench.held = |request| *request == Request::Flush;
    bench.take(1, "daily");
    bench.pass(4_900_000);
    bench.write(9, 0);
    assert_eq!((bench.ended(9), bench.edited(1)), (Some(Ok(())), None));
    bench.pass(200_000);
    assert_eq!((bench.edited(1), bench.swaps().len()), (slow("node-0"), 1));
    bench.take(2, "daily");
    bench.answer();
    assert_eq!(bench.edited(2), Some(Ok(())));
}

#[test]
fn copy_that_is_lost_before_a_snapshot_is_named_and_the_retry_succeeds() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.deaf = vec![1];
    bench.take(1, "daily");
    bench.pass(TIMEOUT_US * 2);
    assert_eq!((bench.edited(1), bench.names().len()), (slow("node-1"), 0));
    bench.take(2, "daily");
    assert_eq!(bench.edited(2), Some(Ok(())));
}

#[test]
fn snapshot_waits_for_regions_to_be_reconciled() {
    let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1, 1], true, FailureMode::AlwaysOn);
    bench.wrong = vec![(1, 0, super::Wrong::Differs(1))];
    bench.held = |request| matches!(request, Request::Read { .. });
    // Otherwise the writer would give the copy up that does not answer.
    bench.blind = true;
    bench.run();
    bench.take(1, "daily");
    bench.pass(5_100_000);
    assert_eq!((bench.edited(1), bench.names().len()), (Some(Err(EditRefusal::Reconciling)), 0));
}

#[test]
fn snapshot_reports_the_pause() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Accept(_));
    bench.take(1, "daily");
    bench.write(9, 0);
    bench.pass(30_000);
    assert!(!bench.sent(9));
    bench.answer();
    assert!(bench.seen.contains(&Action::Edited { token: 1, result: Ok(()), pause_us: 30_000 }));
}

#[test]
fn snapshot_of_a_guest_at_rest_makes_no_checkpoint() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.write(9, 0);
    bench.writer.guest_stopped(Time(bench.now));
    bench.run();
    let noted = bench.checkpoints.clone();
    bench.take(1, "daily");
    assert_eq!((bench.edited(1), &bench.checkpoints), (Some(Ok(())), &noted), "a migration would take it for a write");
    assert_eq!(bench.writer.view().snapshots[0].committed, Some(noted[&0]));
}

#[test]
fn write_from_before_a_snapshot_is_not_replayed() {
    let mut bench = Bench::serving(&[1], false);
    bench.write(9, 0);
    bench.held = |request| matches!(request, Request::Accept(_));
    bench.take(1, "daily");
    bench.held = |_| false;
    bench.restart(0, 2);
    assert_eq!((bench.edited(1), bench.written_layers(0).len()), (Some(Ok(())), 1));
}

#[test]
fn write_that_ends_after_a_snapshot_is_not_kept() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.stores = false;
    bench.take(1, "daily");
    bench.deaf = vec![1];
    bench.write(9, 0);
    bench.pass(TIMEOUT_US * 2);
    assert_eq!(bench.ended(9), None, "the write waits for the lost copy to leave");
    bench.stores = true;
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.run();
    assert_eq!((bench.ended(9), bench.edited(1)), (Some(Ok(())), Some(Ok(()))));
    assert_eq!(bench.find(|action| matches!(action, Action::Keep { .. })), None);
}

/// A writer whose only copy has flushed once for a snapshot, and then got a write. The view is being stored.
fn storing_a_snapshot() -> Bench {
    let mut bench = Bench::serving(&[1], false);
    bench.stores = false;
    bench.take(1, "daily");
    bench.write(9, 0);
    bench.stores = true;
    bench.seen.clear();
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench
}

/// The requests up to the first acceptance of a view.
fn requests_before_accepting(bench: &Bench) -> String {
    let name = |action: &Action| match action {
        Action::Send { request: Request::Flush, .. } => Some("flush"),
        Action::Send { request: Request::Write { .. }, .. } => Some("write"),
        Action::Send { request: Request::Accept(_), .. } => Some("accept"),
        _ => None,
    };
    bench.seen.iter().filter_map(name).take_while(|&name| name != "accept").collect::<Vec<_>>().join(" ")
}

#[test]
fn copy_that_restarts_in_the_flush_of_a_snapshot_flushes_anew_after_its_replay() {
    let mut bench = storing_a_snapshot();
    bench.held = |request| *request == Request::Flush;
    bench.run();
    bench.held = |_| false;
    bench.restart(0, 2);
    assert_eq!(requests_before_accepting(&bench), "flush write flush flush");
    assert_eq!(bench.edited(1), Some(Ok(())));
}

#[test]
fn last_copy_begins_no_layer_after_a_failed_flush() {
    let mut bench = storing_a_snapshot();
    bench.failing = |request| *request == Request::Flush;
    bench.run();
    bench.failing = |_| false;
    bench.incarnations[0] = 2;
    bench.pass(200_000);
    assert_eq!(requests_before_accepting(&bench), "flush write flush flush");
    assert_eq!(bench.edited(1), Some(Ok(())));
}

#[test]
fn member_that_is_about_to_join_flushes_for_a_snapshot() {
    let mut bench = Bench::with_snapshots(0, false, |view| view.members[1].state = MemberState::Behind);
    bench.held = |request| matches!(request, Request::Settle { .. });
    bench.pass(100_000);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::Joining);
    bench.stores = false;
    bench.take(1, "daily");
    bench.answer();
    bench.seen.clear();
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.run();
    let first = bench.seen.iter().find_map(|action| match action {
        Action::Send { member: MemberIndex(1), request, .. } => Some(request),
        _ => None,
    });
    assert_eq!(first, Some(&Request::Flush));
}

#[test]
fn claim_drops_a_snapshot_that_is_not_committed() {
    let mut bench = Bench::with_snapshots(2, false, |view| view.snapshots[1].committed = None);
    bench.run();
    assert_eq!(bench.names(), ["s1"]);
}

#[test]
fn copy_without_the_checkpoint_of_a_commit_has_gone_back() {
    let mut bench = Bench::with_snapshots(1, false, |view| view.snapshots[0].committed = Some(Checkpoint(5)));
    bench.checkpoints = [(0, Checkpoint(5)), (1, Checkpoint(4))].into();
    bench.pass(4 * super::TIMEOUT_US);
    assert!(bench.seen.contains(&Action::Lost(MemberIndex(1), Loss::WentBack)));
}

#[test]
fn resync_sends_only_the_top_layer_and_those_that_differ() {
    let mut bench = Bench::with_snapshots(SNAPSHOTS_MAX, false, |view| view.members[1].state = MemberState::Behind);
    let mut rows = bench.rows.clone();
    rows[2] = Row::default();
    bench.other_rows.insert(1, rows);
    bench.failing = |request| matches!(request, Request::Digest { layer: Some(Layer(3 | 40)), .. });
    bench.pass(200_000);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
    assert_eq!(bench.written_layers(1), [3, 40, 64].map(|layer| Some(Layer(layer))));
}

#[test]
fn reconcile_copies_the_layers_that_differ() {
    let mut bench = Bench::with_snapshots(2, false, |_| {});
    bench.rows[0].intent = true;
    bench.failing = |request| matches!(request, Request::Digest { layer: Some(Layer(0 | 2)), .. });
    bench.run();
    assert_eq!(bench.written_layers(1), [0, 2].map(|layer| Some(Layer(layer))));
}

#[test]
fn only_the_top_layer_is_read_and_removed_for_a_revert() {
    let mut bench = Bench::with_snapshots(2, false, |_| {});
    bench.run();
    bench.submit(1, GuestOperation::ReadTop { offset: 0, len: 512, layer: Layer(1) });
    bench.submit(2, GuestOperation::RemoveTop { offset: 0, len: 512, layer: Layer(1) });
    bench.submit(3, GuestOperation::ReadTop { offset: 0, len: 512, layer: Layer(2) });
    bench.submit(4, GuestOperation::RemoveTop { offset: 0, len: 512, layer: Layer(2) });
    assert!(!bench.sent(1) && !bench.sent(2), "a snapshot would change");
    assert_eq!([1, 2, 3, 4].map(|token| bench.ended(token)), [Err(22), Err(22), Ok(()), Ok(())].map(Some));
}

#[test]
fn replay_does_not_bring_back_what_a_revert_has_removed() {
    let mut bench = Bench::with_snapshots(1, false, |_| {});
    bench.run();
    bench.write(1, 0);
    bench.write(2, 1);
    bench.submit(3, GuestOperation::RemoveTop { offset: 0, len: REGION_BYTES, layer: Layer(1) });
    let removal = Request::Zero { offset: 0, len: REGION_BYTES, durable: true, layer: Some(Layer(1)) };
    assert!(bench.find(|action| matches!(action, Action::Send { request, .. } if *request == removal)).is_some());
    bench.seen.clear();
    bench.restart(1, 2);
    let replayed = bench.seen.iter().filter_map(|action| match action {
        Action::Send { request: Request::Write { offset, .. }, .. } => Some(*offset),
        _ => None,
    });
    assert_eq!(replayed.collect::<Vec<_>>(), [REGION_BYTES]);
}
