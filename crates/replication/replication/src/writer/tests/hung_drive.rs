//! The drive under the copy in the writer's own process hangs.

use super::*;

const LOCAL: MemberIndex = MemberIndex(0);

impl Bench {
    /// A writer with a local copy, whose guest has sent a write that no copy has answered yet.
    fn with_unanswered_write(incarnations: &[u128]) -> Bench {
        let mut bench = Bench::claim_with(Some(LOCAL), incarnations, false, FailureMode::AlwaysOn);
        bench.pass(SETTLE_US * 4);
        bench.held = |request| matches!(request, Request::Write { .. });
        bench.write(1, 0);
        bench
    }

    /// Lets the copies on other nodes answer what was held back.
    fn answer_remotely(&mut self) {
        for (member, id) in self.held_back.clone() {
            if member != LOCAL {
                self.reply(member, id, Reply::Done);
            }
        }
        self.held_back.retain(|(member, _)| *member == LOCAL);
    }

    fn has_lost_local_copy(&self) -> bool {
        self.find(|action| matches!(action, Action::Lost(LOCAL, _) | Action::Disconnect { member: LOCAL })).is_some()
    }
}

#[test]
fn write_goes_on_without_a_hung_local_copy() {
    let mut bench = Bench::with_unanswered_write(&[1, 1, 1]);
    bench.answer_remotely();
    bench.pass(TIMEOUT_US - 100_000);
    assert_eq!(bench.ended(1), None);
    bench.pass(200_000);
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert!(bench.swaps().contains(&vec![BEHIND, 1, 1]), "{:?}", bench.swaps());
}

#[test]
fn guest_waits_for_a_hung_local_copy_while_no_other_answers() {
    for incarnations in [&[1][..], &[1, 1, 1]] {
        let mut bench = Bench::with_unanswered_write(incarnations);
        bench.pass(TIMEOUT_US + 20_000);
        assert!(!bench.has_lost_local_copy());
        assert_eq!(bench.ended(1), None);
    }
}

#[test]
fn silent_copies_do_not_leave_for_a_hung_local_copy() {
    let mut bench = Bench::with_unanswered_write(&[1, 1, 1]);
    bench.pass(TIMEOUT_US * 4);
    assert!(bench.swaps().iter().all(|swap| !swap.contains(&BEHIND)), "{:?}", bench.swaps());
}

#[test]
fn standstill_of_the_process_does_not_count_against_the_local_copy() {
    let mut bench = Bench::with_unanswered_write(&[1, 1, 1]);
    bench.answer_remotely();
    bench.now += TIMEOUT_US * 5;
    bench.pass(TIMEOUT_US / 2);
    bench.answer();
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert!(!bench.has_lost_local_copy());
}

#[test]
fn slow_read_of_the_local_copy_goes_to_another() {
    let mut bench = Bench::claim_with(Some(LOCAL), &[1, 1], false, FailureMode::Hard);
    bench.pass(SETTLE_US * 4);
    bench.held = |request| matches!(request, Request::Read { .. });
    bench.submit(1, GuestOperation::Read { offset: 0, len: 512 });
    bench.held = |_| false;
    bench.pass(TIMEOUT_US / 2);
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert!(bench.find(|action| matches!(action, Action::Abandon { member: LOCAL, .. })).is_some());
}
