//! A snapshot as a volume of its own, which can only be read: for exports, and for guests.
//!
//! It has the id and the key of its volume, and the size that this had. It holds neither a lock nor the folder, so other processes
//! do not take this one for a server of the volume.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::image::content::VolumeContent;
use super::{Location, Volume, VolumeError};
use block_io::Operation;
use block_io::blocking::Blocking;
use block_io::buffer::Scratch;
use block_io::segments::{Cursor, Segment, total};
use crypto::xts::XtsKey;
use replication::view::{Snapshot, SnapshotName};
use runtime::snapshot::{SnapshotReader, Sought};
use store::layers::SnapshotFiles;
use store::read_view_record;

/// The plaintext of a snapshot, for one thread. Errors of reads wrap a [`ReadError`](runtime::snapshot::ReadError), and writes
/// fail with `EROFS`.
pub struct SnapshotContent {
    volume: Arc<Volume>,
    pub(super) sectors: Arc<SnapshotSectors>,
    aligned: Scratch,
}

impl SnapshotContent {
    /// Opens a snapshot of the volume in the folder `dir`. The copy of a replicated volume is read as it is.
    ///
    /// # Errors
    ///
    /// [`VolumeError::Snapshot`], and those of [`Volume::of_copy`].
    pub fn in_folder(dir: &Path, name: &SnapshotName, key: Option<&XtsKey>) -> Result<SnapshotContent, VolumeError> {
        let volume = Volume::of_copy(dir, key)?;
        let files = SnapshotFiles::open(dir, name)?;
        if read_view_record(dir)?.is_some() {
            log::warn!(
                "{}: this is one copy of a replicated volume. Unless it was in sync, it may lack parts of the snapshot",
                dir.display()
            );
        }
        Ok(SnapshotContent::new(volume, SnapshotReader::Folder(Box::new(files))))
    }

    /// The snapshot that `reader` reads. `whole` is its volume, from [`Volume::of_copy`] or [`Volume::elsewhere`].
    pub fn new(whole: Volume, reader: SnapshotReader) -> SnapshotContent {
        let snapshot = reader.snapshot();
        let (size_bytes, disk_id) = (snapshot.size_bytes.into(), disk_id(whole.id(), snapshot));
        let location = Location::Snapshot { of: Box::new(whole.location), name: snapshot.name.clone() };
        let volume = Arc::new(Volume { location: location.clone(), size_bytes, disk_id, ..whole });
        let sectors = Arc::new(SnapshotSectors { reader, location, is_failing: AtomicBool::new(false) });
        SnapshotContent { volume, sectors, aligned: Scratch::default() }
    }

    /// The snapshot as a volume.
    pub fn shared_volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// When the snapshot was taken. None if this host cannot tell such a time.
    pub fn taken(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(self.sectors.reader.snapshot().taken_s))
    }
}

/// The same on every node, and another one for a later snapshot of the same name.
fn disk_id(volume: Uuid, snapshot: &Snapshot) -> Uuid {
    let numbers = [snapshot.layer.0, snapshot.taken_s].map(u64::to_le_bytes);
    let digest = Sha256::new().chain_update(volume).chain_update(numbers.as_flattened());
    let digest = digest.chain_update(snapshot.name.as_str()).finalize();
    Uuid::from_bytes(std::array::from_fn(|index| digest[index]))
}

impl VolumeContent for SnapshotContent {
    fn volume(&self) -> &Volume {
        &self.volume
    }

    fn read(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        let aligned = self.aligned.bytes(plain.len());
        self.sectors.reader.read(at, aligned)?;
        plain.copy_from_slice(aligned);
        self.volume.storage.open(at, plain);
        Ok(())
    }

    fn write_data(&mut self, _: u64, _: &mut [u8]) -> io::Result<()> {
        Err(Errno::ROFS.into())
    }

    fn zero(&mut self, _: Range<u64>) -> io::Result<()> {
        Err(Errno::ROFS.into())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn next_data(&mut self, at: u64, end: u64) -> io::Result<u64> {
        let unit_bytes = u64::from(self.volume.sector_size_bytes());
        Ok((self.sectors.reader.seek(at, Sought::Data)? / unit_bytes * unit_bytes).clamp(at, end))
    }
}

/// The ciphertext of a snapshot, for the engines of queues. A guest gets only an error number, so the reason goes to the log.
pub struct SnapshotSectors {
    reader: SnapshotReader,
    location: Location,
    is_failing: AtomicBool,
}

impl SnapshotSectors {
    /// As `lseek`. The size of the snapshot stands for none.
    pub(super) fn seek(&self, place: SeekFrom) -> Result<u64, Errno> {
        let found = match place {
            SeekFrom::Data(at) => self.reader.seek(at, Sought::Data),
            SeekFrom::Hole(at) => self.reader.seek(at, Sought::Hole),
            _ => return Err(Errno::INVAL),
        };
        self.logged(found).ok_or(Errno::IO)
    }

    /// Logs the first of a series of failures.
    fn logged<T>(&self, result: Result<T, impl std::fmt::Display>) -> Option<T> {
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (&result, was_failing) {
            log::error!("{}: reads fail: {error}", self.location);
        }
        result.ok()
    }
}

impl Blocking for SnapshotSectors {
    unsafe fn perform(&self, operation: Operation, segments: &[Segment]) -> Result<(), block_io::Errno> {
        let offset = match operation {
            Operation::Read { offset } => offset,
            Operation::Sync => return Ok(()),
            _ => return Err(block_io::Errno(libc::EROFS)),
        };
        // Not into the segments: until a read has been confirmed, it may have bytes that are not the snapshot's.
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes(total(segments));
        self.logged(self.reader.read(offset, bytes)).ok_or(block_io::Errno(libc::EIO))?;
        // SAFETY: the caller says that the segments are writable, and they are as long as `bytes`.
        unsafe { Cursor::default().scatter(segments, bytes.as_ptr(), bytes.len()) };
        Ok(())
    }
}
