//! The marks of a layer file. A mark says that a block was discarded or zeroed, so that lower files must not show
//! through.
//!
//! The marks are stored in a separate file, with one [record](super::mark_record) for each chunk. A record of all zeros
//! has no marks. A record lies within one sector, so a disk writes it completely or not at all.
//!
//! A damaged record reads as what can be salvaged of it. The process that writes the copy replaces the record with
//! that.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use super::CHUNK_BYTES;
use super::file::Durability;
pub(super) use super::mark_record::Bits;
use super::mark_record::{Place, RECORD_BYTES, Record};
#[cfg(test)]
use super::tests::journal::{self, Event};
use crate::reserve::{Reserve, Share};
use block_io::holes::is_zero;
use model::Layer;
use process::locks::lock;

/// An open file of marks.
pub(super) struct Marks {
    file: File,
    path: PathBuf,
    layer: Layer,
    read_only: bool,
    reserve: Reserve,
    /// Held from reading a record until writing it back.
    changing: Mutex<()>,
    /// Caches the last damaged record, because salvaging takes long and a read-only process cannot store the result.
    salvaged: Mutex<Option<Salvaged>>,
    /// The chunk that was last logged as damaged, to avoid repeating the message.
    logged_chunk: AtomicU64,
    pub(super) durability: Durability,
}

/// A damaged record, and the marks that were recovered from it.
#[derive(Clone, Copy)]
struct Salvaged {
    chunk: u64,
    record: Record,
    bits: Bits,
}

impl Marks {
    pub(super) fn open(path: PathBuf, layer: Layer, reserve: Reserve, read_only: bool) -> io::Result<Marks> {
        Ok(Marks {
            file: File::options().read(true).write(!read_only).open(&path)?,
            path,
            layer,
            read_only,
            reserve,
            changing: Mutex::default(),
            salvaged: Mutex::default(),
            logged_chunk: AtomicU64::new(u64::MAX),
            durability: Durability::default(),
        })
    }

    /// The length of the file of marks for a volume of `size_bytes`.
    pub(super) fn file_bytes(size_bytes: u64) -> u64 {
        size_bytes.div_ceil(CHUNK_BYTES) * RECORD_BYTES as u64
    }

    /// Reads the marks of a chunk. If the record is damaged and the file is writable, also stores what was salvaged.
    pub(super) fn read(&self, chunk: u64) -> io::Result<Bits> {
        if let Some(bits) = self.place(chunk).parse(&self.read_record(chunk)?) {
            return Ok(bits);
        }
        // That read may have seen half of a write.
        if self.read_only {
            return self.read_beside_another_process(chunk);
        }
        let _changing = lock(&self.changing);
        let record = self.read_record(chunk)?;
        let bits = self.decode(chunk, &record);
        // If this fails, the next read tries again.
        let _ = self.store(chunk, &record, &bits);
        Ok(bits)
    }

    /// Applies `change` to the marks of a chunk, and stores them without a sync.
    pub(super) fn change(&self, chunk: u64, change: impl FnOnce(&mut Bits)) -> io::Result<()> {
        let _changing = lock(&self.changing);
        let record = self.read_record(chunk)?;
        let mut bits = self.decode(chunk, &record);
        change(&mut bits);
        self.store(chunk, &record, &bits)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.durability.sync(&self.file, false)
    }

    /// Logs the damage in `chunk`, and returns the error for a read that depends on an unknown mark there.
    pub(super) fn unknown_error(&self, chunk: u64) -> io::Error {
        if self.logged_chunk.swap(chunk, Ordering::Relaxed) != chunk {
            log::error!("{}: {}", self.path.display(), describe_damage(chunk));
        }
        io::Error::from_raw_os_error(libc::EIO)
    }

    /// Rereads a record that looks damaged a few times before salvaging it, because another process may be writing it.
    fn read_beside_another_process(&self, chunk: u64) -> io::Result<Bits> {
        let mut record = self.read_record(chunk)?;
        for _ in 0..TRIES {
            if self.place(chunk).parse(&record).is_some() || self.salvaged_before(chunk, &record).is_some() {
                break;
            }
            thread::sleep(PAUSE);
            record = self.read_record(chunk)?;
        }
        Ok(self.decode(chunk, &record))
    }

    /// Decodes a record, salvaging it and logging the damage if necessary.
    fn decode(&self, chunk: u64, record: &Record) -> Bits {
        let place = self.place(chunk);
        if let Some(bits) = place.parse(record) {
            return bits;
        }
        if let Some(bits) = self.salvaged_before(chunk, record) {
            return bits;
        }
        let bits = place.salvage(record);
        let path = self.path.display();
        if bits.has_unknown() {
            log::error!("{path}: {}", describe_damage(chunk));
            self.logged_chunk.store(chunk, Ordering::Relaxed);
        } else {
            log::warn!(
                "{path}: corrected a wrong bit in the marks from byte {} on: check the disk",
                chunk * CHUNK_BYTES
            );
        }
        *lock(&self.salvaged) = Some(Salvaged { chunk, record: *record, bits });
        bits
    }

    fn salvaged_before(&self, chunk: u64, record: &Record) -> Option<Bits> {
        let salvaged = (*lock(&self.salvaged))?;
        if salvaged.chunk != chunk || salvaged.record != *record {
            return None;
        }
        Some(salvaged.bits)
    }

    /// Stores `bits` as the record of `chunk`, unless the stored record `before` is the same. The caller must hold
    /// `changing`.
    fn store(&self, chunk: u64, before: &Record, bits: &Bits) -> io::Result<()> {
        let record = self.place(chunk).render(bits);
        if record == *before {
            return Ok(());
        }
        let offset = chunk * RECORD_BYTES as u64;
        let written = self.reserve.lend(Share::Half, || self.file.write_all_at(&record, offset));
        #[cfg(test)]
        journal::note(&self.file, |file| Event::Write { file, offset, bytes: record.to_vec() });
        self.durability.changed();
        written
    }

    fn read_record(&self, chunk: u64) -> io::Result<Record> {
        let mut record = [0; RECORD_BYTES];
        self.file.read_exact_at(&mut record, chunk * RECORD_BYTES as u64)?;
        Ok(record)
    }

    fn place(&self, chunk: u64) -> Place {
        Place { layer: self.layer, chunk }
    }
}

/// Divides a volume of `size_bytes` into parts of `part_bytes`, and returns the indexes of the parts that may have
/// marks.
///
/// It reads every record of `file`. Holes would tell nothing, because a file of marks is allocated in advance.
pub(crate) fn marked_parts(file: &File, part_bytes: u64, size_bytes: u64) -> io::Result<Vec<u64>> {
    let chunks = (file.metadata()?.len() / RECORD_BYTES as u64).min(size_bytes.div_ceil(CHUNK_BYTES));
    let mut reader = BufReader::new(file);
    let mut record = [0; RECORD_BYTES];
    let mut parts = Vec::new();
    for start in (0..chunks).map(|chunk| chunk * CHUNK_BYTES) {
        reader.read_exact(&mut record)?;
        if !is_zero(&record) {
            let end = size_bytes.min(start + CHUNK_BYTES);
            parts.extend(start / part_bytes..end.div_ceil(part_bytes));
        }
    }
    Ok(parts)
}

/// The message for an operator about a chunk with unknown marks.
pub(super) fn describe_damage(chunk: u64) -> String {
    format!(
        "the marks for the 4 MiB from byte {} on are damaged, and blocks there cannot be read until they are written or \
         discarded again. With copies, run `sealblk disk scrub --repair`",
        chunk * CHUNK_BYTES
    )
}

/// How often a reader rereads a record that another process may be writing.
const TRIES: usize = 20;
const PAUSE: Duration = Duration::from_millis(10);
