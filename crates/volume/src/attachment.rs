//! A volume in service: opened, unlocked, and with engines that move its sectors.

use std::io;
use std::sync::Arc;

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use super::Volume;
use super::snapshot::SnapshotContent;
use super::storage::{AttachedStorage, Place};
use block_io::disk::DiskState;
use block_io::file::Caching;
use block_io::full_disk::OnFull;
use block_io::threads::ThreadPool;
use block_io::{EngineKind, Engines};
use disk_format::layers::ServedStack;
use model::Origin;
use replication::writer::BelowMin;
use replication_io::writer::ReplicatedVolume;

/// A volume in service, shared by its queues.
pub struct Attachment {
    volume: Arc<Volume>,
    claim: Uuid,
    pub(super) storage: Arc<AttachedStorage>,
}

impl Attachment {
    /// Opens the files of `volume` and starts engines of `kind` on them. Unless it is `read_only`, deleted snapshots are merged
    /// meanwhile.
    pub fn new(volume: impl Into<Arc<Volume>>, kind: EngineKind, read_only: bool) -> io::Result<Self> {
        let volume = volume.into();
        let file = Arc::new(volume.storage.file.open(read_only, volume.sector_size_bytes())?);
        let engines = Engines::new(kind, file)?;
        let place = match volume.stack(read_only)? {
            Some(stack) => Place::Stack(ServedStack::new(stack, read_only)?, engines),
            None => Place::File(engines),
        };
        Self::over(volume, Uuid::new_v4(), place, read_only)
    }

    /// Puts `volume` in service over other engines, which need not store anything in its data file: for measurements.
    pub fn with_engines(volume: impl Into<Arc<Volume>>, engines: Engines, read_only: bool) -> Self {
        Self::over(volume.into(), Uuid::new_v4(), Place::File(engines), read_only).expect("one file has no origin")
    }

    /// Puts `volume` in service on all its copies. Writes wait for room if they also wait for copies that are away.
    ///
    /// # Errors
    ///
    /// The origin of a clone cannot be read in this process.
    pub fn replicated(volume: impl Into<Arc<Volume>>, copies: ReplicatedVolume) -> io::Result<Self> {
        let on_full = match copies.below_min() {
            BelowMin::Suspend => OnFull::Suspend,
            BelowMin::Error => OnFull::Error,
        };
        Ok(Self::over(volume.into(), copies.claim(), Place::Copies(copies), false)?.on_full(on_full))
    }

    /// Puts a snapshot in service, for reading.
    ///
    /// # Errors
    ///
    /// When the system has no thread left.
    pub fn of_snapshot(snapshot: &SnapshotContent) -> io::Result<Self> {
        let place = Place::Snapshot(snapshot.sectors.clone(), ThreadPool::new()?);
        Self::over(snapshot.shared_volume().clone(), Uuid::new_v4(), place, true)
    }

    fn over(volume: Arc<Volume>, claim: Uuid, place: Place, read_only: bool) -> io::Result<Self> {
        let storage = Arc::new(AttachedStorage::new(volume.clone(), place, read_only)?);
        Ok(Self { volume, claim, storage })
    }

    /// Sets how writes behave while the disk is full, before the first queue is made. A volume with copies is full when too few
    /// of them have room.
    pub fn on_full(self, on_full: OnFull) -> Self {
        let storage = Arc::into_inner(self.storage).expect("there is no queue yet");
        Self { storage: Arc::new(storage.on_full(on_full)), ..self }
    }

    /// The volume.
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// Names this process's claim of the volume.
    pub fn claim(&self) -> Uuid {
        self.claim
    }

    /// Whether writes are refused.
    pub fn read_only(&self) -> bool {
        self.state().read_only()
    }

    /// Whether sectors pass through the host's page cache; none if they are on several copies.
    pub fn caching(&self) -> Option<Caching> {
        self.state().file().map(|file| file.caching())
    }

    /// Whether a flush has failed, so that nothing can be called durable any more.
    pub fn has_lost_writes(&self) -> bool {
        self.state().has_lost_writes()
    }

    /// Notes that an earlier flush has failed, before this process opened the volume again.
    pub fn note_loss(&self) {
        self.state().note_loss(block_io::Errno(libc::EIO));
    }

    /// Finds the data or the hole that follows a byte of the disk. If the sectors are on several copies, holes are found only
    /// where one of the copies is on this node and equal to the others.
    ///
    /// # Errors
    ///
    /// `ENXIO` if there is none.
    pub fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        let size_bytes = self.volume.size_bytes();
        if let SeekFrom::Data(at) | SeekFrom::Hole(at) = place
            && at >= size_bytes
        {
            return Err(Errno::NXIO.into());
        }
        match (self.storage.seek(place), place) {
            (None, SeekFrom::Data(at)) => Ok(at),
            (None, _) => Ok(size_bytes),
            // A copy may be longer than its volume.
            (Some(Ok(at)), SeekFrom::Data(_)) if at >= size_bytes => Err(Errno::NXIO.into()),
            (Some(found), _) => Ok(found?.min(size_bytes)),
        }
    }

    /// The record of a clone, as it is now.
    pub fn origin(&self) -> Option<Origin> {
        self.storage.origin()
    }

    /// All writes of the fill below a byte have ended well. With copies the record says so only later, and may need another call.
    pub(super) fn note_filled(&self, filled_bytes: u64) -> io::Result<()> {
        self.storage.note_filled(filled_bytes)
    }

    /// Drops an origin that is filled. With copies the record says so only later.
    pub(super) fn drop_origin(&self) -> io::Result<()> {
        self.storage.drop_origin()
    }

    /// Waits a little until the copies are known to be equal, so that the next attach is quicker. No queue may be left.
    pub fn settle(&self) {
        if let Some(copies) = self.copies() {
            copies.settle();
        }
    }

    /// The copies of the volume; none if the sectors are in one file.
    pub fn copies(&self) -> Option<&ReplicatedVolume> {
        self.storage.copies()
    }

    /// Makes everything that was written durable. For the end of service, when no queue is left.
    pub fn flush(&self) -> io::Result<()> {
        self.storage.flush()
    }

    fn state(&self) -> &DiskState {
        self.storage.state()
    }
}
