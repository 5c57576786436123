//! The fill: copies the origin into the lowest layer of its clone.
//!
//! The guest never writes to that layer, so the fill needs no locks. Helper threads read the origin, and the caller's
//! thread writes the data. The helpers are never joined, because a machine that stops or migrates must not wait for an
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
use std::time::{Duration, Instant};

use super::{OriginError, OriginReader};
use crate::attachment::Attachment;
use crate::loss::{CannotMarkLost, Loss};
use crate::queue_io::{Extent, QueueIo};
use crate::room::{LittleRoom, Room, RoomGuard};
use block_io::LayerAccess;
use block_io::buffer::{BUFFER_BYTES_MAX, Scratch};
use block_io::holes::is_zero;
use block_io::pass::{Flight, JobKind, Pace, Pass, PieceBuffer, PieceBuffers, Pieces, Progress, Stopped, Watcher};
use block_io::segments::Segment;
use block_io::sums::LOST_BLOCK;
use model::{Layer, LostRange, NodeName};
use process::locks::lock;
use replication::writer::ResyncRate;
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

impl From<Stopped> for FillError {
    fn from(_: Stopped) -> FillError {
        FillError::Stopped
    }
}

/// Fills a clone completely, and then drops its origin. Does nothing for a volume that is not a clone.
pub fn fill(attachment: &Attachment, rate: ResyncRate, watcher: &mut dyn Watcher) -> Result<(), FillError> {
    fill_with(attachment, rate, OnDamage::CarryLoss, watcher)
}

/// Does what [`fill`] does, but takes zeros for the damaged blocks of the origin, and for what an ancestor's lost origin had.
pub fn fill_around_damage(
    attachment: &Attachment,
    rate: ResyncRate,
    watcher: &mut dyn Watcher,
) -> Result<(), FillError> {
    if let Some(reader) = attachment.volume().origin() {
        reader.tolerate_lost_ancestors();
    }
    fill_with(attachment, rate, OnDamage::TakeZeros, watcher)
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
    watcher: &mut dyn Watcher,
) -> Result<(), FillError> {
    Fill::run(attachment, rate, watcher, |fill| {
        fill.queue = Some(attachment.queue(REQUESTS_MAX)?);
        let copied = fill.copy(on_damage);
        if matches!(copied, Ok(()) | Err(FillError::Origin(_) | FillError::LostBlock { .. } | FillError::LittleRoom(_)))
        {
            fill.note(fill.pass.position())?;
        }
        copied
    })
}

/// Drops the origin of a clone without copying the rest of it. The missing sectors read as zeros from then on.
pub fn give_up(attachment: &Attachment, watcher: &mut dyn Watcher) -> Result<(), FillError> {
    Fill::run(attachment, ResyncRate::UNBOUNDED, watcher, |fill| {
        if attachment.copies().is_some() {
            fill.write_hole()?;
        }
        fill.note(fill.reader.size_bytes)
    })
}

/// A fill in progress.
struct Fill<'a> {
    attachment: &'a Attachment,
    reader: Arc<OriginReader>,
    pass: Pass<'a>,
    /// The queue for writes to the clone. `None` if nothing is to be written, or after the queue has failed.
    queue: Option<QueueIo>,
}

/// A watcher that also stops the fill once this process has lost the volume.
struct WhileServed<'a> {
    attachment: &'a Attachment,
    watcher: &'a mut dyn Watcher,
    loss: Option<io::Error>,
}

impl Watcher for WhileServed<'_> {
    fn advanced(&mut self, progress: Progress) {
        self.watcher.advanced(progress);
    }

    fn goes_on(&mut self) -> bool {
        if !self.watcher.goes_on() {
            return false;
        }
        if let Some(copies) = self.attachment.copies() {
            self.loss = copies.wait_until_served(Duration::ZERO).err().map(io::Error::other);
        }
        self.loss.is_none()
    }
}

/// Sectors of the origin, encrypted with the clone's key. Between two pieces the origin has only holes.
struct Piece {
    sealed: PieceBuffer,
    /// The offsets of the blocks that the origin has lost. They have the pattern of a lost block in `sealed`.
    lost: Vec<u64>,
}

impl Fill<'_> {
    /// Lets `complete` record that all is filled, unless the record says so already. Then ends the fill.
    fn run(
        attachment: &Attachment,
        rate: ResyncRate,
        watcher: &mut dyn Watcher,
        complete: impl FnOnce(&mut Fill<'_>) -> Result<(), FillError>,
    ) -> Result<(), FillError> {
        let Some(reader) = attachment.volume().origin() else { return Ok(()) };
        let Some(origin) = attachment.origin() else { return Ok(()) };
        let mut watcher = WhileServed { attachment, watcher, loss: None };
        let requests = || attachment.volume().requests();
        let pace = Pace::beside_guest(rate.min..=rate.max, &requests);
        let reported_bytes = attachment.copies().map_or(0, |copies| copies.filled_bytes());
        let pass = Pass::new(JobKind::Fill, Some(origin.size_bytes), &mut watcher)
            .over_holes(None)
            .from(origin.filled_bytes.max(reported_bytes))
            .at_pace(pace);
        let mut fill = Fill { attachment, reader, pass, queue: None };
        let completed = if origin.is_filled() { Ok(()) } else { complete(&mut fill) };
        let ended = completed.and_then(|()| fill.end());
        match watcher.loss {
            Some(loss) => Err(loss.into()),
            None => ended,
        }
    }

    /// Copies the rest of the origin, and records the progress from time to time.
    fn copy(&mut self, on_damage: OnDamage) -> Result<(), FillError> {
        self.pass.check()?;
        let flight = self.read_ahead(on_damage)?;
        let mut guard = RoomGuard::new();
        while let Some(mut pieces) = self.pass.next_pieces(&flight)? {
            let written_bytes = self.write(&mut pieces, &mut guard)?;
            let end = pieces.last().map_or(self.pass.position(), |last| last.sealed.range.end);
            if end < self.reader.size_bytes {
                self.advance_to(end, written_bytes)?;
            }
            self.pass.limit_step(guard.step_bytes());
            if let Some(position) = self.pass.position_to_store(NOTE_INTERVAL) {
                self.attachment.note_filled(position)?;
            }
        }
        self.check_copies_of_successor()?;
        self.advance_to(self.reader.size_bytes, 0)
    }

    fn read_ahead(&self, on_damage: OnDamage) -> io::Result<Flight<Piece, FillError>> {
        let seeker = self.reader.clone();
        let rest = Pieces::of(self.pass.position()..seeker.size_bytes);
        let pieces = rest.found_by(move |at| Ok(seeker.seek(at, Sought::Data)?));
        let reader = self.reader.clone();
        let buffers = PieceBuffers::default();
        Flight::start_detached("origin", READERS, pieces, move |range| {
            let mut sealed = buffers.take(range);
            let lost = read_around_damage(&reader, sealed.range.start, sealed.bytes(), on_damage)?;
            Ok(Piece { sealed, lost })
        })
    }

    /// Writes pieces to the lowest layer, and returns the size of their parts that are not holes.
    fn write(&mut self, pieces: &mut [Piece], guard: &mut RoomGuard) -> Result<u64, FillError> {
        let mut parts = Vec::new();
        let mut lost = Vec::new();
        for piece in pieces {
            lost.append(&mut piece.lost);
            let offsets = piece.sealed.range.clone().step_by(BUFFER_BYTES_MAX);
            parts.extend(
                offsets.zip(piece.sealed.bytes().chunks_mut(BUFFER_BYTES_MAX)).filter(|(_, part)| !is_zero(part)),
            );
        }
        let bytes = (parts.len() * BUFFER_BYTES_MAX) as u64;
        if !parts.is_empty() {
            guard.allow(bytes, || Room::of_attachment(self.attachment))?;
            self.check_can_mark(&lost)?;
            self.use_layer(Layer::LOWEST, LayerAccess::Write, parts)?;
            self.check_can_mark(&lost)?;
        }
        for offset in lost {
            self.note_lost(offset);
        }
        Ok(bytes)
    }

    /// Writes a hole where the lowest layer has one. The copies then have a new stamp, which no saved guest has as its mark.
    fn write_hole(&mut self) -> io::Result<()> {
        let offset = self.pass.position();
        let mut scratch = Scratch::default();
        let hole = scratch.bytes(BLOCK_BYTES.min(self.reader.size_bytes - offset) as usize);
        hole.fill(0);
        self.queue = Some(self.attachment.queue(REQUESTS_MAX)?);
        self.use_layer(Layer::LOWEST, LayerAccess::Write, vec![(offset, hole)])
    }

    fn advance_to(&mut self, position: u64, written_bytes: u64) -> Result<(), FillError> {
        lock(&self.reader.state).filled_bytes = position;
        Ok(self.pass.advance_to(position, written_bytes)?)
    }

    /// Fails for a successor, unless all its copies have all data on their drives.
    fn check_copies_of_successor(&mut self) -> Result<(), FillError> {
        let Some(copies) = self.attachment.copies().filter(|copies| copies.view().is_successor()) else {
            return Ok(());
        };
        self.note(self.pass.position())?;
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
    fn note(&mut self, filled_bytes: u64) -> Result<(), FillError> {
        loop {
            self.attachment.note_filled(filled_bytes)?;
            let Some(origin) = self.attachment.origin() else { return Ok(()) };
            if origin.filled_bytes >= filled_bytes {
                return Ok(());
            }
            self.pass.pause(LOOK)?;
        }
    }

    /// Ends a complete fill: releases the parent, drops the origin from the record, and forgets the parent's key.
    fn end(&mut self) -> Result<(), FillError> {
        self.queue = None;
        let mut state = lock(&self.reader.state);
        state.filled_bytes = self.reader.size_bytes;
        state.is_filled = true;
        drop(state);
        let reader = std::iter::once(Ok(self.reader.clone()));
        let release =
            Flight::start_detached("release", 1, reader, |reader| reader.release().map_err(FillError::Release))?;
        self.pass.next_piece(&release)?;
        self.attachment.drop_origin()?;
        while self.attachment.origin().is_some() {
            self.pass.pause(LOOK)?;
        }
        self.reader.follow(None);
        Ok(())
    }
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

/// How many threads read the origin.
const READERS: usize = 4;
const REQUESTS_MAX: usize = 64;
const BLOCK_BYTES: u64 = 4096;
/// How often the progress is recorded, and so how much work a crash or a migration loses. With copies, each record is a
/// new view.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a fill looks at what it waits for.
const LOOK: Duration = Duration::from_millis(10);
