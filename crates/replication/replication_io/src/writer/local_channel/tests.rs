use std::io;
use std::os::fd::BorrowedFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use tempfile::TempDir;
use uuid::Uuid;

use super::super::shared::{Shared, uptime};
use super::*;
use crate::copy::OpenCopy;
use crate::copy::session::ReplicaSession;
use crate::copy::shared_replica::{NO_CONNECTION, SessionEvent, SharedReplica};
use block_io::segments::Segment;
use block_io::{Completion, Engine, EngineKind, Operation};
use disk_format::{SectorSize, Store, Superblock};
use model::{Incarnation, Member, MemberIndex, MemberState, View, ViewNumber, WriterId};
use replication::message::Hello;
use replication::open_limit::OpenLimit;
use replication::region::Regions;
use replication::replica::{ConnectionId, ReplicaAction};
use replication::writer::{BelowMin, ChannelId, ResyncRate, Time, Writer, WriterSettings};

const VIEW: ViewNumber = ViewNumber(1);
const CONNECTION: ConnectionId = ConnectionId(1);
const NEXT_CONNECTION: ConnectionId = ConnectionId(2);

/// A channel with a connection to an open copy.
struct Connected {
    replica: Arc<SharedReplica>,
    connection: Arc<LocalConnection>,
    reports: Arc<EventQueue<DiskReport>>,
    channel: LocalChannel,
    memory: Memory,
    _folder: TempDir,
}

impl Connected {
    fn new() -> Connected {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("copy");
        let volume = Uuid::new_v4();
        let superblock = Superblock::plain(volume, SIZE_BYTES, SectorSize::Bytes512).unwrap();
        drop(Store::create(&dir, &superblock, None).unwrap());
        let replica = Arc::new(SharedReplica::new(OpenCopy::open(&dir, Some(EngineKind::Inline)).unwrap()));
        let reports = Arc::<EventQueue<DiskReport>>::default();
        let connection = Arc::new(LocalConnection::new(CONNECTION, reports.clone(), Duration::ZERO));
        let events = connection.events.clone();
        replica.join(CONNECTION, events.clone());
        let welcomed = replica.with_replica(CONNECTION, |replica| replica.hello(CONNECTION, &hello(volume, 1)));
        assert!(welcomed.iter().any(|action| matches!(action, ReplicaAction::Welcome(CONNECTION, _))), "{welcomed:?}");
        let accept = Request::Accept(Box::new(view(volume)));
        replica.notify(|replica| replica.request(CONNECTION, VIEW, 1, accept));
        await_event(&events);
        assert_eq!(replica.copy().replica().accepted(), VIEW);
        taken(&events);
        let mut channel = LocalChannel::new();
        channel.joined(1, Some(connection.clone()));
        Connected { memory: memory(volume), replica, connection, reports, channel, _folder: folder }
    }

    /// Starts the disk thread, with this engine in place of the copy's own.
    fn start(&self, engine: Option<Box<dyn Engine + Send>>) -> JoinHandle<()> {
        let connection = self.connection.clone();
        let replica = self.replica.clone();
        thread::spawn(move || {
            let session = ReplicaSession::new(replica, CONNECTION, 4).unwrap();
            connection.run_session(match engine {
                Some(engine) => session.with_engine(engine),
                None => session,
            });
        })
    }

    fn send(&mut self, id: u64, request: Request, payload: Payload) {
        self.channel.send(Outgoing { member: MemberIndex(0), id, view: VIEW, request, payload });
        self.channel.send_queued(&self.memory);
    }

    /// Makes `bytes` the memory of a request of the guest.
    fn keep(&mut self, bytes: &mut [u8]) -> Payload {
        let token = self.memory.keep(0, Segment::new(bytes.as_mut_ptr(), bytes.len()));
        Payload::Guest { channel: ChannelId(1), token }
    }

    /// Waits for a report of the disk thread, and returns the replies in it.
    fn receive(&mut self) -> Vec<(u64, Reply)> {
        await_event(&self.reports);
        let mut replies = Vec::new();
        self.channel.receive(&self.reports, &mut self.memory, &mut replies);
        replies
    }

    fn disconnect(&mut self) {
        self.channel.disconnect();
        self.connection.events.push(SessionEvent::Close);
    }

    /// Waits until the writer's next session is welcomed, for which the disk has to finish the requests of this one.
    fn await_another_session(&self) {
        let events = Arc::<EventQueue<SessionEvent>>::default();
        self.replica.join(NEXT_CONNECTION, events.clone());
        let hello = hello(self.replica.copy().superblock().id, 2);
        let answer = self.replica.with_replica(NO_CONNECTION, |replica| replica.hello(NEXT_CONNECTION, &hello));
        assert!(answer.is_empty(), "{answer:?}");
        await_event(&events);
        let answer = taken(&events);
        assert!(matches!(answer[..], [SessionEvent::Action(ReplicaAction::Welcome(NEXT_CONNECTION, _))]), "{answer:?}");
    }
}

fn taken(events: &EventQueue<SessionEvent>) -> Vec<SessionEvent> {
    let mut taken = Vec::new();
    events.take(&mut taken);
    taken
}

fn make_durable(replica: &Arc<SharedReplica>, actions: Vec<ReplicaAction>) {
    for action in actions {
        let ReplicaAction::Persist { rows, checkpoint, view } = action else { panic!("{action:?}") };
        replica.persist(rows, checkpoint, view);
    }
}

/// Waits for an event.
fn await_event<T>(events: &EventQueue<T>) {
    let event = events.waker().unwrap();
    let mut polled = [PollFd::new(&event, PollFlags::IN)];
    let time = Timespec { tv_sec: 20, tv_nsec: 0 };
    assert_eq!(rustix::event::poll(&mut polled, Some(&time)), Ok(1), "the replica sends no event");
}

fn hello(volume: Uuid, session: u64) -> Hello {
    Hello { volume, view: VIEW, writer: writer(), session, channel: 0, proof: None }
}

fn writer() -> WriterId {
    WriterId { node: "node-a".parse().unwrap(), attachment: Uuid::nil() }
}

fn view(volume: Uuid) -> View {
    let member = Member::example("node-a", MemberState::InSync(Incarnation(Uuid::nil())));
    View { volume, number: VIEW, writer: Some(writer()), size_bytes: SIZE_BYTES, ..View::example([member]) }
}

fn memory(volume: Uuid) -> Memory {
    let settings = WriterSettings {
        peer_timeout_us: 1_000_000,
        ping_interval_us: 200_000,
        below_min: BelowMin::Suspend,
        store_retry_us: 50_000,
        intent_flush_interval_us: 1_000_000,
        busy_writes: 1000,
        open_limit: OpenLimit::DEFAULT,
        unflushed_bytes_max: 1 << 20,
        copy_chunk_bytes: 1 << 16,
        copies_in_flight_max: 1,
        scrub_block_bytes: 4096,
        resync_rate: ResyncRate::UNBOUNDED,
    };
    let writer = Writer::attach(writer(), None, Regions::of(SIZE_BYTES), settings, view(volume), Time(0)).unwrap();
    Memory::new(Arc::new(Shared::new(uptime(), writer, None, Vec::new(), 1, channel().0, channel().0)), 1)
}

#[test]
fn disconnect_cancels_requests_that_wait_for_rows() {
    let mut connected = Connected::new();
    // It waits for the row of its region, which another channel makes durable.
    let zero = Request::Zero { offset: 0, len: 4096, durable: false, layer: None };
    let row = connected.replica.with_replica(CONNECTION, |replica| replica.request(CONNECTION, VIEW, 2, zero));
    assert!(matches!(row[..], [ReplicaAction::Persist { .. }]), "{row:?}");
    connected.disconnect();
    connected.start(None).join().unwrap();
    make_durable(&connected.replica, row);
    connected.await_another_session();
}

#[test]
fn disconnect_cancels_requests_in_event_queue() {
    let mut connected = Connected::new();
    let zero = Request::Zero { offset: 0, len: 4096, durable: false, layer: None };
    let row = connected.replica.with_replica(CONNECTION, |replica| replica.request(CONNECTION, VIEW, 2, zero));
    make_durable(&connected.replica, row);
    await_event(&connected.connection.events);
    connected.disconnect();
    connected.start(None).join().unwrap();
    connected.await_another_session();
}

/// An engine whose drive hangs in each submission, until the test lets it go on. It then fills a read with ones, and
/// tells the first byte of a write.
struct Hanging {
    begun: Sender<()>,
    resumed: Receiver<()>,
    written: Sender<u8>,
    done: Vec<Completion>,
}

/// The test's end of a [`Hanging`] engine.
struct HangingDrive {
    begun: Receiver<()>,
    resume: Sender<()>,
    written: Receiver<u8>,
    thread: JoinHandle<()>,
}

impl HangingDrive {
    fn start(connected: &Connected) -> HangingDrive {
        let (begin, begun) = channel();
        let (resume, resumed) = channel();
        let (write, written) = channel();
        let engine = Hanging { begun: begin, resumed, written: write, done: Vec::new() };
        HangingDrive { begun, resume, written, thread: connected.start(Some(Box::new(engine))) }
    }
}

impl Engine for Hanging {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        self.begun.send(()).unwrap();
        self.resumed.recv().unwrap();
        // SAFETY: the caller keeps the memory valid.
        let bytes = unsafe { std::slice::from_raw_parts_mut(segments[0].base, segments[0].len) };
        match operation {
            Operation::Read { .. } => bytes.fill(1),
            _ => self.written.send(bytes[0]).unwrap(),
        }
        self.done.push(Completion { token, result: Ok(()) });
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        completions.append(&mut self.done);
        Ok(())
    }

    fn in_flight(&self) -> usize {
        self.done.len()
    }

    fn wait(&mut self, _: &[BorrowedFd<'_>]) -> io::Result<()> {
        thread::yield_now();
        Ok(())
    }
}

#[test]
fn late_read_of_a_hung_drive_does_not_reach_the_guests_memory() {
    let mut connected = Connected::new();
    let drive = HangingDrive::start(&connected);
    let mut bytes = vec![0; 4096];
    let payload = connected.keep(&mut bytes);
    let read = Request::Read { offset: 0, len: 4096, layer: None };
    connected.send(2, read.clone(), payload);
    drive.begun.recv().unwrap();
    connected.channel.abandon(2);
    drive.resume.send(()).unwrap();
    assert_eq!(connected.receive(), [(2, Reply::Data)]);
    assert_eq!(bytes, [0; 4096]);

    connected.send(2, read, payload);
    drive.resume.send(()).unwrap();
    assert_eq!(connected.receive(), [(2, Reply::Data)]);
    assert_eq!(bytes, [1; 4096]);
    connected.disconnect();
    drive.thread.join().unwrap();
}

#[test]
fn next_queue_may_use_the_id_of_an_unanswered_read() {
    let mut connected = Connected::new();
    connected.send(2, Request::Read { offset: 0, len: 4096, layer: None }, Payload::None);
    connected.channel = LocalChannel::new();
    connected.channel.joined(1, Some(connected.connection.clone()));
    connected.send(2, Request::Flush, Payload::None);
    let thread = connected.start(None);
    let replies = std::iter::repeat_with(|| connected.receive()).find(|replies| !replies.is_empty());
    assert_eq!(replies, Some(vec![(2, Reply::Done)]));
    connected.disconnect();
    thread.join().unwrap();
}

#[test]
fn late_write_of_a_hung_drive_has_its_own_bytes() {
    let mut connected = Connected::new();
    let drive = HangingDrive::start(&connected);
    let mut bytes = vec![7; 4096];
    let payload = connected.keep(&mut bytes);
    connected.send(2, Request::Write { offset: 0, len: 4096, durable: false, sparse: false, layer: None }, payload);
    drive.begun.recv().unwrap();
    connected.disconnect();
    connected.memory.end(0, Ok(()));
    assert!(connected.memory.has_ended(), "the guest's request waits for the drive");
    bytes.fill(8);
    drive.resume.send(()).unwrap();
    assert_eq!(drive.written.recv(), Ok(7));
    drive.thread.join().unwrap();
    connected.await_another_session();
}

/// An engine that fails when it has something to do.
struct Broken(usize);

impl Engine for Broken {
    unsafe fn submit(&mut self, _: Operation, _: &[Segment], _: u64) {
        self.0 += 1;
    }

    fn drive(&mut self, _: &mut Vec<Completion>) -> io::Result<()> {
        if self.0 > 0 { Err(io::Error::other("broken")) } else { Ok(()) }
    }

    fn in_flight(&self) -> usize {
        self.0
    }

    fn wait(&mut self, _: &[BorrowedFd<'_>]) -> io::Result<()> {
        Err(io::Error::other("broken"))
    }
}

#[test]
fn engine_failure_ends_session_and_next_one_begins() {
    let mut connected = Connected::new();
    connected.send(2, Request::Zero { offset: 0, len: 4096, durable: false, layer: None }, Payload::None);
    connected.start(Some(Box::new(Broken(0)))).join().unwrap();
    let answer = connected.channel.receive(&connected.reports, &mut connected.memory, &mut Vec::new());
    assert!(matches!(answer, Some(LocalAnswer::Failed(_))), "{answer:?}");
    connected.await_another_session();
}

const SIZE_BYTES: u64 = 1 << 20;
