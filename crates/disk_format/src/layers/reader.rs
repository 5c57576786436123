//! Reads a snapshot, while another process may serve the volume and merge its files.
//!
//! The reader takes no lock. The files below a snapshot stay right as long as the list has it. Newer data is merged into them only
//! after that has dropped it, so the reader looks at the list after each read. There it also sees that a clone was filled further.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::files::Files;
use super::list::LayerList;
use super::{SnapshotError, folder};
use crate::{StoreError, Superblock, read_record};
use model::{Layer, Snapshot, SnapshotName};
use process::locks::lock;

/// The files below a snapshot.
pub struct SnapshotFiles {
    dir: PathBuf,
    superblock: Superblock,
    snapshot: Snapshot,
    files: Mutex<Arc<Files>>,
    /// The file that it began. A later snapshot may have its name and number, but not this file.
    own: File,
}

impl SnapshotFiles {
    /// Opens a snapshot of the volume or copy in `dir`.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::Unknown`], and [`StoreError`].
    pub fn open(dir: &Path, name: &SnapshotName) -> Result<SnapshotFiles, SnapshotError> {
        Self::find(dir, |snapshot| snapshot.name == *name)?.ok_or_else(|| SnapshotError::Unknown(name.clone()))
    }

    /// The same for the snapshot that began a layer. None if there is none.
    pub fn of_layer(dir: &Path, layer: Layer) -> Result<Option<SnapshotFiles>, StoreError> {
        Self::find(dir, |snapshot| snapshot.layer == layer)
    }

    fn find(dir: &Path, is_it: impl Fn(&Snapshot) -> bool) -> Result<Option<SnapshotFiles>, StoreError> {
        loop {
            let (superblock, list) = read_record(dir)?;
            let Some(snapshot) = list.snapshots().into_iter().find(&is_it) else { return Ok(None) };
            let below = list.0.iter().take_while(|entry| entry.layer < snapshot.layer).count();
            let path = folder::sectors_path(dir, snapshot.layer);
            let own = File::open(&path).map_err(StoreError::io(&path, "open"));
            let files = folder::open(dir, superblock.sector_size, list.clone(), below, true);
            // A merge may have ended meanwhile.
            if read_record(dir)?.1 == list {
                let dir = dir.to_owned();
                let own = own?;
                let files = Mutex::new(Arc::new(files?));
                return Ok(Some(SnapshotFiles { dir, superblock, snapshot, own, files }));
            }
        }
    }

    /// As it was when it was opened.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// The list as it was at the last read.
    pub fn list(&self) -> LayerList {
        lock(&self.files).list.clone()
    }

    /// Reads whole sectors as they are stored, into memory that is aligned for direct I/O. Sectors that a clone lacks have the
    /// [`LACKING`](super::LACKING) pattern.
    ///
    /// # Errors
    ///
    /// `ESTALE` if the snapshot was deleted, `EINVAL` for a range that it lacks, and the operating system's.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let is_aligned = |value: u64| value.is_multiple_of(self.superblock.sector_size.bytes().into());
        let end = offset.checked_add(bytes.len() as u64).filter(|end| *end <= self.snapshot.size_bytes);
        if !is_aligned(offset) || !end.is_some_and(is_aligned) {
            return Err(Errno::INVAL.into());
        }
        self.checked(|files| files.read_disk(offset, bytes))
    }

    /// Finds the data or the hole that follows a byte. Discarded ranges may count as data, and what a clone lacks does not.
    ///
    /// # Errors
    ///
    /// `ENXIO` if there is none, and `ESTALE` if the snapshot was deleted.
    pub fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        self.checked(|files| files.seek(place))
    }

    fn checked<T>(&self, mut work: impl FnMut(&Files) -> io::Result<T>) -> io::Result<T> {
        loop {
            let files = lock(&self.files).clone();
            let done = work(&files);
            let list = self.present_list()?;
            if list.unfilled() == files.list.unfilled() {
                return done;
            }
            // Without an origin, the files that the work has read may have been merged into `data`, which it has left out.
            let anew = Self::of_layer(&self.dir, self.snapshot.layer).map_err(io::Error::other)?;
            *lock(&self.files) = lock(&anew.ok_or(Errno::STALE)?.files).clone();
        }
    }

    /// Fails unless the list still has the snapshot.
    fn present_list(&self) -> io::Result<LayerList> {
        let (superblock, list) = match read_record(&self.dir) {
            Err(StoreError::NotAVolume { .. }) => return Err(Errno::STALE.into()),
            record => record.map_err(io::Error::other)?,
        };
        let is_listed =
            superblock.id == self.superblock.id && list.snapshots().iter().any(|one| one.is(&self.snapshot));
        if is_listed && self.own.metadata()?.nlink() > 0 { Ok(list) } else { Err(Errno::STALE.into()) }
    }
}
