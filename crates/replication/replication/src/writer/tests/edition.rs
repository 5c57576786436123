//! The edition, which changes when the bytes of a snapshot may have been corrected.

use super::*;
use model::Edition;

const TRUSTING: ScrubPlan =
    ScrubPlan { from: 0, repair: Repair::Trust(MemberIndex(0)), rate: u64::MAX, accepts_loss: false };

impl Bench {
    /// A writer that serves two copies with one snapshot.
    fn serving_a_snapshot() -> Self {
        let mut bench = Self::with_snapshots(1, false, |_| {});
        bench.run();
        bench.write(1, 0);
        bench.pass(4 * SETTLE_US);
        bench.seen.clear();
        bench.wrong_layer = Some(Layer::LOWEST);
        bench
    }

    fn scrub_trusting(&mut self) {
        self.writer.begin_scrub(Time(self.now), TRUSTING).unwrap();
        self.run();
    }

    /// The editions of the views that were stored.
    fn editions(&self) -> Vec<Option<Edition>> {
        let editions = self.seen.iter().filter_map(|action| match action {
            Action::Swap { next, .. } => Some(next.edition()),
            _ => None,
        });
        editions.collect()
    }

    fn has_ended_scrub(&self) -> bool {
        self.find(|action| matches!(action, Action::ScrubEnded(_))).is_some()
    }

    fn confirm_swap(&mut self) {
        self.writer.swapped(Time(self.now), Swapped::Stored);
        self.run();
    }

    /// Lets the copy of member 1 leave the view, calls `meanwhile`, and lets the copy return.
    fn lose_and_resync(&mut self, meanwhile: impl FnOnce(&mut Bench)) {
        self.deaf = vec![1];
        self.pass(2 * TIMEOUT_US);
        assert_eq!(self.writer.view().in_sync().count(), 1);
        meanwhile(self);
        self.other_rows.insert(1, vec![Row::default(); 4]);
        self.deaf.clear();
        self.pass(5 * TIMEOUT_US);
        assert!(self.writer.is_settled(), "{:?}", self.writer.describe());
    }
}

#[test]
fn repair_of_a_snapshot_lies_between_two_views_however_many_blocks_are_wrong() {
    let mut bench = Bench::serving_a_snapshot();
    let number = bench.writer.view().number;
    bench.wrong = (0..4).map(|region| (1, region * REGION_BYTES, Wrong::Differs(7))).collect();
    bench.stores = false;
    bench.scrub_trusting();
    assert_eq!(bench.written_layers(1), [], "the first view is not stored");

    bench.confirm_swap();
    assert_eq!(bench.wrong, []);
    assert!(!bench.has_ended_scrub(), "the second view is not stored");

    bench.confirm_swap();
    assert!(bench.has_ended_scrub());
    assert_eq!(bench.editions(), [None, Some(Edition::Recorded(number.next().next()))]);
}

#[test]
fn scrub_that_corrects_no_snapshot_needs_no_view() {
    let mut bench = Bench::serving_a_snapshot();
    bench.scrub_trusting();
    bench.wrong = vec![(1, 512, Wrong::Unreadable)];
    bench.scrub_trusting();
    assert_eq!(bench.wrong, []);
    bench.wrong_layer = Some(Layer(1));
    bench.wrong = vec![(1, 512, Wrong::Differs(7))];
    bench.scrub_trusting();
    assert_eq!(bench.wrong, []);
    assert_eq!(bench.editions(), []);
}

#[test]
fn next_writer_begins_the_edition_after_it_has_reconciled_the_copies() {
    let mut bench = Bench::with_snapshots(1, true, |view| view.history.evidence.set_correcting(true));
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.run();
    assert_eq!(bench.writer.view().edition(), None);
    bench.answer();
    bench.pass(SETTLE_US);
    assert_eq!(bench.writer.view().edition(), Some(Edition::Recorded(bench.writer.view().number)));
}

#[test]
fn resync_changes_the_edition_only_if_it_corrects_a_snapshot_or_the_copy_is_new() {
    let is_changed_by = |meanwhile: fn(&mut Bench)| {
        let mut bench = Bench::serving_a_snapshot();
        let before = bench.writer.view().edition().unwrap();
        bench.lose_and_resync(meanwhile);
        bench.writer.view().edition().unwrap() != before
    };
    assert!(!is_changed_by(|_| {}));
    assert!(is_changed_by(|bench| bench.wrong = vec![(1, 512, Wrong::Differs(7))]));
    assert!(is_changed_by(|bench| _ = bench.checkpoints.remove(&1)));
}

#[test]
fn removal_of_a_copy_begins_an_edition() {
    let mut bench = Bench::serving_a_snapshot();
    bench.change(1, MemberEdit::Remove { node: "node-1".parse().unwrap() });
    assert_eq!(bench.editions(), [Some(Edition::Recorded(bench.writer.view().number))]);
}
