//! Making regions equal that a crash left different.
//!
//! When a writer ends, some copies may have writes that others lack. The next writer finds the regions in question by
//! their intents and **reconciles** them: it compares each on all copies in sync, and copies what differs from one of
//! them to the others. Any copy will do as the source, because the guest has not seen those bytes since. A request of
//! the guest waits only for the pieces that it touches, and moves them to the front.
//!
//! A copy without checksums may have rot, so a copy that a majority outvotes is the last choice. A piece without a
//! majority is halved, down to single blocks, as each copy may be wrong in another one. A block that the source
//! cannot read comes from another copy, and is written to the source, too. That holds for unproven blocks as well. A piece
//! that differs and has such blocks is first settled by a check (see `scrub::unproven`). So is any piece that differs after
//! all copies have restarted: one of them may have gone back in time, and the check saves the blocks in dispute.
//!
//! A piece is reconciled when every copy has it that the stored view calls in sync. That includes lost members until
//! they have left the view: the next writer may choose one of them as its source. The writes are durable at once,
//! because an earlier flush already covers what the guest finds there.
//!
//! Each piece holds its range like a write of the guest, so that it can neither overwrite anything newer nor be
//! overtaken. It covers its range in all layers (see `layers`). Where no copy has data, no piece is needed (see `survey`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use super::extents::Extents;
use super::{Action, ChannelId, LayersToCopy, Loss, MemberSet, Payload, Purpose, Stretch, Surveyor, TopLayer, Writer};
use crate::message::{Reply, Request, UNPROVEN};
use crate::region::{RegionIndex, Regions};
use model::{Layer, MemberIndex};

#[derive(Debug, Default)]
pub struct Reconcile {
    /// Regions in which the copies may differ.
    pending: BTreeSet<RegionIndex>,
    /// The bytes of those regions that are not reconciled yet.
    doubtful: Extents,
    /// The doubtful bytes that no piece covers.
    unbegun: Extents,
    /// The offsets of pieces that the guest waits for.
    urgent: VecDeque<u64>,
    source: Option<MemberIndex>,
    /// The copies that had noted the same checkpoint as the source when that was chosen.
    peers_of_source: MemberSet,
    pieces: BTreeMap<u64, ReconcilePiece>,
    /// True if no copy certainly has every acknowledged write, so that blocks in dispute are saved.
    pub saves_differences: bool,
    /// How often each unfinished piece was given to a check, by its offset.
    checked: BTreeMap<u64, u8>,
}

#[derive(Debug)]
struct ReconcilePiece {
    offset: u64,
    len: u64,
    state: PieceState,
    /// The range that is being compared and copied: the whole piece, unless that has had no majority.
    section: Range<u64>,
    /// The sections that follow, the next one last.
    later_sections: Vec<Range<u64>>,
    /// The layer that is being copied, and those that follow; none without snapshots.
    layer: Option<Layer>,
    to_copy: LayersToCopy,
    /// The parts of the piece that are left to copy in that layer, the present one last.
    parts: Vec<Range<u64>>,
    /// The copies that could not read the present part, which is one block.
    failed: MemberSet,
    /// Whether one of them has refused it as unproven.
    is_unproven: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PieceState {
    Reading,
    /// The members that have yet to write it.
    Writing(MemberSet),
}

impl Reconcile {
    pub fn begin(&mut self, regions: Regions, pending: BTreeSet<RegionIndex>) {
        for &region in &pending {
            let (start, end) = regions.range(region);
            self.doubtful.add(start, end);
            self.unbegun.add(start, end);
        }
        self.pending = pending;
    }

    /// Drops all work. No piece may be under way.
    pub fn clear(&mut self) {
        *self = Reconcile { source: self.source, peers_of_source: self.peers_of_source, ..Reconcile::default() };
    }

    pub fn source(&self) -> Option<MemberIndex> {
        self.source
    }

    pub fn is_pending(&self, region: RegionIndex) -> bool {
        self.pending.contains(&region)
    }

    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub fn has_piece(&self, number: u64) -> bool {
        self.pieces.contains_key(&number)
    }

    /// The offset of the next piece that the guest waits for.
    fn next_urgent(&mut self) -> Option<u64> {
        while let Some(&offset) = self.urgent.front() {
            if self.unbegun.contains(offset) {
                return Some(offset);
            }
            self.urgent.pop_front();
        }
        None
    }
}

impl Writer {
    /// How many regions may still differ since the last writer ended.
    pub fn unreconciled_regions(&self) -> usize {
        self.reconcile.pending_count()
    }

    /// Chooses the copy that all regions are copied from. A copy without the last checkpoint is the last choice,
    /// because it may have been reverted to just before that checkpoint. The same goes for the last flush.
    pub(super) fn choose_reconcile_source(&mut self) {
        let candidates = self.in_sync().without(self.lost());
        let do_all_note_flushes = candidates.iter().all(|member| self.member(member).last_flush.is_some());
        self.reconcile.source = candidates.iter().max_by_key(|&member| {
            let last_flush = if do_all_note_flushes { self.member(member).last_flush } else { None };
            (self.member(member).checkpoint, last_flush, Some(member) == self.local, std::cmp::Reverse(member))
        });
        let newest = self.reconcile.source.map(|source| self.member(source).checkpoint);
        let peers = candidates.iter().filter(|&member| Some(self.member(member).checkpoint) == newest);
        self.reconcile.peers_of_source = peers.collect();
    }

    /// The copy to read the present part of a piece from. `None` if all have failed to.
    fn source_of(&self, piece: &ReconcilePiece) -> Option<MemberIndex> {
        let Reconcile { source, peers_of_source, .. } = self.reconcile;
        let candidates = self.in_sync().without(self.lost()).without(piece.failed);
        candidates.iter().max_by_key(|&member| {
            (peers_of_source.contains(member), !piece.to_copy.doubted.contains(member), Some(member) == source)
        })
    }

    pub(super) fn reconcile_source_lost(&mut self, member: MemberIndex) {
        if self.reconcile.source == Some(member) {
            self.choose_reconcile_source();
        }
    }

    /// Whether a request for a range has to wait for pieces to be reconciled. These then come first.
    pub(super) fn waits_for_reconcile(&mut self, offset: u64, len: u64) -> bool {
        let piece_bytes = self.reconcile_piece_bytes();
        let Reconcile { doubtful, unbegun, urgent, .. } = &mut self.reconcile;
        if len == 0 || !doubtful.overlaps(offset, offset + len) {
            return false;
        }
        let mut from = offset / piece_bytes * piece_bytes;
        while let Some(start) = unbegun.first_within(from, offset + len)
            && urgent.len() < URGENT_MAX
        {
            if !urgent.contains(&start) {
                urgent.push_back(start);
            }
            from = start + piece_bytes;
        }
        true
    }

    /// The size of the pieces. Each begins at a multiple of it, and lies within one region.
    fn reconcile_piece_bytes(&self) -> u64 {
        self.regions.region_bytes().min(self.settings.copy_chunk_bytes.into())
    }

    /// Begins pieces until as many are in flight as the settings allow.
    pub(super) fn pump_reconcile(&mut self) {
        if self.reconcile.pending.is_empty() || self.is_held() || self.reconcile.source.is_none() {
            return;
        }
        while self.reconcile.pieces.len() < self.settings.copies_in_flight_max && self.can_reconcile() {
            let Some(offset) = self.reconcile.next_urgent().or_else(|| self.reconcile_holes()) else { return };
            if !self.reconcile_piece(offset) {
                return;
            }
        }
    }

    /// Reconciles the ranges before the next piece with data, and returns the offset of that piece. Returns `None` at the
    /// end, and while a survey is awaited.
    fn reconcile_holes(&mut self) -> Option<u64> {
        loop {
            let (offset, len) = self.reconcile.unbegun.first(u64::MAX)?;
            let Stretch::Empty { end } = self.stretch_at(Surveyor::Reconcile, self.in_sync(), offset)? else {
                return Some(offset);
            };
            let end = end.min(offset + len);
            self.reconcile.unbegun.remove(offset, end);
            self.ranges.unwant_within(offset..end);
            self.note_reconciled(offset..end);
        }
    }

    /// Whether every copy that the stored view lists as in sync can be written.
    fn can_reconcile(&self) -> bool {
        self.in_sync().and(self.lost()).is_empty()
    }

    /// Begins to compare a piece; returns false if it has to wait for its range.
    fn reconcile_piece(&mut self, offset: u64) -> bool {
        let len = self.reconcile_piece_bytes().min(self.regions.size_bytes() - offset);
        if self.is_checked_before_reconcile(offset, len) {
            return false;
        }
        if self.ranges.is_held(offset, len) {
            self.ranges.want(offset, len);
            return false;
        }
        self.reconcile.unbegun.remove(offset, offset + len);
        self.ranges.unwant(offset, len);
        self.ranges.hold(offset, len);
        let number = self.next_piece_number();
        let to_copy = LayersToCopy::default();
        let piece = ReconcilePiece {
            offset,
            len,
            state: PieceState::Reading,
            section: offset..offset + len,
            later_sections: Vec::new(),
            layer: None,
            to_copy,
            parts: Vec::new(),
            failed: MemberSet::EMPTY,
            is_unproven: false,
        };
        self.reconcile.pieces.insert(number, piece);
        self.compare_layers(number, self.in_sync(), TopLayer::MayDiffer, offset, len);
        true
    }

    /// Continues with a piece whose layers have been compared. `differing` is `None` if the comparison was cut short.
    pub(super) fn reconcile_compared(&mut self, number: u64, differing: Option<LayersToCopy>) {
        let (Some(piece), Some(to_copy)) = (self.reconcile.pieces.get_mut(&number), differing) else {
            return self.end_reconcile_piece(number, false);
        };
        let needs_check = !to_copy.is_empty() && (to_copy.has_unproven || self.reconcile.saves_differences);
        if needs_check && !self.reconcile.checked.contains_key(&piece.offset) {
            return self.check_reconcile_piece(number);
        }
        let block_bytes = u64::from(self.settings.scrub_block_bytes);
        let Range { start, end } = piece.section;
        if to_copy.lacks_majority && end - start > block_bytes && self.view.upkeep.sums != Some(true) {
            piece.later_sections.extend(halves(start..end, block_bytes));
            return self.compare_next_section(number);
        }
        piece.to_copy = to_copy;
        self.reconcile_next_part(number);
    }

    fn compare_next_section(&mut self, number: u64) {
        if !self.can_reconcile() {
            return self.end_reconcile_piece(number, false);
        }
        let Some(piece) = self.reconcile.pieces.get_mut(&number) else { return };
        let Some(Range { start, end }) = piece.later_sections.pop() else { return };
        piece.section = start..end;
        piece.state = PieceState::Reading;
        self.compare_layers(number, self.in_sync(), TopLayer::MayDiffer, start, end - start);
    }

    /// Gives a piece to a check, after which it begins anew.
    fn check_reconcile_piece(&mut self, number: u64) {
        let Some(&ReconcilePiece { offset, len, .. }) = self.reconcile.pieces.get(&number) else { return };
        *self.reconcile.checked.entry(offset).or_default() += 1;
        self.check_before_reconcile(offset..offset + len);
        self.end_reconcile_piece(number, false);
    }

    /// Begins to copy the next part or layer of a piece, or ends the piece. Each part gets a piece number and a buffer of
    /// its own, and inherits the held range.
    fn reconcile_next_part(&mut self, number: u64) {
        let Some(mut piece) = self.reconcile.pieces.remove(&number) else { return };
        if self.source_of(&piece).is_none() {
            // No comparison shows the unproven blocks of a fill, or those of a power cut since the last check.
            let checks = self.reconcile.checked.get(&piece.offset).copied().unwrap_or(0);
            if std::mem::take(&mut piece.is_unproven) && checks < CHECKS_OF_PIECE_MAX {
                self.reconcile.pieces.insert(number, piece);
                return self.check_reconcile_piece(number);
            }
            // No copy can read the block, so none has anything that the others lack.
            piece.parts.pop();
            piece.failed = MemberSet::EMPTY;
        }
        let is_section_done = piece.parts.is_empty() && piece.to_copy.is_empty();
        let is_done = is_section_done && piece.later_sections.is_empty();
        if is_section_done && !is_done && self.may_go_on(&piece.to_copy) {
            self.reconcile.pieces.insert(number, piece);
            return self.compare_next_section(number);
        }
        if piece.parts.is_empty()
            && let Some(layer) = self.next_layer(&mut piece.to_copy)
        {
            piece.layer = self.name_of(layer);
            piece.parts.push(piece.section.clone());
        }
        let source = self.source_of(&piece).filter(|_| self.can_reconcile() && self.may_go_on(&piece.to_copy));
        let (Some(part), Some(source)) = (piece.parts.last(), source) else {
            self.reconcile.pieces.insert(number, piece);
            return self.end_reconcile_piece(number, is_done);
        };
        let request = Request::Read { offset: part.start, len: (part.end - part.start) as u32, layer: piece.layer };
        self.actions.push(Action::CopyEnded { copy: number });
        let number = self.next_piece_number();
        self.reconcile.pieces.insert(number, ReconcilePiece { state: PieceState::Reading, ..piece });
        self.issue(source, ChannelId::CONTROL, Purpose::ReconcileRead(number), request, Payload::Copy(number));
    }

    pub(super) fn reconcile_read(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        let is_zeros = match reply {
            Reply::Data | Reply::Cleared => false,
            Reply::Zeros => true,
            Reply::Failed(errno) => return self.reconcile_unreadable(number, member, errno),
            _ => {
                self.reconcile_lost(number, member);
                return self.protocol_error(member);
            }
        };
        let targets = self.in_sync().without(self.lost()).without(MemberSet::only(member));
        let Some(piece) = self.reconcile.pieces.get_mut(&number) else { return };
        let Some(part) = piece.parts.pop() else { return };
        let offset = part.start;
        let len = part.end - part.start;
        let layer = piece.layer;
        piece.failed = MemberSet::EMPTY;
        piece.is_unproven = false;
        piece.state = PieceState::Writing(targets);
        let request = if is_zeros {
            Request::Zero { offset, len, durable: true, layer }
        } else {
            Request::Write { offset, len: len as u32, durable: true, sparse: true, layer }
        };
        for member in targets.iter() {
            let payload = Payload::Copy(number);
            self.issue(member, ChannelId::CONTROL, Purpose::ReconcileWrite(number), request.clone(), payload);
        }
        self.end_piece_if_written(number);
    }

    /// Splits a part that its source cannot read, down to single blocks. For those, the other copies are tried.
    fn reconcile_unreadable(&mut self, number: u64, member: MemberIndex, errno: i32) {
        if self.in_sync().without(self.lost()) == MemberSet::only(member) {
            // There is no other copy that this one could differ from.
            return self.end_reconcile_piece(number, true);
        }
        let block_bytes = u64::from(self.settings.scrub_block_bytes);
        let Some(piece) = self.reconcile.pieces.get_mut(&number) else { return };
        match piece.parts.pop_if(|part| part.end - part.start > block_bytes) {
            Some(part) => piece.parts.extend(halves(part, block_bytes)),
            None => {
                piece.failed.insert(member);
                piece.is_unproven |= errno == UNPROVEN;
            }
        }
        self.reconcile_next_part(number);
    }

    /// Gives up a copy that cannot be read, unless it is the last one.
    pub(super) fn lose_if_others(&mut self, member: MemberIndex, loss: Loss) {
        if !self.remaining().without(MemberSet::only(member)).is_empty() {
            self.lose(member, loss);
        }
    }

    pub(super) fn reconcile_written(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        // A copy that has failed must count as lost before the piece ends, or the piece would pass for reconciled.
        self.expect_done(member, reply);
        self.reconcile_lost(number, member);
    }

    /// Notes that a member has nothing more to do for a piece: it has written the piece, or is gone. A copy that is
    /// gone gets the region when it is resynced.
    pub(super) fn reconcile_lost(&mut self, number: u64, member: MemberIndex) {
        let Some(piece) = self.reconcile.pieces.get_mut(&number) else { return };
        match &mut piece.state {
            PieceState::Reading => self.end_reconcile_piece(number, false),
            PieceState::Writing(pending) => {
                pending.remove(member);
                self.end_piece_if_written(number);
            }
        }
    }

    fn end_piece_if_written(&mut self, number: u64) {
        let piece = self.reconcile.pieces.get(&number);
        if piece.is_some_and(|piece| piece.state == PieceState::Writing(MemberSet::EMPTY)) {
            self.reconcile_next_part(number);
        }
    }

    fn end_reconcile_piece(&mut self, number: u64, is_done: bool) {
        let Some(piece) = self.reconcile.pieces.remove(&number) else { return };
        self.actions.push(Action::CopyEnded { copy: number });
        self.ranges.release(piece.offset);
        let end = piece.offset + piece.len;
        if !is_done || !self.can_reconcile() {
            return self.reconcile.unbegun.add(piece.offset, end);
        }
        self.reconcile.checked.remove(&piece.offset);
        self.note_reconciled(piece.offset..end);
    }

    fn note_reconciled(&mut self, range: Range<u64>) {
        self.reconcile.doubtful.remove(range.start, range.end);
        for region in self.regions.touched(range.start, range.end - range.start) {
            let (start, end) = self.regions.range(region);
            if !self.reconcile.doubtful.overlaps(start, end) {
                self.reconcile.pending.remove(&region);
            }
        }
        if self.reconcile.pending.is_empty() {
            self.end_survey(Surveyor::Reconcile);
        }
    }
}

/// The halves of a range of several blocks, the first one last.
fn halves(range: Range<u64>, block_bytes: u64) -> [Range<u64>; 2] {
    let middle = range.start + ((range.end - range.start) / 2).next_multiple_of(block_bytes);
    [middle..range.end, range.start..middle]
}

/// How often a piece is checked before its unproven blocks count as unreadable.
const CHECKS_OF_PIECE_MAX: u8 = 4;
/// How many pieces that the guest waits for are remembered; all others are compared in order.
const URGENT_MAX: usize = 64;
