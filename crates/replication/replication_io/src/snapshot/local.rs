//! Reads a snapshot from a copy on this node. It takes no lock, so it does not disturb the process that holds the copy.

use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use crate::copy::recorded_view;
use crate::wire::{Sought, Withheld};
use block_io::sums::UNPROVEN;
use disk_format::RegionTableFile;
use disk_format::layers::{ChangeSearch, SnapshotFiles, SnapshotLayout, may_be_loss};
use model::{Checkpoint, DAMAGE_BLOCK_BYTES, Layer, NodeName, Snapshot, Unservable};

/// A snapshot in a copy on this node, open for reading. Each read is checked against the copy's durable records.
pub struct LocalSnapshot {
    copy: LocalCopy,
    snapshot: Snapshot,
    files: SnapshotFiles,
}

/// The place and the identity of a copy on this node.
struct LocalCopy {
    dir: PathBuf,
    volume: Uuid,
    node: NodeName,
}

impl LocalSnapshot {
    /// Opens the snapshot that began `layer`, in the copy that `node` has in `dir`.
    pub fn open(dir: &Path, volume: Uuid, node: &NodeName, layer: Layer) -> Result<LocalSnapshot, Withheld> {
        let copy = LocalCopy { dir: dir.to_owned(), volume, node: node.clone() };
        let snapshot = copy.servable(layer)?;
        match SnapshotFiles::of_layer(dir, layer) {
            Ok(Some(files)) => Ok(LocalSnapshot { copy, snapshot, files }),
            Ok(None) => Err(Withheld::NoFiles),
            Err(error) => Err(copy.failed(&error)),
        }
    }

    /// The snapshot's record in the copy's own view.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Reads whole sectors into memory that is aligned for direct I/O.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Withheld> {
        let range = offset..offset.saturating_add(bytes.len() as u64);
        let is_one_block = bytes.len() as u64 <= DAMAGE_BLOCK_BYTES;
        let read = self.files.read(offset, bytes);
        let is_lost = is_one_block && read.as_ref().is_err_and(may_be_loss) && self.files.first_lost(range).is_some();
        match self.confirmed(read) {
            Err(Withheld::Failed) if is_lost => {
                self.confirmed(Ok(()))?;
                Err(Withheld::Lost)
            }
            read => read,
        }
    }

    /// Reads sectors as [`read`](Self::read) does, with their unproven blocks.
    pub fn read_unproven(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Withheld> {
        self.confirmed(self.files.read_unproven(offset, bytes))
    }

    /// Finds the next data or hole: see [`SnapshotFiles::seek`]. Returns the size of the snapshot if there is none.
    pub fn seek(&self, offset: u64, sought: Sought) -> Result<u64, Withheld> {
        self.confirmed(seek(&self.files, offset, sought))
    }

    /// Passes over marked blocks: see [`SnapshotFiles::skip_marked`].
    pub fn skip_marked(&self, range: Range<u64>) -> Result<u64, Withheld> {
        self.confirmed(self.files.skip_marked(range))
    }

    /// Finds what differs from an earlier snapshot: see [`SnapshotFiles::changes_since`].
    pub fn changes_since(&self, base: &Snapshot, search: ChangeSearch) -> Result<Option<Vec<bool>>, Withheld> {
        self.confirmed(self.files.changes_since(base, search))
    }

    /// Finds what was written after the snapshot: see [`SnapshotFiles::later_writes`].
    pub fn later_writes(&self, page: u64) -> Result<Vec<u32>, Withheld> {
        self.confirmed(self.files.later_writes(page))
    }

    pub(super) fn files(&self) -> &SnapshotFiles {
        &self.files
    }

    /// Whether all that was read through `layout` before this call is the snapshot's content.
    pub(super) fn confirms(&self, layout: &SnapshotLayout) -> bool {
        self.files.confirms(layout) && self.confirmed(Ok(())).is_ok()
    }

    /// Passes on the result of a read only if the copy may still serve the snapshot. A resync may have begun to change
    /// its files.
    fn confirmed<T>(&self, done: io::Result<T>) -> Result<T, Withheld> {
        if !self.copy.servable(self.snapshot.layer)?.is(&self.snapshot) {
            return Err(Withheld::NoFiles);
        }
        done.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::STALE) => Withheld::NoFiles,
            _ if error.raw_os_error() == Some(UNPROVEN.0) => Withheld::Unproven,
            _ => self.copy.failed(&error),
        })
    }
}

impl LocalCopy {
    /// Returns the snapshot that began `layer`, if the copy's durable records allow serving it.
    fn servable(&self, layer: Layer) -> Result<Snapshot, Withheld> {
        let noted = RegionTableFile::peek_checkpoint(&self.dir, self.volume).map_err(|error| self.failed(&error))?;
        // Read the view after the table, because a view is recorded before the table accepts it.
        let view = recorded_view(&self.dir, self.volume).map_err(|error| self.failed(&error))?;
        let Some(noted) = noted else { return Err(Withheld::NoFiles) };
        let Some(view) = view else { return Err(Withheld::NoFiles) };
        view.may_serve(&self.node, Checkpoint(noted), layer).cloned().map_err(|why| match why {
            Unservable::Unknown => Withheld::Unknown { view: view.number },
            Unservable::BeingTaken => Withheld::BeingTaken,
            Unservable::NotInSync => Withheld::NotInSync,
            Unservable::WentBack => Withheld::WentBack,
        })
    }

    /// Logs an error of the disk. The reader learns only that the copy has failed.
    fn failed(&self, error: &dyn Display) -> Withheld {
        log::warn!("{}: cannot read a snapshot: {error}", self.dir.display());
        Withheld::Failed
    }
}

/// Finds the next data or hole within the size of the snapshot. The files are longer if the volume has grown since.
pub(super) fn seek(files: &SnapshotFiles, offset: u64, sought: Sought) -> io::Result<u64> {
    let size_bytes = files.snapshot().size_bytes;
    let offset = offset.min(size_bytes);
    let place = match sought {
        Sought::Data => SeekFrom::Data(offset),
        Sought::Hole => SeekFrom::Hole(offset),
    };
    match files.seek(place) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(size_bytes),
        found => Ok(found?.clamp(offset, size_bytes)),
    }
}
