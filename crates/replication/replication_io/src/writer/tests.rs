//! A writer and replicas in one process, with real sockets, TLS and files.

mod obstacles;

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::Instant;

use tempfile::TempDir;

use super::*;
use crate::copy::OpenCopy;
use crate::replica::{self, ReplicaError, ReplicaServer};
use crate::transport;
use admin::volume_status::CopyState;
use block_io::buffer::{Buffer, BufferPool};
use block_io::segments::Segment;
use block_io::{Completion, Errno, Operation, ZeroMethod};
use crypto::derive::{WriterKey, key_check, writer_public_key};
use crypto::xts::XtsKey;
use disk_format::{SectorSize, Store, Superblock, once_free};
use model::{FailureMode, Member, MemberState, View};
use replication::open_limit::OpenLimit;
use replication::writer::{BelowMin, Repair, ResyncRate, ScrubPlan};
use tls::TlsPaths;
use tls::authority::Life;
use tls::fixture::{Fixture, configs, life};
use view_store::FileViews;

const SIZE_BYTES: u64 = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Nodes that each have a copy of one volume. The writer runs on node 0.
struct Cluster {
    tls: Fixture,
    root: TempDir,
    volume: Uuid,
    key: XtsKey,
    replicas: Vec<Option<Replica>>,
    addresses: Vec<String>,
}

struct Replica {
    stop: UnixStream,
    thread: JoinHandle<Result<(), ReplicaError>>,
}

fn name(node: usize) -> NodeName {
    format!("node-{node}").parse().unwrap()
}

impl Cluster {
    /// Starts a replica on each node but the first.
    fn new(nodes: usize, mode: FailureMode) -> Cluster {
        let mut cluster = Cluster {
            tls: Fixture::create(),
            root: tempfile::tempdir().unwrap(),
            volume: Uuid::new_v4(),
            key: XtsKey::generate().unwrap(),
            replicas: (0..nodes).map(|_| None).collect(),
            addresses: vec!["127.0.0.1:1".to_owned(); nodes],
        };
        for node in 1..nodes {
            fs::create_dir(cluster.root_of(node)).unwrap();
            cluster.start(node);
        }
        cluster.create(mode);
        cluster
    }

    fn root_of(&self, node: usize) -> PathBuf {
        self.root.path().join(format!("node-{node}"))
    }

    fn dir(&self, node: usize) -> PathBuf {
        self.root_of(node).join(self.volume.to_string())
    }

    fn start(&mut self, node: usize) {
        let paths = self.tls.node(name(node).as_str());
        self.start_with(node, paths);
    }

    fn start_with(&mut self, node: usize, paths: TlsPaths) {
        let port = self.addresses[node].rsplit_once(':').map_or(0, |(_, port)| port.parse().unwrap());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, if port == 1 { 0 } else { port })).unwrap();
        self.addresses[node] = listener.local_addr().unwrap().to_string();
        let tls = Reloading::open(paths).unwrap();
        let (stop, stopped) = UnixStream::pair().unwrap();
        let root = self.root_of(node);
        let thread = thread::spawn(move || {
            ReplicaServer::start(root, listener, tls, replica::ReplicaSettings::default())?.serve(stopped.as_fd())
        });
        self.replicas[node] = Some(Replica { stop, thread });
    }

    fn stop(&mut self, node: usize) {
        let Replica { stop, thread } = self.replicas[node].take().unwrap();
        drop(stop);
        thread.join().unwrap().unwrap();
    }

    fn superblock(&self) -> Superblock {
        let (id, key) = (self.volume, &self.key);
        let (check, public) = (key_check(key, id), writer_public_key(key, id));
        Superblock::encrypted(id, SIZE_BYTES, SectorSize::Bytes512, check, public).unwrap()
    }

    fn signer(&self) -> WriterKey {
        WriterKey::derive(&self.key, self.volume).unwrap()
    }

    fn create(&self, failure_mode: FailureMode) {
        let members = (0..self.replicas.len()).map(|node| Member {
            address: self.addresses[node].clone(),
            ..Member::example(name(node).as_str(), MemberState::Behind)
        });
        let mut view = View { volume: self.volume, failure_mode, size_bytes: SIZE_BYTES, ..View::example(members) };
        fs::create_dir_all(self.root_of(0)).unwrap();
        Store::create(&self.dir(0), &self.superblock(), None).unwrap();
        let first = once_free(|| OpenCopy::open(&self.dir(0), None)).incarnation();
        view.members[0].state = MemberState::InSync(first);
        let ours = configs(&self.tls.node("node-0"));
        for node in 1..self.replicas.len() {
            let (address, superblock) = (&self.addresses[node], self.superblock().render());
            let deadline = Instant::now() + TIMEOUT;
            let welcome =
                transport::create(address, &name(node), &ours, superblock, &view, Some(&self.signer()), deadline);
            view.members[node].state = MemberState::InSync(welcome.unwrap().incarnation);
        }
        self.views().create(&view).unwrap();
    }

    fn views(&self) -> FileViews {
        FileViews::new(self.root.path(), self.volume, TIMEOUT)
    }

    fn settings(&self) -> writer::WriterSettings {
        writer::WriterSettings {
            peer_timeout_us: 2_000_000,
            ping_interval_us: 200_000,
            below_min: BelowMin::Suspend,
            store_retry_us: 100_000,
            intent_flush_interval_us: 200_000,
            busy_writes: 1000,
            open_limit: OpenLimit::DEFAULT,
            unflushed_bytes_max: 1 << 20,
            copy_chunk_bytes: 256 << 10,
            copies_in_flight_max: 4,
            scrub_block_bytes: 4096,
            resync_rate: ResyncRate::UNBOUNDED,
        }
    }

    fn attach(&self) -> ReplicatedVolume {
        self.attach_with(self.tls.node("node-0"))
    }

    fn attach_with(&self, paths: TlsPaths) -> ReplicatedVolume {
        let volume = self.begin_with(paths, 0);
        assert!(volume.wait_until_served(TIMEOUT).unwrap(), "{:?}", volume.status());
        volume
    }

    /// For a guest with `queues`.
    fn begin_with(&self, paths: TlsPaths, queues: usize) -> ReplicatedVolume {
        let setup = Setup {
            node: name(0),
            engine: None,
            superblock: self.superblock(),
            tls: Arc::new(Reloading::open(paths).unwrap()),
            right: crate::permit::WriteRight::of_key(Some(self.signer())),
            queues: 2,
            poll_limit: Duration::ZERO,
            opening_time: Duration::from_secs(2),
            scrub: None,
            settings: self.settings(),
        };
        let copy = Some(OwnCopy::Open(once_free(|| OpenCopy::open(&self.dir(0), None))));
        let mut views = self.views();
        let view = views.load().unwrap();
        let kind = model::ClaimKind::Service;
        let views = Box::new(views);
        let claim = AttachOptions {
            views,
            view,
            shown: Vec::new(),
            copy,
            kind,
            ticket: None,
            expects_intents: false,
            intact: Vec::new(),
            queues,
            admin: None,
        };
        ReplicatedVolume::attach(&setup, claim).unwrap()
    }

    /// The data file of a copy that is closed.
    fn data(&self, node: usize) -> Vec<u8> {
        fs::read(self.dir(node).join("data")).unwrap()
    }

    fn assert_equal_copies(mut self) {
        for node in 1..self.replicas.len() {
            if self.replicas[node].is_some() {
                self.stop(node);
            }
        }
        let first = self.data(0);
        assert!(first.iter().any(|&byte| byte != 0));
        for node in 1..self.replicas.len() {
            assert!(self.data(node) == first, "copies 0 and {node} differ");
        }
    }
}

fn until(what: &str, is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_so() {
        assert!(Instant::now() < deadline, "{what}: not within {TIMEOUT:?}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// A queue with one request at a time.
struct Queue {
    engine: Box<dyn Engine>,
    buffer: Buffer,
    next: u64,
}

impl Queue {
    fn new(volume: &ReplicatedVolume) -> Queue {
        let buffer = BufferPool::new(256 << 10).take(256 << 10).unwrap();
        Queue { engine: volume.engine(128).unwrap(), buffer, next: 0 }
    }

    fn run(&mut self, operation: Operation, len: usize) -> Result<(), Errno> {
        let segments = [Segment::new(self.buffer.as_mut_ptr(), len)];
        self.next += 1;
        let token = self.next;
        // SAFETY: the buffer lives as long as the engine, and this waits for the end.
        unsafe { self.engine.submit(operation, if len > 0 { &segments } else { &[] }, token) };
        let deadline = Instant::now() + TIMEOUT;
        let mut completions = Vec::new();
        loop {
            self.engine.drive(&mut completions).unwrap();
            if let [Completion { token: ended, result }] = completions[..] {
                assert_eq!(ended, token);
                return result;
            }
            assert!(Instant::now() < deadline, "{operation:?} does not end");
            self.engine.wait(&[]).unwrap();
        }
    }

    fn bytes(&mut self, len: usize) -> &mut [u8] {
        // SAFETY: the buffer has as many, and no request is in flight.
        unsafe { std::slice::from_raw_parts_mut(self.buffer.as_mut_ptr(), len) }
    }

    fn write(&mut self, offset: u64, len: usize, value: u8) {
        self.bytes(len).fill(value);
        self.run(Operation::Write { offset, durable: false }, len).unwrap();
    }

    fn read(&mut self, offset: u64, len: usize) -> Vec<u8> {
        self.bytes(len).fill(0xee);
        self.run(Operation::Read { offset }, len).unwrap();
        self.bytes(len).to_vec()
    }

    fn flush(&mut self) {
        self.run(Operation::Sync, 0).unwrap();
    }
}

/// A guest waits for the claim.
#[test]
fn claim_does_not_wait_for_tick() {
    let cluster = Cluster::new(2, FailureMode::AlwaysOn);
    let volume = cluster.begin_with(cluster.tls.node("node-0"), 0);
    let undone = volume.shared.with_writer(None, |state, _| state.writer.take_actions());
    assert_eq!(undone, []);
}

#[test]
fn queues_are_connected_before_they_start() {
    let cluster = Cluster::new(2, FailureMode::AlwaysOn);
    let volume = cluster.begin_with(cluster.tls.node("node-0"), 1);
    let configs = configs(&cluster.tls.node("node-0"));
    let has_queue = || {
        let deadline = Instant::now() + TIMEOUT;
        let examined = transport::examine(&cluster.addresses[1], &name(1), &configs, cluster.volume, deadline);
        examined.unwrap().1.guest_is_running
    };
    until("a queue is connected", has_queue);
    assert!(volume.wait_until_served(TIMEOUT).unwrap());
    volume.guest_stopped();
    until("no queue is connected", || !has_queue());
}

#[test]
fn writes_reach_every_copy() {
    let cluster = Cluster::new(3, FailureMode::Hard);
    let volume = cluster.attach();
    let mut queue = Queue::new(&volume);
    for block in 0..200u64 {
        queue.write(block * 12345 * 512 % (SIZE_BYTES - 8192), 4096, 1 + (block % 250) as u8);
    }
    queue.write(1 << 20, 256 << 10, 0x77);
    queue.run(Operation::Zero { offset: 1 << 20, len: 4096, method: ZeroMethod::PunchHole }, 0).unwrap();
    queue.flush();
    assert_eq!(queue.read((1 << 20) + 4096, 4096), [0x77; 4096]);
    assert_eq!(queue.read(1 << 20, 4096), [0; 4096]);
    volume.flush().unwrap();
    drop(queue);
    volume.settle();
    drop(volume);
    cluster.assert_equal_copies();
}

/// `tar` reads a disk in pieces of 512 bytes to find its holes, unless it is told.
#[test]
fn copy_on_this_node_tells_of_holes() {
    let mut cluster = Cluster::new(2, FailureMode::Soft);
    let volume = cluster.attach();
    let mut queue = Queue::new(&volume);
    queue.write(1 << 20, 64 << 10, 1);
    queue.flush();
    drop(queue);
    volume.guest_stopped();
    until("the copies are equal", || volume.seek(SeekFrom::Data(0)).is_some());
    assert_eq!(volume.seek(SeekFrom::Data(0)), Some(Ok(1 << 20)));
    assert_eq!(volume.seek(SeekFrom::Hole(1 << 20)), Some(Ok((1 << 20) + (64 << 10))));
    assert_eq!(volume.seek(SeekFrom::Data(2 << 20)), Some(Err(rustix::io::Errno::NXIO)));
    cluster.stop(1);
}

#[test]
fn claim_that_is_released_before_it_is_served_ends_the_wait() {
    let mut cluster = Cluster::new(2, FailureMode::Soft);
    cluster.stop(1);
    // The claim waits for the second copy.
    let volume = cluster.begin_with(cluster.tls.node("node-0"), 0);
    volume.release();
    assert_ne!(volume.wait_until_served(TIMEOUT), Ok(false), "the caller would wait again, for ever");
}

#[test]
fn stopped_node_leaves_and_is_resynced() {
    let mut cluster = Cluster::new(3, FailureMode::Soft);
    let volume = cluster.attach();
    let mut queue = Queue::new(&volume);
    queue.write(0, 4096, 1);
    cluster.stop(2);
    // A write waits for all copies, or for the view without node 2.
    for block in 0..64u64 {
        queue.write(block << 20, 64 << 10, 2 + block as u8);
    }
    until("node 2 leaves", || volume.status().in_sync == 2);
    queue.flush();
    cluster.start(2);
    until("node 2 is back", || volume.status().in_sync == 3);
    queue.write(4096, 4096, 3);
    drop(queue);
    volume.settle();
    drop(volume);
    cluster.assert_equal_copies();
}

#[test]
fn channel_can_be_reused_while_it_is_being_connected() {
    let cluster = Cluster::new(2, FailureMode::Hard);
    let volume = cluster.attach();
    for round in 0..20 {
        // The next queue may get the connections of one that has ended.
        drop(volume.engine(8).unwrap());
        let mut queue = Queue::new(&volume);
        for block in 0..=round % 4 {
            queue.write(block << 12, 4096, 1 + round as u8);
        }
    }
    volume.settle();
    drop(volume);
    cluster.assert_equal_copies();
}

#[test]
fn new_certificate_renews_sessions_without_view_change() {
    let cluster = Cluster::new(3, FailureMode::Hard);
    let volume = cluster.attach();
    let mut queue = Queue::new(&volume);
    queue.write(0, 4096, 1);
    let view = volume.status().view;
    let sessions = || volume.shared.look(|state| state.session_numbers());
    let before = sessions();
    cluster.tls.node("node-0");
    let deadline = Instant::now() + TIMEOUT;
    let is_new = |(now, before): (&Option<u64>, &Option<u64>)| now > before;
    let mut block = 2;
    while !sessions().iter().zip(&before).skip(1).all(is_new) {
        assert!(Instant::now() < deadline, "the sessions stay: {:?}", sessions());
        queue.write(block * 4096, 4096, block as u8);
        block += 1;
    }
    queue.write(4096, 4096, 2);
    assert_eq!(volume.status().view, view, "all members stay in sync");
    assert!(block > 1, "the certificate was not new");
    drop(queue);
    volume.settle();
    drop(volume);
    cluster.assert_equal_copies();
}

#[test]
fn revoked_member_is_disconnected_until_it_has_new_certificate() {
    let mut cluster = Cluster::new(3, FailureMode::Soft);
    cluster.stop(1);
    let revoked = cluster.tls.issue("node-1");
    cluster.start_with(1, cluster.tls.write_issued("node-1", &revoked));
    let crl = Some(cluster.tls.write("crl", cluster.tls.revoke(&[])));
    let volume = cluster.attach_with(TlsPaths { crl, ..cluster.tls.node("node-0") });
    let mut queue = Queue::new(&volume);
    queue.write(0, 4096, 1);
    let session = |member: usize| volume.shared.look(|state| state.session_numbers()[member]);
    until("both members have sessions", || session(1).is_some() && session(2).is_some());
    cluster.tls.write("crl", cluster.tls.revoke(&[&revoked]));
    until("the session is over", || session(1).is_none());
    queue.write(4096, 4096, 2);
    assert!(session(2).is_some() && session(1).is_none());
    cluster.tls.node("node-1");
    until("there is one again", || session(1).is_some());
    queue.write(8192, 4096, 3);
    until("its copy is in sync", || volume.status().members[1].state == CopyState::InSync);
    drop(queue);
    volume.settle();
    drop(volume);
    cluster.assert_equal_copies();
}

#[test]
fn session_is_renewed_before_member_certificate_expires() {
    let mut cluster = Cluster::new(2, FailureMode::Hard);
    cluster.stop(1);
    let end = std::time::SystemTime::now() + Duration::from_secs(20);
    let short = cluster.tls.authority.issue(&["node-1".to_owned()], Life { end, ..life() }).unwrap();
    cluster.start_with(1, cluster.tls.write_issued("node-1", &short));
    let volume = cluster.attach();
    let session = || volume.shared.look(|state| state.session_numbers()[1]);
    let ends = || {
        let mut ends = Vec::new();
        volume.shared.with_trusted(|_, trusted| ends.push(trusted.end()));
        ends
    };
    let mut queue = Queue::new(&volume);
    queue.write(0, 4096, 1);
    let first = session();
    assert!(matches!(ends()[..], [Some(at)] if at <= end));
    let view = volume.status().view;
    cluster.tls.node("node-1");
    let is_next = |ends: Vec<Option<std::time::SystemTime>>| matches!(ends[..], [Some(at)] if at > end);
    until("its next certificate counts", || is_next(ends()));
    assert!(session() > first);
    assert_eq!(volume.status().view, view, "all members stay in sync");
    queue.write(4096, 4096, 2);
    drop(queue);
    volume.settle();
    drop(volume);
    cluster.assert_equal_copies();
}

#[test]
fn scrub_makes_way_only_for_one_that_takes_precedence() {
    use scrub::Owner::{Client, Comparison, Scrub};
    let cluster = Cluster::new(3, FailureMode::Hard);
    let volume = cluster.attach();
    let mut queue = Queue::new(&volume);
    (0..40).for_each(|mebibytes| queue.write(mebibytes << 20, 64 << 10, 7));
    queue.flush();
    let shared = &volume.shared;
    let plan = |rate| ScrubPlan { from: 0, repair: Repair::None, rate, accepts_loss: false };
    for (first, second, makes_way) in
        [(Comparison, Client, true), (Scrub, Comparison, true), (Client, Comparison, false)]
    {
        std::thread::scope(|scope| {
            let (reports, progress) = std::sync::mpsc::channel();
            scope.spawn(move || scrub::run(shared, first, plan(16 << 10), |_| reports.send(()).is_ok()));
            progress.recv().unwrap();
            let end = scrub::run(shared, second, plan(u64::MAX), |_| true);
            assert_eq!(end.is_ok(), makes_way, "{second:?} beside {first:?}");
        });
    }
}

#[test]
fn scrub_finds_and_repairs_changed_sectors() {
    fn wrong_node(range: &admin::messages::FoundRange) -> &str {
        range.differing.iter().chain(&range.unreadable).next().expect("a wrong copy")
    }
    let cluster = Cluster::new(3, FailureMode::Hard);
    let volume = cluster.attach();
    let mut queue = Queue::new(&volume);
    queue.write(1 << 20, 64 << 10, 7);
    queue.flush();
    let round = |repair| {
        let mut found = Vec::new();
        let plan = ScrubPlan { from: 0, repair, rate: u64::MAX, accepts_loss: false };
        let end = scrub::run(&volume.shared, scrub::Owner::Client, plan, |event| {
            if let scrub::Event::Found(range) = event {
                found.push(range);
            }
            true
        });
        let Ok(scrub::End::Done(outcome)) = end else { panic!("{end:?}") };
        (outcome, found)
    };
    assert!(round(Repair::None).0.is_equal());
    for (node, offset) in [(2, (1 << 20) + 5000), (0, 40 << 20)] {
        let file = fs::OpenOptions::new().write(true).open(cluster.dir(node).join("data")).unwrap();
        file.write_all_at(b"rot", offset).unwrap();
        file.sync_all().unwrap();
    }
    let (outcome, found) = round(Repair::Majority);
    assert!(outcome.is_equal(), "{outcome:?}");
    assert_eq!(outcome.repaired_bytes, 8192);
    let reported: Vec<_> = found.iter().map(|range| (range.offset, range.len, wrong_node(range))).collect();
    assert_eq!(reported, [((1 << 20) + 4096, 4096, "node-2"), (40 << 20, 4096, "node-0")]);
    assert_eq!(round(Repair::None).1, []);
    assert_eq!(queue.read(1 << 20, 64 << 10), [7; 64 << 10]);
    drop(queue);
    volume.settle();
    drop(volume);
    cluster.assert_equal_copies();
}
