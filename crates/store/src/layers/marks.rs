//! The marks of a file: which of its blocks hide those of the files below.
//!
//! They are in a sparse file of their own, in one record for each chunk: a bit for each block, a checksum, and zeros. A record that
//! is all zeros has no marks. A disk writes a record whole or not at all, as it lies within one sector.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::file::Durability;
#[cfg(test)]
use super::tests::journal::{self, Event};
use super::{CHUNK_BLOCKS, CHUNK_BYTES};
use block_io::holes::is_zero;
use daemon::locks::lock;
use replication::view::Layer;

/// The marks of one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bits([u8; BITS_BYTES]);

impl Bits {
    pub(super) const NONE: Bits = Bits([0; BITS_BYTES]);

    pub(super) fn has(&self, block: usize) -> bool {
        self.0[block / 8] >> (block % 8) & 1 == 1
    }

    pub(super) fn set(&mut self, blocks: Range<usize>, is_marked: bool) {
        for block in blocks {
            let byte = &mut self.0[block / 8];
            *byte = *byte & !(1 << (block % 8)) | u8::from(is_marked) << (block % 8);
        }
    }

    pub(super) fn add(&mut self, other: &Bits) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own |= other);
    }
}

pub(super) struct Marks {
    file: File,
    path: PathBuf,
    layer: Layer,
    /// Held from the read of a record to its write.
    changing: Mutex<()>,
    pub(super) durability: Durability,
}

impl Marks {
    pub(super) fn new(file: File, path: PathBuf, layer: Layer) -> Marks {
        Marks { file, path, layer, changing: Mutex::default(), durability: Durability::default() }
    }

    /// The length of the file for a volume of this size.
    pub(super) fn file_bytes(size_bytes: u64) -> u64 {
        size_bytes.div_ceil(CHUNK_BYTES) * RECORD_BYTES as u64
    }

    /// A damaged record is an error: to take it for none would bring old data back.
    pub(super) fn read(&self, chunk: u64) -> io::Result<Bits> {
        let mut record = [0; RECORD_BYTES];
        // A read may see half of a write that another thread or process makes.
        for _ in 0..TRIES {
            self.file.read_exact_at(&mut record, chunk * RECORD_BYTES as u64)?;
            let bits = Bits(*record.first_chunk().expect("a record begins with its bits"));
            if is_zero(&record) || record == self.record(chunk, &bits) {
                return Ok(bits);
            }
            thread::sleep(PAUSE);
        }
        let (path, start) = (self.path.display(), chunk * CHUNK_BYTES);
        log::error!("{path}: the marks for the 4 MiB from byte {start} on are damaged: restore the file");
        Err(io::Error::from_raw_os_error(libc::EIO))
    }

    pub(super) fn change(&self, chunk: u64, change: impl FnOnce(&mut Bits)) -> io::Result<()> {
        let _changing = lock(&self.changing);
        let before = self.read(chunk)?;
        let mut bits = before;
        change(&mut bits);
        if bits == before {
            return Ok(());
        }
        let (record, offset) = (self.record(chunk, &bits), chunk * RECORD_BYTES as u64);
        let written = self.file.write_all_at(&record, offset);
        #[cfg(test)]
        journal::note(&self.file, |file| Event::Write { file, offset, bytes: record.to_vec() });
        self.durability.changed();
        written
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.durability.sync(&self.file, false)
    }

    fn record(&self, chunk: u64, bits: &Bits) -> [u8; RECORD_BYTES] {
        let mut record = [0; RECORD_BYTES];
        if *bits != Bits::NONE {
            let place = [self.layer.0.to_le_bytes(), chunk.to_le_bytes()];
            let checksum = Sha256::new().chain_update(place.as_flattened()).chain_update(bits.0).finalize();
            record[..BITS_BYTES].copy_from_slice(&bits.0);
            record[BITS_BYTES..][..checksum.len()].copy_from_slice(&checksum);
        }
        record
    }
}

const BITS_BYTES: usize = CHUNK_BLOCKS / 8;
const RECORD_BYTES: usize = 256;
const TRIES: usize = 20;
const PAUSE: Duration = Duration::from_millis(10);
