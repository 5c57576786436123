//! The marks of a file: which of its blocks hide those of the files below.
//!
//! They are in a file of their own, in one [record](super::mark_record) for each chunk. A record that is all zeros has no marks. A
//! disk writes a record whole or not at all, as it lies within one sector.
//!
//! A damaged record reads as what can be salvaged of it. The process that writes the copy stores that in its place.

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

pub(super) struct Marks {
    file: File,
    path: PathBuf,
    layer: Layer,
    read_only: bool,
    reserve: Reserve,
    /// Held from the read of a record to its write.
    changing: Mutex<()>,
    /// The last damaged record. To salvage one takes long, and a reader cannot store the result.
    salvaged: Mutex<Option<Salvaged>>,
    /// The chunk that the log has named last as unreadable.
    logged_chunk: AtomicU64,
    pub(super) durability: Durability,
}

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

    /// The length of the file for a volume of this size.
    pub(super) fn file_bytes(size_bytes: u64) -> u64 {
        size_bytes.div_ceil(CHUNK_BYTES) * RECORD_BYTES as u64
    }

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

    /// The error of a read that depends on an unknown mark in a chunk.
    pub(super) fn unknown_error(&self, chunk: u64) -> io::Error {
        if self.logged_chunk.swap(chunk, Ordering::Relaxed) != chunk {
            log::error!("{}: {}", self.path.display(), describe_damage(chunk));
        }
        io::Error::from_raw_os_error(libc::EIO)
    }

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

    /// The marks in a record, which may be damaged.
    fn decode(&self, chunk: u64, record: &Record) -> Bits {
        let place = self.place(chunk);
        if let Some(bits) = place.parse(record).or_else(|| self.salvaged_before(chunk, record)) {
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
        (salvaged.chunk == chunk && salvaged.record == *record).then_some(salvaged.bits)
    }

    /// Replaces the record `before` of a chunk, unless it has these marks. The caller holds `changing`.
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

/// The parts of `part_bytes` bytes, below `size_bytes`, in which a file of marks may have some. Its holes do not tell, as it is
/// allocated in advance.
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

/// What a chunk with unknown marks means for an operator.
pub(super) fn describe_damage(chunk: u64) -> String {
    format!(
        "the marks for the 4 MiB from byte {} on are damaged, and blocks there cannot be read until they are written or \
         discarded again. With copies, run `sealblk volume scrub --repair`",
        chunk * CHUNK_BYTES
    )
}

/// How often, and after which pause, a reader looks again at a record that another process may be writing.
const TRIES: usize = 20;
const PAUSE: Duration = Duration::from_millis(10);
