//! What the threads of a writer share: the [`Writer`] behind one lock, and an event queue for each channel.
//!
//! Any thread may pass an event to the writer. What the writer then decides goes to the channels before the lock is
//! released (`dispatch`). So each channel sees the writer's decisions in their order: the end of a session before the
//! first request of the next.
//!
//! Invariant: a thread that holds the lock can read the bytes of every write of the guest that has not ended. A channel
//! lets go of them only after it has taken the write's end from its event queue.

mod dispatch;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;
use rustix::time::{ClockId, clock_gettime};

use super::certificate_watch::Trusted;
use super::channel_event::ChannelEvent;
use super::connector::{Call, Purpose};
use super::jobs::JobMeters;
use super::last_errors::{LastError, LastErrors};
use super::members::MembersError;
use super::scrub::Rounds;
use super::status;
use super::view_updates::Order;
use crate::transport::Connection;
use crate::wire::ProtocolVersion;
use admin::volume_status::ReplicationStatus;
use block_io::event_queue::EventQueue;
use block_io::segments::Segment;
use crypto::derive::WriterKey;
use disk_format::SectorFile;
use model::{MEMBERS_MAX, Member, MemberIndex, NodeName, Shown, ViewNumber};
use process::wait::poll_until;
use replication::message::Welcome;
use replication::replica::ConnectionId;
use replication::writer::{ChannelId, EditRefusal, GuestOperation, MemberEdit, StopReason, Time, Writer};
use tls::CheckedCredential;

/// The time since the machine was started. It includes suspension, during which leases run out as well.
pub(crate) fn uptime() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// The state that the threads of a writer share.
pub(crate) struct Shared {
    began: Duration,
    state: Mutex<SharedState>,
    changed: Condvar,
    /// For each channel, the queue of the writer's instructions.
    events: Vec<EventQueue<ChannelEvent>>,
    stopped: AtomicBool,
    closing: AtomicBool,
    /// Signs the views that the copies get. `None` without the volume's key.
    pub(crate) view_signer: Option<Arc<WriterKey>>,
}

/// The writer's state machine, and everything else that its lock guards.
pub(crate) struct SharedState {
    pub(crate) writer: Writer,
    /// The member whose copy is in this process; none without one, or after it was removed.
    local: Option<MemberIndex>,
    /// The session with each member, from its first connection attempt on.
    sessions: Vec<Option<MemberSession>>,
    /// The certificates of members on other nodes, as shown in their sessions.
    trusted: Vec<Option<Trusted>>,
    /// The connections of all channels, in order, with the copy in this process, while there is a session with it.
    joined: Vec<ConnectionId>,
    /// The highest view that was sent to any replica.
    announced: ViewNumber,
    uses: Vec<Use>,
    /// The bytes of the guest's writes that have not ended.
    sources: FxHashMap<(ChannelId, u64), Segment>,
    /// The bytes of ended writes that copies may still need, by the writer's number.
    retained: BTreeMap<u64, Arc<[u8]>>,
    /// Results of flushes that a thread waits for.
    flushes: BTreeMap<u64, Option<Result<(), i32>>>,
    next_flush: u64,
    /// Results of membership changes that a thread waits for.
    edits: BTreeMap<u64, Option<Result<Duration, EditRefusal>>>,
    next_edit: u64,
    /// The scrub under way.
    pub(crate) rounds: Rounds,
    /// Set while the last comparison for a replacement has left differences: the time of the next one.
    pub(super) disputed_until: Option<Instant>,
    pub(crate) last_errors: LastErrors,
    pub(crate) jobs: JobMeters,
    /// The nodes whose replicas were last seen with a protocol that has no lost blocks.
    pub(crate) unaware_of_loss: BTreeSet<NodeName>,
    served: bool,
    /// The last views that copies had accepted before the claim, as far as that is known: the copy in this process has
    /// accepted it when it was opened.
    shown: Vec<(MemberIndex, Shown)>,
    stop: Option<StopReason>,
    /// To the thread that changes the stored view; none when the volume is closed.
    orders: Option<Sender<Order>>,
    /// To the thread that makes connections; none when the volume is closed.
    calls: Option<Sender<Call>>,
}

/// What a channel is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    Nothing,
    /// A queue will start as soon as the guest is served. Its connections are made before.
    Expected,
    Queue,
}

/// A session with a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MemberSession {
    number: u64,
    /// True once the session's first connections are open.
    is_up: bool,
}

impl Shared {
    /// Wraps a writer that was created at the uptime `began`. `shown` has the last accepted views that it need not ask
    /// copies for.
    pub(crate) fn new(
        began: Duration,
        writer: Writer,
        local: Option<MemberIndex>,
        shown: Vec<(MemberIndex, Shown)>,
        channels: usize,
        orders: Sender<Order>,
        calls: Sender<Call>,
    ) -> Shared {
        let announced = writer.view().number;
        let events = (0..channels).map(|_| EventQueue::default()).collect();
        let state = SharedState {
            writer,
            local,
            sessions: vec![None; MEMBERS_MAX],
            trusted: (0..MEMBERS_MAX).map(|_| None).collect(),
            joined: Vec::new(),
            unaware_of_loss: BTreeSet::new(),
            announced,
            uses: vec![Use::Nothing; channels],
            sources: FxHashMap::default(),
            retained: BTreeMap::new(),
            flushes: BTreeMap::new(),
            next_flush: 0,
            edits: BTreeMap::new(),
            next_edit: 0,
            rounds: Rounds::default(),
            disputed_until: None,
            last_errors: LastErrors::default(),
            jobs: JobMeters::default(),
            served: false,
            shown,
            stop: None,
            orders: Some(orders),
            calls: Some(calls),
        };
        Shared {
            began,
            state: Mutex::new(state),
            changed: Condvar::new(),
            events,
            stopped: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            view_signer: None,
        }
    }

    /// The queue of the writer's instructions for `channel`.
    pub(crate) fn events(&self, channel: ChannelId) -> &EventQueue<ChannelEvent> {
        &self.events[usize::from(channel.0)]
    }

    /// Runs `event` on the locked state, and dispatches the writer's resulting actions.
    ///
    /// The channel `own`, whose thread calls this, is not woken, because it takes its events afterwards.
    pub(crate) fn with_writer<R>(
        self: &Arc<Self>,
        own: Option<ChannelId>,
        event: impl FnOnce(&mut SharedState, Time) -> R,
    ) -> R {
        let mut state = self.lock();
        let result = event(&mut state, self.now());
        self.dispatch(&mut state, own);
        result
    }

    /// Runs `look` on the locked state, without changing it.
    pub(crate) fn look<R>(&self, look: impl FnOnce(&SharedState) -> R) -> R {
        look(&self.lock())
    }

    /// Names the folder of the copy in this process, by whose space the jobs estimate their time.
    pub(super) fn measure_jobs_by(&self, dir: &Path) {
        self.lock().jobs.local_copy = Some(SectorFile::in_folder(dir));
    }

    /// The state of the volume, for people and programs.
    pub(crate) fn status(&self) -> ReplicationStatus {
        self.look(|state| status::of(state, self.now()))
    }

    /// Notes why the connections of a node fail. A lasting reason needs an operator.
    pub(crate) fn note_error(&self, node: &NodeName, reason: String, is_lasting: bool) {
        let at = self.now();
        let mut state = self.lock();
        let SharedState { writer, last_errors, .. } = &mut *state;
        last_errors.note(writer.view(), node, LastError { at, reason, is_lasting });
    }

    /// Forgets what has gone wrong with a node so far.
    pub(crate) fn forget_errors(&self, node: &NodeName) {
        let at = self.now();
        let mut state = self.lock();
        let SharedState { writer, last_errors, .. } = &mut *state;
        last_errors.forget(writer.view(), node, at);
    }

    /// Reserves channels for `count` queues that are about to start, so that they get their connections in advance.
    pub(crate) fn expect_queues(&self, count: usize) {
        for channel in self.lock().uses.iter_mut().skip(1).take(count) {
            *channel = Use::Expected;
        }
    }

    /// Takes a free channel for a queue, and connects it with the members. Returns `None` if all are in use.
    pub(crate) fn occupy(&self) -> Option<ChannelId> {
        let mut state = self.lock();
        let first = |wanted| state.uses.iter().skip(1).position(|&channel| channel == wanted).map(|index| index + 1);
        if let Some(expected) = first(Use::Expected) {
            // Its connections are in its event queue, or come there.
            state.uses[expected] = Use::Queue;
            return Some(ChannelId(expected as u16));
        }
        let free = first(Use::Nothing)?;
        state.uses[free] = Use::Queue;
        let channel = ChannelId(free as u16);
        // What is left there was for the queue that had the channel before.
        self.events(channel).take(&mut Vec::new());
        for (index, session) in (0u8..).zip(state.sessions.clone()) {
            let Some(MemberSession { number, is_up: true }) = session else { continue };
            if Some(MemberIndex(index)) != state.local {
                state.call(MemberIndex(index), number, Purpose::Channels(vec![channel]));
            } else if let Some(&connection) = state.joined.get(usize::from(channel.0)) {
                self.events(channel).push(ChannelEvent::Joined { session: number, connection });
            }
        }
        Some(channel)
    }

    /// Frees the channels of queues that were expected and have not started.
    pub(crate) fn expect_no_queue(&self) {
        let mut state = self.lock();
        for (channel, used) in (0u16..).zip(&mut state.uses).filter(|(_, used)| **used == Use::Expected) {
            *used = Use::Nothing;
            self.drop_events(ChannelId(channel));
        }
    }

    /// Drops the events of a channel, and the connections among them: while they are open, the copies believe that a
    /// guest runs.
    fn drop_events(&self, channel: ChannelId) {
        self.events(channel).take(&mut Vec::new());
    }

    /// Frees a channel. It has nothing in flight, unless the writer has stopped.
    pub(crate) fn vacate(self: &Arc<Self>, channel: ChannelId) {
        self.with_writer(None, |state, now| {
            state.uses[usize::from(channel.0)] = Use::Nothing;
            self.drop_events(channel);
            state.sources.retain(|(owner, _), _| *owner != channel);
            if !self.is_stopped() {
                state.writer.channel_ended(now, channel);
            }
        });
    }

    /// Begins a session whose first connections are open: gives them to their channels, and tells the writer.
    pub(crate) fn connected(
        self: &Arc<Self>,
        member: MemberIndex,
        session: u64,
        connections: Vec<(ChannelId, Connection, CheckedCredential)>,
        welcome: Welcome,
    ) {
        self.begin_session(None, member, session, welcome, |state| {
            let is_earlier =
                connections.iter().any(|(_, connection, _)| connection.newest_version() < ProtocolVersion::V9);
            state.writer.set_may_show_lost_bytes(member, is_earlier);
            state.writer.set_knows_sums(member, !is_earlier);
            let is_current =
                connections.iter().all(|(_, connection, _)| connection.newest_version() >= ProtocolVersion::V10);
            state.writer.set_takes_losses(member, is_current);
            state.writer.set_knows_extents(member, is_current);
            let knows_blake3 =
                connections.iter().all(|(_, connection, _)| connection.newest_version() >= ProtocolVersion::V11);
            state.writer.set_knows_blake3(member, knows_blake3);
            let node = state.node(member).clone();
            if is_current {
                state.unaware_of_loss.remove(&node);
            } else {
                state.unaware_of_loss.insert(node);
            }
            let mut missing = state.queue_channels();
            let credentials = connections.iter().map(|(_, _, checked)| checked.clone()).collect();
            state.trusted[usize::from(member.0)] = Some(Trusted::new(session, credentials));
            for (channel, connection, _) in connections {
                missing.retain(|&other| other != channel);
                if state.is_connected(channel) {
                    let connection = Box::new(connection);
                    self.events(channel).push(ChannelEvent::Connected { member, session, connection });
                }
            }
            // Queues have started while the connections were made.
            if !missing.is_empty() {
                state.call(member, session, Purpose::Channels(missing));
            }
        });
    }

    /// Begins a session with the copy in this process, as [`connected`](Self::connected) does with a remote one.
    ///
    /// The control channel calls this, and already has its connection.
    pub(crate) fn joined(
        self: &Arc<Self>,
        member: MemberIndex,
        session: u64,
        connections: Vec<ConnectionId>,
        welcome: Welcome,
    ) {
        self.begin_session(Some(ChannelId::CONTROL), member, session, welcome, |state| {
            for channel in state.queue_channels() {
                let connection = connections[usize::from(channel.0)];
                self.events(channel).push(ChannelEvent::Joined { session, connection });
            }
            state.joined = connections;
            state.writer.set_knows_sums(member, true);
            state.writer.set_takes_losses(member, true);
            state.writer.set_knows_extents(member, true);
            state.writer.set_knows_blake3(member, true);
        });
    }

    /// Gives its connection to a channel that was taken after the session had begun.
    pub(crate) fn channel_connected(
        &self,
        member: MemberIndex,
        session: u64,
        channel: ChannelId,
        connection: Connection,
        checked: CheckedCredential,
    ) {
        let mut state = self.lock();
        // The queue may have ended meanwhile.
        if state.is_session(member, session) && state.is_connected(channel) {
            if let Some(trusted) = &mut state.trusted[usize::from(member.0)] {
                trusted.add(checked);
            }
            let connection = Box::new(connection);
            self.events(channel).push(ChannelEvent::Connected { member, session, connection });
        }
    }

    /// Whether a channel still needs its connection of a session.
    pub(crate) fn needs_connection(&self, member: MemberIndex, session: u64, channel: ChannelId) -> bool {
        let state = self.lock();
        !self.is_closing() && state.is_session(member, session) && state.is_connected(channel)
    }

    /// Tells the writer that a session has ended, or could not begin.
    pub(crate) fn disconnected(
        self: &Arc<Self>,
        own: Option<ChannelId>,
        member: MemberIndex,
        session: u64,
        superseded: Option<ViewNumber>,
    ) {
        self.with_writer(own, |state, now| {
            if state.is_session(member, session) {
                // The writer asks for the end of a session only if it did not hear of it in this way.
                self.end_session(state, member, own);
            }
            state.writer.disconnected(now, member, session, superseded);
        });
    }

    /// Logs and notes why a connection failed, unless its session was over already.
    pub(crate) fn note_failure(&self, member: MemberIndex, session: u64, error: &dyn std::error::Error) {
        let state = self.lock();
        if state.is_session(member, session) {
            let node = state.node(member).clone();
            drop(state);
            log::warn!("disconnected from node {node}: {error}");
            self.note_error(&node, error.to_string(), false);
        }
    }

    /// Calls `look` for each member with a session, with the certificates that it has shown.
    pub(crate) fn with_trusted(&self, mut look: impl FnMut(MemberIndex, &mut Trusted)) {
        for (member, trusted) in (0u8..).zip(&mut self.lock().trusted) {
            if let Some(trusted) = trusted {
                look(MemberIndex(member), trusted);
            }
        }
    }

    /// The highest view that was sent to any replica.
    pub(crate) fn announced(&self) -> ViewNumber {
        self.lock().announced
    }

    /// Waits until every acknowledged write is durable on every copy in sync.
    ///
    /// The error is an error number: `ETIMEDOUT` after `time`, or `ESHUTDOWN` if the writer has stopped. It gives up
    /// sooner if the store of views or a copy in sync cannot be reached.
    pub(crate) fn flush(self: &Arc<Self>, time: Duration) -> Result<(), i32> {
        let token = self.with_writer(None, |state, now| {
            let token = state.next_flush;
            state.next_flush += 1;
            state.flushes.insert(token, None);
            state.writer.submit(now, ChannelId::CONTROL, token, GuestOperation::Flush);
            token
        });
        let begun = Instant::now();
        let mut state = self.lock();
        loop {
            let time = if state.writer.obstacle().is_some() { time.min(OBSTACLE_TIME_MAX) } else { time };
            if let Some(Some(result)) = state.flushes.get(&token) {
                let result = *result;
                state.flushes.remove(&token);
                return result;
            }
            let left = time.saturating_sub(begun.elapsed());
            if state.stop.is_some() || left.is_zero() {
                let errno = if state.stop.is_some() { libc::ESHUTDOWN } else { libc::ETIMEDOUT };
                state.flushes.remove(&token);
                return Err(errno);
            }
            state = self.changed.wait_timeout(state, left.min(OBSTACLE_LOOK)).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Applies `edit` to the view, and waits up to `time` until the new view is in force. Returns how long the guest's
    /// requests were held.
    ///
    /// After an error the edit may still take effect later.
    pub(crate) fn change_members(self: &Arc<Self>, edit: MemberEdit, time: Duration) -> Result<Duration, MembersError> {
        let token = self.with_writer(None, |state, now| {
            let token = state.next_edit;
            state.next_edit += 1;
            state.edits.insert(token, None);
            state.writer.change_members(now, token, edit);
            token
        });
        let deadline = Instant::now() + time;
        let mut state = self.lock();
        loop {
            if let Some(Some(result)) = state.edits.get(&token) {
                let result = result.clone();
                state.edits.remove(&token);
                return Ok(result?);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let given_up = match &state.stop {
                Some(reason) => Some(reason.clone().into()),
                None if self.is_closing() => Some(MembersError::Closing),
                None if left.is_zero() => Some(MembersError::Slow),
                None => None,
            };
            if let Some(error) = given_up {
                state.edits.remove(&token);
                return Err(error);
            }
            state = self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Waits up to `time` until `is_so` returns true, and returns its last result. Fails if the writer has stopped.
    pub(crate) fn wait(&self, time: Duration, is_so: impl Fn(&SharedState) -> bool) -> Result<bool, StopReason> {
        let deadline = Instant::now() + time;
        let mut state = self.lock();
        loop {
            if let Some(reason) = &state.stop {
                return Err(reason.clone());
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if is_so(&state) || left.is_zero() {
                return Ok(is_so(&state));
            }
            state = self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Probes the copies in sync, and waits for a limited time until those that fail have left the view.
    pub(crate) fn probe_copies(self: &Arc<Self>) {
        let is_done =
            |state: &mut SharedState, now| state.writer.probe_copies(now) && state.writer.view_to_come().is_none();
        poll_until(PROBE_LOOK, PROBE_TIME_MAX, || self.with_writer(None, is_done));
    }

    /// Wakes all threads that wait for a change of the state.
    pub(crate) fn notify(&self) {
        self.changed.notify_all();
    }

    /// Whether the writer has stopped.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Ends every thread. Requests of the guest that are in flight are not answered any more.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Release);
        self.stopped.store(true, Ordering::Release);
        let mut state = self.lock();
        state.orders = None;
        state.calls = None;
        drop(state);
        self.expect_no_queue();
        self.changed.notify_all();
        for events in &self.events {
            events.wake();
        }
    }

    /// Whether every thread is to end.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// The retained bytes of a completed write, by its entry in the writer's log.
    pub(crate) fn retained(&self, entry: u64) -> Option<Arc<[u8]>> {
        self.lock().retained.get(&entry).cloned()
    }

    /// The present time, by the writer's clock.
    pub(crate) fn now(&self) -> Time {
        Time(uptime().saturating_sub(self.began).as_micros() as u64)
    }

    fn begin_session(
        self: &Arc<Self>,
        own: Option<ChannelId>,
        member: MemberIndex,
        number: u64,
        welcome: Welcome,
        deliver: impl FnOnce(&mut SharedState),
    ) {
        self.with_writer(own, |state, now| {
            if state.is_session(member, number) {
                state.sessions[usize::from(member.0)] = Some(MemberSession { number, is_up: true });
                deliver(state);
                state.writer.connected(now, member, number, welcome);
            }
        });
    }

    fn lock(&self) -> MutexGuard<'_, SharedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SharedState {
    /// Whether the guest may be served.
    pub(crate) fn is_served(&self) -> bool {
        self.served
    }

    /// The member whose copy is in this process; none without one, or after it was removed.
    pub(crate) fn local(&self) -> Option<MemberIndex> {
        self.local
    }

    /// Whether the view in force calls the copy in this process in sync.
    pub(crate) fn is_local_in_sync(&self) -> bool {
        self.writer.view().in_sync().any(|member| Some(member) == self.local)
    }

    /// The node of a member.
    pub(crate) fn node(&self, member: MemberIndex) -> &NodeName {
        &self.writer.view().members[usize::from(member.0)].node
    }

    /// The members with which the writer has a session.
    pub(crate) fn linked_members(&self) -> Vec<Member> {
        let mut linked = Vec::new();
        for (index, member) in self.writer.view().members.iter().enumerate() {
            if self.writer.is_linked(MemberIndex(index as u8)) {
                linked.push(member.clone());
            }
        }
        linked
    }
    /// Passes a request of the guest to the writer. `source` has the bytes of a write.
    pub(crate) fn submit(
        &mut self,
        now: Time,
        channel: ChannelId,
        token: u64,
        operation: GuestOperation,
        source: Option<Segment>,
    ) {
        if let Some(source) = source {
            self.sources.insert((channel, token), source);
        }
        self.writer.submit(now, channel, token, operation);
    }

    /// The number of each member's session, if it has one.
    #[cfg(test)]
    pub(crate) fn session_numbers(&self) -> Vec<Option<u64>> {
        self.sessions
            .iter()
            .take(self.writer.view().members.len())
            .map(|session| session.filter(|session| session.is_up).map(|session| session.number))
            .collect()
    }

    /// Asks the connector to open connections with a member.
    fn call(&mut self, member: MemberIndex, session: u64, purpose: Purpose) {
        let peer = self.writer.peer(member).clone();
        let call = Call { member, peer, session, view: self.announced, purpose };
        if let Some(calls) = &self.calls {
            // This fails only while the process ends.
            let _ = calls.send(call);
        }
    }

    fn is_session(&self, member: MemberIndex, number: u64) -> bool {
        self.sessions[usize::from(member.0)].is_some_and(|session| session.number == number)
    }

    /// Copies the bytes of a write that copies may need after its end.
    fn retain(&mut self, channel: ChannelId, token: u64, entry: u64) {
        if let Some(source) = self.sources.get(&(channel, token)) {
            // SAFETY: the channel keeps the memory unchanged until it takes the end of the request from its events, and
            // that comes after this.
            let bytes = unsafe { std::slice::from_raw_parts(source.base, source.len) };
            self.retained.insert(entry, bytes.into());
        }
    }

    /// Whether a thread takes the events of a channel.
    fn is_driven(&self, channel: ChannelId) -> bool {
        channel == ChannelId::CONTROL || self.uses[usize::from(channel.0)] == Use::Queue
    }

    /// Whether a channel has connections with the members.
    fn is_connected(&self, channel: ChannelId) -> bool {
        channel == ChannelId::CONTROL || self.uses[usize::from(channel.0)] != Use::Nothing
    }

    /// The channels of queues that run or are about to.
    fn queue_channels(&self) -> Vec<ChannelId> {
        (1..self.uses.len() as u16).map(ChannelId).filter(|&channel| self.is_connected(channel)).collect()
    }
}

/// The longest time that a flush waits for the view's store, or for a copy in sync that cannot be reached.
const OBSTACLE_TIME_MAX: Duration = Duration::from_secs(5);
/// How often a waiting flush checks whether it waits for one of these.
const OBSTACLE_LOOK: Duration = Duration::from_millis(500);

/// How long an order waits for probes: longer than the usual peer timeout.
const PROBE_TIME_MAX: Duration = Duration::from_secs(5);
const PROBE_LOOK: Duration = Duration::from_millis(5);
