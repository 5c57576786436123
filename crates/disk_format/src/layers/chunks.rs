//! For each chunk of a stack: who uses it, and its map.
//!
//! Any number of requests **enter** a chunk. A merge **holds** it alone while it moves sectors. A request may enter without waiting
//! and leave at a later call, so a queue's thread does so for what it has in flight.
//!
//! A **map** says for each block which file to read first. It only saves reads: it may name a file that turns out to lack the
//! block, but never one below a file that has some of it. Maps are made when a chunk is read, and their memory is bounded.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::{Condvar, Mutex};

use super::file::LayerFile;
use super::files::Files;
use super::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, blocks, chunk_parts};
use process::locks::{lock, unpoisoned};

pub(super) struct Chunks([Stripe; STRIPES]);

/// The chunks whose numbers have the same remainder.
#[derive(Default)]
struct Stripe {
    table: Mutex<Table>,
    changed: Condvar,
}

#[derive(Default)]
struct Table {
    uses: HashMap<u64, Use>,
    maps: HashMap<u64, Map>,
    map_bytes: usize,
    /// How often a map was wanted.
    wanted: u64,
}

#[derive(Default, PartialEq, Eq)]
struct Use {
    entered: u32,
    /// Requests that wait to enter. They come before the next holder.
    waiting: u32,
    /// It is held, or will be when all have left.
    is_held: bool,
}

struct Map {
    /// Of the files whose indices it has.
    generation: u64,
    /// While it is being made: the number of that attempt. It notes writes already.
    making: Option<u64>,
    files: FirstFiles,
}

enum FirstFiles {
    Same(u8),
    Each(Box<[u8; CHUNK_BLOCKS]>),
}

/// Leaves a chunk when it is dropped.
pub(super) struct Entered<'a>(&'a Chunks, u64);

/// Lets others have a chunk when it is dropped.
pub(super) struct Held<'a>(&'a Chunks, u64);

impl Chunks {
    /// Enters unless the chunk is held. The caller has to [`leave`](Self::leave).
    pub(super) fn try_enter(&self, chunk: u64) -> bool {
        let mut table = lock(&self.stripe(chunk).table);
        let used = table.uses.entry(chunk).or_default();
        used.entered += u32::from(!used.is_held);
        !used.is_held
    }

    pub(super) fn leave(&self, chunk: u64) {
        self.end_use(chunk, |used| used.entered -= 1);
    }

    pub(super) fn enter(&self, chunk: u64) -> Entered<'_> {
        let stripe = self.stripe(chunk);
        let mut table = lock(&stripe.table);
        table.uses.entry(chunk).or_default().waiting += 1;
        let was_held = table.uses[&chunk].is_held;
        table = unpoisoned(stripe.changed.wait_while(table, |table| table.uses[&chunk].is_held));
        let used = table.uses.entry(chunk).or_default();
        used.waiting = used.waiting - 1;
        used.entered = used.entered + 1;
        if was_held {
            stripe.changed.notify_all();
        }
        Entered(self, chunk)
    }

    pub(super) fn hold(&self, chunk: u64) -> Held<'_> {
        let stripe = self.stripe(chunk);
        let is_taken = |table: &mut Table| table.uses.get(&chunk).is_some_and(|used| used.is_held || used.waiting > 0);
        let mut table = unpoisoned(stripe.changed.wait_while(lock(&stripe.table), is_taken));
        table.uses.entry(chunk).or_default().is_held = true;
        drop(unpoisoned(stripe.changed.wait_while(table, |table| table.uses[&chunk].entered > 0)));
        Held(self, chunk)
    }

    /// Appends the parts of a range within one chunk, each with the file to read first. False if there is no map.
    pub(super) fn first_files(&self, files: &Files, range: &Range<u64>, parts: &mut Vec<(Range<u64>, usize)>) -> bool {
        let chunk = range.start / CHUNK_BYTES;
        let table = lock(&self.stripe(chunk).table);
        match table.maps.get(&chunk).filter(|map| map.generation == files.generation && map.making.is_none()) {
            None => return false,
            Some(Map { files: FirstFiles::Same(file), .. }) => parts.push((range.clone(), usize::from(*file))),
            Some(Map { files: FirstFiles::Each(each), .. }) => {
                let mut start = range.start;
                for run in each[blocks(range)].chunk_by(|one, next| one == next) {
                    let end = range.end.min((start / BLOCK_BYTES + run.len() as u64) * BLOCK_BYTES);
                    parts.push((start..end, usize::from(run[0])));
                    start = end;
                }
            }
        }
        true
    }

    /// Notes that a file may have sectors or marks in a range. To be called after they were written, and before that is reported.
    pub(super) fn note(&self, files: &Files, file: usize, range: Range<u64>) {
        for (chunk, part) in chunk_parts(range) {
            let mut table = lock(&self.stripe(chunk).table);
            let Some(mut map) = table.remove(chunk).filter(|map| map.generation == files.generation) else { continue };
            map.files.raise(blocks(&part), file as u8);
            table.insert(chunk, map);
        }
    }

    pub(super) fn forget_map(&self, chunk: u64) {
        lock(&self.stripe(chunk).table).remove(chunk);
    }

    /// Makes the map of a chunk, which the caller has entered. Does nothing if there is one. While there is no room for more, it
    /// mostly does nothing either: a map costs more than many reads.
    pub(super) fn make_map(&self, files: &Files, chunk: u64) -> io::Result<()> {
        let stripe = self.stripe(chunk);
        let mut table = lock(&stripe.table);
        table.wanted += 1;
        let generation = files.generation;
        let making = Some(table.wanted);
        let is_full = table.map_bytes + 2 * CHUNK_BLOCKS > STRIPE_MAP_BYTES_MAX;
        if table.maps.get(&chunk).is_some_and(|map| map.generation >= generation)
            || is_full && !table.wanted.is_multiple_of(WANTED_PER_MAP)
        {
            return Ok(());
        }
        table.remove(chunk);
        table.insert(chunk, Map { generation, making, files: FirstFiles::Same(0) });
        drop(table);

        let mut found = Box::new([0; CHUNK_BLOCKS]);
        let mut upper = files.open.iter().enumerate().skip(1);
        let searched = upper.try_for_each(|(index, file)| {
            find_blocks(file, chunk, files.length_bytes, |blocks| found[blocks].fill(index as u8))
        });
        let mut table = lock(&stripe.table);
        if table.maps.get(&chunk).is_some_and(|map| map.making == making)
            && let Some(noted) = table.remove(chunk)
            && searched.is_ok()
        {
            (0..CHUNK_BLOCKS).for_each(|block| found[block] = found[block].max(noted.files.of(block)));
            let is_same = found.iter().all(|file| *file == found[0]);
            let files = if is_same { FirstFiles::Same(found[0]) } else { FirstFiles::Each(found) };
            table.insert(chunk, Map { generation, making: None, files });
        }
        searched
    }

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
        self.0.leave(self.1);
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.end_use(self.1, |used| used.is_held = false);
    }
}

impl Table {
    /// Forgets other maps if there is no room.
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
        self.maps.remove(&chunk).inspect(|map| self.map_bytes -= map.bytes())
    }
}

impl Map {
    fn bytes(&self) -> usize {
        2 * size_of::<(u64, Map)>() + if matches!(self.files, FirstFiles::Each(_)) { CHUNK_BLOCKS } else { 0 }
    }
}

impl FirstFiles {
    fn of(&self, block: usize) -> u8 {
        match self {
            FirstFiles::Same(file) => *file,
            FirstFiles::Each(each) => each[block],
        }
    }

    fn raise(&mut self, blocks: Range<usize>, file: u8) {
        match *self {
            FirstFiles::Same(same) if same >= file => {}
            FirstFiles::Same(_) if blocks.len() == CHUNK_BLOCKS => *self = FirstFiles::Same(file),
            FirstFiles::Same(same) => {
                *self = FirstFiles::Each(Box::new([same; CHUNK_BLOCKS]));
                self.raise(blocks, file);
            }
            FirstFiles::Each(ref mut each) => each[blocks].iter_mut().for_each(|first| *first = file.max(*first)),
        }
    }
}

/// Calls `found` with the blocks of a chunk in which a file may have sectors or marks.
///
/// `SEEK_HOLE` is of no use here: in a full file it walks through all extents up to the end.
fn find_blocks(file: &LayerFile, chunk: u64, length_bytes: u64, mut found: impl FnMut(Range<usize>)) -> io::Result<()> {
    let mut at = chunk * CHUNK_BYTES;
    let end = length_bytes.min((chunk + 1) * CHUNK_BYTES);
    let mut in_a_row = 0;
    while at < end
        && let Some(data) = file.next_data(at)?.filter(|data| *data < end)
    {
        in_a_row = if data == at { in_a_row + 1 } else { 1 };
        let step = if in_a_row > DENSE_BLOCKS { DENSE_BLOCKS } else { 1 };
        at = end.min((data / BLOCK_BYTES + step) * BLOCK_BYTES);
        found(blocks(&(data..at)));
    }
    let marks = file.marks_of(chunk)?;
    let may_be_marked = |block: &usize| marks.has(*block) || marks.is_unknown(*block);
    (0..CHUNK_BLOCKS).filter(may_be_marked).for_each(|block| found(block..block + 1));
    Ok(())
}

const STRIPES: usize = 64;
/// All together 64 MiB: enough for 230 GiB in which files alternate, and for 3 TiB in which they do not.
const STRIPE_MAP_BYTES_MAX: usize = 1 << 20;
const WANTED_PER_MAP: u64 = 64;
/// After so many blocks with data, the next ones are taken to have some, too.
const DENSE_BLOCKS: u64 = 16;
