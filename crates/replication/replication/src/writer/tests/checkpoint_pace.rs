//! When the checkpoints of a busy guest are postponed.

use super::*;

impl Bench {
    /// A writer whose guest has been busy for so long that checkpoints are as rare as they get. One has just ended.
    fn with_busy_guest() -> Bench {
        let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1, 1], false, FailureMode::AlwaysOn);
        bench.writer.settings.busy_writes = 4;
        bench.run();
        for _ in 0..8 {
            bench.intervals_until_checkpoint(4);
        }
        bench
    }

    /// Lets the guest write so many times in each interval, until the copies have noted another checkpoint.
    fn intervals_until_checkpoint(&mut self, writes: u64) -> u32 {
        let before = self.checkpoints.clone();
        let mut intervals = 0;
        while self.checkpoints == before && self.held_back.is_empty() {
            self.seen.clear();
            for token in 0..writes {
                self.write(token, 0);
            }
            self.pass(SETTLE_US);
            intervals += 1;
        }
        intervals
    }
}

#[test]
fn checkpoints_of_a_busy_guest_grow_rarer_up_to_thirty_intervals() {
    let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1, 1], false, FailureMode::AlwaysOn);
    bench.writer.settings.busy_writes = 4;
    bench.run();
    let intervals = [(); 7].map(|()| bench.intervals_until_checkpoint(4));
    assert_eq!(intervals, [1, 2, 4, 8, 16, 30, 30]);
}

#[test]
fn two_checkpoints_follow_a_flush_or_a_durable_write_without_delay() {
    for operation in [GuestOperation::Flush, GuestOperation::Write { offset: 0, len: 512, durable: true }] {
        let mut bench = Bench::with_busy_guest();
        bench.submit(9, operation);
        let intervals = [(); 3].map(|()| bench.intervals_until_checkpoint(4));
        assert_eq!(intervals, [1, 1, 2], "{operation:?}");
    }
}

#[test]
fn checkpoint_of_a_light_guest_is_not_postponed() {
    assert_eq!(Bench::with_busy_guest().intervals_until_checkpoint(3), 1);
}

#[test]
fn checkpoint_comes_sooner_when_the_load_rises() {
    assert_eq!(Bench::with_busy_guest().intervals_until_checkpoint(120), 2);
}

#[test]
fn checkpoint_comes_sooner_after_a_slow_flush() {
    let mut bench = Bench::with_busy_guest();
    bench.held = |request| *request == Request::Flush;
    assert_eq!(bench.intervals_until_checkpoint(4), 30);
    bench.pass(SETTLE_US - 50_000);
    bench.answer();
    // The flush took half as long again as it should.
    assert_eq!(bench.intervals_until_checkpoint(4), 20);
}

#[test]
fn checkpoint_is_not_postponed_near_the_limit_of_open_regions() {
    let mut bench = Bench::with_busy_guest();
    bench.writer.settings.open_limit = OpenLimit { narrow_regions: 3, wide_bytes: 0 };
    bench.write(9, 1);
    assert_eq!(bench.intervals_until_checkpoint(4), 1);
}
