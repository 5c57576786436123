//! Scrubbing: comparing the copies while the guest runs, and repairing those that are wrong.
//!
//! A **pass** goes over the volume a range at a time, and asks every copy in sync for the digest of what it stores
//! there. Each check holds its range like a write of the guest. So no write is in flight in it, and copies in sync must
//! have equal bytes. Where they differ, or where a copy cannot be read, the range is split down to single blocks. What
//! is wrong with a block is a [`Finding`]. A pass reads nothing where no copy has data (see `survey`).
//!
//! A block is **repaired** by writing the bytes of a right copy to the wrong ones, and is then compared once more.
//! Right is what more than half of the readable copies have, or the copy that the operator trusts. If neither exists
//! nothing is changed. A block that fails its sum cannot be read, and so has no vote. A readable block is
//! saved by its copy before it is overwritten, because a majority can be wrong.
//!
//! A read that fails on one copy leads to the same check. The guest gets its bytes from another copy, and blocks that
//! cannot be read are written again from one that can. A copy that fails to write them is lost, as for any write.
//!
//! A block that a power cut has left unproven is settled first (see `unproven`).
//!
//! While the volume has snapshots, a check is about one layer. A range is checked in one layer after the other, from
//! the lowest up. Before a pass changes the bytes of a snapshot, it waits for a view that says so (see `edition`).
//!
//! The guest goes first: a pass has a rate limit of its own, waits for writes in flight, and begins no check while a
//! copy is away or the view changes.

mod check;
mod majority;
mod recall;
mod report;
mod unproven;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::extents::Extents;
use super::{Action, MemberSet, Phase, RateLimit, ResyncRate, Stretch, Surveyor, Time, Writer};
use crate::message::UNPROVEN;
use check::Check;
pub(super) use majority::weigh;
use model::{Layer, LostRange, LostRanges, MemberIndex};
pub use recall::OfferedBlock;
pub use report::{Finding, Outcome, Repair, ScrubPass, ScrubPlan, ScrubRefusal};
pub(super) use unproven::Absence;
use unproven::Settling;

#[derive(Debug, Default)]
pub struct Scrub {
    pass: Option<Pass>,
    passes: u64,
    checks: BTreeMap<u64, Check>,
    /// Ranges to check before the pass goes on, the last one first.
    todo: Vec<Todo>,
    /// The range that the next check waits for. No new write may begin there.
    wanted: Option<(u64, u64)>,
    /// Ranges that a copy could not read, until they have been checked.
    unreadable: BTreeMap<u64, Unreadable>,
    next_unreadable: u64,
    /// Unreadable ranges that could not be repaired.
    hopeless: VecDeque<Hopeless>,
    /// Checks of unproven blocks that wait for an absent copy.
    waiting: Vec<Todo>,
    /// Checks of unreadable blocks that wait for a copy which is behind to connect.
    awaiting_witness: Vec<Todo>,
    /// Ranges with unproven blocks that a pass has left for when the absent copies are back.
    deferred: Extents,
    /// What an old copy has where blocks are lost.
    offered: Vec<OfferedBlock>,
}

/// The pass under way.
#[derive(Debug)]
struct Pass {
    plan: ScrubPlan,
    rate: RateLimit,
    /// The first byte that no check has covered yet.
    next: u64,
    /// The size of the pieces with data that the pass has begun.
    begun_bytes: u64,
    so_far: ScrubPass,
    /// The blocks that get zeros if still no copy can read them.
    given_up: LostRanges,
}

#[derive(Debug)]
struct Unreadable {
    member: MemberIndex,
    offset: u64,
    len: u64,
    /// How many parts of the range have not been checked.
    parts: usize,
}

#[derive(Debug)]
struct Hopeless {
    members: MemberSet,
    offset: u64,
    len: u64,
    checked_at: Time,
}

/// What becomes of a range that a copy could not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// The range will be checked, and healed if another copy can read it.
    Checked,
    /// No copy can read some block of the range, or too many ranges wait for their checks.
    Wait,
    /// Others can read the range, and this copy still fails after it was written anew.
    Incurable,
}

/// A range to check.
#[derive(Clone, Copy, Debug)]
struct Todo {
    offset: u64,
    len: u64,
    /// The layer to check. If its snapshot has been deleted since, the layer that it was merged into is checked.
    layer: Layer,
    /// Whether the layers above are to be checked afterwards.
    climbs: bool,
    /// Whether this check counts the range as compared. Only one check of a range does, not one for each layer.
    counts: bool,
    reason: CheckReason,
    /// How many times the writer has tried to repair it.
    tries: u8,
    /// What was wrong there, if it has been written again since.
    repairing: Option<Finding>,
    /// Whether this check has to run with no other one under way.
    is_alone: bool,
    /// Whether the copies that are behind were asked for the block.
    is_recalled: bool,
    /// Those copies, once all have answered and none has the block.
    asked_in_vain: MemberSet,
    /// Whether a recall has ended without the block.
    is_recall_over: bool,
    settling: Settling,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckReason {
    /// The pass of this number.
    Pass(u64),
    /// The unreadable range of this number.
    Unreadable(u64),
    /// A pass has left unproven blocks there.
    Deferred,
    /// The range differs after a crash, and is reconciled after the check.
    Reconcile,
}

impl Todo {
    /// A check of a range in all its layers, from the lowest up.
    fn new(offset: u64, len: u64, reason: CheckReason) -> Self {
        let layer = Layer::LOWEST;
        Self {
            offset,
            len,
            layer,
            climbs: true,
            counts: true,
            reason,
            tries: 0,
            repairing: None,
            is_alone: false,
            is_recalled: false,
            asked_in_vain: MemberSet::EMPTY,
            is_recall_over: false,
            settling: Settling::default(),
        }
    }
}

impl Scrub {
    /// Notes the end of a guest's write that was submitted at `submitted`.
    pub fn guest_wrote(&mut self, now: Time, submitted: Time) {
        if let Some(pass) = &mut self.pass {
            pass.rate.wrote(now, submitted);
        }
    }

    pub fn has_pass(&self) -> bool {
        self.pass.is_some()
    }

    /// Resets the count of compared bytes for a member whose place another node takes.
    pub fn forget_compared(&mut self, member: MemberIndex) {
        if let Some(pass) = &mut self.pass {
            pass.so_far.compared.remove(&member);
        }
    }

    /// Lets the ranges that could not be repaired be checked again at once.
    pub fn forget_hopeless(&mut self) {
        self.hopeless.clear();
    }

    /// Whether the repair of some block has begun and not ended.
    pub fn is_repairing_a_block(&self) -> bool {
        self.checks.values().any(Check::is_repairing)
    }

    /// The byte up to which the pass has checked everything.
    fn position(&self, pass: &Pass) -> u64 {
        let reason = CheckReason::Pass(pass.so_far.number);
        let todo = self.checks.values().map(|check| &check.todo).chain(&self.todo);
        let open = todo.filter(|todo| todo.reason == reason).map(|todo| todo.offset);
        open.min().unwrap_or(pass.next).min(pass.next)
    }
}

impl Writer {
    /// Begins a pass and returns its number. Its results are [`Action::Found`] and [`Action::ScrubEnded`].
    pub fn begin_scrub(&mut self, now: Time, plan: ScrubPlan) -> Result<u64, ScrubRefusal> {
        if !self.enter(now) || self.phase != Phase::Serving {
            return Err(ScrubRefusal::NotServed);
        }
        if self.scrub.pass.is_some() {
            return Err(ScrubRefusal::Busy);
        }
        if matches!(plan.repair, Repair::Trust(member) if !self.remaining().contains(member)) {
            return Err(ScrubRefusal::NotInSync);
        }
        self.scrub.passes += 1;
        let number = self.scrub.passes;
        let so_far =
            ScrubPass { number, position: plan.from, compared: BTreeMap::new(), repaired_bytes: 0, left_bytes: 0 };
        // A pass has a minimum rate, so that it ends even if the guest never rests.
        let rate = ResyncRate { min: plan.rate / MIN_RATE_DIVISOR, max: plan.rate };
        let rate = if plan.rate == u64::MAX { ResyncRate::UNBOUNDED } else { rate };
        let mut rate = RateLimit::new(rate, self.now);
        if self.intents.is_clear() {
            rate.skip_slow_start();
        }
        let given_up = if plan.accepts_loss { self.lost_ranges().clone() } else { LostRanges::default() };
        self.scrub.pass = Some(Pass { plan, rate, next: plan.from, begun_bytes: 0, so_far, given_up });
        self.advance();
        Ok(number)
    }

    /// Cancels a pass. Blocks that are being repaired are finished.
    pub fn cancel_scrub(&mut self, now: Time, number: u64) {
        if !self.enter(now) || self.scrub.pass.as_ref().is_none_or(|pass| pass.so_far.number != number) {
            return;
        }
        self.scrub.pass = None;
        self.end_survey(Surveyor::Scrub);
        self.unwant_check();
        self.scrub.todo.retain(|todo| todo.reason != CheckReason::Pass(number) || todo.repairing.is_some());
        self.void_checks_where(|check| check.todo.reason == CheckReason::Pass(number));
        self.advance();
    }

    /// The size of a check; a pass begins at a multiple of it.
    pub fn piece_bytes(&self) -> u64 {
        self.settings.copy_chunk_bytes.into()
    }

    /// The progress of the pass under way.
    pub fn scrub_progress(&self) -> Option<ScrubPass> {
        let pass = self.scrub.pass.as_ref()?;
        Some(ScrubPass { position: self.scrub.position(pass), ..pass.so_far.clone() })
    }

    /// How much data the pass under way has begun to check. Holes do not count.
    pub fn scrubbed_data_bytes(&self) -> u64 {
        self.scrub.pass.as_ref().map_or(0, |pass| pass.begun_bytes)
    }

    /// Whether the buffer of [`Payload::Copy`](crate::writer::Payload::Copy) with this number belongs to a repair.
    pub fn is_repairing(&self, copy: u64) -> bool {
        self.scrub.checks.contains_key(&copy)
    }

    pub fn is_checking(&self) -> bool {
        !self.scrub.checks.is_empty()
    }

    /// Whether some range that a copy could not read is yet to be checked.
    pub fn has_unchecked_ranges(&self) -> bool {
        !self.scrub.unreadable.is_empty()
    }

    /// Checks a range that a copy could not read for a merge or a reader of snapshots, and heals it. Returns false if
    /// too many ranges wait for their checks.
    pub fn check_range(&mut self, now: Time, member: MemberIndex, offset: u64, len: u64) -> bool {
        if !self.enter(now) || self.phase != Phase::Serving {
            return false;
        }
        let is_queued = self.queue_range(member, offset, len);
        self.advance();
        is_queued
    }

    /// Checks the lost blocks again, or the first ones of many. A copy that can read them may have returned.
    pub fn check_lost_ranges(&mut self, now: Time) {
        let Some(member) = self.remaining().iter().next() else { return };
        for range in self.lost_ranges().clone().iter() {
            self.check_range(now, member, range.offset, range.len);
        }
    }

    /// Queues the checks of a range of any length, as far as half of the room for checks takes them.
    fn queue_range(&mut self, member: MemberIndex, offset: u64, len: u64) -> bool {
        let end = offset.saturating_add(len).min(self.regions.size_bytes());
        let mut start = offset;
        while start < end {
            if self.scrub.unreadable.len() >= UNREADABLE_MAX / 2 {
                return false;
            }
            let next = end.min((start + 1).next_multiple_of(self.piece_bytes()));
            self.queue_check(member, self.whole_blocks(start, next - start));
            start = next;
        }
        true
    }

    /// Queues the check of a piece that differs after a crash.
    pub(super) fn check_before_reconcile(&mut self, piece: Range<u64>) {
        self.scrub.todo.push(Todo::new(piece.start, piece.end - piece.start, CheckReason::Reconcile));
    }

    /// Whether the check of such a piece has not ended.
    pub(super) fn is_checked_before_reconcile(&self, offset: u64, len: u64) -> bool {
        let running = self.scrub.checks.values().filter(|check| !check.is_void).map(|check| &check.todo);
        let mut all = running.chain(&self.scrub.todo).chain(&self.scrub.waiting);
        all.any(|todo| todo.reason == CheckReason::Reconcile && (offset..offset + len).contains(&todo.offset))
    }

    /// Notes that a copy has failed to read a range.
    pub(super) fn note_unreadable(&mut self, member: MemberIndex, errno: i32, offset: u64, len: u64) -> Prospect {
        self.note_unreadable_within(UNREADABLE_MAX, member, errno, offset, len)
    }

    /// The same for a read of the guest that no copy has answered, and that fails without the check. The check is queued
    /// however many are waiting. Each such read waits for its check, so the guest's queues are the bound.
    pub(super) fn note_unreadable_everywhere(&mut self, member: MemberIndex, errno: i32, offset: u64, len: u64) {
        self.note_unreadable_within(usize::MAX, member, errno, offset, len);
    }

    fn note_unreadable_within(
        &mut self,
        waiting_max: usize,
        member: MemberIndex,
        errno: i32,
        offset: u64,
        len: u64,
    ) -> Prospect {
        let range = self.whole_blocks(offset, len);
        let others = self.remaining().without(MemberSet::only(member));
        let prospect = if others.is_empty() { Prospect::Wait } else { Prospect::Checked };
        let is_known = |noted: &Unreadable| {
            noted.member == member && noted.offset <= range.start && range.end <= noted.offset + noted.len
        };
        if self.scrub.unreadable.values().any(is_known) {
            return prospect;
        }
        let is_met = |hopeless: &&Hopeless| {
            errno != UNPROVEN
                && hopeless.members.contains(member)
                && hopeless.offset < range.end
                && range.start < hopeless.offset + hopeless.len
                && self.now.since_us(hopeless.checked_at) < HOPELESS_US
        };
        let met: Vec<&Hopeless> = self.scrub.hopeless.iter().filter(is_met).collect();
        if met.iter().any(|hopeless| !others.without(hopeless.members).is_empty()) {
            return Prospect::Incurable;
        }
        if self.scrub.unreadable.len() >= waiting_max || !met.is_empty() {
            return Prospect::Wait;
        }
        if !others.is_empty() && errno != UNPROVEN {
            self.actions.push(Action::Unreadable { member, offset: range.start, len: range.end - range.start, errno });
        }
        self.queue_check(member, range);
        prospect
    }

    /// Disks lose whole blocks, and a part of one cannot be written while the rest is unreadable.
    fn whole_blocks(&self, offset: u64, len: u64) -> Range<u64> {
        let block = u64::from(self.settings.scrub_block_bytes);
        offset / block * block..(offset + len).next_multiple_of(block).min(self.regions.size_bytes())
    }

    fn queue_check(&mut self, member: MemberIndex, range: Range<u64>) {
        // A read that begins within a block can be one block longer than a digest may be.
        let pieces = range.clone().step_by(self.piece_bytes() as usize);
        let number = self.scrub.next_unreadable;
        self.scrub.next_unreadable += 1;
        let noted =
            Unreadable { member, offset: range.start, len: range.end - range.start, parts: pieces.clone().count() };
        self.scrub.unreadable.insert(number, noted);
        for offset in pieces {
            let len = self.piece_bytes().min(range.end - offset);
            self.scrub.todo.push(Todo::new(offset, len, CheckReason::Unreadable(number)));
        }
    }

    /// Copies that could not read some of a range, which has not been checked since.
    pub(super) fn unreadable_on(&self, offset: u64, len: u64) -> MemberSet {
        let noted = self.scrub.unreadable.values();
        let noted = noted.filter(|noted| noted.offset < offset + len && offset < noted.offset + noted.len);
        noted.map(|noted| noted.member).collect()
    }

    /// Begins checks until as many are under way as the settings allow, or the next one has to wait.
    pub(super) fn pump_checks(&mut self) {
        self.resume_settling();
        self.resume_recalls();
        if self.scrub.pass.is_none() && self.scrub.todo.is_empty() {
            return;
        }
        if self.is_held() || !self.are_all_here() {
            // The guest must not wait for a range whose check cannot begin soon.
            self.unwant_check();
            return;
        }
        if self.awaits_correcting_view() {
            self.unwant_check();
        }
        while self.scrub.checks.len() < self.depth(self.settings.checks_max(), CHECKS_BESIDE_GUEST) {
            let Some(todo) = self.next_todo() else { break };
            if self.must_wait_alone(todo) || !self.begin_check(todo) {
                self.scrub.todo.push(todo);
                break;
            }
        }
        self.end_pass_if_done();
    }

    /// Whether every copy that the view lists as in sync can be compared now.
    pub(super) fn are_all_here(&self) -> bool {
        self.in_sync() == self.remaining() && self.in_sync().iter().all(|member| self.member(member).is_up())
    }

    /// Whether a range has to wait because its check, or one that is under way, must run alone.
    fn must_wait_alone(&self, todo: Todo) -> bool {
        // A disk may take long to answer a check that was given up. That matters only to neighbouring ranges.
        let touches = |other: &Todo| todo.offset <= other.offset + other.len && other.offset <= todo.offset + todo.len;
        let mut checks = self.scrub.checks.values().filter(|check| !check.is_void || touches(&check.todo));
        checks.any(|check| todo.is_alone || check.todo.is_alone)
    }

    fn next_todo(&mut self) -> Option<Todo> {
        // Other checks may be waiting for the reconciliation.
        if let Some(index) = self.scrub.todo.iter().rposition(|todo| todo.reason == CheckReason::Reconcile) {
            return Some(self.scrub.todo.remove(index));
        }
        if self.awaits_correcting_view() {
            // The pass waits for the store of views. Ranges that the guest could not read must not.
            let index = self.scrub.todo.iter().rposition(|todo| matches!(todo.reason, CheckReason::Unreadable(_)))?;
            return Some(self.scrub.todo.remove(index));
        }
        if let Some(todo) = self.scrub.todo.pop() {
            return Some(todo);
        }
        let offset = self.skip_to_data()?;
        let end = self.regions.size_bytes();
        let pass = self.scrub.pass.as_mut()?;
        let len = u64::from(self.settings.copy_chunk_bytes).min(end - offset);
        if !pass.rate.takes(self.now, len) {
            return None;
        }
        pass.next += len;
        pass.begun_bytes += len;
        let reason = CheckReason::Pass(pass.so_far.number);
        Some(Todo::new(offset, len, reason))
    }

    /// Moves the pass to the next piece in which some copy has data. Returns `None` at the end, and while a survey is awaited.
    fn skip_to_data(&mut self) -> Option<u64> {
        let members = self.in_sync();
        loop {
            let offset = self.scrub.pass.as_ref()?.next;
            if offset >= self.regions.size_bytes() {
                return None;
            }
            let Stretch::Empty { end } = self.stretch_at(Surveyor::Scrub, members, offset)? else {
                return Some(offset);
            };
            let len = end - offset;
            let layers: Vec<Layer> = self.view.layers().collect();
            for layer in layers {
                self.note_readable(LostRange { layer, offset, len });
            }
            let pass = self.scrub.pass.as_mut()?;
            pass.next = end;
            let reason = CheckReason::Pass(pass.so_far.number);
            self.note_compared(&Todo::new(offset, len, reason), members);
        }
    }

    fn unwant_check(&mut self) {
        if let Some((offset, len)) = self.scrub.wanted.take() {
            self.ranges.unwant(offset, len);
        }
    }

    /// Whether a pass is under way that has not checked everything yet.
    pub(super) fn has_ranges_to_scrub(&self) -> bool {
        let Some(pass) = &self.scrub.pass else { return false };
        self.scrub.position(pass) < self.regions.size_bytes()
    }

    /// Ends the pass once it has checked everything, and the edition that follows its repairs has begun.
    fn end_pass_if_done(&mut self) {
        if self.scrub.pass.is_none() || self.has_ranges_to_scrub() {
            return;
        }
        if self.view.history.evidence.is_correcting() {
            return self.consider_change();
        }
        if let Some(pass) = self.scrub.pass.take() {
            self.end_survey(Surveyor::Scrub);
            let end = self.regions.size_bytes();
            self.actions.push(Action::ScrubEnded(Box::new(ScrubPass { position: end, ..pass.so_far })));
        }
    }
}

/// How many ranges are checked at the same time beside a busy guest.
pub(super) const CHECKS_BESIDE_GUEST: usize = 4;
/// How many unreadable ranges are noted at the same time.
const UNREADABLE_MAX: usize = 32;
/// How long before a range that could not be repaired is checked again.
const HOPELESS_US: u64 = 60_000_000;
/// How many such ranges are remembered.
const HOPELESS_MAX: usize = 64;
/// The lowest rate of a pass is its planned rate divided by this, however much the guest's writes suffer.
const MIN_RATE_DIVISOR: u64 = 8;
