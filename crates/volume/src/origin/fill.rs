//! The fill: copies the origin into the lowest layer of its clone.
//!
//! The guest never writes to that layer, so the fill needs no locks. A helper thread reads the origin, and the caller's
//! thread writes the data. The helper is never joined, because a machine that stops or migrates must not wait for an
//! unreachable parent.
//!
//! A block that the origin has [lost](crate::loss) for certain is lost in the clone, too.
//!
//! The end of the fill destroys the parent of a [successor](model::View::is_successor). So the record of a successor says
//! that all is filled only once all its copies are in sync.
//!
//! A fill ends in three steps: the record says that all is filled, the parent is released, and the record drops the
//! origin. After a crash at any of these steps, the next fill continues from there.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use super::{OriginError, OriginReader};
use crate::attachment::Attachment;
use crate::loss::{CannotMarkLost, Loss};
use crate::queue_io::{Extent, QueueIo};
use crate::room::{LittleRoom, Room, RoomGuard};
use block_io::LayerAccess;
use block_io::background::{BackgroundPace, WorkStep};
use block_io::buffer::{BUFFER_BYTES_MAX, Scratch};
use block_io::holes::is_zero;
use block_io::segments::Segment;
use block_io::sums::LOST_BLOCK;
use model::{Layer, LostRange, NodeName};
use process::locks::lock;
use replication::writer::{RateLimit, ResyncRate, Time};
use replication_io::snapshot::Sought;

/// The reason why a fill ended early. The progress that it has recorded stays.
#[derive(Debug, thiserror::Error)]
pub enum FillError {
    #[error("the fill was stopped")]
    Stopped,
    #[error(transparent)]
    Origin(#[from] OriginError),
    #[error("the fill cannot write the clone: {0}")]
    Write(#[from] io::Error),
    #[error("the origin has lost the block at byte {offset}, and {source}")]
    LostBlock { offset: u64, source: CannotMarkLost },
    #[error("the fill cannot go on: {0}")]
    LittleRoom(#[from] LittleRoom),
    #[error("the old volume stays until the copy on node {node} is in sync")]
    CopyOutOfSync { node: NodeName },
    #[error("the clone is filled, and cannot tell its parent: {0}")]
    Release(io::Error),
}

/// Fills a clone completely, and then drops its origin. Does nothing for a volume that is not a clone.
///
/// It calls `goes_on` often with the offset that it has reached, and stops when that returns false.
pub fn fill(attachment: &Attachment, rate: ResyncRate, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), FillError> {
    fill_with(attachment, rate, OnDamage::CarryLoss, goes_on)
}

/// Does what [`fill`] does, but takes zeros for the damaged blocks of the origin, and logs their places.
pub fn fill_around_damage(
    attachment: &Attachment,
    rate: ResyncRate,
    goes_on: &mut dyn FnMut(u64) -> bool,
) -> Result<(), FillError> {
    fill_with(attachment, rate, OnDamage::TakeZeros, goes_on)
}

/// What a fill does about a block of the origin that cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDamage {
    /// A lost block stays lost, and any other damage fails the fill.
    CarryLoss,
    TakeZeros,
}

fn fill_with(
    attachment: &Attachment,
    rate: ResyncRate,
    on_damage: OnDamage,
    goes_on: &mut dyn FnMut(u64) -> bool,
) -> Result<(), FillError> {
    let Some(reader) = attachment.volume().origin() else { return Ok(()) };
    let Some(origin) = attachment.origin() else { return Ok(()) };
    let mut fill = Fill { attachment, reader, goes_on, queue: None, reached: origin.filled_bytes };
    if !origin.is_filled() {
        fill.queue = Some(attachment.queue(REQUESTS_MAX)?);
        let copied = fill.copy(rate, on_damage);
        if matches!(copied, Ok(()) | Err(FillError::Origin(_) | FillError::LostBlock { .. } | FillError::LittleRoom(_)))
        {
            fill.note()?;
        }
        copied?;
    }
    fill.end()
}

/// Drops the origin of a clone without copying the rest of it. The missing sectors read as zeros from then on.
pub fn give_up(attachment: &Attachment, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), FillError> {
    let Some(reader) = attachment.volume().origin() else { return Ok(()) };
    let Some(origin) = attachment.origin() else { return Ok(()) };
    let mut fill = Fill { attachment, reader, goes_on, queue: None, reached: origin.size_bytes };
    fill.note()?;
    fill.end()
}

/// A fill in progress.
struct Fill<'a> {
    attachment: &'a Attachment,
    reader: Arc<OriginReader>,
    goes_on: &'a mut dyn FnMut(u64) -> bool,
    /// The queue for writes to the clone. `None` if nothing is to be written, or after the queue has failed.
    queue: Option<QueueIo>,
    /// The offset below which all writes have completed.
    reached: u64,
}

/// Sectors of the origin, encrypted with the clone's key. Between two pieces the origin has only holes.
struct Piece {
    offset: u64,
    len: usize,
    memory: Scratch,
    /// The offsets of the blocks that the origin has lost. They have the pattern of a lost block in `memory`.
    lost: Vec<u64>,
    /// How long it took to read the sectors.
    read_time: Duration,
}

impl Fill<'_> {
    /// Copies the rest of the origin at the given rate, and records the progress from time to time.
    fn copy(&mut self, rate: ResyncRate, on_damage: OnDamage) -> Result<(), FillError> {
        let (sender, pieces) = sync_channel(PIECES_AHEAD);
        let reader = self.reader.clone();
        let start = self.reached;
        thread::Builder::new()
            .name("origin".to_owned())
            .spawn(move || read_ahead(&reader, start, on_damage, &sender))?;
        let mut pace = Pace::new(rate);
        let mut noted = Instant::now();
        let mut guard = RoomGuard::new();
        while self.reached < self.reader.size_bytes {
            let mut piece = self.receive(&pieces)??;
            let sealed = piece.memory.bytes(piece.len);
            let mut parts = Vec::new();
            for (index, part) in sealed.chunks_mut(BUFFER_BYTES_MAX).enumerate() {
                if !is_zero(part) {
                    parts.push((piece.offset + (index * BUFFER_BYTES_MAX) as u64, part));
                }
            }
            if !parts.is_empty() {
                let bytes = (parts.len() * BUFFER_BYTES_MAX) as u64;
                while !pace.takes(self.attachment, bytes) {
                    self.pause(PACE_LOOK)?;
                }
                guard.allow(bytes, || Room::of_attachment(self.attachment))?;
                self.check_can_mark(&piece.lost)?;
                let began = Instant::now();
                self.use_layer(Layer::LOWEST, LayerAccess::Write, parts)?;
                self.check_can_mark(&piece.lost)?;
                pace.wrote(WorkStep { bytes, took: piece.read_time + began.elapsed() });
            }
            for &offset in &piece.lost {
                self.note_lost(offset);
            }
            let end = piece.offset + piece.len as u64;
            if end == self.reader.size_bytes {
                self.check_copies_of_successor()?;
            }
            self.reached = end;
            lock(&self.reader.state).filled_bytes = self.reached;
            if noted.elapsed() >= NOTE_INTERVAL {
                self.attachment.note_filled(self.reached)?;
                noted = Instant::now();
            }
        }
        Ok(())
    }

    /// Fails for a successor, unless all its copies have all data on their drives.
    fn check_copies_of_successor(&mut self) -> Result<(), FillError> {
        let Some(copies) = self.attachment.copies().filter(|copies| copies.view().is_successor()) else {
            return Ok(());
        };
        self.note()?;
        // A copy that has just failed counts as in sync until it misses a request.
        self.attachment.flush()?;
        match copies.view().copy_out_of_sync() {
            Some(node) => Err(FillError::CopyOutOfSync { node: node.clone() }),
            None => Ok(()),
        }
    }

    /// Fails if there are `lost` blocks, and some copy of the clone would take them for data.
    fn check_can_mark(&self, lost: &[u64]) -> Result<(), FillError> {
        let Some(&offset) = lost.first() else { return Ok(()) };
        self.attachment.check_can_mark_lost().map_err(|source| FillError::LostBlock { offset, source })
    }

    /// Lists a block as lost, unless the guest has replaced it.
    fn note_lost(&mut self, offset: u64) {
        let mut scratch = Scratch::default();
        let own = scratch.bytes(BLOCK_BYTES as usize);
        let is_read = self.use_layer(Layer::ABOVE_ORIGIN, LayerAccess::Read, vec![(offset, &mut *own)]).is_ok();
        if !is_read || own.chunks(self.reader.storage.unit()).any(is_zero) {
            self.attachment.note_lost(LostRange { layer: Layer::LOWEST, offset, len: BLOCK_BYTES });
        }
    }

    /// Reads or writes each part at its offset in a layer, and waits for all of them.
    fn use_layer(&mut self, layer: Layer, access: LayerAccess, parts: Vec<(u64, &mut [u8])>) -> io::Result<()> {
        let mut queue = self.queue.take().ok_or_else(|| io::Error::other("an earlier request has failed"))?;
        for (offset, part) in parts {
            let extent = Extent { offset, len: part.len() as u64 };
            let memory = Segment::new(part.as_mut_ptr(), part.len());
            // SAFETY: the part is borrowed until this function returns, and by then the request has ended or the queue
            // is gone.
            unsafe { queue.use_layer(0, layer.0, access, extent, Some(memory), false) };
        }
        let mut ended = Vec::new();
        queue.drive(&mut ended)?;
        while queue.in_flight() > 0 {
            queue.wait_until(Some(Instant::now() + LOOK), &[])?;
            queue.drive(&mut ended)?;
        }
        self.queue = Some(queue);
        for completion in &ended {
            completion.result.map_err(|errno| io::Error::from_raw_os_error(errno.0))?;
        }
        Ok(())
    }

    /// Records the progress, and waits until the stored record shows it.
    fn note(&mut self) -> Result<(), FillError> {
        loop {
            self.attachment.note_filled(self.reached)?;
            let Some(origin) = self.attachment.origin() else { return Ok(()) };
            if origin.filled_bytes >= self.reached {
                return Ok(());
            }
            self.pause(LOOK)?;
        }
    }

    /// Ends a complete fill: releases the parent, drops the origin from the record, and forgets the parent's key.
    fn end(&mut self) -> Result<(), FillError> {
        self.queue = None;
        let mut state = lock(&self.reader.state);
        state.filled_bytes = self.reader.size_bytes;
        state.is_filled = true;
        drop(state);
        let reader = self.reader.clone();
        let (sender, released) = sync_channel(1);
        thread::Builder::new().name("release".to_owned()).spawn(move || sender.send(reader.release()))?;
        self.receive(&released)?.map_err(FillError::Release)?;
        self.attachment.drop_origin()?;
        while self.attachment.origin().is_some() {
            self.pause(LOOK)?;
        }
        self.reader.follow(None);
        Ok(())
    }

    /// Waits for a message from a helper thread, and checks meanwhile whether the fill may go on.
    fn receive<T>(&mut self, receiver: &Receiver<T>) -> Result<T, FillError> {
        loop {
            self.pause(Duration::ZERO)?;
            match receiver.recv_timeout(LOOK) {
                Ok(received) => return Ok(received),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(io::Error::other("a thread has panicked").into()),
            }
        }
    }

    /// Sleeps for `time`. Fails first if the caller wants the fill to stop, or if this process has lost the volume.
    fn pause(&mut self, time: Duration) -> Result<(), FillError> {
        if !(self.goes_on)(self.reached) {
            return Err(FillError::Stopped);
        }
        if let Some(queue) = &mut self.queue {
            queue.drive(&mut Vec::new())?;
        }
        if let Some(copies) = self.attachment.copies() {
            copies.wait_until_served(Duration::ZERO).map_err(io::Error::other)?;
        }
        thread::sleep(time);
        Ok(())
    }
}

/// Reads the origin from `at` on and sends the pieces, until the end, the first error, or the receiver is dropped.
///
/// The last piece ends where the origin does, and may be empty.
fn read_ahead(
    reader: &OriginReader,
    mut at: u64,
    on_damage: OnDamage,
    pieces: &SyncSender<Result<Piece, OriginError>>,
) {
    while at < reader.size_bytes {
        let piece = match read_piece(reader, at, on_damage) {
            Ok(piece) => piece,
            Err(error) => {
                let _ = pieces.send(Err(error));
                return;
            }
        };
        at = piece.offset + piece.len as u64;
        if pieces.send(Ok(piece)).is_err() {
            return;
        }
    }
}

/// Reads the first piece of the origin from `at` on that may contain data.
fn read_piece(reader: &OriginReader, at: u64, on_damage: OnDamage) -> Result<Piece, OriginError> {
    let data = reader.seek(at, Sought::Data)?;
    let offset = if data == reader.size_bytes { data } else { (data / BLOCK_BYTES * BLOCK_BYTES).max(at) };
    let len = (reader.size_bytes - offset).min(PIECE_BYTES) as usize;
    let mut memory = Scratch::default();
    let began = Instant::now();
    let mut lost = Vec::new();
    if len > 0 {
        lost = read_around_damage(reader, offset, memory.bytes(len), on_damage)?;
    }
    Ok(Piece { offset, len, memory, lost, read_time: began.elapsed() })
}

/// Reads the bytes of a piece, block by block if it is damaged. Returns the offsets of the blocks that stay lost.
fn read_around_damage(
    reader: &OriginReader,
    at: u64,
    bytes: &mut [u8],
    on_damage: OnDamage,
) -> Result<Vec<u64>, OriginError> {
    let mut lost = Vec::new();
    match reader.read_sealed(at, bytes) {
        Ok(()) => return Ok(lost),
        Err(error) if on_damage.passes(&error) => {}
        Err(error) => return Err(error),
    }
    for (offset, block) in (at..).step_by(BLOCK_BYTES as usize).zip(bytes.chunks_mut(BLOCK_BYTES as usize)) {
        let Err(error) = reader.read_sealed(offset, block) else { continue };
        // The last block of an origin may be a part of a block of the clone.
        let is_whole = offset.is_multiple_of(BLOCK_BYTES) && block.len() == LOST_BLOCK.len();
        match on_damage {
            OnDamage::CarryLoss if on_damage.passes(&error) && is_whole => {
                block.copy_from_slice(&LOST_BLOCK);
                lost.push(offset);
            }
            OnDamage::TakeZeros if on_damage.passes(&error) => {
                log::warn!("{} bytes of the origin at {offset} are damaged, and become zeros", block.len());
                block.fill(0);
            }
            _ => return Err(error),
        }
    }
    Ok(lost)
}

impl OnDamage {
    /// Whether the fill goes on after a read has failed like this.
    fn passes(self, error: &OriginError) -> bool {
        match self {
            OnDamage::CarryLoss => matches!(error, OriginError::LostBlock { loss: Loss::Certain, .. }),
            OnDamage::TakeZeros => matches!(error, OriginError::Damaged(_) | OriginError::LostBlock { .. }),
        }
    }
}

/// Limits the rate of a fill as that of a resync, and pauses after each piece as a merge does after each step.
struct Pace {
    limit: RateLimit,
    rate_min: u64,
    background: BackgroundPace,
    /// The last piece that was written, and when.
    last: Option<WrittenPiece>,
    began: Instant,
    /// The last reading of the guest's statistics.
    seen: Option<GuestFigures>,
}

#[derive(Clone, Copy)]
struct WrittenPiece {
    step: WorkStep,
    ended: Instant,
}

/// The guest's requests so far, at one moment.
#[derive(Clone, Copy)]
struct GuestFigures {
    read_at: Instant,
    requests: u64,
    /// The sum of the requests' latencies.
    total_us: u64,
}

impl Pace {
    fn new(rate: ResyncRate) -> Pace {
        Pace {
            limit: RateLimit::new(rate, Time(0)),
            rate_min: rate.min,
            background: BackgroundPace::default(),
            last: None,
            began: Instant::now(),
            seen: None,
        }
    }

    fn wrote(&mut self, step: WorkStep) {
        self.last = Some(WrittenPiece { step, ended: Instant::now() });
    }

    /// Returns true, and counts the bytes, if the rate allows the fill to write `bytes` now.
    fn takes(&mut self, attachment: &Attachment, bytes: u64) -> bool {
        let is_recent = matches!(self.seen, Some(seen) if seen.read_at.elapsed() < FIGURES_INTERVAL);
        if !is_recent {
            let all = attachment.volume().statistics().activity().all();
            let requests = all.latencies.count();
            let total_us = all.total_ns / 1000;
            self.background.count(Instant::now(), requests);
            if let Some(earlier) = self.seen.replace(GuestFigures { read_at: Instant::now(), requests, total_us }) {
                self.limit.served(requests.saturating_sub(earlier.requests), total_us.saturating_sub(earlier.total_us));
            }
        }
        if let Some(last) = self.last
            && last.ended.elapsed() < self.background.pause_after(last.step, self.rate_min)
        {
            return false;
        }
        self.limit.takes(Time(self.began.elapsed().as_micros() as u64), bytes)
    }
}

/// The size of a piece. It is small, because a machine that stops waits until the present piece is written.
const PIECE_BYTES: u64 = 1 << 20;
const PIECES_AHEAD: usize = 2;
const REQUESTS_MAX: usize = PIECE_BYTES as usize / BUFFER_BYTES_MAX;
const BLOCK_BYTES: u64 = 4096;
/// How often the progress is recorded, and so how much work a crash or a migration loses. With copies, each record is a
/// new view.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
const FIGURES_INTERVAL: Duration = Duration::from_millis(100);
/// How often a waiting fill checks whether it is to stop. A migration may wait this long for it.
const LOOK: Duration = Duration::from_millis(10);
const PACE_LOOK: Duration = Duration::from_millis(5);
