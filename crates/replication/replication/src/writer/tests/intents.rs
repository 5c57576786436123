//! The limit of open regions, and what open regions cost after a crash.

use super::*;
use crate::region::RegionIndex;

const INTENT: Row = Row { written: Stamp::FIRST, intent: true };

impl Bench {
    /// The offsets of the pieces that a member was sent, or was asked to compare.
    fn pieces(&self, of: u8, is_meant: fn(&Request) -> Option<u64>) -> Vec<u64> {
        let offsets = self.seen.iter().filter_map(|action| match action {
            Action::Send { member, request, .. } if member.0 == of => is_meant(request),
            _ => None,
        });
        offsets.collect()
    }

    /// A writer with a copy in its process, whose second copy crashes after a write to region 1.
    fn with_crashed_copy() -> Bench {
        let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1, 1], false, FailureMode::AlwaysOn);
        bench.run();
        bench.write(1, 0);
        bench.pass(SETTLE_US * 4);
        bench.write(2, 1);
        bench.other_rows.insert(1, vec![INTENT; 4]);
        bench.seen.clear();
        bench
    }
}

fn sent(request: &Request) -> Option<u64> {
    match *request {
        Request::Write { offset, sparse: true, .. } => Some(offset),
        _ => None,
    }
}

fn compared(request: &Request) -> Option<u64> {
    match *request {
        Request::Digest { offset, .. } => Some(offset),
        _ => None,
    }
}

#[test]
fn only_writes_to_further_regions_wait_at_the_limit() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.writer.settings.open_limit = OpenLimit { narrow_regions: 2, wide_bytes: 0 };
    bench.held = |request| *request == Request::Flush;
    for (token, region) in [(1, 0), (2, 1), (3, 2), (4, 0)] {
        bench.write(token, region);
    }
    assert!(!bench.sent(3) && bench.sent(4));
    bench.answer();
    assert_eq!(bench.ended(3), Some(Ok(())));
}

#[test]
fn wide_limit_needs_replicas_of_this_release() {
    for is_earlier in [false, true] {
        let mut bench = Bench::serving(&[1, 1], false);
        bench.writer.settings.open_limit = OpenLimit { narrow_regions: 1, wide_bytes: 4 * REGION_BYTES };
        bench.writer.set_may_show_lost_bytes(MemberIndex(1), is_earlier);
        bench.held = |request| *request == Request::Flush;
        bench.write(1, 0);
        bench.write(2, 1);
        assert_eq!(bench.sent(2), !is_earlier);
    }
}

#[test]
fn busy_regions_do_not_starve_a_write_to_another() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.writer.settings.open_limit = OpenLimit { narrow_regions: 1, wide_bytes: 0 };
    bench.held = |request| *request == Request::Flush;
    bench.write(1, 0);
    bench.write(2, 1);
    for token in 10..13 {
        bench.write(token, 0);
        for (member, id) in std::mem::take(&mut bench.held_back) {
            bench.reply(member, id, Reply::Done);
        }
        bench.run();
    }
    assert_eq!(bench.ended(2), Some(Ok(())));
}

#[test]
fn reconcile_copies_only_the_pieces_that_differ() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.wrong = vec![(1, 2 * REGION_BYTES, Wrong::Differs(1))];
    bench.run();
    assert_eq!(bench.pieces(1, sent), [2 * REGION_BYTES]);
    assert_eq!(bench.writer.unreconciled_regions(), 0);
}

#[test]
fn replica_of_an_earlier_release_gets_equal_pieces_too() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.writer.set_may_show_lost_bytes(MemberIndex(1), true);
    bench.run();
    assert_eq!(bench.pieces(1, sent).len(), 4);
}

#[test]
fn request_waits_only_for_its_own_piece() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.writer.settings.copy_chunk_bytes = 1024;
    bench.held = |request| matches!(request, Request::Digest { .. });
    bench.run();
    let offset = 3 * REGION_BYTES + 2048;
    bench.submit(1, GuestOperation::Read { offset, len: 512 });
    for _ in 0..2 {
        assert!(!bench.sent(1));
        for (member, id) in std::mem::take(&mut bench.held_back) {
            bench.reply(member, id, Reply::DigestOf([0; 32]));
        }
        bench.run();
    }
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert_eq!(bench.pieces(1, compared)[..2], [0, offset]);
}

#[test]
fn intents_of_a_restarted_copy_do_not_hold_the_guest_up() {
    let mut bench = Bench::claim(&[1, 1, 2], false);
    bench.other_rows.insert(2, vec![INTENT; 4]);
    bench.wrong = vec![(2, REGION_BYTES, Wrong::Differs(1))];
    bench.pass(TIMEOUT_US * 2);
    assert!(bench.swaps().contains(&vec![1, 1, BEHIND]));
    assert_eq!(bench.pieces(1, compared), [0], "only the probe reads");
    assert_eq!(bench.pieces(2, sent), [REGION_BYTES]);
    assert_eq!(bench.writer.sync_state(MemberIndex(2)), SyncState::InSync);
}

#[test]
fn crashed_copy_is_compared_only_where_the_guest_has_written_since_its_checkpoint() {
    let mut bench = Bench::with_crashed_copy();
    bench.restart(1, 2);
    bench.pass(TIMEOUT_US * 2);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
    assert_eq!(bench.pieces(1, compared), [REGION_BYTES]);
}

#[test]
fn crashed_copy_that_went_back_is_compared_wherever_it_has_intents() {
    let mut bench = Bench::with_crashed_copy();
    bench.deaf = vec![1];
    bench.restart(1, 2);
    bench.pass(TIMEOUT_US * 2);
    bench.checkpoints.insert(1, Checkpoint(1));
    bench.deaf.clear();
    bench.pass(TIMEOUT_US * 5);
    assert_eq!(bench.pieces(1, compared).len(), 4);
}

#[test]
fn copy_that_went_back_within_a_view_gets_the_region_that_was_written_again() {
    let mut bench = Bench::claim_with(Some(MemberIndex(0)), &[1, 1], false, FailureMode::AlwaysOn);
    bench.run();
    let write_and_settle = |bench: &mut Bench, token| {
        bench.write(token, 2);
        bench.writer.guest_stopped(Time(bench.now));
        bench.pass(SETTLE_US * 4);
        assert!(bench.writer.is_clean());
    };
    write_and_settle(&mut bench, 1);
    let earlier_rows: Vec<Row> = (0..4).map(|region| bench.writer.intents.row(RegionIndex(region))).collect();
    let earlier_checkpoint = bench.checkpoints[&1];
    write_and_settle(&mut bench, 2);
    // The stamps show the loss even if the copy's checkpoint does not.
    assert!(bench.writer.intents.row(RegionIndex(2)).written > earlier_rows[2].written);

    bench.other_rows.insert(1, earlier_rows);
    bench.checkpoints.insert(1, earlier_checkpoint);
    bench.seen.clear();
    bench.restart(1, 2);
    bench.pass(TIMEOUT_US * 5);
    let pieces = [bench.pieces(1, sent), bench.pieces(1, compared)].concat();
    assert!(pieces.contains(&(2 * REGION_BYTES)), "{pieces:?}");
}

#[test]
fn idle_intents_of_a_copy_that_stays_in_sync_are_cleared() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.other_rows.insert(1, vec![INTENT; 4]);
    bench.restart(1, 2);
    assert!(!bench.writer.is_clean());
    bench.pass(SETTLE_US * 3);
    let clears_all = |request: &Request| matches!(request, Request::Settle { regions, .. } if regions.len() == 4);
    assert!(bench.find(|action| is_sent(action, clears_all)).is_some());
    assert!(bench.writer.is_clean());
}
