//! The flight log: the writes that a holder has in flight, and the present totals of its zones.
//!
//! A holder that is killed leaves all its checksums in the page cache, except those of the writes in flight. The log names
//! these writes, so that the next holder has to doubt no other block.
//!
//! The log is never synced, and means nothing once the page cache was lost. So its inode carries a [seal](cache_seal).

use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::fs::FallocateFlags;

use super::sum::Sum;
use super::{ZONE_BLOCKS, ZONE_BYTES};
use crate::{cache_seal, sigbus};
use process::durable::OWNER_ONLY;

/// The log of this process, mapped into memory: two words for each slot, and then one for each zone.
pub(super) struct FlightLog {
    path: PathBuf,
    words: NonNull<AtomicU64>,
    word_count: usize,
    is_withdrawn: AtomicBool,
}

// SAFETY: the mapping is accessed only through atomics, and lives as long as the value.
unsafe impl Send for FlightLog {}
// SAFETY: as above.
unsafe impl Sync for FlightLog {}

/// The place of one write in the log, below [`SLOTS`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot(pub(super) usize);

/// The log that a killed holder has left.
pub(super) struct LastFlights {
    pub(super) writes: Vec<FlyingWrite>,
    totals: Vec<u64>,
}

/// A write that was in flight. Any part of it may have reached the file.
pub(super) struct FlyingWrite {
    pub(super) blocks: Range<u64>,
    fingerprint: u64,
}

impl FlightLog {
    /// Replaces the file at `path` by an empty log for a file of `length_bytes`, and seals it.
    pub(super) fn create(path: &Path, length_bytes: u64) -> io::Result<FlightLog> {
        FlightLog::remove(path)?;
        let file = File::options().read(true).write(true).create_new(true).mode(OWNER_ONLY).open(path)?;
        let word_count = SLOT_WORDS + length_bytes.div_ceil(ZONE_BYTES) as usize;
        let words = map(&file, word_count * WORD_BYTES).inspect_err(|_| _ = FlightLog::remove(path))?;
        let log = FlightLog { path: path.to_owned(), words, word_count, is_withdrawn: AtomicBool::new(false) };
        cache_seal::set(&file).inspect_err(|_| log.withdraw())?;
        Ok(log)
    }

    /// Removes the log at `path`, if there is one.
    pub(super) fn remove(path: &Path) -> io::Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Notes a write that is about to begin, and the checksums that its blocks are to get.
    #[inline]
    pub(super) fn begin(&self, slot: Slot, first: u64, sums: &[Sum]) {
        self.store(slot.0 * 2 + 1, fingerprint(sums));
        self.store(slot.0 * 2, (sums.len() as u64) << BLOCK_BITS | first);
    }

    /// Notes that the checksums of a write and the total of its zone are stored.
    #[inline]
    pub(super) fn end(&self, slot: Slot) {
        self.store(slot.0 * 2, 0);
    }

    #[inline]
    pub(super) fn set_total(&self, zone: u64, total: u64) {
        // Inverted, so that a hole of the file stands for a zone that has not changed.
        self.store(SLOT_WORDS + zone as usize, !total);
    }

    /// Removes the file, because the log is not needed any more, or not true.
    pub(super) fn withdraw(&self) {
        if !self.is_withdrawn.swap(true, Ordering::AcqRel)
            && let Err(error) = FlightLog::remove(&self.path)
        {
            log::debug!("{}: cannot remove the file: {error}", self.path.display());
            // A log that names an impossible write is not believed.
            self.store(0, u64::MAX);
        }
    }

    #[inline]
    fn store(&self, index: usize, value: u64) {
        // SAFETY: the mapping has that many words.
        let word = unsafe { &std::slice::from_raw_parts(self.words.as_ptr(), self.word_count)[index] };
        let address = ptr::from_ref(word).addr();
        let outcome = sigbus::survive(address..address + WORD_BYTES, || word.store(value, Ordering::Release));
        if outcome.has_faulted {
            self.withdraw();
        }
    }
}

impl Drop for FlightLog {
    fn drop(&mut self) {
        // SAFETY: the mapping is this value's, and no reference into it is left.
        unsafe { libc::munmap(self.words.as_ptr().cast(), self.word_count * WORD_BYTES) };
    }
}

impl LastFlights {
    /// Reads the log of a file of `length_bytes`. `None` unless the log has its seal and makes sense.
    pub(super) fn read(path: &Path, length_bytes: u64) -> Option<LastFlights> {
        let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).ok()?;
        if !cache_seal::is_set(&file) {
            return None;
        }
        let word_count = SLOT_WORDS as u64 + length_bytes.div_ceil(ZONE_BYTES);
        let mut bytes = Vec::new();
        file.take(word_count * WORD_BYTES as u64).read_to_end(&mut bytes).ok()?;
        let words: Vec<u64> = bytes.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect();
        let (slots, totals) = words.split_at_checked(SLOT_WORDS)?;
        let mut writes = Vec::new();
        for &[place, fingerprint] in slots.as_chunks().0.iter().filter(|[place, _]| *place != 0) {
            let first = place % (1 << BLOCK_BITS);
            let count = place >> BLOCK_BITS;
            let is_in_one_zone = count > 0 && first % ZONE_BLOCKS + count <= ZONE_BLOCKS;
            if !is_in_one_zone || first + count > length_bytes.div_ceil(super::BLOCK_BYTES) {
                return None;
            }
            writes.push(FlyingWrite { blocks: first..first + count, fingerprint });
        }
        Some(LastFlights { writes, totals: totals.to_vec() })
    }

    /// The last total of a zone whose record has the total `recorded`.
    pub(super) fn total(&self, zone: u64, recorded: u64) -> u64 {
        match self.totals.get(zone as usize) {
            None | Some(0) => recorded,
            Some(inverted) => !inverted,
        }
    }
}

impl FlyingWrite {
    pub(super) fn zone(&self) -> u64 {
        self.blocks.start / ZONE_BLOCKS
    }

    /// Whether these are the checksums that the write was to give its blocks.
    pub(super) fn has_planned(&self, sums: &[Sum]) -> bool {
        fingerprint(sums) == self.fingerprint
    }
}

#[inline]
fn fingerprint(sums: &[Sum]) -> u64 {
    sums.iter().fold(0, |hash, sum| (hash.rotate_left(29) ^ u64::from(sum.0)).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Gives a new file its room, so that no store fails for lack of room, and maps it.
fn map(file: &File, bytes: usize) -> io::Result<NonNull<AtomicU64>> {
    match rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes as u64)) {
        Err(rustix::io::Errno::OPNOTSUPP) => file.set_len(bytes as u64)?,
        allocated => allocated?,
    }
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: this makes a new mapping at an address that the kernel chooses.
    let base = unsafe { libc::mmap(ptr::null_mut(), bytes, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
    match NonNull::new(base.cast()) {
        Some(words) if base != libc::MAP_FAILED => Ok(words),
        _ => Err(io::Error::last_os_error()),
    }
}

/// How many writes the log can name.
pub(super) const SLOTS: usize = if cfg!(test) { 64 } else { 4096 };
const SLOT_WORDS: usize = 2 * SLOTS;
const WORD_BYTES: usize = 8;
/// The first word of a slot has the number of the first block in this many bits, and above them the count of blocks.
const BLOCK_BITS: u32 = 40;
