//! Guests that stop, and guests that go on where they were.

use super::*;

const SOURCE: Uuid = Uuid::from_u128(0xa);
const TARGET: Uuid = Uuid::from_u128(0xb);

fn writer(attachment: Uuid) -> WriterId {
    WriterId { node: "other".parse().unwrap(), attachment }
}

/// A view that the target has claimed with number 7, after the source with number 3.
fn claimed_by_the_target() -> View {
    let bench = Bench::claim(&[1, 1], false);
    let mut view = View { number: ViewNumber(7), writer: Some(writer(TARGET)), ..bench.writer.view().clone() };
    view.history.begin(ViewNumber(3), Some(SOURCE));
    view.history.begin(ViewNumber(7), Some(TARGET));
    view
}

/// A writer whose guest was last served by `last`. One region was last written in view `written`.
fn going_on(last: Uuid, view: View, written: u64, intent: bool) -> Bench {
    let mut bench = Bench::attach(view, None, &[1, 1], false);
    bench.rows[2] = Row { written: ViewNumber(written).into(), intent };
    bench.writer.continue_guest(Ticket::of_claim(last));
    bench.run();
    bench
}

fn is_served(bench: &Bench) -> bool {
    bench.find(|action| *action == Action::Serve).is_some()
}

fn is_refused(bench: &Bench) -> bool {
    bench.find(|action| *action == Action::Stop(StopReason::Changed)).is_some()
}

pub(super) fn last_stored(bench: &Bench) -> View {
    let stored = bench.seen.iter().rev().find_map(|action| match action {
        Action::Swap { next, .. } => Some(next),
        _ => None,
    });
    *stored.expect("a view was stored").clone()
}

#[test]
fn guest_goes_on_after_a_claim_that_wrote_nothing() {
    let bench = going_on(SOURCE, claimed_by_the_target(), 6, false);
    assert!(is_served(&bench) && !is_refused(&bench));
}

#[test]
fn guest_must_not_go_on_after_the_writes_of_another() {
    let bench = going_on(SOURCE, claimed_by_the_target(), 7, false);
    assert!(is_refused(&bench) && !is_served(&bench));
    let requests = bench.seen.iter().filter_map(|action| match action {
        Action::Send { request, .. } => Some(request),
        _ => None,
    });
    assert!(requests.into_iter().all(|request| matches!(request, Request::Accept(_) | Request::Rows { .. })));
}

#[test]
fn guest_goes_on_after_a_claim_that_no_copy_has_heard_of() {
    let served = |accepted: u64, by: Uuid| {
        let mut bench = Bench::attach(claimed_by_the_target(), None, &[1, 1], true);
        let shown = Shown { accepted: ViewNumber(accepted), attachment: Some(by) };
        bench.shown.extend([(0, shown), (1, shown)]);
        bench.writer.continue_guest(Ticket::of_claim(SOURCE));
        bench.run();
        assert_ne!(is_served(&bench), is_refused(&bench));
        is_served(&bench)
    };
    assert_eq!((served(6, SOURCE), served(7, TARGET)), (true, false));
}

#[test]
fn refused_guest_gives_the_volume_back() {
    let refused = going_on(SOURCE, claimed_by_the_target(), 7, false);
    let view = last_stored(&refused);
    assert_eq!((view.number, view.writer.clone()), (ViewNumber(9), Some(writer(TARGET))));
    assert_eq!(view.check(), Ok(()));
    // The claim has given its stamp to a region that the target's guest was writing to.
    let bench = going_on(TARGET, view, 8, true);
    assert!(is_served(&bench) && !is_refused(&bench));
}

#[test]
fn source_goes_on_after_a_target_has_died_in_its_claim_and_was_refused() {
    // The source has written again, and no copy has heard of the target's first claim.
    let mut refused = Bench::attach(claimed_by_the_target(), None, &[1, 1], true);
    let shown = Shown { accepted: ViewNumber(6), attachment: Some(SOURCE) };
    refused.shown.extend([(0, shown), (1, shown)]);
    refused.writer.continue_guest(Ticket::of_stamp(refused.writer.view().volume, ViewNumber(5).into()));
    refused.run();
    assert!(is_refused(&refused));

    let mut source = Bench::attach(last_stored(&refused), None, &[1, 1], true);
    source.shown = refused.shown;
    source.rows.iter_mut().for_each(|row| row.written = ViewNumber(8).into());
    source.writer.continue_guest(Ticket::of_claim(SOURCE));
    source.run();
    assert!(is_served(&source));
}

#[test]
fn volume_is_given_back_when_the_store_can_be_reached() {
    let mut bench = Bench::attach(claimed_by_the_target(), None, &[1, 1], false);
    bench.rows[2].written = ViewNumber(7).into();
    bench.writer.continue_guest(Ticket::of_claim(SOURCE));
    bench.held = |request| matches!(request, Request::Rows { .. });
    bench.run();
    bench.stores = false;
    bench.held = |_| false;
    let rows = bench.rows.clone();
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::Rows(rows.clone()));
    }
    bench.run();
    assert_eq!(last_stored(&bench).writer, Some(writer(TARGET)));
    bench.writer.swapped(Time(bench.now), Swapped::Unavailable);
    assert!(!is_refused(&bench));
    bench.stores = true;
    bench.pass(100_000);
    assert_eq!(bench.swaps().len(), 3);
    assert!(is_refused(&bench));
}

#[test]
fn guest_that_the_history_does_not_know_claims_nothing() {
    let bench = going_on(Uuid::from_u128(0xc), claimed_by_the_target(), 1, false);
    assert!(is_refused(&bench) && bench.swaps().is_empty());
    let mut recovered = claimed_by_the_target().recovered(ViewNumber(20));
    recovered.history.begin(ViewNumber(22), Some(TARGET));
    let bench = going_on(SOURCE, recovered, 1, false);
    assert!(is_refused(&bench) && bench.swaps().is_empty(), "a recovery may have lost writes");
}

#[test]
fn guest_goes_on_with_a_view_that_has_no_history() {
    let view = View { history: Default::default(), ..claimed_by_the_target() };
    assert!(is_served(&going_on(TARGET, view, 7, true)));
}

#[test]
fn intents_are_cleared_as_soon_as_the_guest_stops() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.pass(SETTLE_US * 2);
    bench.held = |request| *request == Request::Flush;
    bench.write(1, 0);
    // A flush that has begun before the last write does not cover it.
    bench.writer.guest_stopped(Time(bench.now));
    bench.run();
    bench.write(2, 1);
    bench.write(3, 0);
    bench.writer.guest_stopped(Time(bench.now));
    assert!(!bench.writer.is_clean());
    bench.answer();
    assert!(bench.writer.is_clean(), "{:?}", bench.writer.describe());
    bench.seen.clear();
    bench.writer.guest_stopped(Time(bench.now));
    bench.run();
    assert!(bench.seen.is_empty(), "{:?}", bench.seen);
    bench.write(4, 0);
    assert_eq!((bench.ended(4), bench.writer.is_clean()), (Some(Ok(())), false));
}
