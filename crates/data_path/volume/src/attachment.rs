//! A volume in service: opened, its key checked, and with I/O engines for its sectors.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use super::Volume;
use super::snapshot::SnapshotContent;
use super::storage::{AttachedStorage, Place};
use block_io::disk::{DiskState, OnUnreadable};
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
    /// Puts a volume without copies in service, with engines of `kind`. Unless it is `read_only`, deleted snapshots are
    /// merged in the background.
    pub fn new(volume: impl Into<Arc<Volume>>, kind: EngineKind, read_only: bool) -> io::Result<Self> {
        let volume = volume.into();
        let file = Arc::new(volume.storage.file.open(read_only, volume.sector_size_bytes())?);
        let engines = Engines::new(kind, file)?;
        let place = match volume.stack(read_only, Some(engines.file()))? {
            Some(stack) => {
                let served = ServedStack::new(stack, read_only)?;
                *process::locks::lock(&volume.served_stack) = served.weak_stack();
                Place::Stack(served, engines)
            }
            None => Place::File(engines),
        };
        Self::over(volume, Uuid::new_v4(), place, read_only)
    }

    /// Puts `volume` in service on the given engines, which need not store anything in its data file. For benchmarks.
    pub fn with_engines(volume: impl Into<Arc<Volume>>, engines: Engines, read_only: bool) -> Self {
        Self::over(volume.into(), Uuid::new_v4(), Place::File(engines), read_only).expect("one file has no origin")
    }

    /// Puts a replicated volume in service on its `copies`.
    ///
    /// Writes wait on a full disk if they are also set to wait for missing copies. Fails if this process cannot read
    /// the origin of a clone.
    pub fn replicated(volume: impl Into<Arc<Volume>>, copies: ReplicatedVolume) -> io::Result<Self> {
        let on_full = match copies.below_min() {
            BelowMin::Suspend => OnFull::Suspend,
            BelowMin::Error => OnFull::Error,
        };
        Ok(Self::over(volume.into(), copies.claim(), Place::Copies(copies), false)?.on_full(on_full))
    }

    /// Puts a snapshot in service, read-only. Fails if the thread pool cannot be started.
    pub fn of_snapshot(snapshot: &SnapshotContent) -> io::Result<Self> {
        let place = Place::Snapshot(snapshot.sectors.clone(), ThreadPool::new()?);
        Self::over(snapshot.shared_volume().clone(), Uuid::new_v4(), place, true)
    }

    fn over(volume: Arc<Volume>, claim: Uuid, place: Place, read_only: bool) -> io::Result<Self> {
        let storage = Arc::new(AttachedStorage::new(volume.clone(), place, read_only)?);
        Ok(Self { volume, claim, storage })
    }

    /// Sets what writes do while the disk is full. Call it before the first queue is created.
    ///
    /// A replicated volume is full when too few of its copies have free space.
    pub fn on_full(self, on_full: OnFull) -> Self {
        let storage = Arc::into_inner(self.storage).expect("there is no queue yet");
        Self { storage: Arc::new(storage.on_full(on_full)), ..self }
    }

    /// Sets the function that learns of each read that has failed.
    pub fn on_unreadable(&self, report: Box<OnUnreadable>) {
        self.state().on_unreadable(report);
    }

    /// Sets the rate that a merge keeps even beside a busy guest. Copies merge by themselves, at the default rate.
    pub fn set_merge_rate_min(&self, bytes_per_second: u64) {
        self.storage.set_merge_rate_min(bytes_per_second);
    }

    /// The volume.
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// The attachment id of this process's claim on the volume.
    pub fn claim(&self) -> Uuid {
        self.claim
    }

    /// Whether writes are refused.
    pub fn read_only(&self) -> bool {
        self.state().read_only()
    }

    /// Whether the sectors pass through the host's page cache. `None` for a replicated volume and for a snapshot.
    pub fn caching(&self) -> Option<Caching> {
        self.state().file().map(|file| file.caching())
    }

    /// Whether a guest or a program has begun to write. Call it when no queue is left.
    pub fn is_written(&self) -> bool {
        self.state().is_written()
    }

    /// Whether a flush has failed, so that nothing can be called durable any more.
    pub fn has_lost_writes(&self) -> bool {
        self.state().has_lost_writes()
    }

    /// Records that a flush had failed before this process opened the volume again.
    pub fn note_loss(&self) {
        self.state().note_loss(block_io::Errno(libc::EIO));
    }

    /// Finds the next data or hole of the disk, like `lseek`. Fails with `ENXIO` if there is none.
    ///
    /// In a replicated volume, holes are found only while this node has a copy that is equal to the others.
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

    /// The first offset of a range at which the disk or one of its snapshots may have data, or the end of the range.
    ///
    /// Unlike [`seek`](Self::seek), this asks the copies of a replicated volume, and waits for them.
    pub(crate) fn find_data(&self, range: Range<u64>) -> io::Result<u64> {
        let found = match self.copies() {
            Some(copies) => self.find_data_in(copies, range.clone()).map_err(io::Error::from),
            None => self.seek(SeekFrom::Data(range.start)),
        };
        match found {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(range.end),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(range.start),
            found => Ok(found?.min(range.end)),
        }
    }

    fn find_data_in(&self, copies: &ReplicatedVolume, range: Range<u64>) -> Result<u64, Errno> {
        let own = |place| match place {
            SeekFrom::Data(at) => Ok(copies.find_data(at..range.end)),
            _ => Err(Errno::INVAL),
        };
        let place = SeekFrom::Data(range.start);
        match (self.origin(), self.volume.origin()) {
            (Some(record), Some(reader)) => reader.lseek_with(record.unfilled(), place, own),
            (Some(_), None) => Ok(range.start),
            (None, _) => own(place),
        }
    }

    /// The present origin record of a clone.
    pub fn origin(&self) -> Option<Origin> {
        self.storage.origin()
    }

    /// Records that all writes of the fill below `filled_bytes` have succeeded.
    ///
    /// With copies, the record shows it only later, and the call may have to be repeated.
    pub(super) fn note_filled(&self, filled_bytes: u64) -> io::Result<()> {
        self.storage.note_filled(filled_bytes)
    }

    /// Drops the origin of a clone whose fill is complete. With copies, the record shows it only later.
    pub(super) fn drop_origin(&self) -> io::Result<()> {
        self.storage.drop_origin()
    }

    /// Waits briefly until the copies are known to be equal, which speeds up the next attach. No queue may be left.
    pub fn settle(&self) {
        if let Some(copies) = self.copies() {
            copies.settle();
        }
    }

    /// The replicated volume, or `None` for a volume without copies and for a snapshot.
    pub fn copies(&self) -> Option<&ReplicatedVolume> {
        self.storage.copies()
    }

    /// Makes everything that was written durable. Call it at the end of service, when no queue is left.
    pub fn flush(&self) -> io::Result<()> {
        self.storage.flush()
    }

    fn state(&self) -> &DiskState {
        self.storage.state()
    }
}
