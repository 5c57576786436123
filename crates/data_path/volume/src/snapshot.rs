//! A snapshot, opened as a read-only volume of its own: for exports, for guests, and as the parent of a clone.
//!
//! It has the id and the key of its volume, and the size that the volume had. It holds no lock and does not keep the
//! folder open, so other processes do not mistake this process for one that serves the volume.

mod clone_search;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::image::content::{VolumeContent, is_aligned};
use super::loss::Loss;
use super::origin::{self, OriginError, OriginReader};
use super::storage::Storage;
use super::{Location, Volume, VolumeError};
use block_io::Operation;
use block_io::blocking::Blocking;
use block_io::buffer::Scratch;
use block_io::segments::{Cursor, Segment, total};
use clone_search::CloneSearch;
use crypto::xts::XtsKey;
use disk_format::layers::SnapshotFiles;
use disk_format::{SectorFile, read_view_record};
use model::{Layer, Origin, Parent, Snapshot, SnapshotName};
use process::wait;
use replication_io::snapshot::{DirectSnapshot, ReadError, SnapshotReader, Sought};

/// Reads the plaintext of a snapshot, for one thread.
///
/// Errors of reads wrap a [`ReadError`] or an [`OriginError`]. Writes fail with `EROFS`.
pub struct SnapshotContent {
    volume: Arc<Volume>,
    pub(super) sectors: Arc<SnapshotSectors>,
    aligned: Scratch,
}

impl SnapshotContent {
    /// Opens a snapshot of the volume in the folder `dir`.
    ///
    /// If the folder is one copy of a replicated volume, it is read without a check that it is in sync. Fails with
    /// [`VolumeError::Snapshot`], or as [`Volume::of_copy`] does.
    pub fn in_folder(dir: &Path, name: &SnapshotName, key: Option<&XtsKey>) -> Result<SnapshotContent, VolumeError> {
        let volume = Volume::of_copy(dir, key)?;
        let files = SnapshotFiles::open(dir, name)?;
        let volume = volume.with_origin_in(dir, unfilled(files.list().origin()), key)?;
        if read_view_record(dir)?.is_some() {
            log::warn!(
                "{}: this is one copy of a replicated volume. Unless it was in sync, it may lack parts of the snapshot",
                dir.display()
            );
        }
        Ok(SnapshotContent::new(volume, SnapshotReader::Folder(Arc::new(files))))
    }

    /// Opens the snapshot that began `layer`, in the folder `dir`. Returns `None` if there is none. The folder is not
    /// kept open.
    pub(super) fn of_layer(dir: &Path, layer: Layer, key: &XtsKey) -> Result<Option<SnapshotContent>, VolumeError> {
        let Some(files) = SnapshotFiles::of_layer(dir, layer)? else { return Ok(None) };
        let location = Location::Folder(dir.to_owned());
        let volume = Volume::unlocked(location, files.superblock().clone(), SectorFile::default(), Some(key))?;
        let volume = volume.with_origin_in(dir, unfilled(files.list().origin()), Some(key))?;
        Ok(Some(SnapshotContent::new(volume, SnapshotReader::Folder(Arc::new(files)))))
    }

    /// Wraps a reader of a snapshot's ciphertext.
    ///
    /// `whole` is the snapshot's volume, from [`Volume::of_copy`] or [`Volume::elsewhere`], with its origin if it is a
    /// clone.
    pub fn new(whole: Volume, reader: SnapshotReader) -> SnapshotContent {
        let snapshot = reader.snapshot();
        let size_bytes = snapshot.size_bytes.into();
        let disk_id = disk_id(whole.id(), snapshot);
        let location = Location::Snapshot { of: Box::new(whole.location), name: snapshot.name.clone() };
        let volume = Arc::new(Volume { location, size_bytes, disk_id, ..whole });
        let sectors = Arc::new(SnapshotSectors {
            reader,
            volume: volume.clone(),
            clone_search: CloneSearch::default(),
            is_failing: AtomicBool::new(false),
        });
        SnapshotContent { volume, sectors, aligned: Scratch::default() }
    }

    /// The snapshot as a volume.
    pub fn shared_volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// The snapshot's record, as it was when the snapshot was opened.
    pub fn snapshot(&self) -> &Snapshot {
        self.sectors.reader.snapshot()
    }

    /// Reads ciphertext. What a clone still has in its origin comes encrypted with the clone's key, as a fill stores it.
    ///
    /// `sealed` must be aligned for direct I/O.
    pub fn read_ciphertext(&self, at: u64, sealed: &mut [u8]) -> io::Result<()> {
        self.sectors.read_patiently(at, sealed)
    }

    /// The first offset from `at` on that may have data, also in a clone's origin. The snapshot's size if there is none.
    pub fn find_data(&self, at: u64) -> io::Result<u64> {
        Ok(self.sectors.find_anyway(at, Sought::Data)?)
    }

    /// The reader of the snapshot's own layers.
    pub fn reader(&self) -> &SnapshotReader {
        &self.sectors.reader
    }

    /// Returns true if this is the snapshot that `parent` names.
    pub(super) fn is_of(&self, parent: &Parent) -> bool {
        self.volume.id() == parent.volume && parent.is(self.snapshot())
    }

    /// A modification time for the snapshot that is not before its last write. `None` if the time is out of range.
    ///
    /// It is the end of the second in which the snapshot was taken. Snapshots of the same second get consecutive
    /// seconds, because `rsync` compares whole seconds.
    pub fn modified(&self) -> Option<SystemTime> {
        let own = self.snapshot();
        let mut free_s = 0;
        for earlier in self.sectors.reader.all_snapshots().iter().filter(|other| other.layer < own.layer) {
            free_s = earlier.taken_s.max(free_s).saturating_add(1);
        }
        SystemTime::UNIX_EPOCH.checked_add(Duration::new(own.taken_s.max(free_s), 999_999_999))
    }
}

/// Returns `origin` if a snapshot of the clone still needs it. Once the fill is complete, the origin may no longer
/// exist.
pub fn unfilled(origin: Option<&Origin>) -> Option<&Origin> {
    origin.filter(|origin| !origin.is_filled())
}

/// The id that a guest sees for the snapshot. It is the same on every node, and differs for a later snapshot of the
/// same name.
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
        if is_aligned(plain) {
            self.sectors.read_patiently(at, plain)?;
        } else {
            let aligned = self.aligned.bytes(plain.len());
            self.sectors.read_patiently(at, aligned)?;
            plain.copy_from_slice(aligned);
        }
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
        let found = self.sectors.find_anyway(at, Sought::Data)?;
        Ok((found / unit_bytes * unit_bytes).clamp(at, end))
    }
}

/// Reads the ciphertext of a snapshot, for the engines of queues. Thread-safe.
///
/// A guest gets only an error number, so the reason for a failure goes to the log.
pub struct SnapshotSectors {
    reader: SnapshotReader,
    volume: Arc<Volume>,
    clone_search: CloneSearch,
    is_failing: AtomicBool,
}

/// A failed read of a snapshot: either of its own volume, or of that volume's origin.
enum Failure {
    Own(ReadError),
    Origin(OriginError),
}

impl From<OriginError> for Failure {
    fn from(error: OriginError) -> Failure {
        Failure::Origin(error)
    }
}

/// The error for a clone whose parent is this snapshot.
impl From<Failure> for OriginError {
    fn from(failure: Failure) -> OriginError {
        match failure {
            Failure::Origin(error) => error,
            Failure::Own(ReadError::Io(error)) if error.raw_os_error() == Some(libc::EIO) => {
                OriginError::Damaged(error.to_string())
            }
            Failure::Own(ReadError::Lost(block)) => {
                OriginError::LostBlock { reason: block.to_string(), loss: Loss::of_block(&block) }
            }
            Failure::Own(ReadError::Io(error)) => OriginError::lost(error),
            // Opening the snapshot again will show whether it was deleted or has only moved.
            Failure::Own(error) => OriginError::away(error),
        }
    }
}

impl SnapshotSectors {
    pub(super) fn origin(&self) -> Option<Arc<OriginReader>> {
        self.volume.origin()
    }

    /// Returns the files and folders that reads of this snapshot need access to, including those of its origin.
    pub(super) fn open_paths(&self) -> Result<Vec<PathBuf>, OriginError> {
        let mut paths = match self.origin() {
            Some(origin) => origin.open_paths()?,
            None => Vec::new(),
        };
        paths.extend(self.volume.location.folder().map(Path::to_owned));
        Ok(paths)
    }

    /// The storage of the snapshot's volume, whose key decrypts it.
    pub(super) fn storage(&self) -> &Arc<Storage> {
        &self.volume.storage
    }

    /// The snapshot's files, if they are on this node.
    pub(super) fn direct(&self) -> Option<DirectSnapshot> {
        self.reader.direct()
    }

    /// Reads plaintext, without retrying while an origin is unreachable. `bytes` must be aligned for direct I/O.
    pub(super) fn read_plain(&self, at: u64, bytes: &mut [u8]) -> Result<(), OriginError> {
        self.read(at, bytes)?;
        self.volume.storage.open(at, bytes);
        Ok(())
    }

    /// Reads ciphertext, and retries for up to [`origin::PATIENCE`] while the volume's origin is unreachable.
    fn read_patiently(&self, at: u64, sealed: &mut [u8]) -> io::Result<()> {
        let deadline = Instant::now() + origin::PATIENCE;
        let mut is_fresh = false;
        loop {
            match self.read(at, sealed) {
                Ok(()) => return Ok(()),
                Err(Failure::Own(error)) => return Err(error.into()),
                // The clone may just have been filled, and have released its origin. Refresh the reader once.
                Err(Failure::Origin(_)) if !is_fresh => {}
                Err(Failure::Origin(OriginError::Away(_))) if Instant::now() < deadline => wait::pause(origin::RETRY),
                Err(Failure::Origin(error)) => return Err(error.into()),
            }
            self.reader.refresh()?;
            is_fresh = true;
        }
    }

    fn read(&self, at: u64, sealed: &mut [u8]) -> Result<(), Failure> {
        self.reader.read(at, sealed).map_err(Failure::Own)?;
        Ok(origin::complete(self.origin().as_deref(), self.volume.storage.unit(), at, sealed)?)
    }

    /// Finds the next data or hole, as [`SnapshotReader::seek`] does, but counts the origin's data, too.
    pub(super) fn find(&self, at: u64, sought: Sought) -> Result<u64, OriginError> {
        Ok(self.find_in_both(at, sought)?)
    }

    /// Does what [`find`](Self::find) does, but treats everything as data while the origin is unreadable.
    fn find_anyway(&self, at: u64, sought: Sought) -> Result<u64, ReadError> {
        match self.find_in_both(at, sought) {
            Ok(found) => Ok(found),
            Err(Failure::Own(error)) => Err(error),
            Err(Failure::Origin(_)) => Ok(if sought == Sought::Data { at } else { self.volume.size_bytes() }),
        }
    }

    fn find_in_both(&self, at: u64, sought: Sought) -> Result<u64, Failure> {
        let own = |at| self.reader.seek(at, sought).map_err(Failure::Own);
        let Some(origin) = self.origin() else { return own(at) };
        match sought {
            Sought::Data => self.clone_search.next_data(&self.reader, &origin, at),
            // The whole origin counts, because the copy that answers may be less filled than the record said.
            Sought::Hole => origin.seek_with(0..origin.size_bytes(), at, sought, own),
        }
    }

    /// Finds the next data or hole, like `lseek`. Returns the size of the snapshot if there is none.
    pub(super) fn seek(&self, place: SeekFrom) -> Result<u64, Errno> {
        let found = match place {
            SeekFrom::Data(at) => self.find_anyway(at, Sought::Data),
            SeekFrom::Hole(at) => self.find_anyway(at, Sought::Hole),
            _ => return Err(Errno::INVAL),
        };
        self.logged(found).ok_or(Errno::IO)
    }

    /// Converts a result to an option, and logs the error if it is the first of a series.
    fn logged<T>(&self, result: Result<T, impl std::fmt::Display>) -> Option<T> {
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = &result {
            log::error!("{}: reads fail: {error}", self.volume.location);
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
        // Read into scratch memory, not into the guest's: an unconfirmed read may contain bytes that are not the
        // snapshot's.
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes(total(segments));
        self.logged(self.read_patiently(offset, bytes)).ok_or(block_io::Errno(libc::EIO))?;
        // SAFETY: the caller says that the segments are writable, and they are as long as `bytes`.
        unsafe { Cursor::default().scatter(segments, bytes.as_ptr(), bytes.len()) };
        Ok(())
    }
}
