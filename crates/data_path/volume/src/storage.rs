//! The storage of a disk: its cipher, and the file, stack of files or copies that contain its sectors.
//!
//! Only this crate knows which of those it is. Other crates use [`Volume`] and [`Attachment`](super::attachment).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::origin::CloneEngines;
use super::snapshot::SnapshotSectors;
use super::{Volume, sectors};
use block_io::disk::DiskState;
use block_io::full_disk::OnFull;
use block_io::request_queue::{RequestQueue, Target};
use block_io::segments::{Cursor, Segment};
use block_io::threads::ThreadPool;
use block_io::{Engine, EngineKind, Engines};
use crypto::xts::Xts;
use disk_format::layers::ServedStack;
use disk_format::{SectorFile, SectorSize};
use model::Origin;
use replication_io::writer::ReplicatedVolume;

/// The cipher and the sector size of a disk, and its data file on this node.
pub struct Storage {
    /// `None` if the disk is not encrypted.
    pub cipher: Option<Xts>,
    pub sector_size: SectorSize,
    /// The data file of the copy on this node.
    pub file: SectorFile,
}

impl Storage {
    /// Encrypts whole sectors in place, for being stored at offset `at`.
    pub fn seal(&self, at: u64, plain: &mut [u8]) {
        let unit = self.unit();
        if let Some(xts) = &self.cipher {
            xts.encrypt(plain, unit, at / unit as u64);
        }
    }

    /// Decrypts whole sectors in place that were read at offset `at`. Sectors of zeros stay zeros.
    pub fn open(&self, at: u64, sealed: &mut [u8]) {
        // SAFETY: the memory is borrowed for writing.
        unsafe { self.open_raw(at, Segment::new(sealed.as_mut_ptr(), sealed.len())) };
    }

    /// Does what [`open`](Self::open) does, in memory that a guest may change meanwhile.
    ///
    /// # Safety
    ///
    /// As for [`Target::open`].
    pub(crate) unsafe fn open_raw(&self, at: u64, memory: Segment) {
        let unit = self.unit();
        if let Some(xts) = &self.cipher {
            // SAFETY: passed on to the caller.
            unsafe { sectors::open(xts, memory.base, memory.len, unit, at / unit as u64) };
        }
    }

    /// The size of a sector in bytes.
    pub fn unit(&self) -> usize {
        self.sector_size.bytes() as usize
    }
}

/// The storage of an attached disk, shared by all its queues. It assembles the stack of engines for each queue.
pub struct AttachedStorage {
    storage: Arc<Storage>,
    place: Place,
    /// Set for a clone that still has its origin.
    clone_engines: Option<CloneEngines>,
    state: DiskState,
    /// Keeps the volume's lock for as long as a queue exists.
    _volume: Arc<Volume>,
}

/// Where the sectors of an attached disk are stored.
pub enum Place {
    /// In one file.
    File(Engines),
    /// In a stack of files, because the disk has snapshots or an origin. The engines are those of the lowest file.
    Stack(ServedStack, Engines),
    /// On the copies of a replicated volume.
    Copies(ReplicatedVolume),
    /// In a snapshot, which the pool's threads read.
    Snapshot(Arc<SnapshotSectors>, ThreadPool),
}

impl Place {
    fn origin(&self) -> Option<Origin> {
        match self {
            Place::Stack(served, _) => served.stack().list().origin().cloned(),
            Place::Copies(copies) => copies.origin(),
            // A snapshot completes its own reads.
            Place::File(_) | Place::Snapshot(..) => None,
        }
    }

    /// Whether queues may use `io_uring`. They may not if the user has chosen another engine.
    fn allows_uring(&self) -> bool {
        let kind = match self {
            Place::File(engines) | Place::Stack(_, engines) => engines.kind(),
            Place::Copies(copies) => copies.engine_kind(),
            Place::Snapshot(..) => return false,
        };
        kind.is_none_or(|kind| kind == EngineKind::Uring)
    }
}

impl AttachedStorage {
    pub fn new(volume: Arc<Volume>, place: Place, read_only: bool) -> io::Result<AttachedStorage> {
        let origin = match &place {
            Place::Snapshot(..) => None,
            _ => volume.follow_origin(place.origin().as_ref())?,
        };
        let clone_engines = origin.map(|origin| CloneEngines::new(origin, place.allows_uring())).transpose()?;
        let storage = volume.storage.clone();
        let state = match &place {
            Place::File(engines) | Place::Stack(_, engines) => {
                DiskState::new(storage.file.path().to_owned(), Some(engines.file().clone()), read_only)
            }
            Place::Copies(_) | Place::Snapshot(..) => {
                DiskState::new(volume.location().to_string().into(), None, read_only)
            }
        };
        Ok(AttachedStorage { storage, place, clone_engines, state, _volume: volume })
    }

    /// Sets what writes do on a full disk: see [`Attachment::on_full`](super::attachment::Attachment::on_full).
    pub fn on_full(self, on_full: OnFull) -> AttachedStorage {
        AttachedStorage { state: self.state.on_full(on_full), ..self }
    }

    /// Creates a queue for the calling thread, with at most `depth` requests in flight.
    ///
    /// With `patience`, a read of a clone fails once the origin has been unreachable for that long.
    pub fn queue(
        self: &Arc<Self>,
        depth: usize,
        patience: Option<Duration>,
    ) -> io::Result<RequestQueue<Arc<AttachedStorage>>> {
        // A request of several pieces has more than one operation in flight: leave room for them.
        let depth = depth * 2;
        let engine: Box<dyn Engine> = match &self.place {
            Place::File(engines) => engines.engine(depth)?,
            Place::Stack(served, engines) => served.engine(engines, depth)?,
            Place::Copies(copies) => copies.engine(depth)?,
            Place::Snapshot(sectors, pool) => Box::new(pool.engine(sectors.clone())?),
        };
        let engine = match &self.clone_engines {
            Some(clone_engines) if clone_engines.origin.is_needed() => clone_engines.engine(engine, patience)?,
            _ => engine,
        };
        Ok(RequestQueue::new(self.clone(), engine))
    }

    /// Sets the lowest rate of a merge: see [`Attachment::set_merge_rate_min`](super::attachment::Attachment).
    pub fn set_merge_rate_min(&self, bytes_per_second: u64) {
        if let Place::Stack(served, _) = &self.place {
            served.set_merge_rate_min(bytes_per_second);
        }
    }

    /// The present origin record of a clone.
    pub fn origin(&self) -> Option<Origin> {
        self.place.origin()
    }

    /// Records the progress of a fill: see [`Attachment::note_filled`](super::attachment::Attachment::note_filled).
    pub fn note_filled(&self, filled_bytes: u64) -> io::Result<()> {
        match &self.place {
            Place::Stack(served, _) => served.stack().note_filled(filled_bytes).map_err(io::Error::other)?,
            Place::Copies(copies) => copies.note_filled(filled_bytes),
            Place::File(_) | Place::Snapshot(..) => {}
        }
        Ok(())
    }

    /// Drops a filled origin: see [`Attachment::drop_origin`](super::attachment::Attachment::drop_origin).
    pub fn drop_origin(&self) -> io::Result<()> {
        match &self.place {
            Place::Stack(served, _) => {
                served.stack().drop_origin().map_err(io::Error::other)?;
                served.merge();
            }
            Place::Copies(copies) => copies.drop_origin(),
            Place::File(_) | Place::Snapshot(..) => {}
        }
        Ok(())
    }

    /// Finds the next data or hole, like `lseek`. Returns `None` if the storage cannot tell.
    pub fn seek(&self, place: SeekFrom) -> Option<Result<u64, Errno>> {
        let own = |place| match &self.place {
            Place::File(engines) => engines.file().seek(place),
            Place::Stack(served, _) => served.stack().seek(place),
            Place::Copies(copies) => copies.seek(place).unwrap_or(Err(Errno::INVAL)),
            Place::Snapshot(sectors, _) => sectors.seek(place),
        };
        // Read the record before the search: what the fill copies after that is found in the origin or in the clone.
        let found = if let Some(clone_engines) = &self.clone_engines
            && let Some(record) = self.origin()
        {
            clone_engines.origin.lseek_with(record.unfilled(), place, own)
        } else {
            own(place)
        };
        match found {
            // Block devices, for example, do not know where their data is.
            Err(Errno::INVAL) => None,
            found => Some(found),
        }
    }

    /// Makes everything that was written durable. Call it at the end of service, when no queue is left.
    pub fn flush(&self) -> io::Result<()> {
        match &self.place {
            Place::File(_) => self.state.sync(),
            Place::Stack(..) if self.state.read_only() => Ok(()),
            Place::Stack(served, _) => {
                self.state.sync()?;
                served.stack().sync().inspect_err(|_| self.state.note_loss(block_io::Errno(libc::EIO)))?;
                served.stack().close_zones();
                Ok(())
            }
            Place::Copies(copies) => copies.flush(),
            Place::Snapshot(..) => Ok(()),
        }
    }

    /// The replicated volume, or `None` for a volume without copies and for a snapshot.
    pub fn copies(&self) -> Option<&ReplicatedVolume> {
        match &self.place {
            Place::File(_) | Place::Stack(..) | Place::Snapshot(..) => None,
            Place::Copies(copies) => Some(copies),
        }
    }

    /// The state that all queues share.
    pub fn state(&self) -> &DiskState {
        &self.state
    }
}

impl Target for AttachedStorage {
    fn disk(&self) -> &DiskState {
        &self.state
    }

    fn sealed_unit(&self) -> Option<usize> {
        self.storage.cipher.as_ref().map(|_| self.storage.unit())
    }

    unsafe fn seal(&self, segments: &[Segment], cursor: &mut Cursor, buffer: *mut u8, len: usize, offset: u64) {
        let unit = self.storage.unit();
        if let Some(xts) = &self.storage.cipher {
            // SAFETY: passed on to the caller.
            unsafe { sectors::seal(xts, segments, cursor, buffer, len, unit, offset / unit as u64) };
        }
    }

    unsafe fn open(&self, memory: Segment, offset: u64) {
        // SAFETY: passed on to the caller.
        unsafe { self.storage.open_raw(offset, memory) };
    }

    unsafe fn open_into(&self, buffer: Segment, segments: &[Segment], mut cursor: Cursor, offset: u64) {
        let unit = self.storage.unit();
        // SAFETY: passed on to the caller.
        unsafe {
            match &self.storage.cipher {
                Some(xts) => sectors::open_into(xts, buffer, segments, cursor, unit, offset / unit as u64),
                None => cursor.scatter(segments, buffer.base, buffer.len),
            }
        }
    }
}
