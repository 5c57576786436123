//! Which flushes of a guest reach the copies.

use super::*;

/// What the copies are asked for a write and a flush.
#[derive(Debug, PartialEq, Eq)]
enum Asked {
    WriteAndFlush,
    DurableWrite,
    DurableWriteAndFlush,
}

impl Bench {
    /// A writer whose guest has flushed after each write for long enough.
    fn with_database(incarnations: &[u128]) -> Bench {
        let mut bench = Bench::serving(incarnations, false);
        for _ in 0..4 {
            assert_eq!(bench.commit(), Asked::WriteAndFlush);
        }
        bench
    }

    fn commit(&mut self) -> Asked {
        self.seen.clear();
        self.write(1, 0);
        let is_durable = self.has_sent(|request| matches!(request, Request::Write { durable: true, .. }));
        match (is_durable, self.flush_reaches_copies()) {
            (false, true) => Asked::WriteAndFlush,
            (true, false) => Asked::DurableWrite,
            (true, true) => Asked::DurableWriteAndFlush,
            (false, false) => panic!("the write is not durable"),
        }
    }

    fn flush_reaches_copies(&mut self) -> bool {
        self.seen.clear();
        self.submit(2, GuestOperation::Flush);
        assert_eq!(self.ended(2), Some(Ok(())));
        self.has_sent(|request| *request == Request::Flush)
    }

    fn has_sent(&self, is_meant: fn(&Request) -> bool) -> bool {
        self.seen.iter().any(|action| matches!(action, Action::Send { request, .. } if is_meant(request)))
    }
}

#[test]
fn commit_of_a_database_takes_one_request() {
    let mut bench = Bench::with_database(&[1, 1]);
    assert_eq!([bench.commit(), bench.commit()], [Asked::DurableWrite, Asked::DurableWrite]);
}

#[test]
fn second_write_before_a_flush_ends_the_expectation() {
    let mut bench = Bench::with_database(&[1, 1]);
    bench.write(3, 1);
    let asked = [(); 5].map(|()| bench.commit());
    assert!(asked.iter().all(|asked| *asked == Asked::WriteAndFlush), "{asked:?}");
    assert_eq!(bench.commit(), Asked::DurableWrite);
}

#[test]
fn write_that_ends_after_its_flush_has_begun_needs_another_flush() {
    let mut bench = Bench::serving(&[1, 1], false);
    for _ in 0..3 {
        bench.commit();
    }
    bench.held = |request| *request == Request::Flush;
    bench.write(1, 0);
    bench.submit(2, GuestOperation::Flush);
    bench.write(3, 1);
    bench.answer();

    assert!(bench.flush_reaches_copies());
    assert_eq!(bench.commit(), Asked::DurableWrite);
}

#[test]
fn flush_after_a_failed_write_reaches_the_copies() {
    let mut bench = Bench::with_database(&[1, 1]);
    bench.full = |request| matches!(request, Request::Write { .. });
    assert_eq!(bench.commit(), Asked::DurableWriteAndFlush);
}

#[test]
fn only_copy_gets_each_flush() {
    assert_eq!(Bench::with_database(&[1]).commit(), Asked::WriteAndFlush);
}

#[test]
fn flush_of_the_process_itself_reaches_the_copies() {
    let mut bench = Bench::with_database(&[1, 1]);
    bench.seen.clear();
    bench.writer.submit(Time(bench.now), ChannelId::CONTROL, 7, GuestOperation::Flush);
    bench.run();
    assert!(bench.has_sent(|request| *request == Request::Flush));
}

#[test]
fn flush_reaches_the_copies_once_the_lease_is_over() {
    let mut bench = Bench::with_database(&[1, 1]);
    bench.write(1, 0);
    bench.now += u64::from(LEASE_MS) * 1000;
    assert!(bench.flush_reaches_copies());
}

#[test]
fn no_write_is_in_flight_beside_an_anticipated_one() {
    let mut bench = Bench::with_database(&[1, 1]);
    bench.seen.clear();
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.write(1, 0);
    bench.write(3, 1);
    assert!(bench.sent(1) && !bench.sent(3));
    bench.answer();
    assert_eq!([bench.ended(1), bench.ended(3)], [Some(Ok(())); 2]);
}

#[test]
fn write_beside_another_one_is_not_anticipated() {
    let mut bench = Bench::serving(&[1, 1], false);
    for _ in 0..3 {
        bench.commit();
    }
    bench.held = |request| matches!(request, Request::Write { offset: REGION_BYTES, .. });
    bench.write(3, 1);
    bench.submit(4, GuestOperation::Flush);
    assert_eq!(bench.commit(), Asked::WriteAndFlush);
}

#[test]
fn guest_goes_on_when_all_copies_fail_the_sync_of_an_anticipated_write() {
    let mut bench = Bench::with_database(&[1, 1]);
    bench.seen.clear();
    bench.failing = |request| matches!(request, Request::Write { durable: true, .. });
    bench.write(1, 0);
    bench.restart(0, 2);
    bench.restart(1, 2);
    bench.pass(2 * TIMEOUT_US);
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert!(bench.has_sent(|request| matches!(request, Request::Write { durable: false, sparse: false, .. })));
}

#[test]
fn nothing_is_anticipated_during_a_resync() {
    let mut bench = Bench::with_database(&[1, 1, 1]);
    bench.deaf = vec![2];
    bench.restart(2, 2);
    bench.write(1, 1);
    bench.pass(TIMEOUT_US + SETTLE_US * 2);
    bench.held = |request| matches!(request, Request::Write { sparse: true, .. });
    bench.deaf.clear();
    bench.pass(TIMEOUT_US * 5 / 2);
    assert_eq!(bench.writer.sync_state(MemberIndex(2)), SyncState::Resyncing);
    bench.flush_reaches_copies();
    assert_eq!(bench.commit(), Asked::WriteAndFlush);
}
