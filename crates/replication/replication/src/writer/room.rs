//! Writes that find no room on a copy.
//!
//! A copy that refuses a write for lack of room has lost nothing. So the writer waits for the answers of all copies in
//! sync, and then decides:
//!
//! - **Enough copies have stored the write**, as many as the failure mode asks for. The full copies leave the in-sync
//!   set.
//! - **Too few have.** No copy leaves, and the write fails with the error of the full disk. The guest's queue repeats
//!   it until there is room. Reads, discards, flushes and changes of the view go on meanwhile, so that the guest or an
//!   operator can make room.
//!
//! The copy in this process may be the only one with the acknowledged writes that no flush has covered: the other
//! copies answer a write before their disks have it, and these disks may be full, too. So before that copy leaves, the
//! others have to flush. The write waits for the flush, and is sent again.
//!
//! A refused write leaves its range **torn**: each copy may have stored another part of it. Usually the repeated write
//! makes the copies equal again.
//!
//! Invariant: a torn range keeps its intent, and is not read, scrubbed or put into a snapshot. If one of these cannot
//! wait, or nobody repeats the write, one copy stays in sync and the others are resynced from it.

use super::extents::Extents;
use super::{BelowMin, GuestOperation, JoinState, Loss, MemberSet, Time, Writer};
use crate::region::{RegionIndex, Regions};
use model::MemberIndex;

/// What the writer knows about full copies.
#[derive(Debug, Default)]
pub struct Room {
    /// The writes that a copy has refused, and about which the writer has yet to decide.
    undecided: Vec<Refused>,
    /// The keys of the writes that are sent again when the copy in this process may leave.
    repeated: Vec<usize>,
    /// The torn ranges of the guest's writes.
    torn: Extents,
    /// The torn ranges of a clone's fill. These are in the lowest layer, where a write of the guest replaces nothing.
    torn_fills: Extents,
    /// True while a read of the guest waits for a torn range.
    is_read_waiting: bool,
    last_shortage: Option<Shortage>,
}

/// A write that some copies in sync had no room for.
#[derive(Clone, Copy, Debug)]
struct Refused {
    /// The key of the guest's request.
    key: usize,
    full: MemberSet,
    errno: i32,
}

/// The moment at which a write failed because too few copies had room.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    at: Time,
    full: MemberSet,
}

impl Room {
    /// Whether the copies in sync may differ anywhere because of a refused write.
    pub fn has_torn_ranges(&self) -> bool {
        !self.torn.is_empty() || !self.torn_fills.is_empty()
    }

    /// Whether the copies in sync may differ between `start` and `end` because of a refused write.
    pub fn is_torn(&self, start: u64, end: u64) -> bool {
        self.torn.overlaps(start, end) || self.torn_fills.overlaps(start, end)
    }

    /// Whether a region has a [torn](Self::is_torn) range.
    pub fn is_region_torn(&self, regions: Regions, region: RegionIndex) -> bool {
        let (start, end) = regions.range(region);
        self.is_torn(start, end)
    }

    /// Whether the range of a write is torn, in the layer of that write.
    pub fn is_torn_by(&mut self, operation: GuestOperation) -> bool {
        let (offset, len) = operation.range();
        self.torn_by(operation).overlaps(offset, offset + len)
    }

    /// Whether a read of the guest has to wait because its range is torn. If so, the writer ends all tears at its next
    /// step.
    pub fn holds_read_up(&mut self, offset: u64, len: u64) -> bool {
        let is_torn = self.torn.overlaps(offset, offset + len);
        self.is_read_waiting |= is_torn;
        is_torn
    }

    /// Whether the copy in this process is about to leave because it is full.
    pub fn is_local_leaving(&self) -> bool {
        !self.repeated.is_empty()
    }

    /// Notes that every copy in sync has stored a write, so that its range is no longer torn.
    pub fn stored(&mut self, operation: GuestOperation) {
        if !self.has_torn_ranges() {
            return;
        }
        let (offset, len) = operation.range();
        self.torn_by(operation).remove(offset, offset + len);
    }

    /// Forgets a request of the guest that has ended, as its key may go to another request.
    pub fn request_ended(&mut self, key: usize) {
        self.undecided.retain(|refused| refused.key != key);
        self.repeated.retain(|&repeated| repeated != key);
    }

    fn tear(&mut self, operation: GuestOperation) {
        let (offset, len) = operation.range();
        self.torn_by(operation).add(offset, offset + len);
    }

    fn torn_by(&mut self, operation: GuestOperation) -> &mut Extents {
        match operation {
            GuestOperation::Fill { .. } => &mut self.torn_fills,
            _ => &mut self.torn,
        }
    }
}

impl Writer {
    /// Notes that a copy in sync has no room for a write of the guest.
    pub(super) fn note_no_room(&mut self, key: usize, member: MemberIndex, errno: i32) {
        match self.room.undecided.iter_mut().find(|refused| refused.key == key) {
            Some(refused) => refused.full.insert(member),
            None => self.room.undecided.push(Refused { key, full: MemberSet::only(member), errno }),
        }
    }

    /// Decides about each refused write that all copies have answered. This has to come before a view is announced.
    pub(super) fn decide_refused_writes(&mut self) {
        while let Some(index) = self.room.undecided.iter().position(|refused| self.has_all_answers(refused)) {
            let refused = self.room.undecided.remove(index);
            self.decide(refused);
        }
        let is_read_waiting = std::mem::take(&mut self.room.is_read_waiting);
        if !self.room.has_torn_ranges() {
            return;
        }
        if is_read_waiting || self.change.begins_layer() || self.is_given_up_by_guest() {
            self.keep_one_copy();
        }
    }

    fn has_all_answers(&self, refused: &Refused) -> bool {
        let awaited = self.guest.awaited_by(refused.key);
        awaited.without(refused.full).without(self.lost()).is_empty()
    }

    fn decide(&mut self, Refused { key, full, errno }: Refused) {
        let full = full.and(self.guest.awaited_by(key)).without(self.lost());
        if full.is_empty() {
            // The full copies leave for other reasons.
            return;
        }
        let stored_count = self.remaining().without(full).len();
        let is_enough = stored_count >= self.copies_needed();
        let is_local_full = self.local.is_some_and(|local| full.contains(local));
        let is_local_needed = is_local_full && !self.unflushed.is_complete();
        if is_enough && !is_local_needed {
            for member in full.iter() {
                self.mark_lost(member, Loss::Failed(errno));
            }
            return self.consider_change();
        }
        self.room.tear(self.guest.operation(key));
        // A write that has begun below a snapshot is not sent again above it.
        if is_enough && !self.change.begins_layer() {
            if !self.room.repeated.contains(&key) {
                self.room.repeated.push(key);
            }
            self.send_again_later(key);
        } else {
            self.room.last_shortage = Some(Shortage { at: self.now, full });
            self.fail_write(key, full, errno);
        }
    }

    /// How many copies must have stored a write for the full ones to leave.
    fn copies_needed(&self) -> usize {
        match self.settings.below_min {
            BelowMin::Suspend => self.view.in_sync_min().max(1),
            BelowMin::Error => 1,
        }
    }

    /// Whether a write has to wait until the other copies have flushed, so that the full copy in this process can
    /// leave.
    pub(super) fn waits_for_local_to_leave(&self, key: usize) -> bool {
        let is_local_in_sync = || self.local.is_some_and(|local| self.remaining().contains(local));
        self.room.repeated.contains(&key) && !self.unflushed.is_complete() && is_local_in_sync()
    }

    /// The copies on which the guest's writes wait for room. The set is empty if no write waits.
    pub(super) fn full_copies(&self) -> MemberSet {
        match self.room.last_shortage {
            Some(shortage) if self.room.has_torn_ranges() => shortage.full.and(self.remaining()),
            _ => MemberSet::EMPTY,
        }
    }

    /// Whether nobody repeats the refused writes any more, as when the machine was stopped.
    fn is_given_up_by_guest(&self) -> bool {
        let is_recent = |shortage: Shortage| self.now.since_us(shortage.at) < REPEATED_WITHIN_US;
        let is_repeated = self.room.is_local_leaving() || self.room.last_shortage.is_some_and(is_recent);
        !is_repeated && self.remaining().iter().any(|member| self.member(member).is_up())
    }

    /// Ends all tears by keeping a single copy in sync, from which the others are resynced. Members that are being
    /// resynced start over too, as they may have got a torn range from another copy.
    fn keep_one_copy(&mut self) {
        let remaining = self.remaining();
        let local = self.local.filter(|&local| remaining.contains(local));
        let connected = remaining.iter().find(|&member| self.member(member).is_up());
        let Some(kept) = local.or(connected).or(remaining.iter().next()) else { return };
        self.room.torn = Extents::default();
        self.room.torn_fills = Extents::default();
        self.unflushed.end_tears();
        for member in self.everyone().filter(|&member| member != kept) {
            if matches!(self.member(member).state(), JoinState::InSync | JoinState::Syncing(..)) {
                self.mark_lost(member, Loss::Torn);
            }
        }
        self.consider_change();
    }
}

/// Whether an error number says that a disk has no room: it is full, or a quota or a limit for files is reached.
pub fn is_no_room(errno: i32) -> bool {
    matches!(errno, ENOSPC | EDQUOT | EFBIG)
}

/// The time within which a refused write is repeated, if it still is wanted. A guest's queue repeats one every second,
/// and the fill of a clone every five.
const REPEATED_WITHIN_US: u64 = 10_000_000;

const EFBIG: i32 = 27;
const ENOSPC: i32 = 28;
const EDQUOT: i32 = 122;
