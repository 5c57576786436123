//! Damaged blocks: after a crash, in a resync, and in the records of the view.

use super::scrub::PLAN;
use super::*;
use model::{LostRange, NodeName};

impl Bench {
    /// A writer whose only copy in sync cannot read a block. Both copies have yet to answer the recall.
    fn recalling() -> Bench {
        let mut bench = Bench::serving(&[1, 1], false);
        (0..2).for_each(|member| bench.writer.set_knows_sums(MemberIndex(member), true));
        bench.wrong = vec![(0, 512, Wrong::Unreadable)];
        bench.held = |request| matches!(request, Request::Recall { .. });
        bench.other_rows.insert(1, vec![Row::default(); 4]);
        bench.deaf = vec![1];
        bench.restart(1, 2);
        bench.pass(2 * TIMEOUT_US);
        bench.deaf.clear();
        while bench.held_back.is_empty() {
            assert!(bench.now < 60_000_000, "no copy is asked");
            bench.pass(10_000);
        }
        assert_eq!(bench.writer.view().in_sync().count(), 1);
        bench
    }

    fn has_lost_a_copy(&self) -> bool {
        self.find(|action| matches!(action, Action::Lost(..))).is_some()
    }

    fn outcomes(&self) -> Vec<Outcome> {
        self.findings().iter().map(|finding| finding.outcome).collect()
    }

    fn lost_blocks(&self) -> Vec<LostRange> {
        self.writer.lost_ranges().iter().collect()
    }
}

fn block(offset: u64) -> LostRange {
    LostRange { layer: Layer::LOWEST, offset, len: 512 }
}

#[test]
fn after_a_crash_each_copy_gets_the_block_that_it_cannot_read() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.wrong = vec![(0, 512, Wrong::Unreadable), (1, 2048, Wrong::Unreadable)];
    bench.run();
    bench.pass(SETTLE_US);
    assert!(bench.wrong.is_empty() && !bench.has_lost_a_copy(), "{:?}", bench.repairing());
}

#[test]
fn after_a_crash_a_block_that_no_copy_can_read_costs_no_copy() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.wrong = vec![(0, 512, Wrong::Unreadable), (1, 512, Wrong::Unreadable)];
    bench.run();
    bench.submit(1, GuestOperation::Read { offset: 0, len: 512 });
    bench.submit(2, GuestOperation::Read { offset: 512, len: 512 });
    assert_eq!((bench.ended(1), bench.ended(2)), (Some(Ok(())), Some(Err(5))));
    assert!(!bench.has_lost_a_copy());
}

#[test]
fn many_reads_that_no_single_copy_can_answer_all_succeed() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Digest { .. });
    // Together these are more ranges than may wait for their checks.
    while bench.writer.check_range(Time(bench.now), MemberIndex(0), 15 * 1024, 512) {}
    let offsets: Vec<u64> = (0..15).map(|index| index * 1024).collect();
    for &offset in &offsets {
        bench.wrong.extend([(0, offset, Wrong::Unreadable), (1, offset + 512, Wrong::Unreadable)]);
    }
    for &offset in &offsets {
        bench.submit(offset, GuestOperation::Read { offset, len: 1024 });
    }
    bench.held = |_| false;
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::DigestOf([0; 32]));
    }
    bench.pass(SETTLE_US);
    for offset in offsets {
        assert_eq!(bench.ended(offset), Some(Ok(())), "at {offset}");
    }
}

#[test]
fn after_a_crash_an_outvoted_copy_is_not_the_source() {
    let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1, 1, 1], true, FailureMode::AlwaysOn);
    bench.wrong = vec![(0, 512, Wrong::Differs(7))];
    bench.run();
    bench.pass(SETTLE_US);
    assert!(bench.wrong.is_empty(), "the difference has spread: {:?}", bench.repairing());
}

#[test]
fn after_a_crash_each_block_comes_from_its_own_majority() {
    let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1, 1, 1], true, FailureMode::AlwaysOn);
    bench.wrong = vec![(0, 0, Wrong::Differs(7)), (1, 512, Wrong::Differs(8)), (2, 1024, Wrong::Differs(9))];
    bench.run();
    bench.pass(SETTLE_US);
    assert!(bench.wrong.is_empty(), "a difference has spread: {:?}", bench.repairing());
    assert_eq!(bench.writer.unreconciled_regions(), 0);
}

#[test]
fn outvoted_block_is_overwritten_only_after_it_was_saved() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.writer.set_knows_sums(MemberIndex(1), true);
    bench.wrong = vec![(1, 512, Wrong::Differs(7))];
    bench.failing = |request| matches!(request, Request::Save { .. });
    bench.verify(PLAN).unwrap();
    assert_eq!((bench.outcomes(), bench.repairing()), (vec![Outcome::Unsaved], vec![]));

    bench.seen.clear();
    bench.failing = |_| false;
    bench.held = |request| matches!(request, Request::Save { offset: 512, len: 512, .. });
    bench.verify(PLAN).unwrap();
    assert_eq!((bench.held_back.len(), bench.repairing()), (1, vec![]));
    bench.answer();
    assert_eq!((bench.outcomes(), bench.repairing()), (vec![Outcome::Repaired], vec![(1, 512, 512, true)]));
}

#[test]
fn scrub_for_unreadable_blocks_leaves_differences() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.wrong = vec![(1, 512, Wrong::Differs(7)), (2, 2048, Wrong::Unreadable)];
    bench.verify(ScrubPlan { repair: Repair::Unreadable, ..PLAN }).unwrap();
    assert_eq!(bench.repairing(), [(2, 2048, 512, true)]);
    let healed = bench.writer.take_healed();
    assert_eq!(healed, [("node-2".parse::<NodeName>().unwrap(), Healed { blocks: 1, places: 1 })].into());
}

#[test]
fn offered_block_heals_only_with_the_sum_that_the_copies_have_kept() {
    const KEPT: [u8; 32] = [5; 32];
    let mut bench = Bench::serving(&[1, 1], false);
    (0..2).for_each(|member| bench.writer.set_knows_sums(MemberIndex(member), true));
    bench.wrong = vec![(0, 512, Wrong::Unreadable), (1, 512, Wrong::Unreadable)];
    bench.verify(PLAN).unwrap();
    bench.held = |request| matches!(request, Request::Recall { .. });
    for sum in [[6; 32], KEPT] {
        let offered = OfferedBlock { layer: Layer::LOWEST, offset: 512, bytes: vec![1; 512], sum };
        assert!(bench.writer.offer_blocks(Time(bench.now), vec![offered]));
        bench.pass(10_000);
        assert_eq!(bench.held_back.len(), 2);
        for (member, id) in std::mem::take(&mut bench.held_back) {
            bench.reply(member, id, Reply::DigestOf(KEPT));
        }
        bench.pass(SETTLE_US);
        assert_eq!(bench.wrong.is_empty(), sum == KEPT);
    }
}

#[test]
fn only_a_loss_that_was_known_is_accepted() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.wrong = vec![(0, 512, Wrong::Unreadable), (1, 512, Wrong::Unreadable)];
    bench.verify(PLAN).unwrap();
    bench.verify(PLAN).unwrap();
    assert_eq!((bench.lost_blocks(), bench.repairing()), (vec![block(512)], vec![]));

    bench.wrong.extend([(0, 2048, Wrong::Unreadable), (1, 2048, Wrong::Unreadable)]);
    bench.verify(ScrubPlan { accepts_loss: true, ..PLAN }).unwrap();
    assert_eq!(bench.repairing(), [(0, 512, 512, true), (1, 512, 512, true)]);
    assert_eq!(bench.lost_blocks(), [block(2048)]);

    bench.submit(1, GuestOperation::Write { offset: 2048, len: 512, durable: false });
    assert_eq!(bench.lost_blocks(), []);
}

#[test]
fn copy_that_is_behind_gives_a_block_only_if_the_block_matches_the_kept_sum() {
    for (sum_behind, result) in [(1, Ok(())), (2, Err(5))] {
        let mut bench = Bench::recalling();
        bench.submit(1, GuestOperation::Read { offset: 512, len: 512 });
        while let Some((member, id)) = bench.held_back.pop() {
            bench.reply(member, id, Reply::DigestOf([if member.0 == 0 { 1 } else { sum_behind }; 32]));
            bench.run();
        }
        assert_eq!(bench.ended(1), Some(result));
    }
}

#[test]
fn block_is_not_given_up_because_the_view_changes_during_its_recall() {
    let mut bench = Bench::recalling();
    bench.submit(1, GuestOperation::Read { offset: 512, len: 512 });
    let (in_sync, id) = bench.held_back.remove(0);
    bench.reply(in_sync, id, Reply::DigestOf([1; 32]));
    let before = bench.writer.view().number;
    bench.writer.record(Time(bench.now), UpkeepRecords { scrub_due_s: Some(7), ..UpkeepRecords::default() });
    bench.pass(10_000);
    assert!(bench.writer.view().number > before);
    while let Some((member, id)) = bench.held_back.pop() {
        bench.reply(member, id, Reply::DigestOf([1; 32]));
        bench.pass(10_000);
    }
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert_eq!(bench.lost_blocks(), []);
}

#[test]
fn copy_without_sums_leaves_only_after_the_comparison() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.writer.set_has_unchecked_bytes(true);
    bench.replace(7, "node-1", true);
    bench.deaf.clear();
    bench.pass(20_000_000);
    assert_eq!(bench.writer.view().in_sync().count(), 3);

    // The new copy has the rot of its source, and must not outvote the old copy with it.
    bench.seen.clear();
    bench.wrong = vec![(0, 512, Wrong::Differs(7)), (2, 512, Wrong::Differs(7))];
    bench.verify(PLAN).unwrap();
    assert_eq!((bench.outcomes(), bench.repairing()), (vec![Outcome::Undecided], vec![]));

    let comparison = Some(Comparison { new: vec!["node-9".parse().unwrap()], uncompared: None });
    bench.writer.record(Time(bench.now), UpkeepRecords { comparison, ..UpkeepRecords::default() });
    bench.pass(20_000_000);
    assert_eq!(bench.members(), ["node-0", "node-9"]);
}
