//! Making regions equal that a crash left different.
//!
//! When a writer ends, some copies may have writes that others lack. The next writer finds the regions in question by
//! their intents and **reconciles** them: it copies each from one copy in sync to the others. Any copy will do as the
//! source, because the guest has not seen the region since. A request of the guest for such a region waits, and moves
//! it to the front.
//!
//! A region is reconciled when every copy has it that the stored view calls in sync. That includes lost members until
//! they have left the view: the next writer may choose one of them as its source. The writes are durable at once,
//! because an earlier flush already covers what the guest finds there.
//!
//! A region is copied in pieces. Each piece holds its range like a write of the guest while it is read and written, so
//! that it can neither overwrite anything newer nor be overtaken. It covers its range in all layers (see `layers`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use slab::Slab;

use super::{Action, ChannelId, LayersToCopy, Loss, MemberSet, Payload, Purpose, Writer};
use crate::message::{Reply, Request};
use crate::region::RegionIndex;
use model::{Layer, MemberIndex};

#[derive(Debug, Default)]
pub struct Reconcile {
    /// Regions in which the copies may differ.
    pending: BTreeSet<RegionIndex>,
    /// Regions that the guest waits for.
    urgent: VecDeque<RegionIndex>,
    source: Option<MemberIndex>,
    jobs: Slab<Job>,
    pieces: BTreeMap<u64, ReconcilePiece>,
}

/// A region that is being copied.
#[derive(Debug)]
struct Job {
    region: RegionIndex,
    /// The first byte that no piece has covered yet.
    next: u64,
    end: u64,
    /// Pieces that failed and have to be copied again.
    again: Vec<(u64, u64)>,
    in_flight: usize,
}

#[derive(Debug)]
struct ReconcilePiece {
    job: usize,
    offset: u64,
    len: u64,
    state: PieceState,
    /// The layer that is being copied, and those that follow; none without snapshots.
    layer: Option<Layer>,
    to_copy: LayersToCopy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PieceState {
    Reading,
    /// The members that have yet to write it.
    Writing(MemberSet),
}

impl Reconcile {
    pub fn begin(&mut self, regions: BTreeSet<RegionIndex>) {
        self.pending = regions;
    }

    pub fn clear(&mut self) {
        self.pending.clear();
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

    /// The next region to copy; those that the guest waits for come first.
    fn next_region(&mut self) -> Option<RegionIndex> {
        let Self { pending, urgent, jobs, .. } = self;
        let has_job = |region| jobs.iter().any(|(_, job)| job.region == region);
        while let Some(region) = urgent.pop_front() {
            if pending.contains(&region) && !has_job(region) {
                return Some(region);
            }
        }
        pending.iter().copied().find(|&region| !has_job(region))
    }
}

impl Writer {
    /// How many regions may still differ since the last writer ended.
    pub fn unreconciled_regions(&self) -> usize {
        self.reconcile.pending_count()
    }

    /// Chooses the copy that all regions are copied from. A copy without the last checkpoint is the last choice,
    /// because it may have been reverted to just before that checkpoint.
    pub(super) fn choose_reconcile_source(&mut self) {
        let candidates = self.in_sync().without(self.lost());
        self.reconcile.source = candidates.iter().max_by_key(|&member| {
            (self.member(member).checkpoint, Some(member) == self.local, std::cmp::Reverse(member))
        });
    }

    pub(super) fn reconcile_source_lost(&mut self, member: MemberIndex) {
        if self.reconcile.source == Some(member) {
            self.choose_reconcile_source();
        }
    }

    /// Whether a request for a range has to wait for a region to be reconciled. That region then comes first.
    pub(super) fn waits_for_reconcile(&mut self, offset: u64, len: u64) -> bool {
        let Reconcile { pending, urgent, .. } = &mut self.reconcile;
        if pending.is_empty() {
            return false;
        }
        let mut waits = false;
        for region in self.regions.touched(offset, len) {
            if pending.contains(&region) {
                waits = true;
                if urgent.len() < URGENT_MAX && !urgent.contains(&region) {
                    urgent.push_back(region);
                }
            }
        }
        waits
    }

    /// Begins to copy pieces until as many are in flight as the settings allow.
    pub(super) fn pump_reconcile(&mut self) {
        if self.is_held() {
            return;
        }
        while self.reconcile.pieces.len() < self.settings.copies_in_flight_max {
            let Some(job) = self.reconcile_job() else { return };
            if !self.reconcile_piece(job) {
                return;
            }
        }
    }

    fn reconcile_job(&mut self) -> Option<usize> {
        if !self.can_reconcile() {
            return None;
        }
        let has_work = |job: &Job| !job.again.is_empty() || job.next < job.end;
        let job = self.reconcile.jobs.iter().find(|(_, job)| has_work(job)).map(|(key, _)| key);
        job.or_else(|| {
            let region = self.reconcile.next_region()?;
            let (next, end) = self.regions.range(region);
            Some(self.reconcile.jobs.insert(Job { region, next, end, again: Vec::new(), in_flight: 0 }))
        })
    }

    /// Whether every copy that the stored view lists as in sync can be written.
    fn can_reconcile(&self) -> bool {
        self.in_sync().and(self.lost()).is_empty()
    }

    /// Begins to copy a piece; returns false if it has to wait for a write of the guest, or for a source.
    fn reconcile_piece(&mut self, key: usize) -> bool {
        let len_max = u64::from(self.settings.copy_chunk_bytes);
        let job = &mut self.reconcile.jobs[key];
        let (offset, len) = match job.again.last() {
            Some(&piece) => piece,
            None => (job.next, len_max.min(job.end - job.next)),
        };
        if self.ranges.is_held(offset, len) {
            self.ranges.want(offset, len);
            return false;
        }
        let Some(source) = self.reconcile.source else { return false };
        if job.again.pop().is_none() {
            job.next += len;
        }
        job.in_flight += 1;
        self.ranges.unwant(offset, len);
        self.ranges.hold(offset, len);
        let number = self.next_piece_number();
        let to_copy = LayersToCopy::default();
        let piece = ReconcilePiece { job: key, offset, len, state: PieceState::Reading, layer: None, to_copy };
        if !self.view.has_layers() {
            self.read_reconcile_piece(number, piece, source);
        } else {
            self.reconcile.pieces.insert(number, piece);
            self.compare_layers(number, self.in_sync(), offset, len);
        }
        true
    }

    fn read_reconcile_piece(&mut self, number: u64, piece: ReconcilePiece, source: MemberIndex) {
        let request = Request::Read { offset: piece.offset, len: piece.len as u32, layer: piece.layer };
        self.reconcile.pieces.insert(number, piece);
        self.issue(source, ChannelId::CONTROL, Purpose::ReconcileRead(number), request, Payload::Copy(number));
    }

    /// Continues with a piece whose layers have been compared. `differing` is `None` if the comparison was cut short.
    pub(super) fn reconcile_compared(&mut self, number: u64, differing: Option<LayersToCopy>) {
        let (Some(piece), Some(to_copy)) = (self.reconcile.pieces.get_mut(&number), differing) else {
            return self.end_reconcile_piece(number, false);
        };
        piece.to_copy = to_copy;
        self.reconcile_next_layer(number);
    }

    /// Begins to copy the next layer of a piece, or ends the piece. Each layer gets a piece number and a buffer of its
    /// own, and inherits the held range.
    fn reconcile_next_layer(&mut self, number: u64) {
        let Some(mut piece) = self.reconcile.pieces.remove(&number) else { return };
        let is_done = piece.to_copy.is_empty();
        let source = if self.can_reconcile() { self.reconcile.source } else { None };
        let (Some(layer), Some(source)) = (self.next_layer(&mut piece.to_copy), source) else {
            self.reconcile.pieces.insert(number, piece);
            return self.end_reconcile_piece(number, is_done);
        };
        self.actions.push(Action::CopyEnded { copy: number });
        let number = self.next_piece_number();
        let piece = ReconcilePiece { state: PieceState::Reading, layer: Some(layer), ..piece };
        self.read_reconcile_piece(number, piece, source);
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
        let offset = piece.offset;
        let len = piece.len;
        let layer = piece.layer;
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

    fn reconcile_unreadable(&mut self, number: u64, member: MemberIndex, errno: i32) {
        if self.in_sync().without(self.lost()) == MemberSet::only(member) {
            // There is no other copy that this one could differ from.
            return self.end_reconcile_piece(number, true);
        }
        self.reconcile_lost(number, member);
        self.lose_if_others(member, Loss::Failed(errno));
    }

    /// Gives up a copy that cannot be read, unless it is the last one.
    pub(super) fn lose_if_others(&mut self, member: MemberIndex, loss: Loss) {
        if !self.remaining().without(MemberSet::only(member)).is_empty() {
            self.lose(member, loss);
        }
    }

    pub(super) fn reconcile_written(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        self.reconcile_lost(number, member);
        self.expect_done(member, reply);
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
            self.reconcile_next_layer(number);
        }
    }

    fn end_reconcile_piece(&mut self, number: u64, is_done: bool) {
        let Some(piece) = self.reconcile.pieces.remove(&number) else { return };
        self.actions.push(Action::CopyEnded { copy: number });
        self.ranges.release(piece.offset);
        let job = &mut self.reconcile.jobs[piece.job];
        job.in_flight -= 1;
        if !is_done {
            job.again.push((piece.offset, piece.len));
        }
        if job.in_flight > 0 || job.next < job.end || !job.again.is_empty() {
            return;
        }
        let job = self.reconcile.jobs.remove(piece.job);
        if self.can_reconcile() {
            self.reconcile.pending.remove(&job.region);
        }
    }
}

/// How many regions that the guest waits for are remembered; all others are copied in order.
const URGENT_MAX: usize = 64;
