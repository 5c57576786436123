//! Reads a snapshot from a copy on this node. The copy is not opened, so a process that holds it is not disturbed.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use crate::copy::recorded_view;
use crate::wire::{Sought, Withheld};
use disk_format::RegionTableFile;
use disk_format::layers::SnapshotFiles;
use model::{Checkpoint, Layer, NodeName, Snapshot, Unservable};

/// A snapshot that the copy may serve.
pub struct LocalSnapshot {
    copy: LocalCopy,
    snapshot: Snapshot,
    files: SnapshotFiles,
}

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

    /// As the view of the copy has it.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Reads whole sectors into memory that is aligned for direct I/O.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Withheld> {
        self.confirmed(self.files.read(offset, bytes))
    }

    /// As [`SnapshotReader::seek`](super::SnapshotReader::seek).
    pub fn seek(&self, offset: u64, sought: Sought) -> Result<u64, Withheld> {
        self.confirmed(seek(&self.files, offset, sought))
    }

    /// A resync may have begun to change the files meanwhile.
    fn confirmed<T>(&self, done: io::Result<T>) -> Result<T, Withheld> {
        if !self.copy.servable(self.snapshot.layer)?.is(&self.snapshot) {
            return Err(Withheld::NoFiles);
        }
        done.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::STALE) => Withheld::NoFiles,
            _ => self.copy.failed(&error),
        })
    }
}

impl LocalCopy {
    /// The snapshot, if the durable records of the copy allow to serve it.
    fn servable(&self, layer: Layer) -> Result<Snapshot, Withheld> {
        let noted = RegionTableFile::peek_checkpoint(&self.dir, self.volume).map_err(|error| self.failed(&error))?;
        // After the table: a view is on record before the table accepts it.
        let view = recorded_view(&self.dir, self.volume).map_err(|error| self.failed(&error))?;
        let (noted, view) = noted.zip(view).ok_or(Withheld::NoFiles)?;
        view.may_serve(&self.node, Checkpoint(noted), layer).cloned().map_err(|why| match why {
            Unservable::Unknown => Withheld::Unknown { view: view.number },
            Unservable::BeingTaken => Withheld::BeingTaken,
            Unservable::NotInSync => Withheld::NotInSync,
            Unservable::WentBack => Withheld::WentBack,
        })
    }

    /// Errors of the disk stay in the log of this node.
    fn failed(&self, error: &dyn Display) -> Withheld {
        log::warn!("{}: cannot read a snapshot: {error}", self.dir.display());
        Withheld::Failed
    }
}

/// Seeks within the size of the snapshot. Its files are longer if the volume has grown since.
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
