//! Locks and read maps for the chunks of a stack. A chunk is a range of 4 MiB, across all files.
//!
//! Each chunk has a reader-writer lock. Any number of requests may **enter** a chunk, and a merge **holds** it
//! exclusively while it moves sectors. A request can try to enter without waiting and leave in a later call, which lets
//! a queue's thread keep many requests in flight.
//!
//! The **map** of a chunk says, for each block, which file to read first. It is only a cache: it may name a file that
//! turns out to lack the block, but never a file below one that contains part of the block. A map is built when its
//! chunk is read, and the memory of all maps is bounded.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::{Condvar, Mutex};

use super::file::LayerFile;
use super::files::Files;
use super::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, blocks, chunk_parts};
use process::locks::{lock, unpoisoned};

/// The locks and maps of all chunks, spread over stripes to keep contention low.
pub(super) struct Chunks([Stripe; STRIPES]);

/// One share of the chunks: those whose numbers have the same remainder modulo [`STRIPES`].
#[derive(Default)]
struct Stripe {
    table: Mutex<Table>,
    /// Notified when a waiter for one of the chunks may be able to go on.
    changed: Condvar,
}

#[derive(Default)]
struct Table {
    /// The lock state of each chunk that is in use, by chunk number.
    uses: HashMap<u64, Use>,
    maps: HashMap<u64, Map>,
    /// The memory that `maps` takes.
    map_bytes: usize,
    /// Counts the calls of `make_map`, and so gives each attempt a number.
    wanted: u64,
}

/// The lock state of one chunk.
#[derive(Default, PartialEq, Eq)]
struct Use {
    /// The number of requests that are in the chunk.
    entered: u32,
    /// The number of requests that wait to enter. They go before the next exclusive holder.
    waiting: u32,
    /// True if the chunk is held exclusively, or will be as soon as all requests have left.
    is_held: bool,
}

/// The read map of one chunk.
struct Map {
    /// The [generation](Files::generation) of the files to which the indexes in `files` refer.
    generation: u64,
    /// The number of the attempt that is still building the map, or `None` once it is complete. An incomplete map
    /// already records writes.
    making: Option<u64>,
    files: FirstFiles,
}

/// For each block of a chunk, the index of the file to read first.
enum FirstFiles {
    Same(u8),
    Each(Box<[u8; CHUNK_BLOCKS]>),
}

/// A part of a request, and the file that it goes to.
pub(super) struct Part {
    pub(super) range: Range<u64>,
    /// An index into [`Files::open`].
    pub(super) file: usize,
}

impl Part {
    /// Whether only a clone's origin has some sectors of this part. `unfilled` is the range that the fill has left.
    pub(super) fn touches_origin(&self, unfilled: &Range<u64>) -> bool {
        self.file == 0 && self.range.start.max(unfilled.start) < self.range.end.min(unfilled.end)
    }

    /// Whether only a clone's origin has all sectors of this part.
    pub(super) fn is_in_origin(&self, unfilled: &Range<u64>) -> bool {
        self.file == 0 && unfilled.start <= self.range.start && self.range.end <= unfilled.end
    }
}

/// A guard for shared use of a chunk. Dropping it leaves the chunk.
pub(super) struct Entered<'a> {
    chunks: &'a Chunks,
    chunk: u64,
}

/// A guard for exclusive use of a chunk. Dropping it lets others in.
pub(super) struct Held<'a> {
    chunks: &'a Chunks,
    chunk: u64,
}

impl Chunks {
    /// Enters a chunk without waiting. Returns false if it is held. After true, the caller must call
    /// [`leave`](Self::leave).
    pub(super) fn try_enter(&self, chunk: u64) -> bool {
        let mut table = lock(&self.stripe(chunk).table);
        let used = table.uses.entry(chunk).or_default();
        if used.is_held {
            return false;
        }
        used.entered += 1;
        true
    }

    pub(super) fn leave(&self, chunk: u64) {
        self.end_use(chunk, |used| used.entered -= 1);
    }

    /// Enters a chunk, waiting while it is held.
    pub(super) fn enter(&self, chunk: u64) -> Entered<'_> {
        let stripe = self.stripe(chunk);
        let mut table = lock(&stripe.table);
        table.uses.entry(chunk).or_default().waiting += 1;
        let was_held = table.uses[&chunk].is_held;
        table = unpoisoned(stripe.changed.wait_while(table, |table| table.uses[&chunk].is_held));
        let used = table.uses.entry(chunk).or_default();
        used.waiting -= 1;
        used.entered += 1;
        if was_held {
            stripe.changed.notify_all();
        }
        Entered { chunks: self, chunk }
    }

    /// Takes a chunk exclusively, waiting for an earlier holder and for all requests that are in it or wait for it.
    pub(super) fn hold(&self, chunk: u64) -> Held<'_> {
        let stripe = self.stripe(chunk);
        let is_taken = |table: &mut Table| match table.uses.get(&chunk) {
            Some(used) => used.is_held || used.waiting > 0,
            None => false,
        };
        let mut table = unpoisoned(stripe.changed.wait_while(lock(&stripe.table), is_taken));
        table.uses.entry(chunk).or_default().is_held = true;
        drop(unpoisoned(stripe.changed.wait_while(table, |table| table.uses[&chunk].entered > 0)));
        Held { chunks: self, chunk }
    }

    /// Splits a range within one chunk by the file to read first, and appends the pieces to `parts`.
    ///
    /// Returns false if the chunk has no usable map.
    pub(super) fn first_files(&self, files: &Files, range: &Range<u64>, parts: &mut Vec<Part>) -> bool {
        let chunk = range.start / CHUNK_BYTES;
        let table = lock(&self.stripe(chunk).table);
        let Some(map) = table.maps.get(&chunk) else { return false };
        if map.generation != files.generation || map.making.is_some() {
            return false;
        }
        match &map.files {
            FirstFiles::Same(file) => parts.push(Part { range: range.clone(), file: usize::from(*file) }),
            FirstFiles::Each(each) => {
                let mut start = range.start;
                for run in each[blocks(range)].chunk_by(|one, next| one == next) {
                    let end = range.end.min((start / BLOCK_BYTES + run.len() as u64) * BLOCK_BYTES);
                    parts.push(Part { range: start..end, file: usize::from(run[0]) });
                    start = end;
                }
            }
        }
        true
    }

    /// Records in the maps that `file` may now contain sectors or marks in `range`.
    ///
    /// Call it after the write has ended, and before its completion is reported.
    pub(super) fn note(&self, files: &Files, file: usize, range: Range<u64>) {
        for (chunk, part) in chunk_parts(range) {
            let mut table = lock(&self.stripe(chunk).table);
            let Some(mut map) = table.remove(chunk) else { continue };
            if map.generation != files.generation {
                continue;
            }
            map.files.raise(blocks(&part), file as u8);
            table.insert(chunk, map);
        }
    }

    pub(super) fn forget_map(&self, chunk: u64) {
        lock(&self.stripe(chunk).table).remove(chunk);
    }

    /// Builds the map of a chunk, unless the map exists. A process that writes the files must have entered the chunk.
    ///
    /// While the memory for maps is used up, only one call in [`WANTED_PER_MAP`] builds a map, because that costs more
    /// than many reads.
    pub(super) fn make_map(&self, files: &Files, chunk: u64) -> io::Result<()> {
        let stripe = self.stripe(chunk);
        let mut table = lock(&stripe.table);
        table.wanted += 1;
        let generation = files.generation;
        let making = Some(table.wanted);
        if let Some(map) = table.maps.get(&chunk)
            && map.generation >= generation
        {
            return Ok(());
        }
        let is_full = table.map_bytes + 2 * CHUNK_BLOCKS > STRIPE_MAP_BYTES_MAX;
        if is_full && !table.wanted.is_multiple_of(WANTED_PER_MAP) {
            return Ok(());
        }
        // This empty map collects the writes that end while the files are searched.
        table.remove(chunk);
        table.insert(chunk, Map { generation, making, files: FirstFiles::Same(0) });
        drop(table);

        let mut found = Box::new([0; CHUNK_BLOCKS]);
        let searched = find_top_files(files, chunk, &mut found);
        let mut table = lock(&stripe.table);
        let is_own_attempt = matches!(table.maps.get(&chunk), Some(map) if map.making == making);
        if !is_own_attempt {
            return searched;
        }
        let written_meanwhile = table.remove(chunk).expect("the map was just seen under this lock").files;
        searched?;
        for (block, file) in found.iter_mut().enumerate() {
            *file = written_meanwhile.of(block).max(*file);
        }
        let is_same = found.iter().all(|file| *file == found[0]);
        let files = if is_same { FirstFiles::Same(found[0]) } else { FirstFiles::Each(found) };
        table.insert(chunk, Map { generation, making: None, files });
        Ok(())
    }

    /// Applies `end` to the lock state of a chunk, and wakes the threads that may wait for the change.
    fn end_use(&self, chunk: u64, end: impl FnOnce(&mut Use)) {
        let stripe = self.stripe(chunk);
        let mut table = lock(&stripe.table);
        let used = table.uses.get_mut(&chunk).expect("a chunk is in the table while it is used");
        let was_held = used.is_held;
        end(used);
        if *used == Use::default() {
            table.uses.remove(&chunk);
        }
        if was_held {
            stripe.changed.notify_all();
        }
    }

    fn stripe(&self, chunk: u64) -> &Stripe {
        &self.0[chunk as usize % STRIPES]
    }
}

impl Default for Chunks {
    fn default() -> Chunks {
        Chunks(std::array::from_fn(|_| Stripe::default()))
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.chunks.leave(self.chunk);
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.chunks.end_use(self.chunk, |used| used.is_held = false);
    }
}

impl Table {
    /// Inserts a map, evicting arbitrary other maps to stay within the stripe's memory.
    fn insert(&mut self, chunk: u64, map: Map) {
        while self.map_bytes + map.bytes() > STRIPE_MAP_BYTES_MAX
            && let Some(&other) = self.maps.keys().next()
        {
            self.remove(other);
        }
        self.map_bytes += map.bytes();
        self.maps.insert(chunk, map);
    }

    fn remove(&mut self, chunk: u64) -> Option<Map> {
        let map = self.maps.remove(&chunk)?;
        self.map_bytes -= map.bytes();
        Some(map)
    }
}

impl Map {
    /// An estimate of the memory that the map takes, including its slot in a half-empty hash table.
    fn bytes(&self) -> usize {
        let slot_bytes = 2 * size_of::<(u64, Map)>();
        match self.files {
            FirstFiles::Same(_) => slot_bytes,
            FirstFiles::Each(_) => slot_bytes + CHUNK_BLOCKS,
        }
    }
}

impl FirstFiles {
    fn of(&self, block: usize) -> u8 {
        match self {
            FirstFiles::Same(file) => *file,
            FirstFiles::Each(each) => each[block],
        }
    }

    /// Makes `file` the first file for `blocks`, except where a higher file already is.
    fn raise(&mut self, blocks: Range<usize>, file: u8) {
        match *self {
            FirstFiles::Same(same) if same >= file => {}
            FirstFiles::Same(_) if blocks.len() == CHUNK_BLOCKS => *self = FirstFiles::Same(file),
            FirstFiles::Same(same) => {
                *self = FirstFiles::Each(Box::new([same; CHUNK_BLOCKS]));
                self.raise(blocks, file);
            }
            FirstFiles::Each(ref mut each) => {
                for first in &mut each[blocks] {
                    *first = file.max(*first);
                }
            }
        }
    }
}

/// Stores in `found`, for each block of a chunk, the highest file above `data` that may contain sectors or a mark
/// there.
///
/// The files are searched from the top down. A merge in another process moves sectors in the same direction, so the
/// search cannot miss them.
fn find_top_files(files: &Files, chunk: u64, found: &mut [u8; CHUNK_BLOCKS]) -> io::Result<()> {
    for (index, file) in files.open.iter().enumerate().skip(1).rev() {
        find_blocks(file, chunk, files.length_bytes, |blocks| {
            for first in &mut found[blocks] {
                *first = (index as u8).max(*first);
            }
        })?;
    }
    Ok(())
}

/// Calls `found` with the blocks of a chunk in which a file may have sectors or marks.
///
/// `SEEK_HOLE` is of no use here: in a full file it walks through all extents up to the end.
fn find_blocks(file: &LayerFile, chunk: u64, length_bytes: u64, mut found: impl FnMut(Range<usize>)) -> io::Result<()> {
    let mut at = chunk * CHUNK_BYTES;
    let end = length_bytes.min((chunk + 1) * CHUNK_BYTES);
    let mut in_a_row = 0;
    while at < end
        && let Some(data) = file.next_data(at..end)?
    {
        in_a_row = if data == at { in_a_row + 1 } else { 1 };
        let step = if in_a_row > DENSE_BLOCKS { DENSE_BLOCKS } else { 1 };
        at = end.min((data / BLOCK_BYTES + step) * BLOCK_BYTES);
        found(blocks(&(data..at)));
    }
    let marks = file.marks_of(chunk)?;
    for block in 0..CHUNK_BLOCKS {
        if marks.has(block) || marks.is_unknown(block) {
            found(block..block + 1);
        }
    }
    Ok(())
}

/// The most parts of a read on the fast path. With more, the slow path is faster, because it reads each file only once.
pub(super) const PARTS_MAX: usize = 16;
const STRIPES: usize = 64;
/// The memory for the maps of one stripe. All stripes together have 64 MiB: enough for 230 GiB in which files
/// alternate, or for 3 TiB in which they do not.
const STRIPE_MAP_BYTES_MAX: usize = 1 << 20;
/// While a stripe's memory is used up, one in this many requests for a map is granted.
const WANTED_PER_MAP: u64 = 64;
/// After this many consecutive blocks with data, the search assumes data in as many more, to save system calls.
const DENSE_BLOCKS: u64 = 16;
