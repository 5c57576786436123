//! The tickets that the next writer finds, at whatever moment a writer ends.

use super::continuation::last_stored;
use super::resync::returning;
use super::scrub::PLAN;
use super::*;
use model::{LastWrite, Tickets};

const EARLIER: Uuid = Uuid::from_u128(0xa);

/// A writer without a guest that is about to follow the claim `EARLIER`.
fn idle(intents: bool) -> Bench {
    let first = Bench::claim(&[1, 1, 1], false).writer.view().clone();
    let view = first.claimed_by(WriterId { node: "other".parse().unwrap(), attachment: EARLIER });
    let mut bench = Bench::attach(view, None, &[1, 1, 1], intents);
    bench.has_guest = false;
    if intents {
        bench.writer.expect_intents();
    }
    bench
}

/// The tickets that the next writer finds if this one leaves intents.
fn after_crash(bench: &Bench) -> Tickets {
    let view = last_stored(bench);
    view.ticket_record().tickets(view.volume, LastWrite::Open(view.number))
}

/// The tickets that the next writer finds once this one has cleared its intents.
fn after_rest(bench: &mut Bench) -> Tickets {
    bench.writer.guest_stopped(Time(bench.now));
    bench.pass(TIMEOUT_US * 4);
    let view = last_stored(bench);
    view.ticket_record().tickets(view.volume, LastWrite::Settled(bench.writer.last_write().unwrap()))
}

fn save(bench: &mut Bench) -> Ticket {
    bench.writer.guest_stopped(Time(bench.now));
    bench.run();
    Ticket::of_stamp(bench.writer.view().volume, bench.writer.issue_mark().unwrap())
}

#[test]
fn intents_of_a_crash_are_no_writes_of_the_next_claim() {
    let mut bench = idle(true);
    bench.held = |request| *request == Request::Flush;
    bench.run();
    assert!(after_crash(&bench).contains(Ticket::of_claim(EARLIER)));
    bench.answer();
    assert!(after_rest(&mut bench).contains(Ticket::of_claim(EARLIER)));
}

#[test]
fn write_waits_until_the_view_lets_its_claim_write() {
    let mut bench = idle(true);
    bench.held = |request| *request == Request::Flush;
    bench.run();
    bench.stores = false;
    bench.write(1, 0);
    assert!(!bench.sent(1));
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.answer();
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert!(!after_crash(&bench).contains(Ticket::of_claim(EARLIER)));
}

#[test]
fn guest_of_an_idle_service_writes_and_pauses_without_the_store() {
    let mut bench = idle(true);
    bench.pass(TIMEOUT_US);
    bench.seen.clear();
    for token in 1..4 {
        let mark = save(&mut bench);
        bench.pass(TIMEOUT_US);
        bench.writer.guest_started(Time(bench.now));
        bench.write(token, 0);
        assert_eq!(bench.ended(token), Some(Ok(())));
        assert!(!bench.writer.tickets().contains(mark));
    }
    assert!(bench.swaps().is_empty());
}

#[test]
fn mark_outlasts_a_repair_and_a_crash_within_it() {
    let mut bench = idle(false);
    bench.run();
    bench.write(1, 0);
    let mark = save(&mut bench);
    bench.wrong.push((1, 512, Wrong::Differs(1)));
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.verify(PLAN).unwrap();
    assert_eq!(bench.repairing().len(), 1);
    assert!(after_crash(&bench).contains(mark));
    bench.answer();
    assert!(after_rest(&mut bench).contains(mark));

    bench.write(2, 0);
    assert!(!after_crash(&bench).contains(mark));
    assert!(!after_rest(&mut bench).contains(mark));
}

#[test]
fn mark_outlasts_a_repair_under_a_guest_that_only_reads() {
    let mut bench = idle(false);
    bench.run();
    let mark = save(&mut bench);
    bench.writer.guest_started(Time(bench.now));
    bench.wrong.push((1, 512, Wrong::Differs(1)));
    bench.verify(PLAN).unwrap();
    assert_eq!(bench.repairing().len(), 1);
    assert!(after_rest(&mut bench).contains(mark));
}

#[test]
fn mark_without_a_stamp_is_stored_and_lasts_until_the_next_write() {
    let mut bench = idle(false);
    bench.run();
    bench.write(1, 0);
    bench.held = |request| *request == Request::Flush;
    bench.writer.guest_stopped(Time(bench.now));
    bench.run();
    assert_eq!(bench.writer.issue_mark(), None);
    let mark = Ticket::of_ended_claim(bench.writer.me.attachment);
    bench.answer();
    assert!(after_rest(&mut bench).contains(mark));

    bench.write(2, 0);
    assert!(!bench.writer.tickets().contains(mark));
    assert!(!after_rest(&mut bench).contains(mark));
}

#[test]
fn mark_waits_for_a_copy_that_is_joining() {
    let mut bench = returning(|request| matches!(request, Request::Write { sparse: true, .. }));
    bench.writer.guest_stopped(Time(bench.now));
    bench.run();
    assert!(bench.writer.is_ready_for_mark());

    bench.stores = false;
    bench.answer();
    bench.pass(TIMEOUT_US / 2);
    assert!(bench.writer.last_write().is_some());
    assert!(!bench.writer.is_ready_for_mark());
    bench.stores = true;
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.run();
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
    assert!(bench.writer.is_ready_for_mark());
}
