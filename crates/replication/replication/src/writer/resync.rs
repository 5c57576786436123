//! Sending a member what it lacks, so that its copy can be in sync.
//!
//! **Resyncing.** The guest does not wait for the member: its writes go to the copies in sync alone. Where the member
//! had the bytes already, the writer notes them as **missed**, and reads them again later from a copy in sync. So a
//! resync has rounds: first all regions that the member lacked, then what it missed in the meantime, and so on.
//!
//! **Intents.** A region with an intent on the member may hardly have been written. So its pieces are compared first,
//! and sent only if they differ. It is left out if the writer knows that it was not written (see `idle_intents`).
//!
//! **Holes.** Nothing is read where neither the member nor its source has data (see `holes`).
//!
//! **Catching up.** When little is left, or when a round has left hardly less than the one before, the member catches
//! up. From then on the guest's writes go to it too, and wait for it as for a copy in sync. It gets the rest, flushes,
//! and joins. A member that cannot take the data fast enough never comes so far, and never slows the guest down.
//!
//! **Ranges.** During the resync pieces hold no ranges: the guest may write where a piece is being read, as the write
//! is noted as missed. When the member catches up, each piece holds its range like a write, so that it can neither
//! overwrite anything newer nor be overtaken.
//!
//! **Interruptions.** Now and then the member flushes, and clears the intents of the regions that it has completely and
//! that nothing has written since the resync began. A resync that is interrupted does not send these again.
//!
//! **Changes of the view** do not wait for the member. It accepts the new view when it has answered its earlier
//! requests, and is sent nothing more until then.
//!
//! **Snapshots.** A piece covers its range in all layers (see `layers`). What the member has finished stays so when it
//! follows a snapshot that is taken or deleted: equal layers are merged alike, and a new one has only writes that it
//! misses or gets.

mod holes;

use std::collections::{BTreeMap, BTreeSet};

use super::extents::Extents;
use super::intents::{Intents, chunks_or_one};
use super::overwrites::Overwrites;
use super::scrub::Prospect;
use super::{
    Action, ChannelId, JoinState, LayersToCopy, Loss, MemberEntry, MemberSet, Payload, Purpose, RateLimit, ResyncRate,
    Stage, Stretch, Surveyor, Time, TopLayer, Writer,
};
use crate::message::{Reply, Request, SETTLED_MAX, UNPROVEN};
use crate::region::{RegionIndex, Regions, Row, Stamp};
use model::{Layer, MemberIndex, ViewNumber};

/// The pieces on their way to members, and how fast they may go.
#[derive(Debug)]
pub struct Resync {
    pieces: BTreeMap<u64, Piece>,
    rate: RateLimit,
}

#[derive(Debug)]
struct Piece {
    /// The member that gets the piece; `None` if that was lost while the piece was being read.
    target: Option<MemberIndex>,
    offset: u64,
    len: u64,
    /// Whether the piece holds its range.
    holds: bool,
    begun: Time,
    /// The layer that is being copied, and those that follow; none without snapshots.
    layer: Option<Layer>,
    to_copy: LayersToCopy,
    /// True if the piece has no data, and only clears its range in those layers.
    hides: bool,
}

/// What a member has yet to be sent.
#[derive(Debug)]
pub struct Backlog {
    /// Regions of which nothing was sent yet.
    stale: BTreeSet<RegionIndex>,
    /// The stale regions that have an intent on the member, and may be equal for the most part.
    suspect: BTreeSet<RegionIndex>,
    /// What this round has yet to send, of the regions that it has begun.
    sending: Extents,
    /// What the guest has written where the member had the bytes already, for the next round.
    missed: Extents,
    /// How much there was to send when this round began.
    round_bytes: u64,
    /// The size of the pieces with data that all rounds have begun.
    begun_bytes: u64,
    /// When a piece turned out to be unreadable on every copy. Cleared when the piece is tried again.
    unreadable_since: Option<Time>,
    /// Regions whose intents on this copy only this writer can clear.
    open: BTreeSet<RegionIndex>,
    /// The view in which the resync began: regions written since have a later stamp.
    began_in: ViewNumber,
    /// When the member last flushed what it was sent, or when the resync began.
    flushed: Time,
    /// How many pieces may be on their way to the member.
    pieces_max: usize,
    pub(super) overwrites: Box<Overwrites>,
}

impl Backlog {
    fn new(stale: BTreeSet<RegionIndex>, now: Time) -> Self {
        Self {
            stale,
            suspect: BTreeSet::new(),
            sending: Extents::default(),
            missed: Extents::default(),
            round_bytes: u64::MAX,
            begun_bytes: 0,
            unreadable_since: None,
            open: BTreeSet::new(),
            began_in: ViewNumber::NONE,
            flushed: now,
            pieces_max: 1,
            overwrites: Box::default(),
        }
    }

    /// Takes the regions whose intents remain when the copy is in sync.
    pub fn take_open(&mut self) -> BTreeSet<RegionIndex> {
        std::mem::take(&mut self.open)
    }

    fn bytes(&self, regions: &Regions) -> u64 {
        // Only the last region of a volume may be short.
        let (start, end) = self.stale.last().map_or((0, 0), |&last| regions.range(last));
        let stale_bytes = self.stale.len().saturating_sub(1) as u64 * regions.region_bytes() + end - start;
        stale_bytes + self.sending.bytes() + self.missed.bytes()
    }

    /// Notes a write of the guest that the member does not get.
    fn miss(&mut self, stage: Stage, regions: Regions, offset: u64, len: u64) {
        for region in regions.touched(offset, len) {
            let (start, end) = regions.range(region);
            if stage == Stage::Prepared {
                self.stale.insert(region);
            } else if self.stale.contains(&region) {
                // The member will get all of the region.
            } else if self.missed.count() < MISSED_MAX {
                // Small writes that lie close together become one piece.
                let first = offset / MISSED_UNIT_BYTES * MISSED_UNIT_BYTES;
                self.missed.add(start.max(first), end.min((offset + len).next_multiple_of(MISSED_UNIT_BYTES)));
            } else {
                self.missed.add(start, end);
            }
        }
    }

    /// Takes the regions that the member has completely, and that nothing has written since the resync began.
    fn take_quiet(&mut self, intents: &Intents, regions: Regions) -> Vec<(RegionIndex, Stamp)> {
        let quiet = self.open.iter().map(|&region| (region, intents.row(region).written));
        let quiet = quiet.filter(|&(region, written)| {
            let (start, end) = regions.range(region);
            let is_lacking = self.sending.overlaps(start, end) || self.missed.overlaps(start, end);
            !is_lacking && !self.stale.contains(&region) && written < self.began_in.into()
        });
        let quiet: Vec<_> = quiet.collect();
        for (region, _) in &quiet {
            self.open.remove(region);
        }
        quiet
    }
}

impl Resync {
    /// Whether a piece that touches this range is under way.
    pub fn has_piece_in(&self, offset: u64, len: u64) -> bool {
        self.pieces.values().any(|piece| piece.offset < offset + len && offset < piece.offset + piece.len)
    }

    pub fn new(rate: ResyncRate, now: Time) -> Self {
        Self { pieces: BTreeMap::new(), rate: RateLimit::new(rate, now) }
    }

    /// Notes the end of a guest's write that was submitted at `submitted`.
    pub fn guest_wrote(&mut self, now: Time, submitted: Time) {
        self.rate.wrote(now, submitted);
    }

    fn pieces_for(&self, member: MemberIndex) -> usize {
        self.pieces.values().filter(|piece| piece.target == Some(member)).count()
    }
}

impl MemberEntry {
    /// Starts the resync of a prepared member, now that the new view is in force.
    pub fn begin_resync(&mut self, view: ViewNumber, now: Time) {
        self.enter_stage(Stage::Resyncing);
        if let Some((_, backlog)) = self.syncing() {
            backlog.began_in = view;
            backlog.flushed = now;
        }
    }
}

impl Writer {
    /// How many bytes a member still has to be sent, at most.
    pub fn bytes_to_send(&self, member: MemberIndex) -> u64 {
        let JoinState::Syncing(_, backlog) = self.member(member).state() else { return 0 };
        backlog.bytes(&self.regions)
    }

    /// How much data the resync of a member has begun to compare or send. Holes do not count.
    pub fn resynced_data_bytes(&self, member: MemberIndex) -> u64 {
        let JoinState::Syncing(_, backlog) = self.member(member).state() else { return 0 };
        backlog.begun_bytes
    }

    /// Members that the guest's writes and changes of the view wait for: those that may be in sync, and those that
    /// catch up.
    pub(super) fn awaited(&self) -> MemberSet {
        self.owed().or(self.everyone().filter(|&member| self.member(member).receives()).collect())
    }

    /// Decides whether a write of the guest goes to a member that is not in sync. If not, the write is noted as missed.
    pub(super) fn takes_write(&mut self, member: MemberIndex, offset: u64, len: u64) -> bool {
        let regions = self.regions;
        let Some((stage, backlog)) = self.member_mut(member).syncing() else { return false };
        if stage >= Stage::CatchingUp {
            backlog.open.extend(regions.touched(offset, len));
            return true;
        }
        backlog.miss(stage, regions, offset, len);
        false
    }

    /// Finds out what a member lacks, from its region table. A new view has to follow before the resync.
    pub(super) fn prepare_resync(&mut self, member: MemberIndex, rows: &[Row]) {
        let mut backlog = Backlog::new(self.intents.stale_on(rows), self.now);
        for (index, _) in (0u32..).zip(rows).filter(|(_, row)| row.intent) {
            let region = RegionIndex(index);
            if self.is_idle_intent(member, region) {
                backlog.stale.remove(&region);
                backlog.open.insert(region);
            } else {
                backlog.suspect.insert(region);
            }
        }
        if self.is_reverted(member) {
            backlog.open.clear();
            let written = (0u32..).zip(rows).filter(|(_, row)| **row != Row::default());
            backlog.stale.extend(written.map(|(index, _)| RegionIndex(index)));
            backlog.suspect.clone_from(&backlog.stale);
        }
        backlog.overwrites.disputed = self.disputed_regions(member, rows);
        // The member may have what the copies in sync have lost.
        self.scrub.forget_hopeless();
        if self.intents.is_clear() {
            self.resync.rate.skip_slow_start();
        }
        self.member_mut(member).enter(JoinState::Syncing(Stage::Prepared, backlog));
        self.take_back_checkpoint(member);
        self.consider_change();
    }

    /// Whether a member that catches up has everything.
    pub(super) fn is_resynced(&self, member: MemberIndex) -> bool {
        let JoinState::Syncing(_, backlog) = self.member(member).state() else { return false };
        backlog.sending.is_empty() && self.resync.pieces_for(member) == 0
    }

    /// Begins to send pieces until as many are in flight as the settings allow. Each member has its own share, so that
    /// one that does not answer does not hold up the others.
    pub(super) fn pump_resync(&mut self) {
        self.ranges.unwant_for_resyncs();
        if self.is_held() {
            return;
        }
        let is_sent_to = |&member: &MemberIndex| {
            let entry = self.member(member);
            let is_ready = entry.is_up() && entry.accepted == self.view.number;
            is_ready && matches!(entry.stage(), Some(Stage::Resyncing | Stage::CatchingUp))
        };
        let members: MemberSet = self.everyone().filter(is_sent_to).collect();
        let share = (self.depth(self.settings.copies_in_flight_max, PIECES_BESIDE_GUEST) / members.len().max(1)).max(1);
        for member in members.iter() {
            if !self.flush_resync(member) {
                while self.has_room(member, share) && self.send_piece(member) {}
            }
        }
    }

    fn has_room(&self, member: MemberIndex, share: usize) -> bool {
        let JoinState::Syncing(_, backlog) = self.member(member).state() else { return false };
        self.resync.pieces_for(member) < share.min(backlog.pieces_max)
    }

    /// Has a member flush what it was sent, if a flush is due. Returns true in that case: the member gets no further
    /// piece until it has flushed.
    fn flush_resync(&mut self, member: MemberIndex) -> bool {
        let entry = self.member(member);
        let JoinState::Syncing(Stage::Resyncing, backlog) = entry.state() else { return false };
        if self.now.since_us(backlog.flushed) <= self.settings.intent_flush_interval_us {
            return false;
        }
        if entry.outstanding == 0 && self.resync.pieces_for(member) == 0 {
            self.issue(member, ChannelId::CONTROL, Purpose::ResyncFlush, Request::Flush, Payload::None);
        }
        true
    }

    /// Clears intents on a member that has flushed. No write has to wait for that: the request takes the same
    /// connection as the pieces, and the guest's writes do not go to this member.
    pub(super) fn resync_flushed(&mut self, member: MemberIndex, reply: Reply) {
        if reply != Reply::Done {
            return self.expect_done(member, reply);
        }
        if self.member(member).accepted != self.view.number {
            // The member has to accept the view in force first, and flushes again after that.
            return;
        }
        let now = self.now;
        let regions = self.regions;
        let entry = &mut self.members[usize::from(member.0)];
        // The copy lacks what the copies in sync had at their last checkpoint, so it keeps its own.
        let checkpoint = entry.checkpoint;
        let Some((_, backlog)) = entry.syncing() else { return };
        backlog.flushed = now;
        for quiet in backlog.take_quiet(&self.intents, regions).chunks(SETTLED_MAX) {
            let request = Request::Settle { checkpoint, regions: quiet.to_vec() };
            self.issue(member, ChannelId::CONTROL, Purpose::ResyncClearIntents, request, Payload::None);
        }
    }

    /// Begins to copy a piece to a member, or passes over a hole. Returns false if nothing is left, or the piece has to wait.
    fn send_piece(&mut self, member: MemberIndex) -> bool {
        let len_max = u64::from(self.settings.copy_chunk_bytes);
        let Some((offset, len)) = self.next_piece(member, len_max) else { return false };
        // Copies that failed to read the range are examined afterwards.
        let Some(source) = self.reader(self.unreadable_on(offset, len)) else { return false };
        let holds = self.member(member).stage() == Some(Stage::CatchingUp);
        let len = match self.stretch_at(Surveyor::Resync(member), [source, member].into_iter().collect(), offset) {
            None => return false,
            Some(Stretch::Empty { end }) => {
                self.take_from_backlog(member, offset..end);
                return true;
            }
            Some(Stretch::Cleared { end, layers }) if !holds => {
                self.begin_hiding(member, offset..end, layers);
                return true;
            }
            Some(Stretch::Data { end } | Stretch::Cleared { end, .. }) => len.min(end - offset),
        };
        if !self.resync.rate.takes(self.now, len) {
            return false;
        }
        if holds {
            if self.ranges.is_held(offset, len) {
                self.resync.rate.gives_back(len);
                self.ranges.want_for_resync(offset, len);
                return false;
            }
            self.ranges.hold(offset, len);
        }
        let regions = self.regions;
        let mut top = TopLayer::Differs;
        if let Some((_, backlog)) = self.member_mut(member).syncing() {
            backlog.begun_bytes += len;
            backlog.sending.take_first(len);
            backlog.open.extend(regions.touched(offset, len));
            if regions.touched(offset, len).all(|region| backlog.suspect.contains(&region)) {
                top = TopLayer::MayDiffer;
            }
        }
        if self.is_in_dispute(member, &(offset..offset + len)) {
            top = TopLayer::Disputed;
        }
        let number = self.next_piece_number();
        let to_copy = LayersToCopy::default();
        let piece =
            Piece { target: Some(member), offset, len, holds, begun: self.now, layer: None, to_copy, hides: false };
        if !self.view.has_layers() && top == TopLayer::Differs {
            self.read_resync_piece(number, piece, source);
        } else {
            self.resync.pieces.insert(number, piece);
            self.compare_layers(number, [source, member].into_iter().collect(), top, offset, len);
        }
        true
    }

    fn read_resync_piece(&mut self, number: u64, piece: Piece, source: MemberIndex) {
        let request = Request::Read { offset: piece.offset, len: piece.len as u32, layer: piece.layer };
        self.resync.pieces.insert(number, piece);
        self.issue(source, ChannelId::CONTROL, Purpose::ResyncRead(number), request, Payload::Copy(number));
    }

    /// Continues with a piece whose layers have been compared. `differing` is `None` if the comparison was cut short.
    pub(super) fn resync_compared(&mut self, number: u64, differing: Option<LayersToCopy>) {
        let (Some(piece), Some(to_copy)) = (self.resync.pieces.get_mut(&number), differing) else {
            return self.resync_unread(number);
        };
        if to_copy.is_empty() {
            // Nothing is sent or written, but two copies have read the piece.
            self.resync.rate.gives_back(piece.len / 4 * 3);
            self.adapt_pieces_max(number);
            return self.end_resync_piece(number);
        }
        let Piece { target, offset, len, .. } = *piece;
        let is_unequal = to_copy.is_unequal;
        piece.to_copy = to_copy;
        if is_unequal && target.is_some_and(|member| self.halves_disputed_piece(member, offset..offset + len)) {
            self.resync.rate.gives_back(len / 4 * 3);
            return self.resync_unread(number);
        }
        self.resync_next_layer(number);
    }

    /// Begins to copy the next layer of a piece. Each layer gets a piece number and a buffer of its own, and inherits
    /// the held range.
    fn resync_next_layer(&mut self, number: u64) {
        let Some(mut piece) = self.resync.pieces.remove(&number) else { return };
        if piece.hides {
            return self.hide_next_layer(number, piece);
        }
        let source = self.reader(self.unreadable_on(piece.offset, piece.len));
        let (Some(layer), Some(source), Some(_)) = (self.next_layer(&mut piece.to_copy), source, piece.target) else {
            self.resync.pieces.insert(number, piece);
            return self.resync_unread(number);
        };
        if piece.layer.is_some() {
            self.resync.rate.owes(piece.len);
        }
        self.actions.push(Action::CopyEnded { copy: number });
        let number = self.next_piece_number();
        self.read_resync_piece(number, Piece { layer: self.name_of(layer), begun: self.now, ..piece }, source);
    }

    /// The next piece for a member, if one can be sent now.
    fn next_piece(&mut self, member: MemberIndex, len_max: u64) -> Option<(u64, u64)> {
        let pieces = self.resync.pieces_for(member);
        let entry = &mut self.members[usize::from(member.0)];
        let outstanding = entry.outstanding;
        loop {
            let (stage, backlog) = entry.syncing()?;
            if let Some((offset, len)) = backlog.sending.first(len_max) {
                let len = backlog.overwrites.cut(offset, len, self.settings.scrub_block_bytes.into());
                if stage == Stage::CatchingUp || !self.ranges.is_held(offset, len) {
                    return Some((offset, len));
                }
                // The guest is writing there. The next round reads it when that has ended.
                backlog.sending.take_first(len);
                backlog.missed.add(offset, offset + len);
            } else if stage == Stage::CatchingUp {
                return None;
            } else if let Some(&region) = backlog.stale.iter().find(|&&region| !self.reconcile.is_pending(region)) {
                // From here on the member misses what the guest writes to the region.
                let (start, end) = self.regions.range(region);
                backlog.stale.remove(&region);
                backlog.sending.add(start, end);
            } else if !backlog.stale.is_empty() || pieces > 0 || outstanding > 0 {
                // The member must also have answered every request to clear intents before it catches up. The guest's
                // writes take other connections, and could overtake such a request.
                return None;
            } else if backlog.unreadable_since.is_some_and(|since| self.now.since_us(since) < UNREADABLE_PAUSE_US) {
                return None;
            } else {
                // The round has ended.
                let missed = std::mem::take(&mut backlog.missed);
                backlog.suspect.clear();
                // The guest may have discarded what the last survey has seen.
                self.ranges.unwatch(Surveyor::Resync(member));
                let is_read = backlog.unreadable_since.take().is_none();
                let is_little = missed.bytes() <= len_max * LITTLE_PIECES;
                let is_hardly_less = missed.bytes() > backlog.round_bytes / 2;
                backlog.round_bytes = missed.bytes();
                backlog.sending = missed;
                if is_read && (is_little || is_hardly_less) {
                    entry.enter_stage(Stage::CatchingUp);
                }
            }
        }
    }

    pub(super) fn resync_read(&mut self, number: u64, source: MemberIndex, reply: Reply) {
        let Some(&Piece { target, offset, len, holds, layer, .. }) = self.resync.pieces.get(&number) else { return };
        if reply == Reply::Cleared {
            // The piece takes a few bytes on the network, and none on the disk.
            self.resync.rate.gives_back(len);
        }
        let request = match reply {
            // The replica may delay sparse writes. It must not do so while the guest may wait for the range.
            // A write to a layer is always sparse, and is not delayed if it is durable.
            Reply::Data | Reply::Cleared if layer.is_some() => {
                Request::Write { offset, len: len as u32, durable: holds, sparse: true, layer }
            }
            Reply::Data => Request::Write { offset, len: len as u32, durable: false, sparse: !holds, layer: None },
            Reply::Zeros => {
                self.resync.rate.gives_back(len);
                Request::Zero { offset, len, durable: false, layer }
            }
            Reply::Failed(errno) if errno != UNPROVEN && self.is_given_up_piece(number) => {
                // If the whole drive fails, the member's older blocks are all that is left.
                if self.faulty().contains(source) {
                    return self.postpone_piece(number);
                }
                if !self.probe(MemberSet::only(source)) {
                    return self.resync_unread(number);
                }
                Request::Lose { offset, len: len as u32, layer }
            }
            Reply::Failed(errno) => {
                match self.note_unreadable(source, errno, offset, len) {
                    // Another copy will be read instead, and this one repaired.
                    Prospect::Checked => self.resync_unread(number),
                    Prospect::Wait => self.postpone_piece(number),
                    Prospect::Incurable => {
                        self.postpone_piece(number);
                        self.lose_if_others(source, Loss::Failed(errno));
                    }
                }
                return;
            }
            _ => {
                self.resync_unread(number);
                return self.protocol_error(source);
            }
        };
        let Some(member) = target else { return self.end_resync_piece(number) };
        let range = offset..offset + len;
        if let Some(part) = self.unsaved(member, layer.unwrap_or(Layer::LOWEST), range.clone()) {
            let save = Request::Save { offset: part.start, len: (part.end - part.start) as u32, layer };
            return self.issue(member, ChannelId::CONTROL, Purpose::ResyncSave(number), save, Payload::None);
        }
        if let Some((_, backlog)) = self.member_mut(member).syncing() {
            backlog.overwrites.forget_given_up(layer.unwrap_or(Layer::LOWEST), &range);
        }
        if matches!(request, Request::Lose { .. }) {
            return self.issue(member, ChannelId::CONTROL, Purpose::ResyncLose(number), request, Payload::None);
        }
        self.issue(member, ChannelId::CONTROL, Purpose::ResyncWrite(number), request, Payload::Copy(number));
    }

    /// Whether a piece is a block that was given up for its member.
    fn is_given_up_piece(&self, number: u64) -> bool {
        let Some(&Piece { target: Some(member), offset, len, layer, .. }) = self.resync.pieces.get(&number) else {
            return false;
        };
        let JoinState::Syncing(_, backlog) = self.member(member).state() else { return false };
        backlog.overwrites.is_given_up(layer.unwrap_or(Layer::LOWEST), &(offset..offset + len))
    }

    /// Goes on with a piece whose member has saved its bytes, or could not read them. A member without room for them
    /// starts over.
    pub(super) fn resync_saved(&mut self, number: u64, member: MemberIndex, request: &Request, reply: Reply) {
        if matches!(reply, Reply::Failed(errno) if super::is_no_room(errno)) {
            self.end_resync_piece(number);
            return self.expect_done(member, reply);
        }
        if let Some(&Piece { target: Some(member), .. }) = self.resync.pieces.get(&number)
            && let Some((_, backlog)) = self.member_mut(member).syncing()
            && let &Request::Save { offset, len, layer } = request
        {
            backlog.overwrites.note_saved(layer.unwrap_or(Layer::LOWEST), &(offset..offset + u64::from(len)));
        }
        self.resync_layer_again(number);
    }

    /// Copies the present layer of a piece without another comparison. A piece that names no layer begins anew.
    fn resync_layer_again(&mut self, number: u64) {
        let Some(Piece { layer: Some(layer), to_copy, .. }) = self.resync.pieces.get_mut(&number) else {
            return self.resync_unread(number);
        };
        to_copy.put_back(*layer);
        self.resync_next_layer(number);
    }

    /// Handles the answer to [`Request::Lose`]. A copy without checksums has to wait until the block can be read.
    pub(super) fn resync_loss_written(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        if reply == Reply::Failed(EOPNOTSUPP) {
            return self.postpone_piece(number);
        }
        self.resync_written(number, member, reply);
    }

    /// Puts a piece that was not read back into the member's backlog.
    pub(super) fn resync_unread(&mut self, number: u64) {
        if let Some(&Piece { target: Some(member), offset, len, .. }) = self.resync.pieces.get(&number)
            && let Some((_, backlog)) = self.member_mut(member).syncing()
        {
            backlog.sending.add(offset, offset + len);
        }
        self.end_resync_piece(number);
    }

    /// Puts off a piece that no copy can read until the next round.
    ///
    /// The member does not catch up before the piece could be read: the guest may have to write the range anew, and
    /// must not wait for the member meanwhile.
    fn postpone_piece(&mut self, number: u64) {
        let now = self.now;
        if let Some(&Piece { target: Some(member), offset, len, .. }) = self.resync.pieces.get(&number)
            && let Some((stage, backlog)) = self.member_mut(member).syncing()
        {
            backlog.missed.add(offset, offset + len);
            backlog.unreadable_since = Some(now);
            if stage == Stage::CatchingUp {
                self.member_mut(member).enter_stage(Stage::Resyncing);
            }
        }
        self.end_resync_piece(number);
    }

    pub(super) fn resync_written(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        self.adapt_pieces_max(number);
        if reply == Reply::Done && self.resync.pieces.get(&number).is_some_and(|piece| !piece.to_copy.is_empty()) {
            return self.resync_next_layer(number);
        }
        self.end_resync_piece(number);
        self.expect_done(member, reply);
    }

    /// Gives a member that is slow, or busy with other writers, no more pieces than it can answer in time.
    fn adapt_pieces_max(&mut self, answered: u64) {
        let Some(&Piece { target: Some(member), begun, .. }) = self.resync.pieces.get(&answered) else { return };
        let is_slow = self.now.since_us(begun) > SLOW_PIECE_US;
        if let Some((_, backlog)) = self.member_mut(member).syncing() {
            backlog.pieces_max = if is_slow { 1 } else { backlog.pieces_max + 1 };
        }
    }

    fn end_resync_piece(&mut self, number: u64) {
        if let Some(piece) = self.resync.pieces.remove(&number) {
            if let Some(member) = piece.target {
                self.ranges.touch_for(Surveyor::Resync(member), piece.offset..piece.offset + piece.len);
            }
            if piece.holds {
                self.ranges.release(piece.offset);
            }
            self.actions.push(Action::CopyEnded { copy: number });
        }
    }

    /// Handles the loss of a member and of its `commands`. Pieces that are still being read for it end when they have
    /// been read, as their buffers are in use until then.
    pub(super) fn resync_lost(&mut self, member: MemberIndex, commands: &[Purpose]) {
        for piece in self.resync.pieces.values_mut().filter(|piece| piece.target == Some(member)) {
            piece.target = None;
            if std::mem::take(&mut piece.holds) {
                self.ranges.release(piece.offset);
            }
        }
        for purpose in commands {
            if let Purpose::ResyncWrite(number) | Purpose::ResyncSave(number) | Purpose::ResyncLose(number) = *purpose {
                self.end_resync_piece(number);
            }
        }
    }

    /// Asks a member that has received everything to flush.
    pub(super) fn finish_resync(&mut self, member: MemberIndex) {
        self.end_survey(Surveyor::Resync(member));
        self.member_mut(member).enter_stage(Stage::Finishing);
        self.issue(member, ChannelId::CONTROL, Purpose::Finish, Request::Flush, Payload::None);
    }

    /// Handles the answer to the last flush of a resync. The member then clears intents, notes the checkpoint, and may
    /// join.
    pub(super) fn finished(&mut self, member: MemberIndex, reply: Reply) {
        if reply != Reply::Done {
            return self.expect_done(member, reply);
        }
        let regions = self.regions;
        let entry = &mut self.members[usize::from(member.0)];
        let Some((Stage::Finishing, backlog)) = entry.syncing() else { return };
        let quiet = backlog.take_quiet(&self.intents, regions);
        entry.enter_stage(Stage::Joining);
        for quiet in chunks_or_one(&quiet, SETTLED_MAX) {
            self.clear_intents_on(member, quiet);
        }
        self.consider_change();
    }
}

/// How many pieces are in flight beside a busy guest.
const PIECES_BESIDE_GUEST: usize = 8;
const EOPNOTSUPP: i32 = 95;
/// The number of pieces up to which a backlog is small enough for the member to catch up.
const LITTLE_PIECES: u64 = 4;
/// How long to wait before a piece that no copy could read is tried again.
const UNREADABLE_PAUSE_US: u64 = 1_000_000;
/// The time above which a piece counts as slow. A replica that lets other writers go first takes half a second.
const SLOW_PIECE_US: u64 = 400_000;
/// Missed writes are rounded to units of this size.
const MISSED_UNIT_BYTES: u64 = 64 << 10;
/// How many missed ranges are noted one by one; beyond that whole regions are.
const MISSED_MAX: usize = 1 << 16;
