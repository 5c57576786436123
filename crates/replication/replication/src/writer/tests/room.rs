//! Writes that find no room on a copy.

use super::*;

const ENOSPC: i32 = 28;

impl Bench {
    /// Three copies in mode soft, of which two have to be in sync.
    fn soft(local: Option<MemberIndex>) -> Bench {
        let mut bench = Bench::claim_with(local, &[1, 1, 1], false, FailureMode::Soft);
        bench.run();
        bench.seen.clear();
        bench
    }

    /// Submits a write to the first region, for which these copies have no room.
    fn write_without_room(&mut self, token: u64, full: &[u8]) {
        self.held = |request| matches!(request, Request::Write { .. });
        self.write(token, 0);
        self.held = |_| false;
        self.answer_as_full(full);
    }

    /// Answers the requests that were held back. These copies have no room.
    fn answer_as_full(&mut self, full: &[u8]) {
        for (member, id) in std::mem::take(&mut self.held_back) {
            self.reply(member, id, if full.contains(&member.0) { Reply::Failed(ENOSPC) } else { Reply::Done });
        }
        self.run();
    }

    fn in_sync_count(&self) -> usize {
        self.writer.view().in_sync().count()
    }
}

#[test]
fn full_copy_leaves_if_enough_others_have_room() {
    let mut bench = Bench::soft(None);
    bench.write_without_room(1, &[2]);
    assert_eq!(bench.swaps(), [[1, 1, BEHIND]]);
    assert_eq!(bench.ended(1), Some(Ok(())));
}

#[test]
fn no_copy_leaves_if_too_few_have_room() {
    for full in [&[0, 1, 2][..], &[1, 2]] {
        let mut bench = Bench::soft(Some(MemberIndex(0)));
        bench.write_without_room(1, full);
        assert_eq!(bench.ended(1), Some(Err(ENOSPC)));
        let full = full.iter().copied().map(MemberIndex).collect();
        assert_eq!(bench.writer.obstacle(), Some(Obstacle::Full(full)));

        bench.submit(2, GuestOperation::Zero { offset: REGION_BYTES, len: REGION_BYTES, durable: false });
        assert_eq!(bench.ended(2), Some(Ok(())), "the guest cannot make room");
        bench.pass(3 * SETTLE_US);
        assert!(!bench.writer.is_clean(), "the next writer would not compare the torn range");

        bench.write(3, 0);
        bench.pass(3 * SETTLE_US);
        assert_eq!(bench.ended(3), Some(Ok(())));
        assert!(bench.swaps().is_empty() && bench.writer.is_settled() && bench.writer.obstacle().is_none());
    }
}

#[test]
fn read_of_a_torn_range_keeps_one_copy() {
    let mut bench = Bench::soft(None);
    bench.write_without_room(1, &[0, 1, 2]);
    bench.submit(2, GuestOperation::Read { offset: 512, len: 512 });
    assert!(bench.swaps().is_empty());
    bench.submit(3, GuestOperation::Read { offset: 0, len: 512 });
    bench.pass(5 * SETTLE_US);
    assert_eq!(bench.swaps()[0], [1, BEHIND, BEHIND]);
    assert_eq!(bench.ended(3), Some(Ok(())));
    assert!(bench.writer.is_settled());
}

#[test]
fn read_that_a_write_without_room_has_crossed_is_repeated() {
    let mut bench = Bench::soft(None);
    bench.held = |request| matches!(request, Request::Read { .. });
    bench.submit(2, GuestOperation::Read { offset: 0, len: 512 });
    let (member, id) = bench.held_back.remove(0);
    bench.write_without_room(1, &[0, 1, 2]);
    bench.reply(member, id, Reply::Data);
    bench.run();
    assert_eq!(bench.swaps().first(), Some(&vec![1, BEHIND, BEHIND]), "another copy may lack what was read");
    bench.pass(5 * SETTLE_US);
    assert_eq!(bench.ended(2), Some(Ok(())));
}

#[test]
fn torn_range_is_resynced_if_nobody_repeats_its_write() {
    let mut bench = Bench::soft(None);
    bench.write_without_room(1, &[0, 1, 2]);
    bench.pass(12_000_000);
    assert_eq!(bench.swaps()[0], [1, BEHIND, BEHIND]);
    assert!(bench.writer.is_settled());
}

#[test]
fn snapshot_is_refused_while_writes_wait_for_room() {
    let mut bench = Bench::soft(None);
    bench.write_without_room(1, &[0, 1, 2]);
    let edit = MemberEdit::TakeSnapshot { name: "monday".parse().unwrap(), taken_s: 1 };
    bench.writer.change_members(Time(bench.now), 7, edit);
    bench.pass(6_000_000);
    let is_refusal = |action: &Action| matches!(action, Action::Edited { result: Err(EditRefusal::NoRoom), .. });
    assert!(bench.find(is_refusal).is_some());
    assert_eq!(bench.in_sync_count(), 3);
}

#[test]
fn write_that_finds_no_room_during_a_snapshot_keeps_one_copy() {
    let mut bench = Bench::soft(None);
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.write(1, 0);
    bench.change(7, MemberEdit::TakeSnapshot { name: "monday".parse().unwrap(), taken_s: 1 });
    bench.held = |_| false;
    bench.answer_as_full(&[0, 1, 2]);
    assert!(bench.swaps().contains(&vec![1, BEHIND, BEHIND]), "the snapshot differs: {:?}", bench.swaps());
}

#[test]
fn full_local_copy_leaves_after_the_others_have_flushed() {
    let mut bench = Bench::soft(Some(MemberIndex(0)));
    bench.write(1, 1);
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.write(2, 0);
    bench.answer_as_full(&[0]);
    assert!(bench.swaps().is_empty());
    assert!(bench.find(|action| matches!(action, Action::Send { request: Request::Flush, .. })).is_some());

    bench.answer_as_full(&[0]);
    assert_eq!(bench.swaps(), [[BEHIND, 1, 1]]);
    assert_eq!(bench.ended(2), Some(Ok(())));
}

/// The other copies had answered a write early, and found no room for it. Only the local copy has that write.
#[test]
fn full_local_copy_stays_if_the_others_fail_to_flush() {
    let mut bench = Bench::soft(Some(MemberIndex(0)));
    bench.write(1, 1);
    bench.held = |request| matches!(request, Request::Write { .. } | Request::Flush);
    bench.write(2, 0);
    bench.answer_as_full(&[0]);
    bench.held = |_| false;
    bench.answer_as_full(&[1, 2]);
    assert_eq!(bench.swaps().last().unwrap(), &[1, BEHIND, BEHIND]);

    bench.incarnations = vec![1, 2, 2];
    bench.pass(3_000_000);
    assert_eq!(bench.ended(2), Some(Ok(())));
    assert_eq!(bench.in_sync_count(), 3);
}

#[test]
fn replay_leaves_out_a_write_that_had_no_room() {
    let mut bench = Bench::soft(None);
    bench.submit(1, GuestOperation::Write { offset: 0, len: 1024, durable: false });
    bench.write_without_room(2, &[0, 1, 2]);
    bench.seen.clear();
    bench.restart(1, 2);
    let replayed = bench.seen.iter().filter_map(|action| match action {
        Action::Send { request: Request::Write { offset, len, .. }, .. } => Some((*offset, *len)),
        _ => None,
    });
    assert_eq!(replayed.collect::<Vec<_>>(), [(0, 1024)], "only the acknowledged write is replayed");
}
