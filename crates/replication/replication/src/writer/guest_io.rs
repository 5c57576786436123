//! Reads, writes and flushes of the guest.
//!
//! A request waits while something is in its way, such as an overlapping write, a region that is being reconciled, or a
//! change of the view. Then it goes to every copy that must have it, or to one copy for a read, and ends when all of
//! these have answered. Overlapping requests keep their order.
//!
//! Invariant: a write is acknowledged only when every copy has it that the stored view may call in sync. The writer
//! waits for a copy that does not answer until that copy has left the view.

use std::collections::VecDeque;

use slab::Slab;

use super::unflushed::Mark;
use super::{
    Action, BelowMin, ChannelId, GuestOperation, JoinState, Loss, MemberSet, Payload, Purpose, Stage, Time, Writer,
    is_no_room,
};
use crate::message::{Reply, UNPROVEN};
use model::MemberIndex;

/// The guest's requests.
#[derive(Debug, Default)]
pub struct GuestIo {
    requests: Slab<GuestRequest>,
    /// Requests that have not been sent, in order.
    waiting: VecDeque<usize>,
    /// Reads that a write has crossed, and that are sent once more.
    repeated_reads: Vec<usize>,
    /// How many flushes and durable writes have been sent.
    flushes: u64,
}

#[derive(Debug)]
struct GuestRequest {
    channel: ChannelId,
    token: u64,
    submitted: Time,
    operation: GuestOperation,
    state: Progress,
    /// For a read: the members that have failed it.
    tried: MemberSet,
    /// For a read: the members that were so slow that others were asked.
    slow: MemberSet,
    error: Option<i32>,
    /// For a read that failed on every copy: it is tried once more when the unreadable blocks have been examined, and
    /// perhaps repaired.
    is_last_try: bool,
    /// For a read: whether a copy has refused it for an unproven block, since it last waited for a check.
    has_met_unproven: bool,
    /// For a read: how many times it has waited for unproven blocks to be settled.
    settlings: u8,
    /// For a write: it is durable below a snapshot, and must not be sent again.
    is_flushed: bool,
    /// For a flush that all copies in sync take part in: the end of the unflushed log when the flush was sent.
    mark: Option<Mark>,
    /// For a flush or durable write that was sent: its place among these. Else 0.
    flush_count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Waiting,
    /// The request is sent, and these members have yet to answer.
    Sent(MemberSet),
    /// Every copy in sync has the write, but they are fewer than the failure mode asks for. The request ends when there
    /// are enough.
    Suspended,
}

impl GuestRequest {
    fn is_read(&self) -> bool {
        self.operation.is_read()
    }

    /// Whether the request changes bytes of the volume.
    fn is_write(&self) -> bool {
        !self.is_read() && self.operation != GuestOperation::Flush
    }

    /// Whether the request is a flush by this process itself. Its end tells the guest nothing, so it does not wait for
    /// as many copies as the failure mode asks for.
    fn is_own(&self) -> bool {
        self.channel == ChannelId::CONTROL
    }

    fn range(&self) -> (u64, u64) {
        self.operation.range()
    }
}

impl GuestIo {
    /// Whether one of the first `ahead` waiting requests is a write of the same bytes.
    fn would_overtake(&self, key: usize, ahead: usize) -> bool {
        let (offset, len) = self.requests[key].range();
        self.waiting.iter().take(ahead).any(|&other| {
            let other = &self.requests[other];
            let (start, length) = other.range();
            !other.is_read() && start < offset + len && offset < start + length
        })
    }

    /// Whether a repeated read of these bytes is in flight. A write waits for it, so that the read comes to an end.
    fn is_read_again(&self, offset: u64, len: u64) -> bool {
        self.repeated_reads.iter().any(|&key| {
            let read = &self.requests[key];
            let (start, length) = read.range();
            read.state != Progress::Waiting && start < offset + len && offset < start + length
        })
    }

    /// Marks every request that was sent as flushed. Called when the copies that stay have answered and flushed them
    /// all, though some may still wait for a lost copy to leave the view.
    pub fn note_flushed(&mut self) {
        for (_, request) in &mut self.requests {
            request.is_flushed = request.state != Progress::Waiting;
        }
    }

    /// Whether a request has yet to end.
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub fn operation(&self, key: usize) -> GuestOperation {
        self.requests[key].operation
    }

    /// Whether every other request is a read or a flush.
    pub fn is_only_write(&self, key: usize) -> bool {
        self.requests.iter().all(|(other, request)| other == key || !request.is_write())
    }

    /// Sets whether a write is durable when it is sent next.
    pub fn set_durable(&mut self, key: usize, is_durable: bool) {
        let request = &mut self.requests[key];
        if let GuestOperation::Write { durable, .. } = &mut request.operation {
            *durable = is_durable;
            request.flush_count = 0;
        }
    }

    pub fn flush_count(&self, key: usize) -> u64 {
        self.requests[key].flush_count
    }

    /// The members that a request waits for.
    pub fn awaited_by(&self, key: usize) -> MemberSet {
        match self.requests[key].state {
            Progress::Sent(pending) => pending,
            Progress::Waiting | Progress::Suspended => MemberSet::EMPTY,
        }
    }

    /// Puts a request back at the front of the queue.
    fn put_back(&mut self, key: usize) {
        self.requests[key].state = Progress::Waiting;
        self.waiting.push_front(key);
    }
}

impl Writer {
    /// Submits a request from one of the guest's queues. [`Action::Complete`] will name `token`.
    pub fn submit(&mut self, now: Time, channel: ChannelId, token: u64, operation: GuestOperation) {
        if !self.enter(now) {
            return;
        }
        if channel != ChannelId::CONTROL {
            self.intents.guest_runs();
            self.guest_seen = Some(now);
        }
        let key = self.guest.requests.insert(GuestRequest {
            channel,
            token,
            submitted: now,
            operation,
            state: Progress::Waiting,
            tried: MemberSet::EMPTY,
            slow: MemberSet::EMPTY,
            error: None,
            is_last_try: false,
            has_met_unproven: false,
            settlings: 0,
            is_flushed: false,
            mark: None,
            flush_count: 0,
        });
        if channel != ChannelId::CONTROL {
            self.anticipate_flush(key);
        }
        if self.guest.would_overtake(key, self.guest.waiting.len()) || !self.try_start(key) {
            self.guest.waiting.push_back(key);
            if !self.ask_to_begin(operation) {
                self.consider_change();
            }
        }
    }

    /// Starts waiting requests that can start now.
    pub(super) fn dispatch(&mut self) {
        if self.is_held() {
            return;
        }
        let mut at = 0;
        while at < self.guest.waiting.len() {
            let key = self.guest.waiting[at];
            // Starting a request may add others to the queue, but only behind this one.
            if !self.guest.would_overtake(key, at) && self.try_start(key) {
                self.guest.waiting.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// Starts a request. Returns false if the request has to wait.
    fn try_start(&mut self, key: usize) -> bool {
        if self.is_held() {
            return false;
        }
        let request = &self.guest.requests[key];
        let (offset, len) = request.range();
        let operation = request.operation;
        let is_read = request.is_read();
        let is_own = request.is_own();
        if self.ranges.is_taken(offset, len) || self.waits_for_reconcile(offset, len) {
            return false;
        }
        if let GuestOperation::ReadTop { layer, .. } | GuestOperation::RemoveTop { layer, .. } = operation
            && self.view.layers().next_back() != Some(layer)
        {
            self.guest.requests[key].error = Some(EINVAL);
            self.end(key);
            return true;
        }
        if is_read {
            return self.start_read(key);
        }
        if matches!(operation, GuestOperation::Fill { .. }) && !self.is_unfilled(offset, len) {
            self.guest.requests[key].error = Some(EINVAL);
            self.end(key);
            return true;
        }
        if (self.in_sync().len() < self.view.in_sync_min() || self.are_too_many_silent()) && !is_own {
            // Writes wait for the last copy in sync in every mode.
            if self.settings.below_min == BelowMin::Error && self.silent() != self.in_sync() {
                self.guest.requests[key].error = Some(EIO);
                self.end(key);
                return true;
            }
            return false;
        }
        if operation == GuestOperation::Flush && !is_own && self.may_spare_flush() {
            self.guest.requests[key].mark = Some(self.unflushed.mark());
            self.end(key);
            return true;
        }
        if !self.ask_to_begin(operation) || operation != GuestOperation::Flush && self.commits.holds_up(key) {
            return false;
        }
        if self.intents.is_clearing(self.regions, offset, len) || self.guest.is_read_again(offset, len) {
            return false;
        }
        let is_bounded = self.waits_for_fewer_intents(offset, len) || self.is_full() && self.keeps_unflushed();
        if operation != GuestOperation::Flush && is_bounded || self.waits_for_local_to_leave(key) {
            self.flush_intents();
            return false;
        }
        self.start_write(key, operation, offset, len);
        true
    }

    fn start_read(&mut self, key: usize) -> bool {
        if !self.has_lease() {
            return false;
        }
        let GuestRequest { tried, is_last_try, .. } = self.guest.requests[key];
        let (offset, len) = self.guest.requests[key].range();
        if is_last_try && !self.unreadable_on(offset, len).is_empty() {
            return false;
        }
        let is_torn = self.room.holds_read_up(offset, len);
        if is_torn {
            return false;
        }
        let Some(member) = self.reader(tried) else {
            // The copies that were still to be asked have left. The others are asked once more.
            let request = &mut self.guest.requests[key];
            request.is_last_try = true;
            request.tried = MemberSet::EMPTY;
            return false;
        };
        if self.is_silent(member) {
            return false;
        }
        self.send_read(key, member);
        true
    }

    fn send_read(&mut self, key: usize, member: MemberIndex) {
        let request = &mut self.guest.requests[key];
        request.state = Progress::Sent(MemberSet::only(member));
        let channel = request.channel;
        let token = request.token;
        let body = request.operation.request();
        self.note_reader(member);
        self.issue(member, channel, Purpose::Guest(key), body, Payload::Guest { channel, token });
    }

    /// Sends a read that waits for a slow member to another one, if one is likely to be quicker.
    pub(super) fn read_elsewhere(&mut self, id: usize, key: usize, member: MemberIndex) {
        let request = &self.guest.requests[key];
        let (offset, len) = request.range();
        let tried = request.tried;
        let slow = request.slow.or(MemberSet::only(member));
        let is_free = !self.is_held() && self.has_lease() && !self.ranges.is_taken(offset, len);
        if !is_free || self.waits_for_reconcile(offset, len) {
            return;
        }
        let others = self.answering().without(tried).without(slow);
        let Some(other) = self.quicker_reader(others, member) else { return };
        self.ignore_answer(id);
        self.guest.requests[key].slow = slow;
        self.send_read(key, other);
    }

    fn start_write(&mut self, key: usize, operation: GuestOperation, offset: u64, len: u64) {
        if operation.changes_content() {
            self.note_change_of_content();
        }
        self.ranges.hold(offset, len);
        self.intents.write_begins(self.regions, self.view.number, offset, len);
        let in_sync = self.in_sync();
        // That includes a member that was lost while it joined: the stored view may call it in sync until the next one.
        let mut pending = self.owed();
        if operation == GuestOperation::Flush {
            pending = pending.or(self.flushers());
        }
        for member in self.everyone() {
            if operation == GuestOperation::Flush || in_sync.contains(member) {
                continue;
            }
            self.note_write_since_dispute(member, operation, offset..offset + len);
            if self.takes_write(member, offset, len) {
                pending.insert(member);
            }
        }
        let mark = self.unflushed.mark();
        let request = &mut self.guest.requests[key];
        request.mark = Some(mark);
        if operation.request().is_durable() {
            self.guest.flushes += 1;
            request.flush_count = self.guest.flushes;
        }
        request.state = Progress::Sent(pending);
        let channel = request.channel;
        let token = request.token;
        let payload =
            if operation == GuestOperation::Flush { Payload::None } else { Payload::Guest { channel, token } };
        for member in pending.without(self.lost()).iter() {
            self.issue(member, channel, Purpose::Guest(key), operation.request(), payload);
        }
    }

    /// The copies that have to take part in a flush: those in sync, and those that may be in sync before the flush has
    /// ended. The latter may have writes in their caches that they got since their last flush.
    pub(super) fn flushers(&self) -> MemberSet {
        let joins = |&member: &MemberIndex| match self.member(member).state() {
            JoinState::Syncing(stage, _) => *stage >= Stage::Finishing,
            JoinState::InSync => true,
            _ => false,
        };
        self.in_sync().or(self.everyone().filter(joins).collect())
    }

    pub(super) fn guest_replied(&mut self, key: usize, member: MemberIndex, reply: Reply) {
        let others = self.remaining().without(MemberSet::only(member));
        let is_in_sync = self.in_sync().contains(member);
        let is_anticipated = self.commits.is_anticipated(key);
        let request = &mut self.guest.requests[key];
        let Progress::Sent(pending) = &mut request.state else { return };
        pending.remove(member);
        match reply {
            Reply::Data | Reply::Zeros | Reply::Cleared if request.is_read() => {
                if self.repeat_if_crossed(key) {
                    return;
                }
            }
            Reply::Done | Reply::Data | Reply::Zeros | Reply::Cleared => {}
            Reply::Failed(errno) if request.is_read() => {
                if self.retry_read(key, member, errno, others) {
                    return;
                }
            }
            Reply::Failed(errno) if is_no_room(errno) && request.is_write() && is_in_sync => {
                self.wait_for(key, member);
                self.note_no_room(key, member, errno);
            }
            Reply::Failed(_)
                if (request.operation == GuestOperation::Flush || is_anticipated)
                    && others.is_empty()
                    && self.keeps_unflushed() =>
            {
                return self.repeat_after_failed_sync(key, member);
            }
            Reply::Failed(errno) if others.is_empty() && is_in_sync => {
                // The last copy cannot be given up, so the guest gets the error.
                self.guest.requests[key].error.get_or_insert(errno);
                self.lose_those_with_more(member);
            }
            reply => {
                self.wait_for(key, member);
                self.expect_done(member, reply);
            }
        }
        self.end_if_answered(key);
    }

    /// Lets the last copy open again, and get a replay of what it may have lost. Then the flush or the anticipated write follows.
    fn repeat_after_failed_sync(&mut self, key: usize, member: MemberIndex) {
        self.give_up_anticipation(key);
        let GuestRequest { channel, token, operation, .. } = self.guest.requests[key];
        let payload =
            if operation == GuestOperation::Flush { Payload::None } else { Payload::Guest { channel, token } };
        self.wait_for(key, member);
        self.interrupt(member);
        self.issue(member, channel, Purpose::Guest(key), operation.request(), payload);
    }

    /// Puts an answered read back into the queue if a write has crossed it, and returns true then. The copy may have
    /// returned a part of a write that finds no room, and that the copy which stays in sync never gets.
    fn repeat_if_crossed(&mut self, key: usize) -> bool {
        let (offset, len) = self.guest.requests[key].range();
        let is_crossed = self.ranges.is_held(offset, len) || self.room.holds_read_up(offset, len);
        if !is_crossed || self.guest.repeated_reads.contains(&key) {
            return false;
        }
        self.guest.repeated_reads.push(key);
        self.guest.put_back(key);
        true
    }

    /// Handles a read that a member has failed. Returns true if the read will be tried again, and false if it fails.
    fn retry_read(&mut self, key: usize, member: MemberIndex, errno: i32, others: MemberSet) -> bool {
        let (offset, len) = self.guest.requests[key].range();
        let may_recall = !self.witnesses().is_empty() || self.expects_witness();
        // A copy that may be leaving the view is not read, but can heal the block once that is decided.
        let is_alone = others.is_empty() && !may_recall && self.change.leaving().is_empty();
        let request = &mut self.guest.requests[key];
        request.tried.insert(member);
        request.has_met_unproven |= errno == UNPROVEN;
        let may_be_settled = request.has_met_unproven && request.settlings < SETTLINGS_MAX;
        if !others.without(request.tried).is_empty() {
            self.note_unreadable(member, errno, offset, len);
        } else if (request.is_last_try || is_alone) && !may_be_settled {
            request.error = Some(if errno == UNPROVEN { EIO } else { errno });
            self.note_unreadable(member, errno, offset, len);
            return false;
        } else {
            // Each copy may be able to read what another cannot.
            request.is_last_try = true;
            request.settlings += u8::from(std::mem::take(&mut request.has_met_unproven));
            request.tried = MemberSet::EMPTY;
            let errno = if may_be_settled { UNPROVEN } else { errno };
            self.note_unreadable_everywhere(member, errno, offset, len);
        }
        self.guest.put_back(key);
        true
    }

    /// Fails a write that the copies in `full` had no room for.
    pub(super) fn fail_write(&mut self, key: usize, full: MemberSet, errno: i32) {
        let request = &mut self.guest.requests[key];
        request.error = Some(errno);
        if let Progress::Sent(pending) = &mut request.state {
            *pending = pending.without(full);
        }
        self.end_if_answered(key);
    }

    /// Puts a write for which no answer is outstanding back into the queue. It is sent again before later requests for
    /// the same bytes.
    pub(super) fn send_again_later(&mut self, key: usize) {
        self.release_range(key);
        self.give_up_anticipation(key);
        self.guest.put_back(key);
    }

    /// Gives up the members that are joining or about to leave, because they may have a write that `last`, the last copy
    /// that stays in sync, has failed.
    fn lose_those_with_more(&mut self, last: MemberIndex) {
        for other in self.everyone() {
            if other != last && (self.member(other).receives() || self.in_sync().contains(other)) {
                self.lose(other, Loss::Left);
            }
        }
    }

    /// Makes a request wait for a member that has failed it, until that member has left the view.
    fn wait_for(&mut self, key: usize, member: MemberIndex) {
        if self.owed().contains(member)
            && let Progress::Sent(pending) = &mut self.guest.requests[key].state
        {
            pending.insert(member);
        }
    }

    /// Handles a request that a member was sent and will not answer any more.
    pub(super) fn guest_unanswered(&mut self, key: usize, member: MemberIndex) {
        let request = &self.guest.requests[key];
        if request.is_read() {
            if request.state == Progress::Sent(MemberSet::only(member)) {
                self.guest.put_back(key);
            }
        } else if !self.owed().contains(member) {
            if let Progress::Sent(pending) = &mut self.guest.requests[key].state {
                pending.remove(member);
            }
            self.end_if_answered(key);
        }
    }

    /// Lets a flush of this process itself end without a copy in sync. The unflushed writes stay in the log for that copy.
    pub(super) fn flush_without(&mut self, key: usize, member: MemberIndex) {
        let request = &mut self.guest.requests[key];
        request.mark = None;
        if let Progress::Sent(pending) = &mut request.state {
            pending.remove(member);
        }
        self.end_if_answered(key);
    }

    /// Stops waiting for members that are not in the view that is now in force.
    pub(super) fn recount(&mut self) {
        let awaited = self.awaited();
        let keys: Vec<usize> = self.guest.requests.iter().map(|(key, _)| key).collect();
        for key in keys {
            let Some(request) = self.guest.requests.get_mut(key) else { continue };
            if !request.is_read()
                && let Progress::Sent(pending) = &mut request.state
            {
                *pending = pending.and(awaited);
            }
            self.end_if_answered(key);
        }
    }

    fn end_if_answered(&mut self, key: usize) {
        let Some(request) = self.guest.requests.get(key) else { return };
        let is_read = request.is_read();
        let is_own = request.is_own();
        let is_suspended = request.state == Progress::Suspended;
        if !is_suspended && request.state != Progress::Sent(MemberSet::EMPTY) {
            return;
        }
        if !is_read && self.has_unrecorded() {
            return;
        }
        if !is_suspended {
            self.release_range(key);
            // A failed write is kept as well: some copy may have it, and the guest may have read it.
            let GuestRequest { channel, token, operation, is_flushed, error, .. } = self.guest.requests[key];
            if !is_read && error.is_none() {
                self.room.stored(operation);
            }
            if !is_flushed {
                self.keep_unflushed(channel, token, operation);
            }
            if !is_read && error.is_some() {
                self.unflushed.note_failed_write();
            }
        }
        // The guest's queue repeats a write that had no room, and can put it back into the ring when it stops.
        let has_no_room = self.guest.requests[key].error.is_some_and(is_no_room);
        if !is_read && !is_own && !has_no_room && self.in_sync().len() < self.view.in_sync_min() {
            if self.settings.below_min == BelowMin::Suspend {
                self.guest.requests[key].state = Progress::Suspended;
                return;
            }
            self.guest.requests[key].error.get_or_insert(EIO);
        }
        self.end(key);
    }

    /// Whether a copy in sync is in an incarnation that the view does not name yet. If a write were acknowledged now,
    /// the next writer would not know that this copy has it.
    pub(super) fn has_unrecorded(&self) -> bool {
        self.in_sync().without(self.lost()).iter().any(|member| !self.is_recorded(member))
    }

    /// Sends a restarted copy the writes again that it had answered, but that are still in flight on other copies.
    pub(super) fn issue_again(&mut self, member: MemberIndex) {
        let mut again = Vec::new();
        for (key, request) in &mut self.guest.requests {
            let is_write = request.is_write();
            if let Progress::Sent(pending) = &mut request.state
                && is_write
                && !request.is_flushed
                && !pending.contains(member)
            {
                pending.insert(member);
                again.push((key, request.channel, request.token, request.operation));
            }
        }
        for (key, channel, token, operation) in again {
            let payload = Payload::Guest { channel, token };
            self.issue(member, channel, Purpose::Guest(key), operation.request(), payload);
        }
    }

    /// Lets other requests have the range of a write that every copy has answered.
    fn release_range(&mut self, key: usize) {
        let request = &self.guest.requests[key];
        if request.is_read() {
            return;
        }
        let (offset, len) = request.range();
        if len > 0 {
            self.ranges.release(offset);
        }
        self.intents.write_ended(self.regions, offset, len);
    }

    fn end(&mut self, key: usize) {
        let request = self.guest.requests.remove(key);
        self.guest.repeated_reads.retain(|&read| read != key);
        self.room.request_ended(key);
        self.commits.forget(key);
        let result = match request.error {
            Some(errno) => Err(errno),
            None => Ok(()),
        };
        if result.is_ok()
            && request.operation == GuestOperation::Flush
            && let Some(mark) = request.mark
        {
            self.release_unflushed(mark);
        }
        if matches!(request.operation, GuestOperation::Write { .. }) {
            if result.is_ok() {
                let (offset, len) = request.range();
                self.note_rewritten(offset, len);
            }
            self.resync.guest_wrote(self.now, request.submitted);
            self.scrub.guest_wrote(self.now, request.submitted);
        }
        self.actions.push(Action::Complete { channel: request.channel, token: request.token, result });
    }

    /// How many requests of the guest have been sent to the copies and have not ended.
    pub fn requests_in_flight(&self) -> usize {
        self.guest.requests.iter().filter(|(_, request)| request.state != Progress::Waiting).count()
    }

    /// The oldest write or flush of the guest that has not ended: when it was submitted, and which members have not
    /// answered.
    pub fn oldest_write(&self) -> Option<(Time, MemberSet)> {
        let writes = self.guest.requests.iter().map(|(_, request)| request).filter(|request| !request.is_read());
        let oldest = writes.min_by_key(|request| request.submitted)?;
        let pending = if let Progress::Sent(pending) = oldest.state { pending } else { MemberSet::EMPTY };
        Some((oldest.submitted, pending))
    }
}

/// How many times a read waits for unproven blocks. A check settles them, but a copy may restart or leave after it.
const SETTLINGS_MAX: u8 = 8;
const EIO: i32 = 5;
const EINVAL: i32 = 22;
