//! Which copy a writer without a local copy reads from.

use super::*;
use crate::writer::read_routing::MEMORY_US_MAX;

impl Bench {
    /// A bench with all copies in sync, which holds reads back.
    fn reading(copies: usize) -> Bench {
        let mut bench = Bench::serving(&vec![1; copies], false);
        bench.held = |request| matches!(request, Request::Read { .. });
        bench.seen.clear();
        bench
    }

    /// Submits a read, and returns the member that gets it.
    fn read(&mut self, token: u64) -> u8 {
        self.submit(token, GuestOperation::Read { offset: 0, len: 512 });
        self.held_back.last().expect("a read is sent").0.0
    }

    /// Submits a read, answers it after the time that its copy takes, and returns the member that got it.
    fn read_timed(&mut self, token: u64, us: impl Fn(u8) -> u64) -> u8 {
        self.seen.clear();
        let asked = self.read(token);
        self.now += us(asked);
        self.writer.tick(Time(self.now));
        self.run();
        self.answer_read(Reply::Data);
        assert_eq!(self.ended(token), Some(Ok(())));
        asked
    }

    /// Answers the read that was sent last.
    fn answer_read(&mut self, reply: Reply) {
        let (member, id) = self.held_back.pop().expect("a read waits for its answer");
        self.reply(member, id, reply);
        self.run();
    }
}

#[test]
fn reads_are_spread_over_equally_quick_copies() {
    let mut bench = Bench::reading(3);
    let mut counts = [0; 3];
    for token in 0..30 {
        // Measurements differ by this much.
        counts[usize::from(bench.read_timed(token, |member| 80 + u64::from(member)))] += 1;
    }
    assert_eq!(counts, [10; 3]);
    // The same holds for many reads at a time.
    let mut counts = [0; 3];
    for token in 100..112 {
        counts[usize::from(bench.read(token))] += 1;
    }
    assert_eq!(counts, [4; 3]);
}

#[test]
fn slow_copy_is_rarely_read() {
    let mut bench = Bench::reading(3);
    let slow = |member: u8| if member == 1 { 20_000 } else { 100 };
    let asked: Vec<u8> = (0..300).map(|token| bench.read_timed(token, slow)).collect();
    assert_eq!(asked.iter().filter(|&&member| member == 1).count(), 1, "{asked:?}");
    assert!((100..=200).contains(&asked.iter().filter(|&&member| member == 0).count()), "{asked:?}");

    // After a long time without reads the copy is as quick as the others.
    bench.pass(MEMORY_US_MAX);
    let asked: Vec<u8> = (1000..1030).map(|token| bench.read_timed(token, |_| 100)).collect();
    assert_eq!(asked.iter().filter(|&&member| member == 1).count(), 10, "{asked:?}");
}

#[test]
fn slow_copy_is_tried_again_under_load() {
    let mut bench = Bench::reading(2);
    let slow = |member: u8| if member == 1 { 20_000 } else { 500 };
    let mut tried = Vec::new();
    for token in 0..(2 * MEMORY_US_MAX / 500) {
        if bench.read_timed(token, slow) == 1 {
            tried.push(bench.now);
        }
    }
    assert!((3..20).contains(&tried.len()), "{tried:?}");
    assert!(tried.windows(2).all(|pair| pair[1] - pair[0] <= MEMORY_US_MAX), "{tried:?}");
}

#[test]
fn slow_read_is_hedged() {
    let mut bench = Bench::reading(2);
    let stalled = bench.read(1);
    let (member, id) = bench.held_back.pop().unwrap();
    assert_eq!(member.0, stalled);
    bench.pass(PATIENCE_US);
    let abandoned = bench.find(|action| *action == Action::Abandon { member, channel: ChannelId(1), id }).unwrap();
    let asked = |action: &Action| matches!(action, Action::Send { member, request: Request::Read { .. }, .. } if member.0 != stalled);
    assert!(abandoned < bench.find(asked).unwrap(), "the late bytes might come between");
    bench.answer_read(Reply::Data);
    assert_eq!(bench.ended(1), Some(Ok(())));
    // Later reads avoid the slow copy.
    for token in 2..60 {
        assert_ne!(bench.read_timed(token, |_| 2_000), stalled);
    }
    // The id of the first read is in use until its answer comes, which is ignored.
    assert_eq!(bench.writer.in_flight(member).0, 1);
    bench.seen.clear();
    bench.reply(member, id, Reply::Data);
    bench.run();
    assert_eq!(bench.find(|action| matches!(action, Action::Complete { .. })), None);
    assert_eq!(bench.writer.in_flight(member).0, 0);
}

/// The thread of an idle queue may sleep on something other than its sockets, so that it never reads the late answer.
#[test]
fn abandoned_read_on_an_idle_channel_holds_nothing_up() {
    let mut bench = Bench::reading(3);
    bench.blind = true;
    bench.read(1);
    let (stalled, id) = bench.held_back.pop().unwrap();
    bench.pass(PATIENCE_US);
    bench.answer_read(Reply::Data);
    bench.held = |_| false;

    bench.pass(2 * u64::from(LEASE_MS) * 1000);
    bench.submit(2, GuestOperation::Read { offset: 0, len: 512 });
    assert_eq!(bench.ended(2), Some(Ok(())), "the lease has run out");

    let settings = ViewSettings { failure_mode: Some(FailureMode::Soft), ..ViewSettings::default() };
    bench.writer.change_members(Time(bench.now), 7, MemberEdit::Set(settings));
    bench.run();
    assert_eq!(bench.writer.view().failure_mode, FailureMode::Soft);

    // The new view has overtaken the read.
    bench.reply(stalled, id, Reply::Superseded(bench.writer.view().number));
    assert!(!bench.writer.is_stopped());
}

#[test]
fn hedged_read_still_has_a_timeout() {
    let mut bench = Bench::reading(3);
    let stalled = bench.read(1);
    bench.held_back.clear();
    bench.pass(PATIENCE_US);
    bench.answer_read(Reply::Data);
    bench.pass(TIMEOUT_US);
    let lost = Action::Lost(MemberIndex(stalled), Loss::Slow);
    assert!(bench.find(|action| *action == lost).is_some());
}

#[test]
fn read_is_not_hedged_when_all_copies_are_slow() {
    let mut bench = Bench::reading(2);
    assert_ne!(bench.read(1), bench.read(2));
    bench.pass(TIMEOUT_US / 2);
    assert_eq!(bench.held_back.len(), 2);
    assert_eq!(bench.find(|action| matches!(action, Action::Abandon { .. })), None);
}

#[test]
fn hedged_read_ends_with_its_session_or_channel() {
    for lane_ends in [false, true] {
        let mut bench = Bench::reading(2);
        let stalled = bench.read(1);
        let (member, id) = bench.held_back.pop().unwrap();
        bench.pass(PATIENCE_US);
        bench.answer_read(Reply::Data);
        assert_eq!(bench.writer.in_flight(member).0, 1);
        bench.seen.clear();
        if lane_ends {
            bench.writer.channel_ended(Time(bench.now), ChannelId(2));
            assert_eq!(bench.writer.in_flight(member).0, 1, "the read is on another channel");
            bench.writer.channel_ended(Time(bench.now), ChannelId(1));
        } else {
            bench.writer.disconnected(Time(bench.now), member, bench.sessions[usize::from(stalled)], None);
        }
        assert_eq!(bench.writer.in_flight(member).0, 0);
        bench.pass(TIMEOUT_US / 2);
        let again = |action: &Action| matches!(action, Action::Send { member: to, id: of, request: Request::Read { .. }, .. } if (*to, *of) == (member, id));
        assert_eq!(bench.find(again), None);
        assert_eq!(bench.writer.view().in_sync().count(), 2);
    }
}

#[test]
fn slow_copy_is_asked_again_if_the_hedged_read_fails() {
    let mut bench = Bench::reading(2);
    let stalled = bench.read(1);
    let first = bench.held_back.pop().unwrap();
    bench.pass(PATIENCE_US);
    bench.answer_read(Reply::Failed(5));
    let second = *bench.held_back.last().unwrap();
    assert!(second.0.0 == stalled && second.1 != first.1, "its first number is in use");
    bench.reply(first.0, first.1, Reply::Data);
    bench.run();
    assert_eq!(bench.ended(1), None, "the answer belongs to the abandoned read");
    bench.answer_read(Reply::Data);
    assert_eq!(bench.ended(1), Some(Ok(())));
}

#[test]
fn failed_read_goes_to_another_copy() {
    let mut bench = Bench::reading(2);
    let broken = bench.read(1);
    bench.answer_read(Reply::Failed(5));
    assert_eq!(bench.ended(1), None);
    assert_ne!(bench.held_back.last().unwrap().0.0, broken);
    bench.answer_read(Reply::Data);
    assert_eq!(bench.ended(1), Some(Ok(())));
    for token in 2..30 {
        assert_ne!(bench.read_timed(token, |_| 100), broken);
    }
}

#[test]
fn read_goes_to_another_copy_when_the_session_ends() {
    let mut bench = Bench::reading(3);
    let asked = bench.read(1);
    bench.held_back.clear();
    bench.deaf = vec![asked];
    bench.writer.disconnected(Time(bench.now), MemberIndex(asked), bench.sessions[usize::from(asked)], None);
    bench.run();
    bench.pass(PATIENCE_US);
    assert_eq!(bench.find(|action| matches!(action, Action::Lost(..))), None, "it may come back in time");
    let (member, _) = *bench.held_back.last().expect("it was sent to another copy");
    assert_ne!(member.0, asked);
    bench.answer_read(Reply::Data);
    assert_eq!(bench.ended(1), Some(Ok(())));
}

/// A little longer than a read waits for one copy.
const PATIENCE_US: u64 = TIMEOUT_US / 8 + 20_000;

#[test]
fn failed_read_ends_when_the_other_copy_is_removed() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Read { .. } | Request::Digest { .. });
    let asked = bench.read(1);
    bench.answer_read(Reply::Failed(5));
    assert_eq!(bench.ended(1), None, "another copy may be able to read it");
    let other = bench.writer.view().members[usize::from(1 - asked)].node.clone();
    bench.writer.change_members(Time(bench.now), 7, MemberEdit::Remove { node: other });
    bench.run();
    bench.held = |_| false;
    bench.failing = |request| matches!(request, Request::Read { .. } | Request::Digest { .. });
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::Failed(5));
    }
    bench.pass(TIMEOUT_US * 2);
    assert_eq!(bench.ended(1), Some(Err(5)));
}
