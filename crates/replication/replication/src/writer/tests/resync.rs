//! Sending a member what it lacks.

use super::*;

/// A bench whose member 1 was away while the guest wrote to all four regions, and is being resynced now. `held` holds
/// answers back.
pub(super) fn returning(held: fn(&Request) -> bool) -> Bench {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.deaf = vec![1];
    bench.restart(1, 2);
    (0..4).for_each(|region| bench.write(region, region));
    bench.pass(TIMEOUT_US + SETTLE_US * 2);
    bench.held = held;
    bench.deaf.clear();
    bench.pass(TIMEOUT_US * 5 / 2);
    bench
}

#[test]
fn resync_delays_neither_writes_nor_view_changes() {
    let mut bench = returning(|request| matches!(request, Request::Write { sparse: true, .. }));
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::Resyncing);
    // Some regions are being sent to the member, and others are not.
    for region in 0..4 {
        bench.write(10 + region, region);
        assert_eq!(bench.ended(10 + region), Some(Ok(())), "region {region}");
    }
    // A change of the view does not wait either.
    let new = NewMember { node: "new".parse().unwrap(), address: "new.example:7420".to_owned(), zone: None };
    bench.writer.change_members(Time(bench.now), 1, MemberEdit::Add(new));
    bench.run();
    assert!(bench.find(|action| matches!(action, Action::Edited { token: 1, result: Ok(()), .. })).is_some());
    bench.write(20, 0);
    assert_eq!(bench.ended(20), Some(Ok(())));
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::Resyncing);
}

#[test]
fn resync_clears_intents_so_that_it_can_continue() {
    let last = |request: &Request| matches!(request, Request::Write { offset, sparse: true, .. } if *offset >= 2 * REGION_BYTES);
    let mut bench = returning(last);
    bench.pass(SETTLE_US * 2);
    bench.seen.clear();
    bench.answer();
    let settled = bench.find(|action| is_sent(action, |request| matches!(request, Request::Settle { .. })));
    assert!(settled.is_some() && settled < bench.find(|action| is_sent(action, last)), "{:?}", bench.seen);
}

#[test]
fn resync_catches_up_only_after_intents_are_cleared() {
    let mut bench = returning(
        |request| matches!(request, Request::Write { offset, sparse: true, .. } if *offset >= 2 * REGION_BYTES),
    );
    bench.held = |request| matches!(request, Request::Settle { .. });
    bench.seen.clear();
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::Done);
    }
    bench.pass(TIMEOUT_US / 2);
    assert!(bench.find(|action| is_sent(action, |request| matches!(request, Request::Settle { .. }))).is_some());
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::Resyncing);
    bench.answer();
    bench.pass(TIMEOUT_US);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
}

#[test]
fn resync_goes_on_beside_an_unreadable_block() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.deaf = vec![1];
    bench.restart(1, 2);
    (0..4).for_each(|region| bench.write(region, region));
    bench.pass(TIMEOUT_US + SETTLE_US * 2);
    bench.wrong = vec![(0, 0, Wrong::Unreadable)];
    bench.deaf.clear();
    bench.pass(TIMEOUT_US * 5);
    for region in 0..4 {
        let is_piece = |request: &Request| matches!(request, Request::Write { offset, sparse: true, .. } if *offset == region * REGION_BYTES);
        assert_eq!(bench.find(|action| is_sent(action, is_piece)).is_some(), region > 0, "region {region}");
    }
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::Resyncing);
    bench.write(10, 0);
    assert_eq!(bench.ended(10), Some(Ok(())));
    bench.pass(TIMEOUT_US * 2);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
}
