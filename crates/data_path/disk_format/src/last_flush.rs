//! The file `last-flush` of a copy: the number of the last flush or durable write that the copy has carried out.
//!
//! The file is never synced, so a guest's flush does not wait for the drive a second time. After a power cut it may show
//! an earlier flush, but never a later one. A file that is missing or damaged shows none.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use super::give_to_owner;
use block_io::sums::sum_of;
use model::{FlushNumber, ViewNumber};
use process::durable::OWNER_ONLY;

/// The open file `last-flush`.
#[derive(Debug)]
pub struct LastFlushFile {
    file: File,
    noted: FlushNumber,
}

impl LastFlushFile {
    /// Opens the file of the copy in `dir`, or creates it. The caller must have locked the copy.
    pub fn open(dir: &Path) -> io::Result<LastFlushFile> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
        let file = options.open(dir.join(LAST_FLUSH_FILE))?;
        give_to_owner(dir, &file);
        let mut record = [0; RECORD_BYTES];
        let stored = file.read_exact_at(&mut record, 0).ok().and_then(|()| parse(&record));
        Ok(LastFlushFile { file, noted: stored.unwrap_or_default() })
    }

    /// The highest number that was noted.
    pub fn noted(&self) -> FlushNumber {
        self.noted
    }

    /// Writes a number into the page cache, unless a higher one is noted.
    pub fn note(&mut self, flush: FlushNumber) -> io::Result<()> {
        if flush <= self.noted {
            return Ok(());
        }
        self.noted = flush;
        self.file.write_all_at(&render(flush), 0)
    }
}

fn render(flush: FlushNumber) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(&flush.view.0.to_le_bytes());
    record[8..16].copy_from_slice(&flush.count.to_le_bytes());
    let checksum = sum_of(&record[..16]);
    record[16..].copy_from_slice(&checksum.to_le_bytes());
    record
}

/// Decodes a record. `None` if it fails its checksum.
fn parse(record: &[u8; RECORD_BYTES]) -> Option<FlushNumber> {
    let view = ViewNumber(u64::from_le_bytes(*record.first_chunk()?));
    let count = u64::from_le_bytes(*record[8..].first_chunk()?);
    let flush = FlushNumber { view, count };
    (render(flush) == *record).then_some(flush)
}

pub(crate) const LAST_FLUSH_FILE: &str = "last-flush";
const RECORD_BYTES: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_number_is_read_back_and_a_damaged_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let flush = FlushNumber { view: ViewNumber(4), count: 9 };
        let mut file = LastFlushFile::open(dir.path()).unwrap();
        file.note(flush).unwrap();
        file.note(FlushNumber { count: 8, ..flush }).unwrap();
        assert_eq!(LastFlushFile::open(dir.path()).unwrap().noted(), flush);
        file.file.write_all_at(&[1], 12).unwrap();
        assert_eq!(LastFlushFile::open(dir.path()).unwrap().noted(), FlushNumber::default());
    }
}
