//! One channel of the writer: its connections with all members.
//!
//! A channel belongs to one thread. Each queue of the device has a channel for its requests, which the queue's own
//! thread drives, so that no other thread has to be woken for the network. The control channel has a thread of its
//! own. No channel waits for a drive: see `disk_thread`.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, epoll};

use super::channel_event::ChannelEvent;
use super::disk_thread::LocalAnswer;
use super::local_channel::LocalChannel;
use super::local_replica::LocalReplica;
use super::memory::{Memory, Outgoing};
use super::peer::{PeerConnection, PeerError};
use super::shared::Shared;
use model::{MEMBERS_MAX, MemberIndex, ViewNumber};
use replication::message::{Reply, Welcome};
use replication::replica::ConnectionId;
use replication::writer::{ChannelId, Time};

/// The connections of one thread with all members, and the memory of its requests.
pub(super) struct Channel {
    id: ChannelId,
    shared: Arc<Shared>,
    /// The members on other nodes, by their index.
    peers: Vec<PeerConnection>,
    /// The member whose copy is in this process.
    here: Option<MemberIndex>,
    local: LocalChannel,
    /// The most operations that the disk of that copy has in flight for this channel.
    depth: usize,
    copy: Option<Arc<LocalReplica>>,
    memory: Memory,
    epoll: OwnedFd,
    ready: Vec<epoll::Event>,
    events: Vec<ChannelEvent>,
    replies: Vec<MemberReply>,
    received: Vec<(u64, Reply)>,
    for_control: Vec<ForControl>,
    /// True if the writer waits to be told that every socket was drained.
    to_look: bool,
    /// True if the thread has slept since it last found out which sockets are readable.
    has_slept: bool,
}

/// A reply and the session that it came in.
struct MemberReply {
    member: MemberIndex,
    session: u64,
    id: u64,
    reply: Reply,
}

/// Work that only the thread of the control channel does.
pub(super) enum ForControl {
    /// Begin a session with the copy in this process.
    JoinLocal { session: u64, view: ViewNumber },
    /// End the session with the copy in this process.
    LeaveLocal,
    /// The copy in this process is no longer a member.
    CloseCopy,
    /// The copy in this process has answered the hello of its session.
    LocalWelcomed(Welcome),
}

impl Channel {
    /// Creates a channel for at most `depth` disk operations and `pieces_max` resync pieces at once. Fails if no file
    /// descriptors are left.
    pub(super) fn new(
        shared: Arc<Shared>,
        copy: Option<Arc<LocalReplica>>,
        id: ChannelId,
        depth: usize,
        pieces_max: usize,
    ) -> io::Result<Channel> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let add = |fd: BorrowedFd<'_>, number| {
            epoll::add(&epoll, fd, epoll::EventData::new_u64(number), epoll::EventFlags::IN)
        };
        add(shared.events(id).waker()?, EVENTS)?;
        if let Some(copy) = &copy {
            add(copy.reports(id.0).waker()?, LOCAL_EVENTS)?;
        }
        Ok(Channel {
            id,
            peers: (0..MEMBERS_MAX).map(|_| PeerConnection::default()).collect(),
            here: shared.look(|state| state.local()),
            local: LocalChannel::new(),
            depth,
            copy,
            memory: Memory::new(shared.clone(), pieces_max),
            shared,
            epoll,
            ready: Vec::with_capacity(MEMBERS_MAX + 2),
            events: Vec::new(),
            replies: Vec::new(),
            received: Vec::new(),
            for_control: Vec::new(),
            to_look: false,
            has_slept: false,
        })
    }

    /// The channel's number.
    pub(super) fn id(&self) -> ChannelId {
        self.id
    }

    /// The number of the guest's requests that have not been completed to it.
    pub(super) fn requests(&self) -> usize {
        self.memory.requests()
    }

    /// The memory of the channel's requests.
    pub(super) fn memory(&mut self) -> &mut Memory {
        &mut self.memory
    }

    /// Takes the work that has come up for the thread of the control channel.
    pub(super) fn take_for_control(&mut self) -> Vec<ForControl> {
        std::mem::take(&mut self.for_control)
    }

    /// Adopts the channel's connection with the copy in this process. Ends the session if no thread can be started for it.
    pub(super) fn join(&mut self, session: u64, connection: ConnectionId) {
        let Some(copy) = &self.copy else { return };
        match copy.connect(connection, self.depth) {
            Ok(connection) => self.local.joined(session, connection),
            Err(error) => {
                self.local.joined(session, None);
                self.local_answered(LocalAnswer::Failed(error));
            }
        }
    }

    /// Does everything that can be done without waiting, but returns as soon as requests of the guest have ended. Fails
    /// if the sockets cannot be polled.
    pub(super) fn drive(&mut self) -> io::Result<()> {
        // A socket that owes no answer can only end, and that ends the next sleep.
        if std::mem::take(&mut self.has_slept) || self.peers.iter().any(PeerConnection::is_awaited) {
            self.find_readable()?;
        }
        self.work();
        Ok(())
    }

    /// Does what [`drive`](Self::drive) does, without the system call that finds out which sockets have become
    /// readable.
    pub(super) fn work(&mut self) {
        loop {
            self.take_events();
            self.send_queued();
            self.receive_locally();
            self.receive();
            if self.replies.is_empty() && !self.to_look && !self.shared.events(self.id).has_events() {
                break;
            }
            self.report();
            self.take_events();
            // The guest can work on its first completions while the rest are collected.
            if self.memory.has_ended() && !self.to_look {
                break;
            }
        }
        self.send_queued();
    }

    /// Sleeps until there is something to [`drive`](Self::drive), or one of `wakers` is readable. May return early.
    ///
    /// Fails if the sockets cannot be polled.
    pub(super) fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        if self.shared.events(self.id).has_events() {
            return Ok(());
        }
        for (number, peer) in (PEERS..).zip(&mut self.peers) {
            peer.watch(&self.epoll, number)?;
        }
        self.has_slept = true;
        let mut polled = vec![PollFd::new(&self.epoll, PollFlags::IN)];
        polled.extend(wakers.iter().map(|waker| PollFd::new(waker, PollFlags::IN)));
        match rustix::event::poll(&mut polled, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Notes which sockets are readable: one system call for all of them.
    fn find_readable(&mut self) -> io::Result<()> {
        self.ready.clear();
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        match epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut self.ready), Some(&now)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for event in &self.ready {
            match event.data.u64() {
                EVENTS | LOCAL_EVENTS => {}
                number => self.peers[(number - PEERS) as usize].readable(),
            }
        }
        Ok(())
    }

    fn take_events(&mut self) {
        let mut events = std::mem::take(&mut self.events);
        self.shared.events(self.id).take(&mut events);
        for event in events.drain(..) {
            self.handle(event);
        }
        self.events = events;
    }

    fn handle(&mut self, event: ChannelEvent) {
        match event {
            ChannelEvent::Send { member, id, view, request, payload } => {
                self.send(Outgoing { member, id, view, request, payload });
            }
            ChannelEvent::Abandon { member, id } if Some(member) == self.here => self.local.abandon(id),
            ChannelEvent::Abandon { member, id } => self.peers[usize::from(member.0)].abandon(id),
            ChannelEvent::Complete { token, result } => self.memory.end(token, result),
            ChannelEvent::Connected { member, session, connection } => {
                let peer = &mut self.peers[usize::from(member.0)];
                let connected = peer.connected(session, connection, &mut self.memory);
                self.check(member, connected);
            }
            ChannelEvent::Joined { session, connection } => self.join(session, connection),
            ChannelEvent::Disconnect { member } if Some(member) == self.here => {
                self.local.disconnect();
                if self.id == ChannelId::CONTROL {
                    self.for_control.push(ForControl::LeaveLocal);
                }
            }
            ChannelEvent::Disconnect { member } => self.peers[usize::from(member.0)].disconnect(),
            ChannelEvent::JoinLocal { session, view } => {
                self.for_control.push(ForControl::JoinLocal { session, view });
            }
            // Its session is over. From now on another member may have its index.
            ChannelEvent::CopyRetired => {
                self.here = None;
                if self.id == ChannelId::CONTROL {
                    self.for_control.push(ForControl::CloseCopy);
                }
            }
            ChannelEvent::Look => {
                self.to_look = true;
                // Sockets may have become readable since the last system call that found out.
                for peer in &mut self.peers {
                    peer.readable();
                }
            }
            ChannelEvent::CopyEnded { copy } => self.memory.end_piece(copy),
            ChannelEvent::MakeBlock { copy, bytes } => self.memory.make_block(copy, &bytes),
            ChannelEvent::MakeZeros { copy, len, hides } => self.memory.make_zeros(copy, len as usize, hides),
        }
    }

    fn send(&mut self, outgoing: Outgoing) {
        let member = outgoing.member;
        if Some(member) == self.here {
            self.local.send(outgoing);
        } else {
            let sent = self.peers[usize::from(member.0)].send(outgoing, &mut self.memory);
            self.check(member, sent);
        }
    }

    /// Sends as much of the queued requests as the disk thread and the sockets accept.
    fn send_queued(&mut self) {
        // The local disk comes first, so that it works while the sockets are written.
        self.local.send_queued(&self.memory);
        for (index, peer) in (0u8..).zip(&mut self.peers) {
            if let Err(error) = peer.send_queued() {
                fail(&self.shared, self.id, MemberIndex(index), peer, &error);
            }
        }
    }

    /// Takes the replies of the members on other nodes.
    fn receive(&mut self) {
        for (index, peer) in (0u8..).zip(&mut self.peers) {
            let member = MemberIndex(index);
            let session = peer.session;
            let received = peer.receive(&mut self.memory, &mut self.received);
            let replies = self.received.drain(..).map(|(id, reply)| MemberReply { member, session, id, reply });
            self.replies.extend(replies);
            if let Err(error) = received {
                fail(&self.shared, self.id, member, peer, &error);
            }
        }
    }

    /// Takes the replies of the copy in this process.
    fn receive_locally(&mut self) {
        let Some(copy) = &self.copy else { return };
        let session = self.local.number();
        let answer = self.local.receive(copy.reports(self.id.0), &mut self.memory, &mut self.received);
        for (id, reply) in self.received.drain(..) {
            self.replies.extend(self.here.map(|member| MemberReply { member, session, id, reply }));
        }
        if let Some(answer) = answer {
            self.local_answered(answer);
        }
    }

    /// Acts on what the copy in this process says about its session. If the session is over, the writer repeats the
    /// channel's requests in another one.
    fn local_answered(&mut self, answer: LocalAnswer) {
        match answer {
            LocalAnswer::Welcome(welcome) if self.id == ChannelId::CONTROL => {
                self.for_control.push(ForControl::LocalWelcomed(welcome));
            }
            LocalAnswer::Welcome(_) => {}
            LocalAnswer::Refused(superseded) => self.local_failed(superseded),
            LocalAnswer::Failed(error) => {
                log::error!("the I/O engine of the copy on this node failed: {error}");
                let node = self.here.map(|member| self.shared.look(|state| state.node(member).clone()));
                if let Some(node) = node {
                    self.shared.note_error(&node, error.to_string(), false);
                }
                self.local_failed(None);
            }
        }
    }

    /// Passes replies to the writer.
    fn report(&mut self) {
        let replies = &mut self.replies;
        let has_looked = std::mem::take(&mut self.to_look);
        if replies.is_empty() && !has_looked {
            return;
        }
        let id = self.id;
        self.shared.with_writer(Some(id), |state, now: Time| {
            for MemberReply { member, session, id, reply } in replies.drain(..) {
                state.writer.replied(now, member, session, id, reply);
            }
            if has_looked {
                state.writer.drained(now, id);
            }
        });
    }

    fn check(&mut self, member: MemberIndex, result: Result<(), PeerError>) {
        if let Err(error) = result {
            fail(&self.shared, self.id, member, &mut self.peers[usize::from(member.0)], &error);
        }
    }

    fn local_failed(&self, superseded: Option<ViewNumber>) {
        if let Some(member) = self.here {
            self.shared.disconnected(Some(self.id), member, self.local.number(), superseded);
        }
    }
}

/// Ends the session of a connection that cannot be used any more.
fn fail(shared: &Arc<Shared>, channel: ChannelId, member: MemberIndex, peer: &mut PeerConnection, error: &PeerError) {
    let session = peer.session;
    if peer.is_goodbye(error) {
        shared.with_writer(Some(channel), |state, _| state.writer.said_goodbye(member, session));
    }
    shared.note_failure(member, session, error);
    shared.disconnected(Some(channel), member, session, None);
}

/// The epoll tokens: the channel's events, the reports of its disk thread, and from `PEERS` on the remote
/// members.
const EVENTS: u64 = 0;
const LOCAL_EVENTS: u64 = 1;
const PEERS: u64 = 2;
