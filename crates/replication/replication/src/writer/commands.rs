//! The requests that members have yet to answer.
//!
//! A command stays in the table until the member answers it or the writer takes it back. When a session ends the
//! commands of a member in sync stay, and the next session sends them again under the same id. That is safe: no other
//! write overlaps an unanswered one.
//!
//! A late answer may be the fault of this process: the thread of a channel did not get to read its sockets. So before a
//! member is given up for it, [`Action::Drain`] has the channel read everything that has arrived.
//!
//! The copy in this process is given up like any other when its drive hangs, but only while another copy in sync answers.
//!
//! Invariant: nothing waits for a channel on which the guest has no request, because its thread may sleep on something
//! other than its sockets. Only reads that another member has answered can be unanswered there.

use std::collections::BTreeSet;

use slab::Slab;

use super::{Action, ChannelId, Link, Loss, MemberSet, Payload, StopReason, Time, Writer};
use crate::message::{HashFunction, Reply, Request, RequestId};
use model::{MemberIndex, ViewNumber};

#[derive(Debug, Default)]
pub struct Commands {
    table: Slab<Command>,
    /// Channels that were asked to read what has arrived.
    draining: BTreeSet<ChannelId>,
    /// The time of the last tick.
    ticked: Time,
    /// When this process last went on after a standstill, in which the copy in this process could not answer.
    resumed: Time,
}

/// A request to a member.
#[derive(Debug)]
pub struct Command {
    pub member: MemberIndex,
    pub channel: ChannelId,
    pub purpose: Purpose,
    pub request: Request,
    pub payload: Payload,
    /// When the request was made. The timeout counts from here.
    pub issued: Time,
    /// When it was last sent.
    pub sent: Time,
}

/// Why a command was issued, which decides who handles its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A request of the guest, by its key.
    Guest(usize),
    /// A read of the guest that has since been sent to another member. The answer is ignored.
    Late,
    Ping,
    /// A step of a probe.
    Probe,
    Accept(ViewNumber),
    Rows,
    /// Rows of a copy that has stayed in sync while it was away.
    IdleIntents,
    /// A flush before a new layer begins, or the copy in this process leaves the in-sync set.
    ChangeFlush,
    /// The first flush for a snapshot, while the guest goes on.
    SnapshotFlush,
    Replay,
    /// The flush before intents are cleared, by its number.
    IntentFlush(u64),
    ClearIntents,
    /// The read of a piece that is made equal after a crash, by the piece's number.
    ReconcileRead(u64),
    ReconcileWrite(u64),
    /// The read of a piece of a resync, by the piece's number.
    ResyncRead(u64),
    ResyncWrite(u64),
    /// The saving of what a piece is about to overwrite, and the loss that a piece carries.
    ResyncSave(u64),
    ResyncLose(u64),
    ResyncFlush,
    ResyncClearIntents,
    /// The last flush of a resync.
    Finish,
    /// The digest of one layer of a piece that is resynced or reconciled, by the piece's number.
    LayerDigest(u64),
    /// The extents for a survey, by its number.
    Survey(u64),
    /// The digest for a scrub, by the number of the check.
    Digest(u64),
    HealRecall(u64),
    HealSave(u64),
    /// The proof or the saving of unproven blocks.
    HealSettle(u64),
    HealRead(u64),
    HealWrite(u64),
}

impl Purpose {
    /// Whether a change of the view has to wait for the answer.
    fn is_awaited(self) -> bool {
        !matches!(self, Purpose::Ping | Purpose::Late)
    }
}

impl Command {
    /// Whether the command is for a request from one of the guest's queues.
    pub fn is_of_guest(&self) -> bool {
        matches!(self.purpose, Purpose::Guest(_)) && self.channel != ChannelId::CONTROL
    }
}

impl Commands {
    pub fn iter(&self) -> impl Iterator<Item = (usize, &Command)> {
        self.table.iter()
    }

    pub fn to(&self, member: MemberIndex) -> impl Iterator<Item = &Command> {
        self.table.iter().map(|(_, command)| command).filter(move |command| command.member == member)
    }

    /// Changes a member's unanswered requests for BLAKE3 digests to SHA-256. Returns whether there were any.
    pub fn fall_back_to_sha256(&mut self, member: MemberIndex) -> bool {
        let mut has_changed = false;
        for (_, command) in &mut self.table {
            if command.member == member
                && let Request::Digest { hash: hash @ HashFunction::Blake3, .. } = &mut command.request
            {
                *hash = HashFunction::Sha256;
                has_changed = true;
            }
        }
        has_changed
    }

    /// How many bytes the unanswered commands of a member move.
    pub fn bytes_in_flight(&self, member: MemberIndex) -> u64 {
        let bytes = self.to(member).map(|command| match command.request {
            Request::Write { len, .. } | Request::Read { len, .. } | Request::Digest { len, .. } => u64::from(len),
            _ => 0,
        });
        bytes.sum()
    }
}

impl Writer {
    /// Issues a request to a member. It is sent now, or when the member is connected again.
    pub(super) fn issue(
        &mut self,
        member: MemberIndex,
        channel: ChannelId,
        purpose: Purpose,
        request: Request,
        payload: Payload,
    ) {
        let now = self.now;
        let command = Command { member, channel, purpose, request, payload, issued: now, sent: now };
        let id = self.commands.table.insert(command);
        let entry = self.member_mut(member);
        debug_assert!(!entry.is_lost(), "a lost member is asked for nothing");
        if purpose.is_awaited() {
            entry.outstanding += 1;
        }
        if entry.is_up() || matches!(entry.link, Link::Replaying(_)) && purpose == Purpose::Replay {
            self.send(id);
        }
    }

    fn send(&mut self, id: usize) {
        let now = self.now;
        let newest = self.newest_view();
        let command = &mut self.commands.table[id];
        command.sent = now;
        let view = match command.purpose {
            Purpose::Accept(number) => number,
            // While a view is announced, a copy that has accepted it refuses everything in the one before.
            Purpose::Ping => newest,
            _ => self.view.number,
        };
        let flush_count = match command.purpose {
            Purpose::Guest(key) => self.guest.flush_count(key),
            _ => 0,
        };
        self.actions.push(Action::Send {
            member: command.member,
            channel: command.channel,
            id: RequestId { flush_count, key: id }.to_bits(),
            view,
            request: command.request.clone(),
            payload: command.payload,
        });
    }

    /// Sends a member's commands again over a new session.
    pub(super) fn resend(&mut self, member: MemberIndex, restarted: bool) {
        let ids: Vec<usize> = self.commands_of(|command| command.member == member);
        // The timeout starts anew for the last copy in sync, as it cannot be given up; for a silent copy, whose timeout is
        // over; and for a copy that has restarted, as this incarnation of it was not asked before.
        let is_new = restarted || self.is_last(member) || self.is_silent(member);
        let now = self.now;
        if let Some(silence) = &mut self.member_mut(member).silence {
            silence.resent = Some(now);
        }
        for id in ids {
            if is_new {
                self.commands.table[id].issued = self.now;
            }
            self.send(id);
        }
    }

    /// Reports a member's answer to a request.
    pub fn replied(&mut self, now: Time, member: MemberIndex, session: u64, id: u64, reply: Reply) {
        if !self.enter(now) || self.member(member).session != session {
            return;
        }
        if !matches!(self.member(member).link, Link::Up { .. } | Link::Replaying(_)) {
            // A channel had read the answer before it met the end of the session. The request will be sent again, and
            // its id may be another request's by now.
            return;
        }
        let RequestId { flush_count, key } = RequestId::from_bits(id);
        if self.commands.table.get(key).is_none_or(|command| command.member != member) {
            return;
        }
        if let Reply::Superseded(accepted) = reply {
            // This writer's own next view may have overtaken an abandoned read.
            let is_overtaken = self.commands.table[key].purpose == Purpose::Late && accepted <= self.newest_view();
            if !is_overtaken {
                self.stop(StopReason::Replaced(None));
                return;
            }
        }
        let command = self.commands.table.remove(key);
        self.note_read_time(&command, &reply);
        self.note_answer_time(&command);
        if flush_count > 0 && reply == Reply::Done {
            self.note_flush(member, flush_count);
        }
        let entry = self.member_mut(member);
        entry.heard = entry.heard.max(command.sent);
        if command.purpose.is_awaited() {
            entry.outstanding -= 1;
        }
        match command.purpose {
            Purpose::Guest(key) => self.guest_replied(key, member, reply),
            Purpose::ReconcileRead(piece) => self.reconcile_read(piece, member, reply),
            Purpose::ReconcileWrite(piece) => self.reconcile_written(piece, member, reply),
            Purpose::ResyncRead(piece) => self.resync_read(piece, member, reply),
            Purpose::ResyncWrite(piece) => self.resync_written(piece, member, reply),
            Purpose::ResyncSave(piece) => self.resync_saved(piece, member, &command.request, reply),
            Purpose::ResyncLose(piece) => self.resync_loss_written(piece, member, reply),
            Purpose::ResyncFlush => self.resync_flushed(member, reply),
            Purpose::ResyncClearIntents => self.expect_done(member, reply),
            Purpose::Accept(number) => self.accepted(member, number, reply),
            Purpose::Probe => self.probed(member, &command.request, reply),
            Purpose::Rows => self.rows_came(member, reply),
            Purpose::IdleIntents => self.idle_intents_came(member, &command.request, reply),
            Purpose::IntentFlush(number) => self.intents_flushed(number, member, reply),
            Purpose::ClearIntents => self.intents_cleared(member, &command.request, reply),
            Purpose::Finish => self.finished(member, reply),
            Purpose::Replay => self.replayed(member, reply),
            Purpose::ChangeFlush => self.change_flushed(member, reply),
            Purpose::SnapshotFlush => self.snapshot_flushed(member, reply),
            Purpose::LayerDigest(piece) => self.layer_digested(piece, member, &command.request, reply),
            Purpose::Survey(number) => self.surveyed(number, member, reply),
            Purpose::Digest(check) => self.digested(check, member, reply),
            Purpose::HealRecall(check) => self.recalled(check, member, reply),
            Purpose::HealSave(check) => self.heal_saved(check, member, reply),
            Purpose::HealSettle(check) => self.settled(check, member, reply),
            Purpose::HealRead(check) => self.heal_read(check, member, reply),
            Purpose::HealWrite(check) => self.heal_written(check, member, reply),
            // A copy that has failed answers everything with an error.
            Purpose::Ping if matches!(reply, Reply::Failed(_)) => self.expect_done(member, reply),
            Purpose::Late | Purpose::Ping => {}
        }
        self.advance();
    }

    /// Gives the member up unless `reply` is [`Reply::Done`].
    pub(super) fn expect_done(&mut self, member: MemberIndex, reply: Reply) {
        match reply {
            Reply::Done => {}
            Reply::Failed(errno) => self.lose(member, Loss::Failed(errno)),
            _ => self.protocol_error(member),
        }
    }

    /// Gives up a member whose answer does not fit the request.
    pub(super) fn protocol_error(&mut self, member: MemberIndex) {
        self.lose(member, Loss::Failed(EPROTO));
    }

    /// Asks each channel on which an answer is late to read its sockets.
    pub(super) fn check_answers(&mut self) {
        if self.now.since_us(self.commands.ticked) > self.settings.peer_timeout_us / 2 {
            self.commands.resumed = self.now;
        }
        self.commands.ticked = self.now;
        let channels: BTreeSet<ChannelId> = self.late_commands().map(|command| command.channel).collect();
        for channel in channels {
            if self.commands.draining.insert(channel) {
                self.actions.push(Action::Drain { channel });
            }
        }
    }

    /// Reports that a channel has drained its sockets. Requests that are still late have timed out.
    pub fn drained(&mut self, now: Time, channel: ChannelId) {
        if !self.enter(now) || !self.commands.draining.remove(&channel) {
            return;
        }
        let late = self.late_commands().filter(|command| command.channel == channel);
        let late: MemberSet = late.map(|command| command.member).collect();
        for member in late.iter() {
            self.note_late_probe(member);
        }
        let local: MemberSet = self.local.into_iter().collect();
        for member in late.without(local).iter() {
            self.time_out(member, Loss::Slow);
        }
        // If no copy answers, the one that stays is the one that has every acknowledged write for certain.
        if let Some(local) = self.local
            && late.contains(local)
            && self.can_do_without(local)
        {
            self.time_out(local, Loss::Slow);
        }
        self.advance();
    }

    /// Whether the guest can be served without waiting for `local`, the copy in this process.
    fn can_do_without(&self, local: MemberIndex) -> bool {
        let others = self.answering().without(MemberSet::only(local));
        let answers = others.iter().any(|member| !self.is_overdue(member));
        let has_had_time = self.now.since_us(self.commands.resumed) > self.settings.peer_timeout_us
            && self.now.since_us(self.commands.ticked) <= self.settings.peer_timeout_us / 2;
        answers && has_had_time
    }

    /// Whether a member has left a command unanswered for longer than its timeout.
    pub(super) fn is_overdue(&self, member: MemberIndex) -> bool {
        self.commands.to(member).any(|command| self.is_late(command))
    }

    /// The commands whose timeout is over.
    fn late_commands(&self) -> impl Iterator<Item = &Command> {
        self.commands.table.iter().map(|(_, command)| command).filter(|command| self.is_late(command))
    }

    fn is_late(&self, command: &Command) -> bool {
        let is_sent = match self.member(command.member).link {
            Link::Up { .. } => true,
            Link::Replaying(_) => command.purpose == Purpose::Replay,
            Link::Down { .. } | Link::Connecting { .. } => false,
        };
        let timeout_us = match command.request {
            Request::Write { sparse: true, durable: false, .. } => {
                self.settings.peer_timeout_us.max(RESYNC_TIMEOUT_US_MIN)
            }
            _ => self.settings.peer_timeout_us,
        };
        is_sent && self.now.since_us(command.issued) > timeout_us
    }

    /// Reports that the connections of a channel have ended while the guest had no request in flight on it. The
    /// abandoned reads of that channel will not be answered any more.
    pub fn channel_ended(&mut self, now: Time, channel: ChannelId) {
        if self.enter(now) {
            self.commands.draining.remove(&channel);
            self.cancel_commands(|command| command.channel == channel && command.purpose == Purpose::Late);
            self.advance();
        }
    }

    /// Ignores the answer to a read, as the guest gets its bytes from another member.
    pub(super) fn ignore_answer(&mut self, id: usize) {
        let Command { member, channel, .. } = self.commands.table[id];
        if self.member(member).is_up() {
            let command = &mut self.commands.table[id];
            command.purpose = Purpose::Late;
            command.payload = Payload::None;
            self.actions.push(Action::Abandon { member, channel, id: id as u64 });
        } else {
            // The member does not have the request, and will not get it.
            self.commands.table.remove(id);
        }
        self.member_mut(member).outstanding -= 1;
    }

    /// Removes commands that need no answer.
    pub(super) fn cancel_commands(&mut self, which: impl Fn(&Command) -> bool) {
        for key in self.commands_of(which) {
            let command = self.commands.table.remove(key);
            if command.purpose.is_awaited() {
                self.member_mut(command.member).outstanding -= 1;
            }
        }
    }

    /// Removes all commands of a member that will not answer, and tells those who wait for them.
    pub(super) fn cancel_all_commands(&mut self, member: MemberIndex) {
        self.end_surveys_of(member);
        let keys = self.commands_of(|command| command.member == member);
        let purposes: Vec<Purpose> = keys.into_iter().map(|key| self.commands.table.remove(key).purpose).collect();
        self.member_mut(member).outstanding = 0;
        self.resync_lost(member, &purposes);
        self.comparisons_lost(member, &purposes);
        self.intent_flush_lost(member);
        for purpose in purposes {
            match purpose {
                Purpose::Guest(key) => self.guest_unanswered(key, member),
                Purpose::ReconcileRead(piece) | Purpose::ReconcileWrite(piece) => self.reconcile_lost(piece, member),
                Purpose::ResyncRead(piece) => self.resync_unread(piece),
                Purpose::Digest(check)
                | Purpose::HealRecall(check)
                | Purpose::HealSave(check)
                | Purpose::HealSettle(check)
                | Purpose::HealRead(check)
                | Purpose::HealWrite(check) => {
                    self.check_lost(check, member);
                }
                Purpose::Accept(_) | Purpose::ChangeFlush => self.change_accepted(member),
                Purpose::ClearIntents => self.intents.clearing_ended(),
                Purpose::Rows | Purpose::IntentFlush(_) | Purpose::Finish | Purpose::Replay => {}
                Purpose::ResyncWrite(_) | Purpose::ResyncFlush | Purpose::ResyncClearIntents => {}
                Purpose::ResyncSave(_) | Purpose::ResyncLose(_) | Purpose::Survey(_) | Purpose::Probe => {}
                Purpose::SnapshotFlush => self.snapshot_flush_lost(member),
                Purpose::IdleIntents | Purpose::LayerDigest(_) | Purpose::Late | Purpose::Ping => {}
            }
        }
        self.change_accepted(member);
    }

    fn commands_of(&self, which: impl Fn(&Command) -> bool) -> Vec<usize> {
        self.commands.table.iter().filter(|(_, command)| which(command)).map(|(key, _)| key).collect()
    }
}

const EPROTO: i32 = 71;
/// The least timeout for what a resync writes: the replica lets other writers go first.
const RESYNC_TIMEOUT_US_MIN: u64 = 3_000_000;
