mod kept_open;

use uuid::Uuid;

use super::*;
use crate::message::HashFunction;
use crate::message::Hello;
use model::{Member, MemberState, Snapshot};

const FIRST: ConnectionId = ConnectionId(1);
const SECOND: ConnectionId = ConnectionId(2);
const VIEW: ViewNumber = ViewNumber(1);

/// A copy that has accepted a view and welcomed two connections, and whose regions all have intents.
struct Bench {
    replica: Replica,
}

impl Bench {
    fn new(write_behind: u64) -> Bench {
        Bench::in_view(VIEW, write_behind)
    }

    fn in_view(number: ViewNumber, write_behind: u64) -> Bench {
        let regions = Regions::of(64 << 20);
        let member = Member::example("node-a", MemberState::InSync(Incarnation(Uuid::nil())));
        let (writer, size_bytes) = (Some(writer()), regions.size_bytes());
        let view = View { number, writer, size_bytes, ..View::example([member]) };
        let rows = vec![Row { written: VIEW.into(), intent: true }; regions.count() as usize];
        let mut replica = Replica::new(regions, Incarnation(Uuid::nil()), Some(&view), rows, Checkpoint::default());
        replica.write_behind(write_behind);
        for (channel, connection) in (1..).zip([FIRST, SECOND]) {
            replica.hello(connection, &Hello { view: number, ..hello(1, channel) });
        }
        replica.take_actions();
        Bench { replica }
    }

    fn ask(&mut self, connection: ConnectionId, id: u64, request: Request) -> Outcome {
        self.replica.request(connection, VIEW, id, request);
        self.outcome()
    }

    fn end(&mut self, flight: FlightId) -> Outcome {
        self.replica.applied(flight, Ok(Applied::Done));
        self.outcome()
    }

    fn outcome(&mut self) -> Outcome {
        let mut outcome = Outcome::default();
        for action in self.replica.take_actions() {
            match action {
                ReplicaAction::Apply { id, flight, .. } => outcome.applied.push((id, flight)),
                ReplicaAction::Reply { id, reply, .. } => outcome.replied.push((id, reply)),
                ReplicaAction::Welcome(connection, _) => outcome.welcomed.push(connection),
                _ => {}
            }
        }
        outcome
    }
}

/// What the replica does about an event.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    applied: Vec<(u64, FlightId)>,
    replied: Vec<(u64, Reply)>,
    welcomed: Vec<ConnectionId>,
}

impl Outcome {
    /// The only operation that begins.
    fn flight(&self) -> FlightId {
        assert_eq!(self.applied.len(), 1, "{self:?}");
        self.applied[0].1
    }

    fn is_nothing(&self) -> bool {
        *self == Outcome::default()
    }
}

fn writer() -> WriterId {
    WriterId { node: "node-a".parse().unwrap(), attachment: Uuid::nil() }
}

fn hello(session: u64, channel: u16) -> Hello {
    Hello { volume: Uuid::nil(), view: VIEW, writer: writer(), session, channel, proof: None }
}

fn write(offset: u64, durable: bool) -> Request {
    Request::Write { offset, len: 4096, durable, sparse: false, layer: None }
}

fn read(offset: u64) -> Request {
    Request::Read { offset, len: 4096, layer: None }
}

const DONE: Reply = Reply::Done;
const ENOSPC: i32 = 28;
const PLENTY: u64 = 1 << 20;

#[test]
fn guest_runs_while_one_of_its_queues_is_connected() {
    let mut bench = Bench::new(0);
    assert!(bench.replica.guest_is_running());
    bench.replica.closed(SECOND);
    bench.replica.closed(FIRST);
    assert!(!bench.replica.guest_is_running());
    let (control, queue) = (ConnectionId(3), ConnectionId(4));
    bench.replica.hello(control, &hello(2, 0));
    assert!(!bench.replica.guest_is_running(), "the control connection belongs to no queue");
    bench.replica.hello(queue, &hello(2, 1));
    assert!(bench.replica.guest_is_running());
    bench.replica.hello(ConnectionId(5), &hello(3, 0));
    assert!(!bench.replica.guest_is_running(), "queues of an earlier session do not count");
}

#[test]
fn write_is_answered_after_the_disk_without_write_behind() {
    let mut bench = Bench::new(0);
    let outcome = bench.ask(FIRST, 7, write(0, false));
    assert_eq!(outcome.replied, []);
    assert_eq!(bench.end(outcome.flight()).replied, [(7, DONE)]);
}

#[test]
fn write_behind_answers_a_write_once_and_before_the_disk() {
    let mut bench = Bench::new(PLENTY);
    let outcome = bench.ask(FIRST, 7, write(0, false));
    assert_eq!(outcome.replied, [(7, DONE)]);
    assert!(bench.end(outcome.flight()).is_nothing());
}

#[test]
fn write_behind_frees_the_request_id() {
    let mut bench = Bench::new(PLENTY);
    let first = bench.ask(FIRST, 7, write(0, false)).flight();
    let second = bench.ask(FIRST, 7, read(8192));
    assert!(bench.end(first).is_nothing());
    assert_eq!(bench.end(second.flight()).replied, [(7, Reply::Data)]);
}

#[test]
fn durable_write_is_answered_after_the_disk() {
    let mut bench = Bench::new(PLENTY);
    let outcome = bench.ask(FIRST, 7, write(0, true));
    assert_eq!(outcome.replied, []);
    assert_eq!(bench.end(outcome.flight()).replied, [(7, DONE)]);
}

#[test]
fn write_behind_is_bounded() {
    let mut bench = Bench::new(8192);
    let first = bench.ask(FIRST, 1, write(0, false));
    assert_eq!(first.replied.len() + bench.ask(SECOND, 1, write(4096, false)).replied.len(), 2);
    let third = bench.ask(FIRST, 3, write(8192, false));
    assert_eq!(
        (third.applied.len(), third.replied.len()),
        (1, 0),
        "the third write begins, and is answered after the disk"
    );
    bench.end(first.flight());
    assert_eq!(bench.ask(FIRST, 4, write(12288, false)).replied.len(), 1, "there is room again");
}

#[test]
fn flush_waits_for_earlier_write_behind() {
    let mut bench = Bench::new(PLENTY);
    let one = bench.ask(FIRST, 1, write(0, false)).flight();
    let other = bench.ask(SECOND, 1, write(4096, false)).flight();
    assert!(bench.ask(FIRST, 2, Request::Flush).is_nothing());
    let later = bench.ask(FIRST, 3, write(8192, false));
    assert_eq!(later.replied.len(), 1);
    assert!(bench.end(other).is_nothing());
    let flush = bench.end(one);
    assert_eq!(bench.end(flush.flight()).replied, [(2, DONE)], "the flush does not wait for later writes");
}

#[test]
fn overlapping_request_waits_for_write_behind() {
    for request in [
        read(0),
        Request::Digest { offset: 0, len: 512, layer: None, hash: HashFunction::Sha256 },
        Request::Zero { offset: 2048, len: 512, durable: false, layer: None },
    ] {
        let mut bench = Bench::new(PLENTY);
        let first = bench.ask(FIRST, 1, write(0, false)).flight();
        assert!(bench.ask(SECOND, 5, request.clone()).is_nothing(), "{request:?}");
        assert_eq!(bench.ask(SECOND, 6, read(4096)).applied.len(), 1, "a request beside the write does not wait");
        assert_eq!(bench.end(first).applied[0].0, 5, "{request:?}");
    }
}

#[test]
fn overlapping_writes_keep_their_order() {
    let mut bench = Bench::new(PLENTY);
    let mut flight = bench.ask(FIRST, 1, write(0, false)).flight();
    assert!(bench.ask(SECOND, 2, write(0, false)).is_nothing());
    assert!(bench.ask(FIRST, 3, write(2048, false)).is_nothing());
    for id in 2..=3 {
        let outcome = bench.end(flight);
        assert_eq!(outcome.replied, [(id, DONE)]);
        flight = outcome.flight();
    }
    assert!(bench.end(flight).is_nothing());
}

#[test]
fn failed_write_behind_fails_the_copy() {
    let mut bench = Bench::new(PLENTY);
    let flight = bench.ask(FIRST, 1, write(0, false)).flight();
    bench.ask(FIRST, 2, Request::Flush);
    bench.replica.applied(flight, Err(ENOSPC));
    assert_eq!(bench.outcome().replied, [(2, Reply::Failed(ENOSPC))]);
    assert!(bench.replica.has_failed());
    assert_eq!(bench.ask(SECOND, 1, read(1 << 20)).replied, [(1, Reply::Failed(ENOSPC))]);
}

#[test]
fn cancelled_flush_does_not_fail_the_copy() {
    let mut bench = Bench::new(0);
    for (errno, fails) in [(ECANCELED, false), (28, true)] {
        let flight = bench.ask(FIRST, 1, Request::Flush).applied[0].1;
        bench.replica.applied(flight, Err(errno));
        assert_eq!(bench.outcome().replied, [(1, Reply::Failed(errno))]);
        assert_eq!(bench.replica.has_failed(), fails, "{errno}");
    }
}

#[test]
fn failed_write_behind_is_reported_with_the_next_request() {
    let mut bench = Bench::new(PLENTY);
    let flight = bench.ask(FIRST, 1, write(0, false)).flight();
    bench.replica.applied(flight, Err(ENOSPC));
    assert!(bench.outcome().is_nothing());
    assert!(bench.replica.has_failed());
    assert_eq!(bench.ask(SECOND, 1, Request::Ping).replied, [(1, Reply::Failed(ENOSPC))]);
}

#[test]
fn new_session_waits_for_write_behind_of_the_old_one() {
    let mut bench = Bench::new(PLENTY);
    let flight = bench.ask(FIRST, 1, write(0, false)).flight();
    assert!(bench.ask(FIRST, 2, write(0, false)).is_nothing());
    bench.replica.hello(ConnectionId(3), &hello(2, 1));
    assert_eq!(bench.outcome().welcomed, []);
    let outcome = bench.end(flight);
    assert_eq!(
        (outcome.welcomed, outcome.applied),
        (vec![ConnectionId(3)], vec![]),
        "the held write of the old session is dropped"
    );
}

/// The next view, with a snapshot of this layer.
fn accept_snapshot(bench: &mut Bench, layer: u64) -> Vec<ReplicaAction> {
    let name = "daily".parse().unwrap();
    let snapshots = vec![Snapshot { layer: Layer(layer), name, taken_s: 0, size_bytes: 512, committed: None }];
    let view = View { number: ViewNumber(3), writer: Some(writer()), snapshots, ..View::example([]) };
    bench.replica.request(FIRST, view.number, 9, Request::Accept(Box::new(view)));
    bench.replica.take_actions()
}

#[test]
fn layers_change_only_after_writes_that_were_answered_early() {
    let mut bench = Bench::new(PLENTY);
    let flight = bench.ask(SECOND, 1, write(0, false)).flight();
    assert_eq!(accept_snapshot(&mut bench, 2), []);
    bench.replica.applied(flight, Ok(Applied::Done));
    assert!(matches!(bench.replica.take_actions()[..], [ReplicaAction::Persist { view: Some(_), .. }]));
}

#[test]
fn layer_that_the_copy_lacks_is_invalid() {
    let mut bench = Bench::new(0);
    let in_layer = |layer| Request::Read { offset: 0, len: 512, layer: Some(Layer(layer)) };
    assert_eq!(bench.ask(FIRST, 1, in_layer(2)).replied, [(1, Reply::Failed(22))]);
    bench.ask(FIRST, 2, in_layer(0)).flight();
}

#[test]
fn only_a_new_copy_takes_a_layer_that_its_view_would_have_had() {
    let refused = ReplicaAction::Reply { connection: FIRST, id: 9, reply: Reply::Failed(22) };
    assert_eq!(accept_snapshot(&mut Bench::in_view(ViewNumber(2), 0), 2), [refused]);
    let accepted = accept_snapshot(&mut Bench::in_view(ViewNumber(1), 0), 1);
    assert!(matches!(accepted[..], [ReplicaAction::Persist { view: Some(_), .. }]));
}

#[test]
fn refused_view_leaves_the_copy_as_it_was() {
    let mut bench = Bench::new(0);
    let flush = bench.ask(FIRST, 1, Request::Flush).flight();
    bench.end(flush);
    let member = Member::example("node-a", MemberState::InSync(Incarnation(Uuid::nil())));
    let next = View { number: VIEW.next(), writer: Some(writer()), ..View::example([member]) };
    let accept = Request::Accept(Box::new(next.clone()));
    bench.replica.request(FIRST, next.number, 2, accept.clone());
    let settle = Request::Settle { checkpoint: Checkpoint(1), regions: vec![(RegionIndex(0), VIEW.into())] };
    assert!(bench.ask(SECOND, 3, settle).is_nothing());

    bench.replica.not_persisted(PersistFailure::Refused(ENOSPC));
    assert_eq!(bench.outcome().replied, [(2, Reply::Failed(ENOSPC)), (3, Reply::Failed(ENOSPC))]);
    assert!(!bench.replica.has_failed() && bench.replica.guest_is_running());
    assert_eq!(bench.replica.accepted(), VIEW);

    bench.replica.request(FIRST, next.number, 4, accept);
    bench.replica.persisted();
    assert_eq!(bench.outcome().replied, [(4, DONE)]);
    let kept = Row { written: next.number.into(), intent: true };
    assert_eq!(bench.replica.rows()[0], kept, "the intent that was not cleared has the stamp of the new view");
}
