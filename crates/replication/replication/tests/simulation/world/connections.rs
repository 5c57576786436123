//! Connections between writers and replicas. Messages keep their order. They may be late, held up, or lost with the connection.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use model::{MemberIndex, ViewNumber};
use replication::message::{Hello, Reply, Request, Welcome};
use replication::replica::{ConnectionId, Refusal};
use replication::writer::{ChannelId, Payload};
use uuid::Uuid;

use super::{Event, SECTOR_BYTES, World, node_of};
use crate::disk::Value;

pub(super) struct Session {
    pub(super) number: u64,
    /// That of each channel. The guest's queues have none while it is at rest.
    pub(super) connections: Vec<ConnectionId>,
    pub(super) welcome: Option<Welcome>,
    /// The writer knows that it is connected.
    pub(super) is_up: bool,
}

pub(super) struct Connection {
    pub(super) process: u64,
    pub(super) writer_node: usize,
    pub(super) member: MemberIndex,
    /// The node of that member.
    pub(super) node: usize,
    pub(super) session: u64,
    pub(super) hello: Hello,
    pub(super) local: bool,
    is_welcomed: bool,
    /// Requests that wait for the welcome.
    unsent: Vec<Message>,
    /// The typical time of a message.
    link_us: u64,
    /// Whether the connection is open on each side.
    pub(super) at_writer: bool,
    pub(super) at_replica: bool,
    /// When the last message arrives: at the replica, and at the writer.
    pub(super) last: [u64; 2],
    pub(super) held: [VecDeque<Message>; 2],
}

#[derive(Clone, Debug)]
pub(super) enum Message {
    Hello,
    Request { view: ViewNumber, id: u64, request: Request, values: Vec<Value> },
    Welcome(Welcome),
    Refused(Refusal),
    Reply { id: u64, reply: Reply, values: Vec<Value> },
    Closed,
}

impl Message {
    /// Whether the message takes more than one network frame.
    fn is_large(&self) -> bool {
        match self {
            Self::Request { request: Request::Write { .. }, values, .. } => values.len() > 1,
            Self::Reply { reply: Reply::Data, values, .. } => values.len() > 1,
            _ => false,
        }
    }
}

impl World {
    pub(super) fn connect(&mut self, number: u64, member: MemberIndex, session: u64, view: ViewNumber) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        let queues = if process.is_at_rest { 0 } else { self.scenario.channels };
        let connections = Vec::new();
        process.sessions.insert(member, Session { number: session, connections, welcome: None, is_up: false });
        self.open_channels(number, member, 0..=queues, view);
    }

    /// Connects channels of a session.
    fn open_channels(&mut self, number: u64, member: MemberIndex, channels: RangeInclusive<u16>, view: ViewNumber) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        let node = node_of(process.writer.view(), member);
        let local = process.local == Some(member);
        let Some(Session { number: session, connections: all, .. }) = process.sessions.get_mut(&member) else { return };
        let session = *session;
        let mut connections = Vec::new();
        let links = if self.scenario.uneven { &[1, 1, 4, 20][..] } else { &[1] };
        for channel in channels {
            let id = ConnectionId(self.next_connection);
            self.next_connection += 1;
            let hello =
                Hello { volume: Uuid::from_u128(1), view, writer: process.id.clone(), session, channel, proof: None };
            let link_us = if local { 5 } else { self.scenario.link_us * self.random.pick(links) };
            connections.push(id);
            self.connections.insert(
                id,
                Connection {
                    process: number,
                    writer_node: process.node,
                    member,
                    node,
                    session,
                    hello,
                    local,
                    is_welcomed: false,
                    unsent: Vec::new(),
                    link_us,
                    at_writer: true,
                    at_replica: false,
                    last: [0; 2],
                    held: Default::default(),
                },
            );
        }
        all.extend(&connections);
        for id in connections {
            self.send(id, false, Message::Hello);
        }
    }

    /// The queues of a guest start or stop: they connect to every member, or disconnect.
    pub fn connect_queues(&mut self, number: u64, is_running: bool) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        if std::mem::replace(&mut process.is_at_rest, !is_running) != is_running {
            return;
        }
        let view = process.writer.view().number;
        let members: Vec<MemberIndex> = process.sessions.keys().copied().collect();
        for member in members {
            if is_running {
                self.open_channels(number, member, 1..=self.scenario.channels, view);
                continue;
            }
            let session = self.processes.get_mut(&number).and_then(|process| process.sessions.get_mut(&member));
            let queues = session.map(|session| session.connections.split_off(1)).unwrap_or_default();
            queues.into_iter().for_each(|id| self.close_at_writer(id));
            self.begin_if_welcomed(number, member);
        }
        for channel in (1..=self.scenario.channels).filter(|_| !is_running) {
            self.with_writer(number, |writer, now| writer.channel_ended(now, ChannelId(channel)));
        }
    }

    /// Tells a writer that a session is up when each of its channels was welcomed.
    fn begin_if_welcomed(&mut self, number: u64, member: MemberIndex) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        let Some(entry) = process.sessions.get_mut(&member).filter(|entry| !entry.is_up) else { return };
        if let Some(welcome) = entry.welcome
            && entry
                .connections
                .iter()
                .all(|id| self.connections.get(id).is_some_and(|connection| connection.is_welcomed))
        {
            entry.is_up = true;
            let session = entry.number;
            let is_thin = self.scenario.thin;
            let has_checksums = self.has_checksums();
            self.with_writer(number, |writer, now| {
                writer.set_knows_sums(member, true);
                writer.set_knows_extents(member, is_thin);
                writer.set_takes_losses(member, has_checksums);
                // Nodes are upgraded, and go back.
                writer.set_knows_blake3(member, !(session + u64::from(member.0)).is_multiple_of(4));
                writer.connected(now, member, session, welcome);
            });
        }
    }

    pub(super) fn disconnect(&mut self, number: u64, member: MemberIndex) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        let Some(session) = process.sessions.remove(&member) else { return };
        process.reads.retain(|(from, _), _| *from != member);
        for id in session.connections {
            self.close_at_writer(id);
        }
    }

    pub(super) fn close_at_writer(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id)
            && std::mem::replace(&mut connection.at_writer, false)
        {
            self.send(id, false, Message::Closed);
        }
    }

    pub(super) fn close_at_replica(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id)
            && std::mem::replace(&mut connection.at_replica, false)
        {
            self.send(id, true, Message::Closed);
        }
    }

    /// Breaks a connection. Each side notices at a time of its own.
    pub fn reset_any(&mut self) {
        let is_up = |connection: &Connection| !connection.local && connection.at_writer;
        let remote: Vec<ConnectionId> =
            self.connections.iter().filter(|(_, connection)| is_up(connection)).map(|(&id, _)| id).collect();
        if remote.is_empty() {
            return;
        }
        let id = *self.random.pick(&remote);
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.held = Default::default();
        self.note(|| format!("connection {id:?} is reset"));
        self.send(id, true, Message::Closed);
        self.send(id, false, Message::Closed);
    }

    #[expect(clippy::too_many_arguments, reason = "they are the fields of one action")]
    pub(super) fn send_request(
        &mut self,
        number: u64,
        member: MemberIndex,
        channel: ChannelId,
        id: u64,
        view: ViewNumber,
        request: Request,
        payload: Payload,
    ) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        let Some(session) = process.sessions.get(&member) else {
            return self.fail("a request is sent without a session".to_owned());
        };
        let connection = session.connections[usize::from(channel.0)];
        let mut values = Vec::new();
        match (&request, payload) {
            (Request::Write { .. } | Request::Zero { .. }, Payload::Guest { channel, token }) => {
                match process.guest.bytes(channel, token) {
                    Some(bytes) => values = bytes,
                    None => return self.fail(format!("bytes of request {token} are sent after its end")),
                }
            }
            (Request::Write { .. } | Request::Zero { .. }, Payload::Copy(copy)) => match process.copies.get(&copy) {
                Some(bytes) => values = bytes.clone(),
                None => return self.fail(format!("bytes of copy {copy} are sent after its end")),
            },
            (Request::Write { .. } | Request::Zero { .. }, Payload::UnflushedLog { entry, skip }) => {
                match process.kept.get(&entry) {
                    Some(bytes) => {
                        let count = match request {
                            Request::Write { len, .. } => u64::from(len),
                            Request::Zero { len, .. } => len,
                            _ => 0,
                        };
                        let first = (skip / SECTOR_BYTES) as usize;
                        values = bytes[first..first + (count / SECTOR_BYTES) as usize].to_vec();
                    }
                    None => return self.fail(format!("what was kept as {entry} is sent after its end")),
                }
            }
            (Request::Read { .. }, payload) => {
                process.reads.insert((member, id), payload);
            }
            _ => {}
        }
        let message = Message::Request { view, id, request, values };
        match self.connections.get_mut(&connection) {
            Some(waiting) if !waiting.is_welcomed => waiting.unsent.push(message),
            _ => self.send(connection, false, message),
        }
    }

    pub(super) fn send(&mut self, id: ConnectionId, to_writer: bool, message: Message) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        // A message that makes a request time out is a fault, and faults have ended in peace.
        let delay_max = if self.peace { self.scenario.settings.peer_timeout_us / 4 } else { u64::MAX };
        let delay = self.random.delay(connection.link_us).min(delay_max);
        let last = &mut connection.last[usize::from(to_writer)];
        let time = (self.now + delay).max(*last + 1);
        *last = time;
        self.at(time, Event::Arrive { connection: id, to_writer, message });
    }

    pub(super) fn arrive(&mut self, id: ConnectionId, to_writer: bool, message: Message) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let node = connection.node;
        let path = if to_writer { (node, connection.writer_node) } else { (connection.writer_node, node) };
        let held = &mut connection.held[usize::from(to_writer)];
        let stalled = !to_writer && !connection.local && self.nodes[node].stalled_until > self.now;
        let is_lost = self.narrow.contains(&path) && message.is_large();
        self.counts.large_lost += u64::from(is_lost);
        if self.cuts.contains(&path) || stalled || is_lost || !held.is_empty() {
            held.push_back(message);
            return;
        }
        self.deliver(id, to_writer, message);
    }

    pub(super) fn deliver(&mut self, id: ConnectionId, to_writer: bool, message: Message) {
        let Some(connection) = self.connections.get(&id) else { return };
        if to_writer {
            if connection.at_writer {
                self.deliver_to_writer(id, message);
            } else if let Message::Reply { id, reply, .. } = message
                && self.threads.chance(50)
            {
                // The thread of one channel had read it when another channel met the end of the session.
                self.counts.late_answers += 1;
                let (number, member, session) = (connection.process, connection.member, connection.session);
                self.with_writer(number, |writer, now| writer.replied(now, member, session, id, reply));
            }
            return;
        }
        self.note_heard(id);
        let Some(connection) = self.connections.get(&id) else { return };
        let node = connection.node;
        match message {
            Message::Closed => {
                if let Some(connection) = self.connections.get_mut(&id) {
                    connection.at_replica = false;
                }
                if let Some(holder) = &mut self.nodes[node].holder {
                    holder.replica.closed(id);
                }
                self.drive_holder(node);
            }
            _ if !self.nodes[node].powered => {}
            Message::Hello => self.hello_came(id, node),
            Message::Request { view, id: request_id, request, values } => {
                if !connection.at_replica {
                    // The replica's process has restarted since.
                    self.send(id, true, Message::Closed);
                    return;
                }
                let Some(holder) = &mut self.nodes[node].holder else { return };
                if matches!(request, Request::Write { .. } | Request::Zero { .. }) {
                    holder.payloads.insert((id, request_id), values);
                }
                holder.replica.request(id, view, request_id, request);
                self.drive_holder(node);
            }
            _ => {}
        }
    }

    pub(super) fn deliver_to_writer(&mut self, id: ConnectionId, message: Message) {
        let connection = &self.connections[&id];
        let (number, member, session) = (connection.process, connection.member, connection.session);
        let Some(process) = self.processes.get_mut(&number) else { return };
        let Some(entry) = process.sessions.get_mut(&member).filter(|entry| entry.number == session) else { return };
        match message {
            Message::Welcome(welcome) => {
                entry.welcome.get_or_insert(welcome);
                let Some(connection) = self.connections.get_mut(&id) else { return };
                connection.is_welcomed = true;
                for message in std::mem::take(&mut connection.unsent) {
                    self.send(id, false, message);
                }
                self.begin_if_welcomed(number, member);
            }
            Message::Reply { id, reply, values } => {
                if let Some(payload) = process.reads.remove(&(member, id)) {
                    let count = values.len();
                    if let Payload::Guest { channel, token } = payload
                        && !process.guest.has(channel, token)
                    {
                        // The guest may use the memory for something else.
                        return self.fail(format!("bytes come for request {token} after its end"));
                    }
                    match payload {
                        Payload::Guest { channel, token } if count > 0 => process.guest.receive(channel, token, values),
                        Payload::Copy(copy) if count > 0 => _ = process.copies.insert(copy, values),
                        _ => {}
                    }
                }
                self.with_writer(number, |writer, now| writer.replied(now, member, session, id, reply));
            }
            Message::Refused(refusal) => {
                let superseded = match refusal {
                    Refusal::Superseded(number) => Some(number),
                    Refusal::NotTheWriter(_) => {
                        return self.with_writer(number, |writer, now| writer.refused_as_other(now, member, session));
                    }
                    _ => None,
                };
                self.end_session(number, member, session, superseded);
            }
            Message::Closed => {
                if session.is_multiple_of(2) {
                    self.with_writer(number, |writer, _| writer.said_goodbye(member, session));
                }
                self.end_session(number, member, session, None);
            }
            Message::Hello | Message::Request { .. } => {}
        }
    }

    pub(super) fn end_session(
        &mut self,
        number: u64,
        member: MemberIndex,
        session: u64,
        superseded: Option<ViewNumber>,
    ) {
        self.disconnect(number, member);
        self.with_writer(number, |writer, now| writer.disconnected(now, member, session, superseded));
    }

    /// Ends cuts, and delivers the messages that they held up.
    pub(super) fn heal(&mut self) {
        self.cuts.clear();
        self.narrow.clear();
        self.store.cut_off.clear();
        self.store.deaf.clear();
        let ids: Vec<ConnectionId> = self.connections.keys().copied().collect();
        for id in ids {
            for to_writer in [false, true] {
                let Some(connection) = self.connections.get_mut(&id) else { continue };
                let stalled = !to_writer && self.nodes[connection.node].stalled_until > self.now;
                if stalled {
                    continue;
                }
                for message in std::mem::take(&mut connection.held[usize::from(to_writer)]) {
                    self.deliver(id, to_writer, message);
                }
            }
        }
        self.connections.retain(|_, connection| {
            connection.at_writer || connection.at_replica || !connection.held.iter().all(VecDeque::is_empty)
        });
    }
}
