//! What an operator sees of a slow volume.

use super::*;

impl Bench {
    /// Disconnects a copy until the writer has given it up.
    pub(super) fn lose(&mut self, member: u8) {
        self.deaf.push(member);
        let session = self.sessions[usize::from(member)];
        self.writer.disconnected(Time(self.now), MemberIndex(member), session, None);
        self.pass(TIMEOUT_US * 2);
    }
}

fn hard(incarnations: &[u128]) -> Bench {
    let mut bench = Bench::claim_in_mode(incarnations, false, FailureMode::Hard);
    bench.run();
    bench
}

#[test]
fn replica_that_says_goodbye_is_given_up_early_only_if_that_helps_the_guest() {
    let is_lost_early = |mut bench: Bench, says_goodbye: bool, writes: bool| {
        let (member, session) = (MemberIndex(1), bench.sessions[1]);
        bench.deaf.push(1);
        if says_goodbye {
            bench.writer.said_goodbye(member, session);
        }
        bench.writer.disconnected(Time(bench.now), member, session, None);
        if writes {
            bench.write(1, 0);
        }
        bench.pass(TIMEOUT_US / 2);
        bench.find(|action| matches!(action, Action::Lost(..))).is_some()
    };
    let soft = || Bench::serving(&[1, 1, 1], false);
    assert!(is_lost_early(soft(), true, true));
    assert!(!is_lost_early(soft(), false, true), "the connection has only broken");
    assert!(!is_lost_early(soft(), true, false), "the guest is idle");
    assert!(!is_lost_early(hard(&[1, 1, 1]), true, true), "the guest needs the copy");
}

#[test]
fn obstacle_is_the_view_while_the_store_is_unavailable() {
    let mut bench = Bench::serving(&[1, 1], false);
    assert_eq!((bench.writer.obstacle(), bench.writer.view_to_come()), (None, None));
    bench.stores = false;
    bench.lose(1);
    bench.write(1, 0);
    let lost = MemberSet::only(MemberIndex(1));
    assert_eq!(bench.writer.obstacle(), Some(Obstacle::View(lost)));
    assert_eq!(bench.writer.oldest_write(), Some((Time(bench.now), lost)));
    let to_come = bench.writer.view_to_come();
    assert_eq!(to_come.map(|(number, _)| number), Some(bench.writer.view().number.next()));

    // The writer tries again. The time since which the view is wanted stays.
    for _ in 0..3 {
        bench.writer.swapped(Time(bench.now), Swapped::Unavailable);
        bench.pass(TIMEOUT_US + 100_000);
        assert_eq!(bench.writer.view_to_come(), to_come);
    }
    bench.stores = true;
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.run();
    assert_eq!((bench.ended(1), bench.writer.obstacle(), bench.writer.view_to_come()), (Some(Ok(())), None, None));
}

#[test]
fn obstacle_names_missing_copies() {
    let mut bench = hard(&[1, 1]);
    bench.lose(1);
    assert_eq!(bench.writer.obstacle(), Some(Obstacle::TooFew { in_sync: 1, min: 2 }));
    bench.submit(1, GuestOperation::Flush);
    bench.writer.submit(Time(bench.now), ChannelId::CONTROL, 2, GuestOperation::Flush);
    bench.run();
    assert_eq!((bench.ended(1), bench.ended(2)), (None, Some(Ok(()))));
    assert!(!bench.writer.is_settled(), "a copy lacks something");

    let mut bench = Bench::serving(&[1, 1], false);
    bench.lose(1);
    bench.lose(0);
    assert_eq!(bench.writer.obstacle(), Some(Obstacle::Unreachable(MemberSet::only(MemberIndex(0)))));
}

#[test]
fn last_loss_tells_why_a_copy_is_not_in_sync() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.lose(1);
    assert!(matches!(bench.writer.last_loss(MemberIndex(1)), Some((Loss::Unreachable, _))));
    bench.write(1, 0);
    // The copy is not in sync, so no other action reports its failure.
    bench.failing = |request| matches!(request, Request::Write { .. });
    bench.deaf.clear();
    bench.pass(10_000_000);
    assert_eq!(bench.writer.view().in_sync().count(), 1);
    assert!(matches!(bench.writer.last_loss(MemberIndex(1)), Some((Loss::Failed(5), _))));
}

#[test]
fn answer_time_follows_a_slow_copy() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.pass(SETTLE_US * 4);
    for token in 1..20 {
        bench.held = |request| matches!(request, Request::Write { .. });
        bench.write(token, 0);
        let (quick, id) = bench.held_back.remove(0);
        bench.reply(quick, id, Reply::Done);
        bench.pass(700_000);
        bench.answer();
    }
    let [quick, slow] = [0, 1].map(|member| bench.writer.answer_us(MemberIndex(member)));
    assert!(quick < 100_000 && slow > 500_000, "{quick} {slow}");
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.write(20, 0);
    bench.pass(900_000);
    assert!(bench.writer.answer_us(MemberIndex(0)) >= 900_000, "it has not answered yet");
}
