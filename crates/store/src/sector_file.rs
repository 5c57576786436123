//! The sectors of a copy, as the modules above see them. None of them opens `data` by its name, or examines it: each question
//! has a method here, so that a copy can keep its sectors in more than one file.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::{DATA_FILE, SUPERBLOCK_FILE, Store, StoreError, Superblock, await_writes, is_volume};
use block_io::EngineKind;
use block_io::file::BlockFile;

impl Store {
    /// The file with the sectors, for who reads and writes them.
    pub fn sector_file(&self) -> SectorFile {
        SectorFile(self.data_path.clone())
    }

    /// Space in bytes that the sectors take on disk. A block device counts as a whole.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`].
    pub fn allocated_bytes(&self) -> Result<u64, StoreError> {
        let data = self.data.metadata().map_err(StoreError::io(&self.data_path, "measure"))?;
        allocated_bytes(&data).map_or_else(|| self.length_bytes(), Ok)
    }

    /// The size in bytes of the largest volume that the copy can keep. That is more than the superblock says if the volume has
    /// grown.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`].
    pub fn extent_bytes(&self) -> Result<u64, StoreError> {
        let Superblock { size_bytes, sector_size, .. } = self.superblock;
        let length_bytes = self.length_bytes()?;
        // A block device may have any length, and volumes on one do not grow.
        let is_file = self.data_path.is_file();
        Ok(if is_file { length_bytes - length_bytes % u64::from(sector_size.bytes()) } else { size_bytes })
    }

    /// When a sector was written last. None for a block device, which does not keep that time.
    pub fn last_write(&self) -> Option<SystemTime> {
        let data = self.data_path.metadata().ok()?;
        if data.is_file() { data.modified().ok() } else { None }
    }

    /// Whether nothing was written since the volume was made.
    pub fn is_new(&self) -> bool {
        // The superblock got its name last. That has changed its status, and not its content.
        let (Ok(superblock), Ok(data)) = (self.dir.join(SUPERBLOCK_FILE).metadata(), self.data_path.metadata()) else {
            return false;
        };
        let is_as_old = (data.mtime(), data.mtime_nsec()) <= (superblock.ctime(), superblock.ctime_nsec());
        allocated_bytes(&data) == Some(0) && is_as_old
    }

    /// The numbers of the parts of `part_bytes` bytes, below `size_bytes`, that are no holes altogether.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`].
    pub fn parts_with_data(&self, part_bytes: u64, size_bytes: u64) -> Result<Vec<u64>, StoreError> {
        let (mut parts, mut at) = (Vec::new(), 0);
        loop {
            match rustix::fs::seek(&self.data, SeekFrom::Data(at)) {
                Ok(found) if found < size_bytes => {
                    parts.push(found / part_bytes);
                    at = (found / part_bytes + 1) * part_bytes;
                }
                Ok(_) | Err(Errno::NXIO) => return Ok(parts),
                Err(errno) => return Err(StoreError::io(&self.data_path, "find the holes of")(errno.into())),
            }
        }
    }

    /// Makes the sectors durable that other processes have written.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`].
    pub fn sync_sectors(&self) -> Result<(), StoreError> {
        self.data.sync_all().map_err(StoreError::io(&self.data_path, "sync"))
    }

    /// The device or file elsewhere that has the sectors, if they are not in the folder.
    pub fn device(&self) -> Option<PathBuf> {
        self.data_path.read_link().ok()
    }

    /// Waits until the writes of the last holder have ended. Returns false if that takes longer than `timeout`.
    pub fn await_writes(&self, timeout: Duration) -> bool {
        await_writes(&self.data_path, timeout)
    }
}

/// A file with sectors, sector *n* at offset *n* × sector size. The default is none: it cannot be opened and takes no space.
#[derive(Clone, Debug, Default)]
pub struct SectorFile(PathBuf);

impl SectorFile {
    /// For messages, and for the sandbox.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Opens it for an engine, so that each sector can be transferred.
    ///
    /// # Errors
    ///
    /// The operating system's.
    pub fn open(&self, read_only: bool, sector_bytes: u32) -> io::Result<BlockFile> {
        BlockFile::open(&self.0, read_only, sector_bytes as usize)
    }

    /// Opens it for reads and writes through the page cache.
    ///
    /// # Errors
    ///
    /// The operating system's.
    pub fn open_buffered(&self, read_only: bool) -> io::Result<File> {
        BlockFile::open_buffered(&self.0, read_only).map(BlockFile::into_file)
    }

    /// The engine that suits it, and why that is not the fastest one.
    pub fn suitable_engine(&self) -> (EngineKind, Option<io::Error>) {
        EngineKind::detect(&self.0)
    }

    /// Space in bytes that it takes on disk. None for a block device, which is all taken.
    ///
    /// # Errors
    ///
    /// The operating system's.
    pub fn allocated_bytes(&self) -> io::Result<Option<u64>> {
        self.0.metadata().map(|data| allocated_bytes(&data))
    }

    /// Whether `file` is this one, or the same device.
    ///
    /// # Errors
    ///
    /// The operating system's, for `file`.
    pub fn is_same_as(&self, file: &File) -> io::Result<bool> {
        let Ok(data) = self.0.metadata() else { return Ok(false) };
        let file = file.metadata()?;
        Ok(is_same(&data, &file))
    }
}

/// Whether the volume in `dir`, which need not be open, has its sectors in the file or on the device at `path`.
pub fn has_sectors_on(dir: &Path, path: &Path) -> bool {
    let data = dir.join(DATA_FILE).metadata();
    is_volume(dir) && data.is_ok_and(|data| path.metadata().is_ok_and(|file| is_same(&data, &file)))
}

/// Whether these are of the same file, or of the same device under two names.
fn is_same(one: &Metadata, other: &Metadata) -> bool {
    let both_devices = one.file_type().is_block_device() && other.file_type().is_block_device();
    (one.dev(), one.ino()) == (other.dev(), other.ino()) || (both_devices && one.rdev() == other.rdev())
}

/// Whether a volume, which need not be open, has its sectors in the file at `path`.
pub fn is_sector_file(path: &Path) -> bool {
    path.ends_with(DATA_FILE) && path.parent().is_some_and(is_volume)
}

fn allocated_bytes(data: &Metadata) -> Option<u64> {
    data.is_file().then(|| data.blocks() * STAT_BLOCK_BYTES)
}

/// The unit of `st_blocks`, whatever the file system's block size is.
const STAT_BLOCK_BYTES: u64 = 512;
