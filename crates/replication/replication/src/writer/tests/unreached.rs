//! Copies in sync that a writer does not reach when it starts.

use super::*;

const UNREACHED: u128 = Incarnation::UNREACHED.0.as_u128();

impl Bench {
    /// Lets the writer claim its volume while these copies do not answer.
    fn serving_without(mut self, deaf: &[u8]) -> Bench {
        self.deaf = deaf.to_vec();
        self.pass(TIMEOUT_US * 6);
        self
    }
}

/// A writer that has reached only the copy in its own process, after a crash.
fn alone() -> Bench {
    Bench::claim_with(Some(MemberIndex(0)), &[1, 1, 1], true, FailureMode::Soft).serving_without(&[1, 2])
}

/// The writer that follows `first` on another node.
fn successor(first: &Bench) -> Bench {
    let mut bench = Bench::attach(first.writer.view().clone(), Some(MemberIndex(1)), &[1, 1, 1], true);
    bench.shown.clone_from(&first.shown);
    bench
}

#[test]
fn writer_that_starts_alone_serves_reads_and_keeps_the_other_copies_in_the_view() {
    let mut bench = alone();
    bench.write(1, 0);
    bench.submit(2, GuestOperation::Read { offset: REGION_BYTES, len: 512 });
    bench.pass(TIMEOUT_US * 10);
    assert_eq!((bench.ended(1), bench.ended(2)), (None, Some(Ok(()))));
    assert_eq!(bench.swaps().last().unwrap(), &[1, UNREACHED, UNREACHED]);
    assert!(bench.find(|action| matches!(action, Action::Lost(..))).is_none());

    bench.deaf = vec![2];
    bench.pass(TIMEOUT_US * 8);
    assert_eq!(bench.swaps().last().unwrap(), &[1, 1, BEHIND]);
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert_eq!(bench.writer.view().history.evidence.resumptions().len(), 1);
}

#[test]
fn unreached_copies_serve_a_new_guest_when_the_other_is_dead() {
    let mut bench = successor(&alone()).serving_without(&[0]);
    bench.write(1, 0);
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert_eq!(bench.swaps().last().unwrap(), &[BEHIND, 1, 1]);
}

#[test]
fn guest_that_has_read_the_dead_copy_does_not_go_on() {
    let mut bench = successor(&alone());
    bench.writer.continue_guest(Ticket::of_claim(Uuid::nil()));
    let bench = bench.serving_without(&[0]);
    assert!(bench.find(|action| *action == Action::Stop(StopReason::Changed)).is_some());
}

#[test]
fn guest_that_has_read_the_dead_copy_does_not_go_on_after_an_idle_writer() {
    let first = alone();
    let mut view = first.writer.view().clone();
    let reader = Uuid::from_u128(7);
    view.history.reigns.last_mut().unwrap().attachment = Some(reader);
    view.history.evidence.set_tickets(None);
    let idle = Bench::attach(view, Some(MemberIndex(1)), &[1, 1, 1], false).serving_without(&[0]);
    let mut bench = Bench::attach(idle.writer.view().clone(), Some(MemberIndex(1)), &[1, 1, 1], false);
    bench.shown.clone_from(&idle.shown);
    bench.writer.continue_guest(Ticket::of_claim(reader));
    let bench = bench.serving_without(&[0]);
    assert!(bench.find(|action| *action == Action::Stop(StopReason::Changed)).is_some());
}

#[test]
fn copy_that_the_guest_has_read_prevails_under_the_next_writer() {
    let bench = successor(&alone()).serving_without(&[]);
    assert_eq!(bench.swaps()[1], [1, BEHIND, BEHIND]);
}

#[test]
fn copy_that_the_guest_has_read_prevails_also_after_its_restart() {
    let first = alone();
    let mut bench = Bench::attach(first.writer.view().clone(), Some(MemberIndex(1)), &[2, 1, 1], true);
    bench.shown.clone_from(&first.shown);
    let bench = bench.serving_without(&[]);
    assert_eq!(bench.swaps()[1], [2, BEHIND, BEHIND]);
}

#[test]
fn unreached_copies_leave_for_a_failure_mode_that_does_without_them() {
    let mut bench = alone();
    bench.write(1, 0);
    let settings = ViewSettings { failure_mode: Some(FailureMode::AlwaysOn), ..ViewSettings::default() };
    bench.change(2, MemberEdit::Set(settings));
    bench.pass(TIMEOUT_US * 2);
    assert_eq!(bench.swaps().last().unwrap(), &[1, BEHIND, BEHIND]);
    assert_eq!(bench.ended(1), Some(Ok(())));
}
