//! Copies that were away while the volume went on from a copy that may have been rolled back.

use super::continuation::last_stored;
use super::*;
use model::{CopyState, Position};
use serde_json::Value;

/// The block in which only the second copy has the last flushed write.
const FLUSHED: (u8, u64, Wrong) = (1, REGION_BYTES + 1536, Wrong::Differs(7));

/// A view after release 0.8.0 has read it and stored it again, with only the evidence that this release knows.
fn stored_by_last_release(view: &View) -> View {
    let mut stored = serde_json::to_value(view).unwrap();
    if let Some(evidence) = stored["history"].get_mut("evidence").and_then(Value::as_object_mut) {
        let known = ["resynced", "resumptions", "diverged", "reverted", "edition", "correcting"];
        evidence.retain(|name, _| known.contains(&name.as_str()));
        for resumption in evidence.get_mut("resumptions").and_then(Value::as_array_mut).into_iter().flatten() {
            resumption.as_object_mut().unwrap().remove("uncompared");
        }
    }
    serde_json::from_value(stored).unwrap()
}

impl Bench {
    /// The next writer of the same copies, which finds this view in the store.
    fn successor_with(&self, view: View) -> Bench {
        let mut bench = Bench::attach(view, None, &[2, 2], true);
        bench.writer.set_knows_sums(MemberIndex(1), true);
        bench.checkpoints.clone_from(&self.checkpoints);
        bench.shown.clone_from(&self.shown);
        bench.wrong.clone_from(&self.wrong);
        bench
    }

    /// Lets the second copy return and begin its resync, which gets no further.
    fn begin_resync_of_second(&mut self) {
        self.held = |request| matches!(request, Request::Read { .. } | Request::Digest { .. });
        self.deaf.clear();
        let has_begun = (0..1000).any(|_| {
            self.pass(100_000);
            self.shown[&1].accepted == self.writer.view().number
        });
        assert!(has_begun && self.wrong == [FLUSHED]);
    }

    /// A writer that has claimed a volume whose copies are in these incarnations, and show these counts of flushes.
    fn after_crash(incarnations: [u128; 2], counts: [u64; 2], late: &[u8]) -> Bench {
        let mut bench = Bench::claim(&incarnations, true);
        bench.checkpoints.extend([(0, Checkpoint(5)), (1, Checkpoint(5))]);
        bench.recover_from_crash(counts, late)
    }

    /// Runs until the writer serves without the `late` copies. The copies show these counts of flushes.
    fn recover_from_crash(mut self, counts: [u64; 2], late: &[u8]) -> Bench {
        for (member, count) in (0..).zip(counts) {
            self.writer.set_knows_sums(MemberIndex(member), true);
            self.last_flushes.insert(member, FlushNumber { view: ViewNumber(1), count });
        }
        self.deaf = late.to_vec();
        self.wrong = vec![FLUSHED];
        while self.find(|action| *action == Action::Serve).is_none() {
            self.pass(100_000);
        }
        self
    }

    /// Reconnects a copy of a [`comparing`] writer, so that the copy gets the held requests again and answers them.
    fn compare_on(&mut self, member: u8) {
        self.held = |_| false;
        self.restart(member, 2);
    }

    /// How far the second copy has come, if it is being written.
    fn position_of_second(&self) -> Position {
        Position { shown: self.shown[&1], checkpoint: self.checkpoints[&1], has_intents: true }
    }

    /// Whether the second copy still counts as disputed after a writer of release 0.8.0 has stored the view.
    fn is_disputed_after_last_release(&self, copy: Position) -> bool {
        let view = stored_by_last_release(&last_stored(self));
        assert_ne!(view.classify_former(Some(copy)), CopyState::Diverged);
        is_disputed(&view, &view.members[1].node, copy)
    }

    /// Lets all copies come into sync, and returns the offsets of the blocks that the second one has saved.
    fn saved_in_resync(&mut self) -> Vec<u64> {
        self.await_all_in_sync();
        assert_eq!(self.wrong, []);
        assert_eq!(self.writer.view().history.evidence.disputed(), []);
        let offsets = self.seen.iter().filter_map(|action| match *action {
            Action::Send { member, request: Request::Save { offset, len, .. }, .. } => {
                assert_eq!((member, len), (MemberIndex(1), 512));
                Some(offset)
            }
            _ => None,
        });
        offsets.collect()
    }
}

#[test]
fn copy_with_the_later_flush_prevails_if_both_answer() {
    let mut bench = Bench::after_crash([2, 2], [9, 10], &[]);
    bench.pass(SETTLE_US);
    let is_write_to = |to| move |action: &Action| matches!(action, Action::Send { member, request: Request::Write { .. }, .. } if member.0 == to);
    assert!(bench.find(is_write_to(0)).is_some() && bench.find(is_write_to(1)).is_none());
}

#[test]
fn copy_that_boots_late_saves_what_differs_unless_the_guest_has_written_it_since() {
    // The late copy has lost power, so its number is no proof.
    let mut bench = Bench::after_crash([2, 2], [9, 3], &[1]);
    bench.write(1, 1);
    bench.wrong.push((1, REGION_BYTES, Wrong::Differs(1)));
    assert_eq!(bench.saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn next_writer_knows_that_a_copy_is_disputed() {
    let first = Bench::after_crash([2, 2], [9, 10], &[1]);
    let mut bench = first.successor_with(first.writer.view().clone());
    assert_eq!(bench.saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn copy_that_has_not_restarted_is_disputed_only_by_a_later_flush() {
    for late in [&[][..], &[1]] {
        assert_eq!(Bench::after_crash([1, 2], [9, 10], late).saved_in_resync(), [FLUSHED.1]);
        assert!(Bench::after_crash([1, 2], [9, 9], late).saved_in_resync().is_empty());
    }
}

#[test]
fn silent_copy_saves_what_differs_if_the_other_has_returned_without_a_flush() {
    let mut bench = Bench::after_crash([1, 1], [0, 0], &[]);
    bench.pass(10 * SETTLE_US);
    bench.submit(1, GuestOperation::Write { offset: FLUSHED.1, len: 512, durable: true });
    let copy = bench.position_of_second();
    bench.deaf = vec![1];
    bench.restart(0, 2);
    bench.write(2, 0);
    bench.pass(10 * TIMEOUT_US);
    assert_eq!(bench.ended(2), Some(Ok(())));
    assert!(bench.is_disputed_after_last_release(copy));
    bench.wrong = vec![FLUSHED];
    assert_eq!(bench.saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn copy_that_has_left_is_disputed_when_the_other_returns_without_a_flush() {
    let mut bench = Bench::after_crash([1, 1], [0, 0], &[]);
    bench.pass(10 * SETTLE_US);
    bench.submit(1, GuestOperation::Write { offset: FLUSHED.1, len: 512, durable: true });
    let copy = bench.position_of_second();
    bench.writer.lose(MemberIndex(1), Loss::Restarted);
    bench.deaf = vec![1];
    bench.pass(1000);
    assert!(bench.writer.view().is_out_of_sync(MemberIndex(1)) && !bench.is_disputed_after_last_release(copy));
    bench.restart(0, 2);
    bench.pass(10 * TIMEOUT_US);
    assert!(bench.is_disputed_after_last_release(copy));
}

/// A writer that serves after a crash of both copies, and gets no further with their comparison.
fn comparing() -> Bench {
    let mut bench = Bench::claim(&[2, 2], true);
    bench.checkpoints.extend([(0, Checkpoint(5)), (1, Checkpoint(6))]);
    bench.held = |request| matches!(request, Request::Read { .. } | Request::Digest { .. });
    bench.pass(1000);
    bench.pass(1000);
    assert!(bench.find(|action| *action == Action::Serve).is_some());
    assert_eq!(bench.checkpoints[&0], Checkpoint(6), "a checkpoint does not wait for the comparison");
    bench
}

#[test]
fn copy_that_leaves_during_the_comparison_is_disputed_even_without_intents() {
    for is_silent in [false, true] {
        let mut bench = comparing();
        let copy = bench.position_of_second();
        bench.deaf = vec![1];
        if !is_silent {
            bench.writer.lose(MemberIndex(1), Loss::Restarted);
        }
        bench.compare_on(0);
        for _ in 0..100 {
            if !last_stored(&bench).is_out_of_sync(MemberIndex(1)) {
                bench.pass(100_000);
            }
        }
        let view = last_stored(&bench);
        assert!(is_disputed(&view, &view.members[1].node, Position { has_intents: false, ..copy }));
        assert!(bench.is_disputed_after_last_release(Position { has_intents: false, ..copy }));
    }
}

#[test]
fn intents_are_cleared_although_the_end_of_the_comparison_cannot_be_stored() {
    let mut bench = comparing();
    bench.stores = false;
    bench.compare_on(0);
    bench.compare_on(1);
    bench.pass(10 * SETTLE_US);
    assert!(
        bench.writer.view().history.evidence.is_uncompared() && !last_stored(&bench).history.evidence.is_uncompared()
    );
    bench.write(1, 0);
    bench.pass(10 * SETTLE_US);
    assert!(bench.writer.intents.is_clear());
}

#[test]
fn next_writer_knows_that_the_comparison_is_unfinished() {
    assert_comparison_goes_on_after(View::clone);
}

#[test]
fn unfinished_comparison_outlasts_the_last_release() {
    assert_comparison_goes_on_after(stored_by_last_release);
}

fn assert_comparison_goes_on_after(store: fn(&View) -> View) {
    let first = comparing();
    let successor = |late: &[u8]| first.successor_with(store(first.writer.view())).recover_from_crash([9, 3], late);
    let alone = successor(&[1]);
    let view = alone.writer.view();
    assert!(is_disputed(view, &view.members[1].node, Position { has_intents: false, ..first.position_of_second() }));

    let mut with_both = successor(&[]);
    with_both.pass(10 * SETTLE_US);
    let is_save =
        |action: &Action| matches!(action, Action::Send { member: MemberIndex(1), request: Request::Save { .. }, .. });
    assert!(with_both.find(is_save).is_some());
    assert!(!with_both.writer.view().history.evidence.is_uncompared());
}

#[test]
fn copy_saves_all_that_differs_however_much_that_is() {
    let mut bench = Bench::after_crash([2, 2], [9, 3], &[1]);
    bench.wrong = (0..4 * REGION_BYTES).step_by(512).map(|offset| (1, offset, Wrong::Differs(7))).collect();
    bench.await_all_in_sync();
    let saved = bench.seen.iter().filter_map(|action| match *action {
        Action::Send { request: Request::Save { len, .. }, .. } => Some(u64::from(len)),
        _ => None,
    });
    assert!(saved.clone().any(|len| len > 512), "no piece was saved whole");
    assert_eq!(saved.sum::<u64>(), 4 * REGION_BYTES);
}

#[test]
fn copy_without_room_to_save_is_not_overwritten() {
    let mut bench = Bench::after_crash([2, 2], [9, 3], &[1]);
    bench.full = |request| matches!(request, Request::Save { .. });
    bench.deaf.clear();
    bench.pass(20 * TIMEOUT_US);
    assert_eq!(bench.wrong, [FLUSHED]);
    bench.full = |_| false;
    bench.await_all_in_sync();
}

#[test]
fn removed_copy_stays_disputed_and_saves_when_it_is_added_again() {
    let mut bench = Bench::after_crash([2, 2], [9, 3], &[1]);
    let member = bench.writer.view().members[1].as_new();
    bench.change(1, MemberEdit::Remove { node: member.node.clone() });
    bench.change(2, MemberEdit::Set(ViewSettings { sums: Some(true), ..ViewSettings::default() }));
    bench.pass(TIMEOUT_US);
    assert_eq!(bench.writer.view().history.evidence.disputed(), std::slice::from_ref(&member.node));
    assert_ne!(bench.writer.view().history.evidence.unsettled(), ViewNumber::NONE);
    bench.change(3, MemberEdit::Add(member));
    bench.writer.set_knows_sums(MemberIndex(1), true);
    assert_eq!(bench.saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn only_the_disputed_copy_itself_settles_its_dispute() {
    for (checkpoint, is_settled) in [(Checkpoint(5), true), (Checkpoint::default(), false)] {
        let mut bench = Bench::after_crash([2, 2], [9, 3], &[1]);
        bench.checkpoints.insert(1, checkpoint);
        bench.await_all_in_sync();
        assert_eq!(bench.writer.view().history.evidence.unsettled() == ViewNumber::NONE, is_settled);
    }
}

#[test]
fn copy_of_an_unsettled_dispute_saves_what_differs_on_any_node() {
    let first = Bench::after_crash([2, 2], [9, 10], &[1]);
    let mut view = first.writer.view().clone();
    view.history.evidence = model::Evidence::default();
    view.history.evidence.leave_unsettled(view.number);
    let mut bench = first.successor_with(view);
    assert_eq!(bench.saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn copy_that_has_crashed_before_the_first_checkpoint_saves_what_differs() {
    let mut first = Bench::claim(&[2, 2], true).recover_from_crash([9, 10], &[1]);
    let mut view = first.writer.view().clone();
    view.history.evidence = model::Evidence::default();
    view.history.evidence.leave_unsettled(view.number);
    let mut on_another_node = first.successor_with(view);
    assert_eq!(first.saved_in_resync(), [FLUSHED.1]);
    assert_eq!(on_another_node.saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn piece_is_not_compared_again_after_each_layer_that_is_saved() {
    let mut bench = Bench::with_snapshots(3, true, |view| {
        view.members[1].state = MemberState::Behind;
        view.history.evidence.set_disputed(vec![view.members[1].node.clone()]);
    });
    bench.writer.set_knows_sums(MemberIndex(1), true);
    bench.checkpoints.insert(1, Checkpoint(5));
    bench.wrong = vec![FLUSHED];
    bench.await_all_in_sync();
    let requests = bench.seen.iter().filter_map(|action| match action {
        Action::Send { member: MemberIndex(1), request, .. } => Some(request),
        _ => None,
    });
    let steps = requests.filter_map(|request| match *request {
        Request::Digest { offset, layer, .. } if offset == FLUSHED.1 => Some(("compare", layer?.0)),
        Request::Save { layer, .. } => Some(("save", layer?.0)),
        Request::Write { layer, .. } => Some(("write", layer?.0)),
        _ => None,
    });
    let comparing = (0..4).map(|layer| ("compare", layer));
    let copying = (0..4).flat_map(|layer| [("save", layer), ("write", layer)]);
    assert_eq!(Vec::from_iter(steps), Vec::from_iter(comparing.chain(copying)));
}

#[test]
fn dispute_of_a_copy_in_its_resync_outlasts_the_last_release() {
    let mut first = Bench::after_crash([2, 2], [9, 3], &[1]);
    first.begin_resync_of_second();
    assert!(first.is_disputed_after_last_release(first.position_of_second()));
    let mut bench = first.successor_with(stored_by_last_release(&last_stored(&first)));
    bench.deaf = vec![1];
    bench.pass(TIMEOUT_US);
    assert_eq!(last_stored(&bench).history.evidence.disputed(), last_stored(&first).history.evidence.disputed());
    assert_eq!(bench.saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn unsettled_dispute_outlasts_a_writer_that_cannot_store_a_view() {
    let first = Bench::after_crash([2, 2], [9, 3], &[1]);
    let mut view = first.writer.view().clone();
    view.history.evidence = model::Evidence::default();
    view.history.evidence.leave_unsettled(view.number);
    let mut second = first.successor_with(view).recover_from_crash([9, 3], &[1]);
    second.pass(10 * SETTLE_US);
    second.stores = false;
    second.deaf.clear();
    second.pass(10 * TIMEOUT_US);
    assert_eq!(second.successor_with(second.writer.view().clone()).saved_in_resync(), [FLUSHED.1]);
}

#[test]
fn settled_dispute_does_not_return_after_the_last_release() {
    let mut bench = Bench::after_crash([2, 2], [9, 3], &[1]);
    bench.await_all_in_sync();
    assert!(!bench.is_disputed_after_last_release(bench.position_of_second()));
}

#[test]
fn member_that_is_removed_during_the_comparison_is_disputed_on_any_node() {
    let mut bench = comparing();
    let node = bench.writer.view().members[1].node.clone();
    // The probe is answered, and the requests of the comparison stay held back.
    bench.held = |_| false;
    bench.change(1, MemberEdit::Remove { node });
    bench.compare_on(0);
    bench.pass(10 * TIMEOUT_US);
    let view = last_stored(&bench);
    let copy = Position { has_intents: false, ..bench.position_of_second() };
    assert!(view.is_retired(MemberIndex(1)) && view.classify_former(Some(copy)) == CopyState::Disputed);
    assert!(stored_by_last_release(&view).classify_former(Some(copy)) == CopyState::Disputed);
}

#[test]
fn later_resumption_does_not_clear_a_disputed_copy_without_intents() {
    let mut view = Bench::claim(&[1, 1, 1], true).writer.view().clone();
    let node = view.members[1].node.clone();
    view.members[1].state = MemberState::Behind;
    view.history.evidence.set_disputed(vec![node.clone()]);
    let shown = Shown { accepted: view.number, attachment: None };
    let mut bench = Bench::attach(view, None, &[1, 1, 1], true);
    bench.checkpoints.insert(0, Checkpoint(5));
    let view = last_stored(&bench.recover_from_crash([9, 9], &[1, 2]));
    assert_eq!(view.history.evidence.resumptions().len(), 1);
    assert!(is_disputed(&view, &node, Position { shown, checkpoint: Checkpoint(5), has_intents: false }));
}

fn is_disputed(view: &View, node: &model::NodeName, copy: Position) -> bool {
    view.classify(node, Some(copy)) == CopyState::Disputed
}
