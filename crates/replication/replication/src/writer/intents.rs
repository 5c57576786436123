//! Intents: which regions may differ between the copies, or may not be durable on them.
//!
//! Before a copy writes to a region it notes an intent in the region's row. After a crash the next writer compares only
//! regions with an intent. So intents of regions that have gone quiet are **cleared**:
//!
//! 1. Every copy in sync flushes. Regions without a write since the flush began are then equal and durable on all of
//!    them.
//! 2. The writer tells the copies to clear the intents of these regions. Until all have answered, no write to such a
//!    region begins. Otherwise a copy that gets the message late would clear the intent of the new write. (A replica
//!    keeps intents of regions written since its last flush. But it may have flushed in between, while another copy
//!    lacks the write.)
//!
//! Each time the copies also note a checkpoint, in the same write of their tables, and only when all have noted the one
//! before. That exposes a copy that has gone back in time: see `rollback`. A copy that lacks only the last checkpoint
//! is not exposed, so one more checkpoint **confirms** the last one that has cleared an intent.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;

use super::checkpoint_pace::CheckpointPace;
use super::unflushed::Mark;
use super::{ChannelId, MemberSet, Payload, Phase, Purpose, Stage, Time, Writer};
use crate::message::{Reply, Request, SETTLED_MAX};
use crate::open_limit::Slack;
use crate::region::{RegionIndex, Regions, Row, Stamp};
use model::{Checkpoint, MemberIndex, View, ViewNumber};

/// The region table that the copies in sync have in common, and the clearing of its intents.
#[derive(Debug)]
pub struct Intents {
    rows: Vec<Row>,
    /// Regions with an intent.
    open: FxHashMap<RegionIndex, Open>,
    /// How many writes have begun.
    writes: u64,
    /// The stamp of the regions that were cleared last.
    stamp: Stamp,
    /// The latest stamp that a region without an intent has had.
    settled: Stamp,
    checkpoint: Checkpoint,
    /// The checkpoint that the copies had noted when this writer attached.
    attached_at: Checkpoint,
    /// False if the last checkpoint has cleared an intent.
    is_confirmed: bool,
    flush: Option<IntentFlush>,
    next_flush: u64,
    flush_at: Time,
    pub(super) pace: CheckpointPace,
    /// Whether the guest has stopped. Intents are then cleared as soon as possible.
    is_at_rest: bool,
    /// Regions whose intents the copies are clearing.
    clearing: BTreeSet<RegionIndex>,
    /// How many requests to clear intents are unanswered.
    clearing_unanswered: usize,
    /// Whether the last checkpoint has left too many intents.
    is_jammed: bool,
}

/// A region with an intent.
#[derive(Clone, Copy, Debug, Default)]
struct Open {
    writes_in_flight: usize,
    /// The number of the last write.
    last_write: u64,
}

/// A flush of all copies in sync, after which intents can be cleared.
#[derive(Debug)]
struct IntentFlush {
    /// The number of the flush, which tells its answers from those to an earlier flush that was given up.
    number: u64,
    /// How many writes had begun when the flush began.
    writes: u64,
    /// The end of the unflushed log at that time.
    mark: Mark,
    pending: MemberSet,
    candidates: Vec<RegionIndex>,
}

impl Intents {
    pub fn new(regions: Regions, flush_at: Time) -> Self {
        Self {
            rows: vec![Row::default(); regions.count() as usize],
            open: FxHashMap::default(),
            writes: 0,
            stamp: Stamp::NONE,
            settled: Stamp::NONE,
            checkpoint: Checkpoint::default(),
            attached_at: Checkpoint::default(),
            is_confirmed: true,
            flush: None,
            next_flush: 0,
            flush_at,
            pace: CheckpointPace::default(),
            is_at_rest: false,
            clearing: BTreeSet::new(),
            clearing_unanswered: 0,
            is_jammed: false,
        }
    }

    /// Initializes the table by merging the region tables of the copies in sync. `view` is this writer's first view.
    pub fn merge(
        &mut self,
        mut tables: impl Iterator<Item = Vec<Row>>,
        regions: Regions,
        view: ViewNumber,
        checkpoint: Checkpoint,
    ) {
        self.checkpoint = checkpoint;
        self.attached_at = checkpoint;
        self.stamp = view.into();
        let mut rows = tables.next().unwrap_or_default();
        for theirs in tables {
            for (row, theirs) in rows.iter_mut().zip(&theirs) {
                // Rows differ if a copy missed the end of a clearing, or was reverted to just before it.
                row.intent |= theirs.intent || row.written != theirs.written;
                row.written = row.written.max(theirs.written);
            }
        }
        rows.resize(regions.count() as usize, Row::default());
        self.rows = rows;
        for (index, row) in (0u32..).zip(&mut self.rows) {
            if row.intent {
                row.written = view.into();
                self.open.insert(RegionIndex(index), Open::default());
            } else {
                self.settled = self.settled.max(row.written);
            }
        }
    }

    /// Stamps the regions that have an intent with a new view, as the copies do when they accept that view.
    pub fn adopt(&mut self, view: ViewNumber) {
        for &region in self.open.keys() {
            self.rows[region.0 as usize].written = view.into();
        }
        self.stamp = view.into();
        self.flush = None;
    }

    /// Adds the intents of a member that is in sync from now on. If the guest is at rest, they are cleared at once.
    pub fn reopen(&mut self, regions: BTreeSet<RegionIndex>, view: ViewNumber) {
        if self.is_at_rest && !regions.is_empty() {
            self.flush_at = Time::default();
        }
        for region in regions {
            self.rows[region.0 as usize] = Row { written: view.into(), intent: true };
            self.open.entry(region).or_default();
        }
    }

    /// Notes that a write begins. The copies that get it record intents for its regions.
    pub fn write_begins(&mut self, regions: Regions, view: ViewNumber, offset: u64, len: u64) {
        self.writes += 1;
        self.pace.write_begins(len);
        for region in regions.touched(offset, len) {
            self.rows[region.0 as usize] = Row { written: view.into(), intent: true };
            let open = self.open.entry(region).or_default();
            open.writes_in_flight += 1;
            open.last_write = self.writes;
        }
    }

    pub fn write_ended(&mut self, regions: Regions, offset: u64, len: u64) {
        for region in regions.touched(offset, len) {
            if let Some(open) = self.open.get_mut(&region) {
                open.writes_in_flight -= 1;
            }
        }
    }

    pub fn is_clear(&self) -> bool {
        self.open.is_empty()
    }

    /// The stamp of the volume's last write. `None` while some copy in sync has an intent.
    pub fn last_write(&self) -> Option<Stamp> {
        (self.is_clear() && self.clearing.is_empty()).then_some(self.settled)
    }

    /// Whether a further checkpoint has followed the last one that cleared an intent.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    pub fn open_regions(&self) -> BTreeSet<RegionIndex> {
        self.open.keys().copied().collect()
    }

    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    /// Whether a write to a range has to wait until the copies have cleared an intent there.
    pub fn is_clearing(&self, regions: Regions, offset: u64, len: u64) -> bool {
        !self.clearing.is_empty() && regions.touched(offset, len).any(|region| self.clearing.contains(&region))
    }

    /// Notes that a request to clear intents was answered, or never will be.
    pub fn clearing_ended(&mut self) {
        self.clearing_unanswered -= 1;
        if self.clearing_unanswered == 0 {
            self.clearing.clear();
        }
    }

    /// The regions in which a copy with the region table `theirs` may differ from the copies in sync.
    pub fn stale_on(&self, theirs: &[Row]) -> BTreeSet<RegionIndex> {
        let rows = (0u32..).zip(self.rows.iter().zip(theirs));
        let stale = rows.filter(|(_, (row, theirs))| row.written != theirs.written || theirs.intent);
        stale.map(|(index, _)| RegionIndex(index)).collect()
    }

    /// The row of a region on the copies in sync.
    pub fn row(&self, region: RegionIndex) -> Row {
        self.rows[region.0 as usize]
    }

    /// The stamp of the regions that were cleared last. No region without an intent has a later one.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// The last checkpoint that the copies were told to note.
    pub fn checkpoint(&self) -> Checkpoint {
        self.checkpoint
    }

    /// The checkpoint that the copies will have been told to note once the flush under way, if any, has ended. That
    /// flush does not cover the latest writes.
    pub fn checkpoint_after_this_flush(&self) -> Checkpoint {
        if self.flush.is_some() { self.checkpoint.next() } else { self.checkpoint }
    }

    pub fn is_at_rest(&self) -> bool {
        self.is_at_rest
    }

    pub fn attached_at(&self) -> Checkpoint {
        self.attached_at
    }

    /// Whether the stamps of this view have run out, so that a new view has to provide more.
    pub fn needs_view(&self) -> bool {
        self.stamp.is_last()
    }

    pub fn flush_soon(&mut self, now: Time) {
        self.flush_at = now;
        self.pace.hurry_to(self.checkpoint_after_this_flush().next());
    }

    /// Sets the time at which the next checkpoint is due.
    pub fn flush_after(&mut self, time: Time) {
        self.flush_at = time;
    }

    /// Notes that a copy has carried out a flush or a durable write of the guest.
    pub fn guest_flushed(&mut self) {
        self.pace.hurry_to(self.checkpoint.next().next());
    }

    /// Notes that the guest is no longer at rest.
    pub fn guest_runs(&mut self) {
        self.is_at_rest = false;
    }

    pub fn cancel_flush(&mut self) {
        self.flush = None;
    }

    /// Clears the intents of regions without a write since the flush began, except those that may still differ.
    fn clear_quiet(&mut self, flush: &IntentFlush, differs: impl Fn(RegionIndex) -> bool) -> Vec<(RegionIndex, Stamp)> {
        self.checkpoint = self.checkpoint.next();
        self.stamp = self.stamp.next();
        let mut cleared = Vec::new();
        for &region in &flush.candidates {
            let open = self.open.get(&region);
            let is_quiet = open.is_some_and(|open| open.writes_in_flight == 0 && open.last_write <= flush.writes);
            if is_quiet && !differs(region) {
                self.rows[region.0 as usize] = Row { written: self.stamp, intent: false };
                self.settled = self.stamp;
                self.open.remove(&region);
                cleared.push((region, self.stamp));
            }
        }
        self.is_confirmed = cleared.is_empty();
        if self.is_at_rest && !self.is_confirmed {
            self.flush_at = Time::default();
        }
        cleared
    }
}

impl Writer {
    /// Reports that all queues of the guest have stopped. The writer flushes the copies and clears their intents at
    /// once, so that the next claim finds nothing to reconcile.
    ///
    /// This may be called at any time, and the guest may continue at any time.
    pub fn guest_stopped(&mut self, now: Time) {
        if self.enter(now) {
            self.intents.is_at_rest = true;
            self.note_user_left();
            self.intents.flush_soon(now);
            self.advance();
        }
    }

    /// Whether the next claim finds nothing to reconcile: all copies in sync are equal, durable, and know it.
    pub fn is_clean(&self) -> bool {
        self.phase == Phase::Serving
            && self.intents.is_clear()
            && self.intents.is_confirmed
            && self.intents.clearing_unanswered == 0
            && !self.may_have_idle_intents()
    }

    /// The stamp of the volume's last write. `None` while some copy in sync has an intent.
    pub fn last_write(&self) -> Option<Stamp> {
        if self.phase != Phase::Serving {
            return None;
        }
        self.intents.last_write()
    }

    /// Whether the copies say that no region of the volume has ever been written.
    pub fn is_unwritten(&self) -> bool {
        self.phase == Phase::Serving && self.intents.rows.iter().all(|row| *row == Row::default())
    }

    /// Clears the intents of a guest that has stopped. A write may have begun after the last flush, so one may not be
    /// enough.
    pub(super) fn settle_at_rest(&mut self) {
        if self.intents.is_at_rest && self.intents.flush_at <= self.now {
            self.flush_intents();
        }
    }

    /// Whether a write has to wait until a flush has cleared intents. Writes to open regions go on, unless they keep
    /// too many regions from going quiet.
    pub(super) fn waits_for_fewer_intents(&self, offset: u64, len: u64) -> bool {
        let Intents { rows, is_jammed, .. } = &self.intents;
        let opens_region = self.regions.touched(offset, len).any(|region| !rows[region.0 as usize].intent);
        (opens_region || *is_jammed) && self.has_too_many_intents()
    }

    /// Whether the intents that a flush can clear have reached the limit. No flush clears those of torn ranges, or of
    /// regions that have yet to be reconciled.
    fn has_too_many_intents(&self) -> bool {
        let clearable = self.intents.open_count().saturating_sub(self.reconcile.pending_count());
        if clearable < self.settings.open_limit.narrow_regions {
            return false;
        }
        let max = self.open_regions_max();
        if clearable < max || !self.room.has_torn_ranges() {
            return clearable >= max;
        }
        let whole = self.intents.open.keys().filter(|&&open| !self.room.is_region_torn(self.regions, open));
        whole.filter(|&&open| !self.reconcile.is_pending(open)).count() >= max
    }

    /// How many regions may have intents before writes wait.
    pub(super) fn open_regions_max(&self) -> usize {
        // Without sound digests, every open region would be copied after a crash.
        let slack = if self.are_digests_sound(self.in_sync()) { Slack::of(&self.view) } else { Slack::None };
        self.settings.open_limit.regions(self.regions, slack)
    }

    pub(super) fn check_intents(&mut self) {
        let is_urgent = self.is_nearly_full() || self.fill_needs_checkpoint();
        let is_due = self.intents.flush_at <= self.now;
        if is_due && !is_urgent && self.may_postpone_checkpoint() {
            self.postpone_checkpoint();
        } else if is_due || is_urgent {
            self.flush_intents();
        }
    }

    /// Begins to clear intents, unless that is under way or impossible now.
    pub(super) fn flush_intents(&mut self) {
        // The guest must not wait for the store of views because of a view that changes nothing for the copies.
        let is_minor = |next: &View| self.only_ends_comparison(next) || self.only_changes_tickets(next);
        let awaits_view = self.change.next().is_some_and(|next| !is_minor(next));
        if self.intents.flush.is_some() || awaits_view || self.is_held() {
            return;
        }
        let in_sync = self.in_sync();
        if !in_sync.and(self.lost()).is_empty() || in_sync.iter().any(|member| self.clears_intents(member)) {
            return;
        }
        let quiet = self.intents.open.iter().filter(|(_, open)| open.writes_in_flight == 0);
        let quiet = quiet.map(|(&region, _)| region).filter(|&region| !self.reconcile.is_pending(region));
        let mut candidates: Vec<RegionIndex> = quiet.collect();
        candidates.sort_unstable();
        self.intents.flush_at = self.now.after_us(self.settings.intent_flush_interval_us);
        let is_log_idle = !self.is_nearly_full() && self.unflushed.is_complete() && !self.unflushed.has_failed_write();
        let is_idle = candidates.is_empty() && is_log_idle && self.intents.is_confirmed;
        if is_idle && !self.commit_needs_checkpoint() && !self.fill_needs_checkpoint() {
            return;
        }
        let pending = self.flushers();
        let mark = self.unflushed.mark();
        let number = self.intents.next_flush;
        let writes = self.intents.writes;
        self.intents.next_flush += 1;
        self.intents.pace.flush_begins(self.now);
        self.intents.flush = Some(IntentFlush { number, writes, mark, pending, candidates });
        for member in pending.iter() {
            self.issue(member, ChannelId::CONTROL, Purpose::IntentFlush(number), Request::Flush, Payload::None);
        }
    }

    pub(super) fn intents_flushed(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        if let Reply::Failed(_) = reply {
            self.intents.flush = None;
            // The last copy can be opened again only if the writer can replay what that may lose.
            let is_last = self.remaining().without(MemberSet::only(member)).is_empty();
            if !is_last || self.keeps_unflushed() {
                self.expect_done(member, reply);
            }
            return;
        }
        if reply != Reply::Done {
            return self.protocol_error(member);
        }
        let Some(flush) = self.intents.flush.as_mut().filter(|flush| flush.number == number) else { return };
        flush.pending.remove(member);
        if flush.pending.is_empty() {
            self.clear_intents();
        }
    }

    fn clear_intents(&mut self) {
        let Some(flush) = self.intents.flush.take() else { return };
        self.intents.pace.flush_ended(self.now, self.settings.peer_timeout_us);
        self.release_unflushed(flush.mark);
        if !self.in_sync().and(self.lost()).is_empty() {
            // A lost copy may miss writes to these regions, so they keep their intents.
            return;
        }
        let is_torn = |region| self.room.is_region_torn(self.regions, region);
        let cleared = self.intents.clear_quiet(&flush, |region| self.reconcile.is_pending(region) || is_torn(region));
        self.intents.is_jammed = self.has_too_many_intents();
        for cleared in chunks_or_one(&cleared, SETTLED_MAX) {
            for member in self.in_sync().iter() {
                self.clear_intents_on(member, cleared);
            }
        }
        // A member that joins keeps its intents until it is in sync, but needs the checkpoint for that.
        for member in self.everyone() {
            if self.member(member).stage() == Some(Stage::Joining) {
                self.clear_intents_on(member, &[]);
            }
        }
    }

    /// Tells a copy that these regions are equal and durable on all copies in sync, and to note the checkpoint.
    pub(super) fn clear_intents_on(&mut self, member: MemberIndex, cleared: &[(RegionIndex, Stamp)]) {
        self.intents.clearing_unanswered += 1;
        self.intents.clearing.extend(cleared.iter().map(|(region, _)| region));
        let request = Request::Settle { checkpoint: self.intents.checkpoint, regions: cleared.to_vec() };
        self.issue(member, ChannelId::CONTROL, Purpose::ClearIntents, request, Payload::None);
    }

    pub(super) fn intents_cleared(&mut self, member: MemberIndex, request: &Request, reply: Reply) {
        self.intents.clearing_ended();
        if reply != Reply::Done
            && self.is_last(member)
            && let Request::Settle { regions, .. } = request
        {
            // The last copy stays in sync, and still has these intents.
            self.intents.reopen(regions.iter().map(|&(region, _)| region).collect(), self.view.number);
        }
        if reply == Reply::Done && !self.clears_intents(member) {
            self.member_mut(member).checkpoint = self.intents.checkpoint;
            self.note_settled(member);
            self.consider_change();
        }
        self.expect_done(member, reply);
    }

    /// The checkpoint that a copy in sync will have noted when it has answered its requests.
    pub(super) fn last_checkpoint_sent(&self, member: MemberIndex) -> Checkpoint {
        if self.clears_intents(member) { self.intents.checkpoint } else { self.member(member).checkpoint }
    }

    fn clears_intents(&self, member: MemberIndex) -> bool {
        self.commands.to(member).any(|command| command.purpose == Purpose::ClearIntents)
    }

    /// Whether a member may join the copies in sync: it has all data, and a checkpoint as recent as a copy in sync must
    /// have.
    ///
    /// No member joins while the unflushed log has a failed write, because a replay would complete that write on one
    /// copy only. The next flush drops it from the log.
    pub(super) fn may_join(&self, member: MemberIndex) -> bool {
        let entry = self.member(member);
        entry.stage() == Some(Stage::Joining)
            && !self.clears_intents(member)
            && !self.unflushed.has_failed_write()
            && entry.checkpoint.next() >= self.intents.checkpoint
    }

    /// Gives up the flush under way if it waits for a member that will not answer.
    pub(super) fn intent_flush_lost(&mut self, member: MemberIndex) {
        if self.intents.flush.as_ref().is_some_and(|flush| flush.pending.contains(member)) {
            self.intents.flush = None;
        }
    }
}

/// Splits `all` into chunks of at most `most` items. Yields a single empty chunk if there are no items.
pub fn chunks_or_one<T>(all: &[T], most: usize) -> impl Iterator<Item = &[T]> {
    let first = &all[..all.len().min(most)];
    std::iter::once(first).chain(all[first.len()..].chunks(most))
}
