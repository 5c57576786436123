//! One file of [records of marks](super::mark_record): `N.marks`, or its twin. It is read by records or by pages.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, SeekFrom};
use rustix::io::Errno;

use super::file::Durability;
use super::is_unreadable;
use super::mark_record::{RECORD_BYTES, Record};
#[cfg(test)]
use super::tests::journal::{self, Event};
use crate::reserve::{Reserve, Share};
use block_io::holes::is_zero;

/// An open file of records.
pub(super) struct MarkFile {
    /// `None` if the file is missing. Only a reader goes on without it.
    file: Option<File>,
    pub(super) path: PathBuf,
    reserve: Reserve,
    pub(super) durability: Durability,
}

/// What a file has in the place of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly every value is a record")]
pub(super) enum Stored {
    /// Bytes, which may be damaged.
    Bytes(Record),
    /// The file is missing, or ends before this place.
    Missing,
    /// The drive cannot read this place.
    Unreadable,
}

/// The records that the page cache reads and writes together.
pub(super) type Page = [Stored; PAGE_RECORDS];

impl MarkFile {
    /// Opens the file at `path`, in the folder `dir` of a copy.
    pub(super) fn open(dir: &Path, path: PathBuf, read_only: bool) -> io::Result<MarkFile> {
        let file = match File::options().read(true).write(!read_only).open(&path) {
            Ok(file) => Some(file),
            Err(error) if read_only && error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if let Some(file) = &file {
            // The file is allocated in advance, and a page that was read ahead would no longer count as a hole.
            let _ = rustix::fs::fadvise(file, 0, None, Advice::Random);
        }
        Ok(MarkFile { file, path, reserve: Reserve::of(dir), durability: Durability::default() })
    }

    /// Whether the file was missing when it was opened, or has been deleted since.
    pub(super) fn is_missing(&self) -> bool {
        !self.file.as_ref().is_some_and(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() > 0))
    }

    pub(super) fn record(&self, chunk: u64) -> io::Result<Stored> {
        let mut stored = [Stored::Missing];
        self.read(chunk, &mut [[0; RECORD_BYTES]], &mut stored)?;
        Ok(stored[0])
    }

    pub(super) fn page(&self, page: u64) -> io::Result<Page> {
        let mut stored = [Stored::Missing; PAGE_RECORDS];
        self.read(page * PAGE_RECORDS as u64, &mut [[0; RECORD_BYTES]; PAGE_RECORDS], &mut stored)?;
        Ok(stored)
    }

    /// The first of `chunks` whose record is not blank, or their end. A record that is missing or unreadable is not blank.
    pub(super) fn next_stored(&self, mut chunks: Range<u64>) -> io::Result<u64> {
        let Some(file) = &self.file else { return Ok(chunks.start) };
        while !chunks.is_empty() {
            let offset = match rustix::fs::seek(file, SeekFrom::Data(chunks.start * RECORD_BYTES as u64)) {
                Err(Errno::NXIO) => file.metadata()?.len(),
                found => found?,
            };
            chunks.start = chunks.start.max(offset / RECORD_BYTES as u64);
            if chunks.is_empty() {
                break;
            }
            // A page that was merely read is no hole either.
            let page = self.page(chunks.start / PAGE_RECORDS as u64)?;
            let rest = &page[chunks.start as usize % PAGE_RECORDS..];
            let blank = rest.iter().take_while(|stored| stored.bytes().is_some_and(|record| is_zero(record))).count();
            chunks.start += blank as u64;
            if blank < rest.len() {
                break;
            }
        }
        Ok(chunks.start.min(chunks.end))
    }

    /// The numbers of the pages that are not holes.
    pub(super) fn stored_pages(&self) -> io::Result<BTreeSet<u64>> {
        let mut pages = BTreeSet::new();
        let Some(file) = &self.file else { return Ok(pages) };
        let mut at = 0;
        loop {
            let start = match rustix::fs::seek(file, SeekFrom::Data(at)) {
                Err(Errno::NXIO) => return Ok(pages),
                found => found?,
            };
            at = rustix::fs::seek(file, SeekFrom::Hole(start))?.max(start + 1);
            pages.extend(start / PAGE_BYTES..at.div_ceil(PAGE_BYTES));
        }
    }

    /// Writes the records of the chunks from `first` on, without a sync.
    pub(super) fn write(&self, first: u64, records: &[Record]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(Errno::NOENT)?;
        let offset = first * RECORD_BYTES as u64;
        let bytes = records.as_flattened();
        let written = self.reserve.lend(Share::Half, || file.write_all_at(bytes, offset));
        #[cfg(test)]
        journal::note(file, |file| Event::Write { file, offset, bytes: bytes.to_vec() });
        #[cfg(test)]
        crate::damage_tests::bad_sector::write(file, offset, bytes.len());
        self.durability.changed();
        written
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.durability.sync(self.file.as_ref().ok_or(Errno::NOENT)?, false)
    }

    /// Extends the file with zeros to at least `length_bytes`. Returns whether it was shorter.
    pub(super) fn lengthen(&self, length_bytes: u64) -> io::Result<bool> {
        let file = self.file.as_ref().ok_or(Errno::NOENT)?;
        let is_short = file.metadata()?.len() < length_bytes;
        if is_short {
            file.set_len(length_bytes)?;
            self.durability.changed();
        }
        Ok(is_short)
    }

    /// Makes the next reads go to the drive.
    pub(super) fn forget_cached(&self) {
        if let Some(file) = &self.file {
            // After a failure, the reads come from the page cache.
            let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
        }
    }

    /// Fills `stored` for the chunks from `first` on, as far as the file reaches. `buffer` has the same length.
    fn read(&self, first: u64, buffer: &mut [Record], stored: &mut [Stored]) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        match read_up_to_end(file, first * RECORD_BYTES as u64, buffer.as_flattened_mut()) {
            Ok(read_bytes) => {
                for (stored, record) in stored.iter_mut().zip(&buffer[..read_bytes / RECORD_BYTES]) {
                    *stored = Stored::Bytes(*record);
                }
            }
            Err(error) if is_unreadable(&error) => stored.fill(Stored::Unreadable),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

impl Stored {
    pub(super) fn bytes(&self) -> Option<&Record> {
        match self {
            Stored::Bytes(record) => Some(record),
            Stored::Missing | Stored::Unreadable => None,
        }
    }
}

/// Reads until `bytes` is full or the file ends, and returns how many bytes it has read.
fn read_up_to_end(file: &File, offset: u64, bytes: &mut [u8]) -> io::Result<usize> {
    #[cfg(test)]
    crate::damage_tests::bad_sector::read(file, offset, bytes.len())?;
    let mut done = 0;
    while done < bytes.len() {
        match file.read_at(&mut bytes[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

pub(super) const PAGE_BYTES: u64 = 4096;
pub(super) const PAGE_RECORDS: usize = PAGE_BYTES as usize / RECORD_BYTES;
