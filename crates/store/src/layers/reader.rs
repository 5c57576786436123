//! Reads a snapshot, while another process may serve the volume and merge its files.
//!
//! The reader takes no lock and remembers nothing. The files below a snapshot stay right as long as the list has it. Newer data is
//! merged into them only after that has dropped it, so the reader looks at the list after each read.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::files::Files;
use super::{SnapshotError, folder};
use crate::{StoreError, read_record};
use replication::view::{Snapshot, SnapshotName};

/// The files below a snapshot.
pub struct SnapshotFiles {
    dir: PathBuf,
    snapshot: Snapshot,
    files: Files,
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
        loop {
            let (superblock, list) = read_record(dir)?;
            let snapshot = list.find(name).ok_or_else(|| SnapshotError::Unknown(name.clone()))?;
            let below = list.0.iter().take_while(|entry| entry.layer < snapshot.layer).count();
            let path = folder::sectors_path(dir, snapshot.layer);
            let own = File::open(&path).map_err(StoreError::io(&path, "open"));
            let files = folder::open(dir, superblock.sector_size, list.clone(), below, true);
            // A merge may have ended meanwhile.
            if read_record(dir)?.1 == list {
                return Ok(SnapshotFiles { dir: dir.to_owned(), snapshot, own: own?, files: files? });
            }
        }
    }

    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Reads whole sectors as they are stored, into memory that is aligned for direct I/O.
    ///
    /// # Errors
    ///
    /// `ESTALE` if the snapshot was deleted, `EINVAL` for a range that it lacks, and the operating system's.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let is_aligned = |value: u64| value.is_multiple_of(self.files.sector_bytes as u64);
        let end = offset.checked_add(bytes.len() as u64).filter(|end| *end <= self.snapshot.size_bytes);
        if !is_aligned(offset) || !end.is_some_and(is_aligned) {
            return Err(Errno::INVAL.into());
        }
        let read = self.files.read(self.files.all(), offset, bytes, |_| ());
        self.check().and(read)
    }

    /// Finds the data or the hole that follows a byte. Discarded ranges may count as data.
    ///
    /// # Errors
    ///
    /// `ENXIO` if there is none, and `ESTALE` if the snapshot was deleted.
    pub fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        let found = self.files.seek(place);
        self.check().and(found)
    }

    fn check(&self) -> io::Result<()> {
        let listed = match read_record(&self.dir) {
            Ok((_, list)) => list.find(&self.snapshot.name),
            Err(StoreError::NotAVolume { .. }) => None,
            Err(error) => return Err(io::Error::other(error)),
        };
        let is_there = listed.as_ref() == Some(&self.snapshot) && self.own.metadata()?.nlink() > 0;
        if is_there { Ok(()) } else { Err(Errno::STALE.into()) }
    }
}
