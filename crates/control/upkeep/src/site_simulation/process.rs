//! A simulated process with a writer: a `sealblk serve` with its guest, or a repair.

use std::collections::{BTreeMap, VecDeque};

use uuid::Uuid;

use super::host::{BLOCK_BYTES, BLOCKS, Outage, Value, block_at, regions};
use super::mirror::Switching;
use super::renewal::Renewing;
use super::world::World;
use crate::Step;
use manager::copies::open::{Options, writer_settings};
use model::{ClaimKind, Incarnation, MemberIndex, ViewNumber, WriterId};
use replication::message::{Hello, Request};
use replication::open_limit::OpenLimit;
use replication::replica::{ConnectionId, Refusal, ReplicaAction};
use replication::writer::{Action, BelowMin, ChannelId, GuestOperation, Payload, Swapped, Writer, WriterSettings};

pub struct Process {
    pub host: usize,
    pub id: WriterId,
    pub writer: Writer,
    pub began: u64,
    pub is_served: bool,
    /// The order of upkeep that the process has yet to carry out.
    pub step: Option<Step>,
    pub renewing: Option<Renewing>,
    pub switching: Option<Switching>,
    pub sessions: BTreeMap<MemberIndex, Session>,
    /// What the writer has asked for. A process that is killed leaves this undone.
    actions: VecDeque<Action>,
    guest: Option<GuestWrite>,
    /// The data of the pieces that are being copied.
    pieces: BTreeMap<u64, Value>,
    /// The data of the writes that the writer keeps until a flush.
    kept: BTreeMap<u64, Value>,
}

#[derive(Clone, Copy)]
pub struct Session {
    pub host: usize,
    number: u64,
    connection: ConnectionId,
    incarnation: Incarnation,
}

/// The guest writes one block, and then flushes. The token of both requests is the block's value.
#[derive(Clone, Copy)]
struct GuestWrite {
    block: usize,
    is_written: bool,
}

impl Process {
    /// Claims the volume. `None` if the process ends at once.
    pub fn start(world: &mut World, host: usize, kind: ClaimKind) -> Option<Process> {
        let id = WriterId {
            node: world.hosts[host].name.clone(),
            attachment: kind.attachment(Uuid::from_u128(world.random.u64(..).into())),
        };
        let is_bypassed = world.hosts[host].has_mounted_drives() && !world.hosts[host].drive().is_sound();
        let local = world.view.member_on(&id.node).filter(|_| kind == ClaimKind::Service && !is_bypassed);
        if local.is_some() {
            world.hosts[host].copy()?;
        }
        let usual = writer_settings(&Options { below_min: BelowMin::Suspend, ..Options::default() });
        let settings =
            WriterSettings { copy_chunk_bytes: BLOCK_BYTES as u32, scrub_block_bytes: BLOCK_BYTES as u32, ..usual };
        let writer = Writer::attach(id.clone(), local, regions(), settings, world.view.clone(), world.now()).ok()?;
        world.note(|| format!("a {kind:?} starts on {}", id.node));
        Some(Process {
            host,
            id,
            writer,
            began: world.tick,
            is_served: false,
            step: None,
            renewing: None,
            switching: None,
            sessions: BTreeMap::new(),
            actions: VecDeque::new(),
            guest: None,
            pieces: BTreeMap::new(),
            kept: BTreeMap::new(),
        })
    }

    pub fn is_repair(&self) -> bool {
        ClaimKind::of(self.id.attachment) == ClaimKind::Repair
    }

    /// Runs for one tick, in which it carries out at most `budget` actions. Returns false if the process has ended.
    pub fn run(&mut self, world: &mut World, budget: usize) -> bool {
        self.writer.tick(world.now());
        for (member, session) in self.sessions.clone() {
            if world.hosts[session.host]
                .replica
                .as_ref()
                .is_none_or(|replica| replica.incarnation() != session.incarnation)
            {
                self.end_session(world, member, session.number, None);
            }
        }
        if self.is_served && !self.is_repair() && self.guest.is_none() && world.is_guest_busy {
            self.begin_write(world);
        }
        for _ in 0..budget {
            self.actions.extend(self.writer.take_actions());
            match self.actions.pop_front() {
                None => break,
                Some(Action::Stop(reason)) => {
                    world.note(|| format!("the writer on {} stops: {reason:?}", self.id.node));
                    if let Some(next) = reason.recorded_in(&world.view, self.writer.view()) {
                        world.store(next);
                    }
                    return false;
                }
                Some(action) => self.carry_out(world, action),
            }
        }
        true
    }

    fn begin_write(&mut self, world: &mut World) {
        let block = world.random.usize(..BLOCKS);
        world.last_value += 1;
        self.guest = Some(GuestWrite { block, is_written: false });
        let write =
            GuestOperation::Write { offset: block as u64 * BLOCK_BYTES, len: BLOCK_BYTES as u32, durable: false };
        self.writer.submit(world.now(), QUEUE, world.last_value, write);
    }

    fn carry_out(&mut self, world: &mut World, action: Action) {
        let now = world.now();
        match action {
            Action::Examine { member } => {
                let copy = world.hosts[self.host_of(world, member)].copy();
                self.writer.examined(now, member, copy.map(|copy| copy.examination().shown()));
            }
            Action::Reload => self.writer.reloaded(now, Some(world.view.clone())),
            Action::Swap { current, next } if current == world.view.number => {
                world.store(*next);
                self.writer.swapped(now, Swapped::Stored);
            }
            Action::Swap { .. } => self.writer.swapped(now, Swapped::Conflict(Box::new(world.view.clone()))),
            Action::Connect { member, session, view } => self.connect(world, member, session, view),
            Action::Disconnect { member } => _ = self.sessions.remove(&member),
            Action::Send { member, id, view, request, payload, .. } => {
                self.send(world, member, id, view, request, payload)
            }
            Action::Drain { channel } => self.writer.drained(now, channel),
            Action::Keep { token, entry, .. } => _ = self.kept.insert(entry, token),
            Action::Complete { token, result, .. } => match self.guest.take().filter(|_| result.is_ok()) {
                Some(GuestWrite { block, is_written: true }) => world.flushed[block] = world.flushed[block].max(token),
                Some(write) => {
                    self.guest = Some(GuestWrite { is_written: true, ..write });
                    self.writer.submit(now, QUEUE, token, GuestOperation::Flush);
                }
                None => {}
            },
            Action::Serve => {
                self.is_served = true;
                world.check_served(self.sessions.values().map(|session| session.host));
            }
            _ => {}
        }
    }

    fn connect(&mut self, world: &mut World, member: MemberIndex, number: u64, view: ViewNumber) {
        let host = self.host_of(world, member);
        let connection = ConnectionId(world.random.u64(..));
        let Some(replica) = world.hosts[host].open(&mut world.random) else {
            return self.end_session(world, member, number, None);
        };
        replica.hello(
            connection,
            &Hello {
                volume: world.view.volume,
                view,
                writer: self.id.clone(),
                session: number,
                channel: 0,
                proof: None,
            },
        );
        replica.keep_regions_open(connection, OpenLimit::DEFAULT);
        self.sessions.insert(member, Session { host, number, connection, incarnation: replica.incarnation() });
        let answers = world.hosts[host].work(&mut 0);
        self.hear(world, member, answers);
    }

    fn send(
        &mut self,
        world: &mut World,
        member: MemberIndex,
        id: u64,
        view: ViewNumber,
        request: Request,
        payload: Payload,
    ) {
        let Some(&Session { host, connection, .. }) = self.sessions.get(&member) else { return };
        if world.hosts[host].drive().outage == Some(Outage::Hanging) {
            return;
        }
        let mut value = match payload {
            Payload::None => 0,
            Payload::Guest { token, .. } => token,
            Payload::Copy(piece) => self.pieces.get(&piece).copied().unwrap_or(0),
            Payload::UnflushedLog { entry, .. } => self.kept[&entry],
        };
        let overwritten = match request {
            Request::Write { offset, .. } => Some(block_at(offset)).filter(|block| world.has_flushed(*block)),
            _ => None,
        };
        if let Some(replica) = &mut world.hosts[host].replica {
            replica.request(connection, view, id, request);
        }
        let answers = world.hosts[host].work(&mut value);
        if let Some(block) = overwritten {
            world.check(world.has_flushed(block), &format!("a writer has overwritten the flushed block {block}"));
        }
        if let Payload::Copy(piece) = payload {
            self.pieces.insert(piece, value);
        }
        self.hear(world, member, answers);
    }

    /// Passes a replica's answer to the writer. A replica that gives none has closed the connection.
    fn hear(&mut self, world: &World, member: MemberIndex, answers: Vec<ReplicaAction>) {
        let Session { number, connection: own, .. } = self.sessions[&member];
        for answer in answers {
            match answer {
                ReplicaAction::Welcome(connection, welcome) if connection == own => {
                    return self.writer.connected(world.now(), member, number, welcome);
                }
                ReplicaAction::Reply { connection, id, reply } if connection == own => {
                    return self.writer.replied(world.now(), member, number, id, reply);
                }
                ReplicaAction::Refuse(connection, Refusal::Superseded(view)) if connection == own => {
                    return self.end_session(world, member, number, Some(view));
                }
                _ => {}
            }
        }
        self.end_session(world, member, number, None);
    }

    fn end_session(&mut self, world: &World, member: MemberIndex, number: u64, superseded: Option<ViewNumber>) {
        self.sessions.remove(&member);
        self.writer.disconnected(world.now(), member, number, superseded);
    }

    fn host_of(&self, world: &World, member: MemberIndex) -> usize {
        world.host_of(&self.writer.view().members[usize::from(member.0)].node)
    }
}

const QUEUE: ChannelId = ChannelId(1);
