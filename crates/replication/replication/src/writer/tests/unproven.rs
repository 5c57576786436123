//! Blocks that a power cut has left unproven, and lost blocks in a resync.

use super::scrub::PLAN;
use super::*;

const READ: GuestOperation = GuestOperation::Read { offset: 512, len: 512 };

impl Bench {
    /// A writer after a power cut of all copies, of which those in `late` do not answer yet.
    fn after_power_cut(copies: usize, late: &[u8], wrong: &[(u8, u64, Wrong)]) -> Bench {
        let mut bench = Bench::claim_with(Some(MemberIndex(0)), &vec![2; copies], true, FailureMode::AlwaysOn);
        for member in (0..copies as u8).map(MemberIndex) {
            bench.writer.set_knows_sums(member, true);
            bench.writer.set_takes_losses(member, true);
            bench.checkpoints.insert(member.0, Checkpoint(5));
        }
        bench.deaf = late.to_vec();
        bench.wrong = wrong.to_vec();
        while bench.find(|action| *action == Action::Serve).is_none() {
            bench.pass(100_000);
        }
        bench
    }

    /// The members that were sent such a request, in order.
    fn receivers(&self, is_meant: fn(&Request) -> bool) -> Vec<u8> {
        let members = self.seen.iter().filter_map(|action| match action {
            Action::Send { member, request, .. } if is_meant(request) => Some(member.0),
            _ => None,
        });
        members.collect()
    }

    fn savers(&self) -> Vec<u8> {
        self.receivers(|request| matches!(request, Request::Save { offset: 512, len: 512, .. }))
    }

    fn provers(&self) -> Vec<u8> {
        self.receivers(|request| matches!(request, Request::Prove { .. }))
    }

    pub(super) fn await_all_in_sync(&mut self) {
        self.deaf.clear();
        self.pass(30_000_000);
        assert!(self.writer.is_settled(), "{:?}", self.writer.describe());
    }
}

#[test]
fn unproven_blocks_that_are_equal_are_proved_and_not_copied() {
    let mut bench = Bench::after_power_cut(2, &[], &[(0, 512, Wrong::Unproven(0)), (1, 512, Wrong::Unproven(0))]);
    bench.submit(1, READ);
    assert_eq!((bench.ended(1), bench.provers(), bench.repairing()), (Some(Ok(())), vec![0, 1], vec![]));
    assert!(bench.writer.newly_accepted().is_empty());
}

#[test]
fn unproven_blocks_do_not_outvote_a_verified_one_and_are_saved() {
    let mut bench = Bench::after_power_cut(3, &[], &[(0, 512, Wrong::Unproven(7)), (1, 512, Wrong::Unproven(7))]);
    bench.pass(SETTLE_US);
    assert_eq!((bench.provers(), bench.savers()), (vec![], vec![0, 1]));
    assert_eq!(bench.wrong, []);
}

#[test]
fn copy_that_boots_late_overrules_an_unproven_block_and_a_read_waits_for_it() {
    let mut bench = Bench::after_power_cut(2, &[1], &[(0, 512, Wrong::Unproven(7))]);
    bench.submit(1, GuestOperation::Write { offset: 0, len: 512, durable: true });
    bench.verify(PLAN).unwrap();
    bench.submit(2, READ);
    bench.pass(TIMEOUT_US);
    assert_eq!((bench.ended(1), bench.ended(2)), (Some(Ok(())), None));
    bench.await_all_in_sync();
    assert_eq!((bench.ended(2), bench.provers(), bench.savers()), (Some(Ok(())), vec![], vec![0]));
    assert!(bench.wrong.is_empty() && bench.writer.healed().is_empty());
}

#[test]
fn copy_that_left_before_the_power_cut_overrules_nothing_and_saves_its_block() {
    let mut bench = Bench::after_power_cut(2, &[1], &[]);
    let view = bench.writer.view().clone();
    let mut bench_after = Bench::attach(view, Some(MemberIndex(0)), &[3, 2], true);
    (0..2).for_each(|member| bench_after.writer.set_knows_sums(MemberIndex(member), true));
    bench_after.checkpoints = std::mem::take(&mut bench.checkpoints);
    bench_after.shown = std::mem::take(&mut bench.shown);
    bench_after.wrong = vec![(0, 512, Wrong::Unproven(7))];
    bench_after.await_all_in_sync();
    assert_eq!((bench_after.provers(), bench_after.savers()), (vec![0], vec![1]));
    assert_eq!(bench_after.writer.newly_accepted().blocks, 1);
}

#[test]
fn last_copy_accepts_an_unproven_block_in_the_end_and_a_later_one_saves_its_own() {
    let mut bench = Bench::after_power_cut(2, &[1], &[(0, 512, Wrong::Unproven(7))]);
    bench.submit(1, READ);
    bench.pass(10 * TIMEOUT_US);
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert_eq!(bench.writer.newly_accepted().within(0..u64::MAX), Some(512..1024));
    bench.await_all_in_sync();
    assert_eq!(bench.savers(), [1]);
}

#[test]
fn verified_blocks_in_dispute_after_a_crash_of_all_copies_are_saved() {
    let mut bench = Bench::after_power_cut(2, &[], &[(1, 512, Wrong::Differs(7))]);
    bench.pass(SETTLE_US);
    assert_eq!(bench.savers(), [0, 1]);
}

#[test]
fn verified_block_is_saved_before_a_majority_replaces_it_after_a_crash_of_all_copies() {
    let mut bench = Bench::after_power_cut(3, &[], &[(1, 512, Wrong::Differs(7))]);
    bench.pass(SETTLE_US);
    assert_eq!(bench.savers(), [1]);
}

#[test]
fn resync_carries_a_lost_block_after_the_member_has_saved_its_own() {
    let mut bench = Bench::after_power_cut(2, &[1], &[(0, 512, Wrong::Unreadable)]);
    bench.failing = |request| matches!(request, Request::Recall { .. });
    bench.await_all_in_sync();
    let losers = bench.receivers(|request| *request == Request::Lose { offset: 512, len: 512, layer: None });
    assert_eq!((bench.savers(), losers), (vec![1], vec![1]));
    assert_eq!(bench.writer.lost_ranges().bytes(), 512);
}

#[test]
fn resync_carries_no_loss_from_a_drive_that_reads_nothing() {
    let mut bench = Bench::after_power_cut(2, &[1], &[]);
    bench.pass(TIMEOUT_US * 4);
    bench.drive_fault = Some(probe::DriveFault::ReadsFail);
    bench.failing = |request| matches!(request, Request::Recall { .. });
    bench.deaf.clear();
    bench.pass(TIMEOUT_US * 30);
    assert_eq!(bench.receivers(|request| matches!(request, Request::Lose { .. })), [0u8; 0]);

    bench.drive_fault = None;
    bench.pass(TIMEOUT_US * 60);
    bench.await_all_in_sync();
}
