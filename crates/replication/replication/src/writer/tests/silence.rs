//! Copies in sync that do not answer.

use super::*;

/// A writer with the copy of member 0 in its process.
fn serving(copies: usize, mode: FailureMode) -> Bench {
    let mut bench = Bench::claim_with(Some(MemberIndex(0)), &vec![1; copies], false, mode);
    bench.run();
    bench.seen.clear();
    bench
}

/// A writer that has reached none of its two other copies for longer than the lease.
fn cut_off() -> Bench {
    let mut bench = serving(3, FailureMode::Soft);
    bench.deaf = vec![1, 2];
    bench.write(1, 0);
    bench.pass(TIMEOUT_US * 5);
    bench
}

#[test]
fn silent_copies_stay_in_the_view_while_writes_wait_anyway() {
    let mut bench = cut_off();
    bench.submit(2, GuestOperation::Read { offset: REGION_BYTES, len: 512 });
    assert_eq!((bench.ended(1), bench.ended(2)), (None, Some(Ok(()))));
    bench.deaf.clear();
    bench.pass(TIMEOUT_US * 3);
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert!(bench.swaps().is_empty(), "{:?}", bench.swaps());
}

#[test]
fn silent_copy_is_tried_again_within_a_second_however_often_it_has_refused() {
    let mut bench = cut_off();
    for _ in 0..12 {
        bench.seen.clear();
        bench.restart(1, 1);
        bench.pass(1_000_000);
        assert!(bench.find(|action| matches!(action, Action::Connect { member: MemberIndex(1), .. })).is_some());
    }
}

#[test]
fn silent_copy_leaves_when_enough_others_are_back() {
    let mut bench = cut_off();
    bench.deaf = vec![2];
    bench.pass(TIMEOUT_US * 4);
    assert_eq!(bench.swaps(), [[1, 1, BEHIND]]);
    assert_eq!(bench.ended(1), Some(Ok(())));
}

#[test]
fn silent_copy_leaves_for_one_that_can_be_resynced() {
    let mut bench = cut_off();
    bench.incarnations[1] = 2;
    bench.deaf = vec![2];
    bench.pass(TIMEOUT_US * 8);
    assert_eq!(bench.swaps().last().unwrap(), &[1, 2, BEHIND]);
    assert_eq!(bench.ended(1), Some(Ok(())));
}

#[test]
fn reads_wait_when_neither_the_copies_nor_the_store_answer() {
    let mut bench = cut_off();
    bench.reads_store = false;
    bench.pass(u64::from(LEASE_MS) * 1000);
    bench.submit(2, GuestOperation::Read { offset: REGION_BYTES, len: 512 });
    assert_eq!(bench.ended(2), None);
}

#[test]
fn silent_copy_has_time_to_return_after_the_store() {
    let mut bench = serving(2, FailureMode::AlwaysOn);
    bench.deaf = vec![1];
    bench.reads_store = false;
    bench.write(1, 0);
    bench.pass(TIMEOUT_US * 5);
    bench.reads_store = true;
    bench.pass(TIMEOUT_US / 2);
    assert!(bench.swaps().is_empty(), "{:?}", bench.swaps());
    bench.pass(TIMEOUT_US);
    assert_eq!(bench.swaps(), [[1, BEHIND]]);
}

#[test]
fn swap_with_unknown_outcome_is_withdrawn() {
    for is_stored_late in [false, true] {
        let mut bench = serving(2, FailureMode::AlwaysOn);
        bench.stores = false;
        bench.lose(1);
        let first = bench.writer.change.next().unwrap().clone();
        bench.writer.swapped(Time(bench.now), Swapped::Unknown);
        bench.deaf.clear();
        bench.pass(TIMEOUT_US * 2);
        assert_eq!(bench.swaps(), [[1, BEHIND], [1, 1]]);
        let result = if is_stored_late { Swapped::Conflict(Box::new(first)) } else { Swapped::Stored };
        bench.writer.swapped(Time(bench.now), result);
        bench.run();
        assert_eq!(bench.writer.view().in_sync().count(), if is_stored_late { 1 } else { 2 });
        assert!(!bench.writer.is_stopped());
    }
}

#[test]
fn silent_copies_leave_for_a_snapshot_so_that_the_last_copy_can_be_backed_up() {
    let mut bench = cut_off();
    bench.change(2, MemberEdit::TakeSnapshot { name: "rescue".parse().unwrap(), taken_s: 7 });
    bench.pass(TIMEOUT_US * 2);
    assert!(bench.find(|action| matches!(action, Action::Edited { token: 2, result: Ok(()), .. })).is_some());
    assert_eq!(bench.swaps()[0], [1, BEHIND, BEHIND]);
}

#[test]
fn silent_copies_leave_for_the_removal_of_one() {
    let mut bench = cut_off();
    bench.writer.change_members(Time(bench.now), 2, MemberEdit::Remove { node: "node-2".parse().unwrap() });
    bench.pass(TIMEOUT_US * 2);
    assert_eq!(bench.swaps(), [[1, BEHIND, RETIRED]]);
    assert_eq!(bench.ended(1), Some(Ok(())));
}

#[test]
fn writes_fail_beside_silent_copies_if_they_must_not_wait() {
    let mut bench = serving(2, FailureMode::Hard);
    bench.writer.settings.below_min = BelowMin::Error;
    bench.lose(1);
    bench.write(1, 0);
    assert_eq!(bench.ended(1), Some(Err(5)));
    assert!(bench.swaps().is_empty());
}

/// What happens to a writer of three copies, of which the last one stays.
#[derive(Clone, Copy, Debug)]
enum Event {
    Lose(u8),
    /// The copy stops answering, and the writer has yet to notice.
    Hang(u8),
    Write,
    Read,
    /// The store holds its answer to the next view back.
    DelayStore,
    ResumeStore,
}

const EVENTS: [Event; 7] =
    [Event::Lose(0), Event::Lose(1), Event::Hang(1), Event::Write, Event::Read, Event::DelayStore, Event::ResumeStore];

/// Whether each request ends, although the lost copies stay away.
fn requests_end_after(events: &[Event]) -> bool {
    let mut bench = Bench::claim_in_mode(&[1, 1, 1], false, FailureMode::Soft);
    bench.run();
    bench.writer.settings.below_min = BelowMin::Error;
    let mut tokens = Vec::new();
    for (token, &event) in (0..).zip(events.iter().chain([&Event::ResumeStore])) {
        match event {
            Event::Lose(member) => bench.lose(member),
            Event::Hang(member) => bench.deaf.push(member),
            Event::Write => bench.write(token, token % 2),
            Event::Read => bench.submit(token, GuestOperation::Read { offset: 0, len: 512 }),
            Event::DelayStore => bench.stores = false,
            Event::ResumeStore => {
                bench.stores = true;
                bench.writer.swapped(Time(bench.now), Swapped::Stored);
                bench.run();
            }
        }
        if matches!(event, Event::Write | Event::Read) {
            tokens.push(token);
        }
    }
    let have_ended = |bench: &Bench| tokens.iter().all(|&token| bench.ended(token).is_some());
    let deadline = bench.now + TIMEOUT_US * 8;
    while !have_ended(&bench) && bench.now < deadline {
        bench.pass(TIMEOUT_US / 10);
    }
    have_ended(&bench)
}

#[test]
fn requests_that_must_not_wait_end_in_any_order_of_losses() {
    const LENGTH: u32 = 4;
    for number in 0..EVENTS.len().pow(LENGTH) {
        let event_at = |place| EVENTS[number / EVENTS.len().pow(place) % EVENTS.len()];
        let events: Vec<Event> = (0..LENGTH).map(event_at).collect();
        assert!(requests_end_after(&events), "{events:?}");
    }
}
