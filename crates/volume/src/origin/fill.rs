//! Copies the origin into the lowest layer of its clone.
//!
//! The guest never writes there, so nothing is locked. One thread reads the origin's data, and the caller's writes it. The first is
//! never waited for: a machine that stops or moves must not wait for a parent that is away.
//!
//! The order of the end: the record says that all is filled, the parent is released, the record drops the origin. The next fill goes
//! on from any of these steps.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use super::{OriginError, OriginReader};
use crate::attachment::Attachment;
use crate::queue_io::{Extent, QueueIo};
use crate::room::{LittleRoom, Room, RoomGuard};
use block_io::LayerAccess;
use block_io::buffer::{BUFFER_BYTES_MAX, Scratch};
use block_io::holes::is_zero;
use block_io::segments::Segment;
use model::Layer;
use process::locks::lock;
use replication::writer::{RateLimit, ResyncRate, Time};
use replication_io::snapshot::Sought;

/// Why a fill has ended early. Its stored progress stays.
#[derive(Debug, thiserror::Error)]
pub enum FillError {
    #[error("the fill was stopped")]
    Stopped,
    #[error(transparent)]
    Origin(#[from] OriginError),
    #[error("the fill cannot write the clone: {0}")]
    Write(#[from] io::Error),
    #[error("the fill cannot go on: {0}")]
    LittleRoom(#[from] LittleRoom),
    #[error("the clone is filled, and cannot tell its parent: {0}")]
    Release(io::Error),
}

/// Fills a clone to the end, and drops its origin. Does nothing for another volume. It calls `goes_on` often, with the number of
/// bytes that it has come to, and ends when that returns false.
pub fn fill(attachment: &Attachment, rate: ResyncRate, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), FillError> {
    let Some((reader, origin)) = attachment.volume().origin().zip(attachment.origin()) else { return Ok(()) };
    let mut fill = Fill { attachment, reader, goes_on, queue: None, reached: origin.filled_bytes };
    if !origin.is_filled() {
        fill.queue = Some(attachment.queue(REQUESTS_MAX)?);
        let copied = fill.copy(rate);
        if matches!(copied, Ok(()) | Err(FillError::Origin(_) | FillError::LittleRoom(_))) {
            fill.note()?;
        }
        copied?;
    }
    fill.end()
}

/// Makes a clone do without its origin: missing sectors read as zeros from now on.
pub fn give_up(attachment: &Attachment, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), FillError> {
    let Some((reader, origin)) = attachment.volume().origin().zip(attachment.origin()) else { return Ok(()) };
    let mut fill = Fill { attachment, reader, goes_on, queue: None, reached: origin.size_bytes };
    fill.note()?;
    fill.end()
}

struct Fill<'a> {
    attachment: &'a Attachment,
    reader: Arc<OriginReader>,
    goes_on: &'a mut dyn FnMut(u64) -> bool,
    queue: Option<QueueIo>,
    /// All writes below this byte have ended.
    reached: u64,
}

/// Sealed sectors of the origin. There are only holes between the last piece and this one.
struct Piece {
    offset: u64,
    len: usize,
    memory: Scratch,
}

impl Fill<'_> {
    fn copy(&mut self, rate: ResyncRate) -> Result<(), FillError> {
        let (sender, pieces) = sync_channel(PIECES_AHEAD);
        let reader = self.reader.clone();
        let start = self.reached;
        thread::Builder::new().name("origin".to_owned()).spawn(move || read_ahead(&reader, start, &sender))?;
        let mut pace = Pace::new(rate);
        let mut noted = Instant::now();
        let mut guard = RoomGuard::new();
        while self.reached < self.reader.size_bytes {
            let mut piece = self.receive(&pieces)??;
            let sealed = piece.memory.bytes(piece.len);
            let parts = (piece.offset..).step_by(BUFFER_BYTES_MAX).zip(sealed.chunks_mut(BUFFER_BYTES_MAX));
            let parts: Vec<_> = parts.filter(|(_, part)| !is_zero(part)).collect();
            if !parts.is_empty() {
                let bytes = (parts.len() * BUFFER_BYTES_MAX) as u64;
                while !pace.takes(self.attachment, bytes) {
                    self.pause(PACE_LOOK)?;
                }
                guard.allow(bytes, || Room::of_attachment(self.attachment))?;
                self.write(parts)?;
            }
            self.reached = piece.offset + piece.len as u64;
            lock(&self.reader.state).filled_bytes = self.reached;
            if noted.elapsed() >= NOTE_INTERVAL {
                self.attachment.note_filled(self.reached)?;
                noted = Instant::now();
            }
        }
        Ok(())
    }

    fn write(&mut self, parts: Vec<(u64, &mut [u8])>) -> io::Result<()> {
        let mut queue = self.queue.take().ok_or_else(|| io::Error::other("an earlier request has failed"))?;
        for (offset, part) in parts {
            let extent = Extent { offset, len: part.len() as u64 };
            let memory = Segment::new(part.as_mut_ptr(), part.len());
            // SAFETY: the part is borrowed until this function returns, and by then the request has ended or the queue is gone.
            unsafe { queue.use_layer(0, (Layer::LOWEST.0, LayerAccess::Write), extent, Some(memory), false) };
        }
        let mut ended = Vec::new();
        queue.drive(&mut ended)?;
        while queue.in_flight() > 0 {
            queue.wait_until(Some(Instant::now() + LOOK), &[])?;
            queue.drive(&mut ended)?;
        }
        self.queue = Some(queue);
        ended.iter().try_for_each(|one| one.result.map_err(|errno| io::Error::from_raw_os_error(errno.0)))
    }

    /// Waits until the record says how far the fill is.
    fn note(&mut self) -> Result<(), FillError> {
        loop {
            self.attachment.note_filled(self.reached)?;
            if self.attachment.origin().is_none_or(|origin| origin.filled_bytes >= self.reached) {
                return Ok(());
            }
            self.pause(LOOK)?;
        }
    }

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

    /// Fails if the fill is to stop, or this process has lost the volume.
    fn pause(&mut self, time: Duration) -> Result<(), FillError> {
        if !(self.goes_on)(self.reached) {
            return Err(FillError::Stopped);
        }
        self.queue.as_mut().map_or(Ok(()), |queue| queue.drive(&mut Vec::new()))?;
        if let Some(Err(reason)) = self.attachment.copies().map(|copies| copies.wait_until_served(Duration::ZERO)) {
            return Err(io::Error::other(reason).into());
        }
        thread::sleep(time);
        Ok(())
    }
}

/// Sends the origin's data from a byte on, until the receiver is dropped. The last piece ends with the origin.
fn read_ahead(reader: &OriginReader, mut at: u64, pieces: &SyncSender<Result<Piece, OriginError>>) {
    while at < reader.size_bytes {
        let piece = reader.seek(at, Sought::Data).and_then(|data| {
            let offset = if data == reader.size_bytes { data } else { (data / BLOCK_BYTES * BLOCK_BYTES).max(at) };
            let len = (reader.size_bytes - offset).min(PIECE_BYTES) as usize;
            let mut memory = Scratch::default();
            if len > 0 {
                reader.read_sealed(offset, memory.bytes(len))?;
            }
            Ok(Piece { offset, len, memory })
        });
        at = piece.as_ref().map_or(u64::MAX, |piece| piece.offset + piece.len as u64);
        if pieces.send(piece).is_err() {
            return;
        }
    }
}

/// The rate of a resync, which follows how long the guest's requests take.
struct Pace {
    limit: RateLimit,
    began: Instant,
    /// When the guest's figures were read last: its requests so far, and their time in microseconds.
    seen: Option<(Instant, u64, u64)>,
}

impl Pace {
    fn new(rate: ResyncRate) -> Pace {
        Pace { limit: RateLimit::new(rate, Time(0)), began: Instant::now(), seen: None }
    }

    fn takes(&mut self, attachment: &Attachment, bytes: u64) -> bool {
        if self.seen.is_none_or(|(when, ..)| when.elapsed() >= FIGURES_INTERVAL) {
            let all = attachment.volume().statistics().activity().all();
            let requests = all.latencies.count();
            let total_us = all.total_ns / 1000;
            if let Some((_, earlier, earlier_us)) = self.seen.replace((Instant::now(), requests, total_us)) {
                self.limit.served(requests.saturating_sub(earlier), total_us.saturating_sub(earlier_us));
            }
        }
        self.limit.takes(Time(self.began.elapsed().as_micros() as u64), bytes)
    }
}

/// A machine that stops waits for one to be written.
const PIECE_BYTES: u64 = 1 << 20;
const PIECES_AHEAD: usize = 2;
const REQUESTS_MAX: usize = PIECE_BYTES as usize / BUFFER_BYTES_MAX;
const BLOCK_BYTES: u64 = 4096;
/// What a crash or a migration loses of the work. With copies, each note is a view.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
const FIGURES_INTERVAL: Duration = Duration::from_millis(100);
/// A migration waits for so long.
const LOOK: Duration = Duration::from_millis(10);
const PACE_LOOK: Duration = Duration::from_millis(5);
