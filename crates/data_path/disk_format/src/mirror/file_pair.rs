//! Makes ranges of one file equal to those of another, and keeps the holes.

use std::fs::{File, Metadata};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, FallocateFlags, SeekFrom};
use rustix::io::Errno;

use super::unless_gone;
use crate::{StoreError, open_without_access_time};
use block_io::buffer::{BUFFER_ALIGN, Scratch};
use block_io::holes::is_zero;
use process::durable::OWNER_ONLY;

/// A file of the source, and its twin in the target.
pub(super) struct FilePair {
    source: Reader,
    /// The attributes of the source when it was opened.
    metadata: Metadata,
    target: Reader,
    /// Reads the target past the kernel's cache.
    stored: Reader,
    writer: File,
}

struct Reader {
    path: PathBuf,
    file: File,
    scratch: Scratch,
}

/// What a block of the target needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Nothing,
    Hole,
    Bytes,
}

impl FilePair {
    /// Opens both files, and gives the target the source's length. `None` if there is no source.
    pub(super) fn open(source: &Path, target: &Path) -> Result<Option<FilePair>, StoreError> {
        Self::open_with(source, target, 0)
    }

    /// Opens files of sectors. A read through the kernel's cache could disturb the direct writes of the source's holder.
    pub(super) fn open_sectors(source: &Path, target: &Path) -> Result<Option<FilePair>, StoreError> {
        Self::open_with(source, target, libc::O_DIRECT)
    }

    fn open_with(from: &Path, to: &Path, flags: i32) -> Result<Option<FilePair>, StoreError> {
        let Some(source) = unless_gone(Reader::open(from, flags)).map_err(StoreError::io(from, "open"))? else {
            return Ok(None);
        };
        let metadata = source.file.metadata().map_err(StoreError::io(from, "examine"))?;
        let create = || {
            let mut options = File::options();
            options.write(true).create(true).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
            let writer = options.open(to)?;
            writer.set_len(metadata.len())?;
            Ok(FilePair {
                source,
                metadata,
                target: Reader::open(to, flags)?,
                stored: Reader::open(to, libc::O_DIRECT)?,
                writer,
            })
        };
        create().map(Some).map_err(StoreError::io(to, "create"))
    }

    /// The first block from `offset` on that is no hole in both files.
    pub(super) fn next_data(&self, offset: u64) -> Result<Option<u64>, StoreError> {
        let found = self.source.next_data(offset)?.into_iter().chain(self.target.next_data(offset)?).min();
        Ok(found.filter(|found| *found < self.metadata.len()).map(|found| found - found % BUFFER_ALIGN as u64))
    }

    /// Makes the target equal to the source in a range of whole blocks. Returns true if it was not.
    pub(super) fn copy(&mut self, mut range: Range<u64>) -> Result<bool, StoreError> {
        let mut has_differed = false;
        let mut step = STEP_BYTES_MIN;
        while let Some(start) = self.next_data(range.start)?.filter(|start| *start < range.end) {
            // Scattered blocks must not cost the holes between them.
            step = if start == range.start { STEP_BYTES_MAX.min(4 * step) } else { STEP_BYTES_MIN };
            range.start = range.end.min(start + step).min(self.metadata.len());
            has_differed |= self.copy_step(start, (range.start - start) as usize)?;
        }
        Ok(has_differed)
    }

    /// Gives the target the attributes of the source, and makes it durable.
    pub(super) fn close(self) -> Result<(), StoreError> {
        let closed = copy_attributes(&self.metadata, &self.writer).and_then(|()| self.writer.sync_all());
        closed.map_err(StoreError::io(&self.target.path, "sync"))
    }

    fn copy_step(&mut self, offset: u64, len: usize) -> Result<bool, StoreError> {
        let wanted = self.source.read(offset, len)?;
        let found = self.target.read(offset, len)?;
        if wanted == found {
            return Ok(false);
        }
        write_differences(&self.writer, offset, wanted, found).map_err(StoreError::io(&self.stored.path, "write"))?;
        if self.stored.read(offset, len)? != wanted {
            return Err(StoreError::io(&self.stored.path, "write")(io::Error::other("the drive returns other bytes")));
        }
        let _ = rustix::fs::fadvise(&self.writer, offset, NonZeroU64::new(len as u64), Advice::DontNeed);
        Ok(true)
    }
}

impl Reader {
    fn open(path: &Path, flags: i32) -> io::Result<Reader> {
        let file = match open_without_access_time(path, flags | libc::O_NOFOLLOW) {
            // The file system has no direct I/O.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                open_without_access_time(path, libc::O_NOFOLLOW)?
            }
            opened => opened?,
        };
        Ok(Reader { path: path.to_owned(), file, scratch: Scratch::default() })
    }

    fn next_data(&self, offset: u64) -> Result<Option<u64>, StoreError> {
        match rustix::fs::seek(&self.file, SeekFrom::Data(offset)) {
            Ok(found) => Ok(Some(found)),
            Err(Errno::NXIO) => Ok(None),
            Err(errno) => Err(StoreError::io(&self.path, "read")(errno.into())),
        }
    }

    /// Reads a range. What lies beyond the end of the file counts as zeros.
    fn read(&mut self, offset: u64, len: usize) -> Result<&[u8], StoreError> {
        let bytes = self.scratch.bytes(len.next_multiple_of(BUFFER_ALIGN));
        let mut done = 0;
        while done < len {
            match self.file.read_at(&mut bytes[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(StoreError::io(&self.path, "read")(error)),
            }
        }
        bytes[done..].fill(0);
        Ok(&bytes[..len])
    }
}

impl Change {
    fn of(wanted: &[u8], found: &[u8]) -> Change {
        if wanted == found {
            return Change::Nothing;
        }
        if is_zero(wanted) { Change::Hole } else { Change::Bytes }
    }
}

fn write_differences(file: &File, offset: u64, wanted: &[u8], found: &[u8]) -> io::Result<()> {
    let blocks = wanted.chunks(BUFFER_ALIGN).zip(found.chunks(BUFFER_ALIGN));
    let changes: Vec<Change> = blocks.map(|(wanted, found)| Change::of(wanted, found)).collect();
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let mut start = 0;
    for run in changes.chunk_by(|one, other| one == other) {
        let bytes = &wanted[start..wanted.len().min(start + run.len() * BUFFER_ALIGN)];
        let at = offset + start as u64;
        match run[0] {
            Change::Nothing => {}
            Change::Hole if rustix::fs::fallocate(file, punch, at, bytes.len() as u64).is_ok() => {}
            Change::Hole | Change::Bytes => file.write_all_at(bytes, at)?,
        }
        start += bytes.len();
    }
    Ok(())
}

/// Gives a file the owner, the mode and the time of another. The time tells a paused guest that nothing was written.
pub(super) fn copy_attributes(wanted: &Metadata, file: &File) -> io::Result<()> {
    let found = file.metadata()?;
    if found.uid() != wanted.uid() || found.gid() != wanted.gid() {
        // Only root may do that, and a file of another user is of use to that user.
        let _ = fchown(file, Some(wanted.uid()), Some(wanted.gid()));
    }
    file.set_permissions(wanted.permissions())?;
    file.set_modified(wanted.modified()?)
}

const STEP_BYTES_MIN: u64 = 64 << 10;
const STEP_BYTES_MAX: u64 = 2 << 20;
