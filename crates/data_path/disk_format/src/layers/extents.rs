//! Lists where the files of a copy store something, without reading their sectors.
//!
//! Invariant: whatever is in doubt counts as data. Like a read, the search asks each file for its sectors and then for its marks,
//! from the top down, so a merge cannot hide anything from it.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::file::LayerFile;
use super::marks::Bits;
use super::stack::Stack;
use super::{CHUNK_BLOCKS, CHUNK_BYTES};
use block_io::file::BlockFile;
use model::{ExtentKind, ExtentList, Layer};

impl Stack {
    /// Lists the extents of all layers in `range`, or in a first part of it.
    pub fn extents(&self, range: Range<u64>) -> io::Result<ExtentList> {
        let files = self.now().files;
        if files.list.keeps_dropped_origin() {
            // Here a hole does not stand for zeros until a resync has written them.
            return Ok(ExtentList::all_data(range));
        }
        let mut listing = Listing::new(range, files.open.len());
        for (index, file) in files.open.iter().enumerate().rev() {
            listing.add_sectors(&file.sectors)?;
            listing.add_marks(file, files.open[files.layer_around(index).start].layer)?;
        }
        Ok(listing.finish())
    }
}

/// Lists the extents of a copy without snapshots in `range`, or in a first part of it.
pub fn extents_of_file(data: &BlockFile, range: Range<u64>) -> io::Result<ExtentList> {
    let mut listing = Listing::new(range, 1);
    listing.add_sectors(data)?;
    Ok(listing.finish())
}

/// A list of extents that grows file by file. A file that takes too long moves the end of the list forward.
struct Listing {
    start: u64,
    list: ExtentList,
    time_of_file: Duration,
}

impl Listing {
    fn new(range: Range<u64>, files: usize) -> Listing {
        let list = ExtentList { end: range.end, extents: Vec::new() };
        Listing { start: range.start, list, time_of_file: SEARCH_TIME / files as u32 }
    }

    /// Probes the file once for each unit with data. A search for the next hole could walk all extents of a full file.
    fn add_sectors(&mut self, file: &BlockFile) -> io::Result<()> {
        if !file.knows_holes() {
            self.list.push(self.start..self.list.end, ExtentKind::Data);
            return Ok(());
        }
        let began = Instant::now();
        let mut at = self.start;
        let mut probes = 0;
        while at < self.list.end
            && let Some(found) = file.next_data(at..self.list.end)?
        {
            at = (found + 1).next_multiple_of(UNIT_BYTES).min(self.list.end);
            self.list.push(found..at, ExtentKind::Data);
            probes += 1;
            if probes == PROBES_MAX || began.elapsed() > self.time_of_file {
                self.list.end = at;
            }
        }
        Ok(())
    }

    /// Adds the marks of a file that belongs to `layer`.
    fn add_marks(&mut self, file: &LayerFile, layer: Layer) -> io::Result<()> {
        let began = Instant::now();
        let mut at = self.start;
        while let Some(found) = file.next_marks(at..self.list.end)? {
            at = (found + 1).next_multiple_of(CHUNK_BYTES).min(self.list.end);
            match file.marks_of(found / CHUNK_BYTES) {
                Ok(marks) if marks == Bits::NONE => {}
                // The lowest layer has nothing to hide.
                Ok(marks) if layer == Layer::LOWEST && !marks.has_unknown() => {}
                Ok(marks) if marks.first_unmarked(0..CHUNK_BLOCKS).is_none() => {
                    self.list.push(found..at, ExtentKind::Cleared(layer))
                }
                Ok(_) | Err(_) => self.list.push(found..at, ExtentKind::Data),
            }
            if began.elapsed() > self.time_of_file {
                self.list.end = at;
            }
        }
        Ok(())
    }

    fn finish(mut self) -> ExtentList {
        self.list.trim();
        self.list
    }
}

/// An extent of data ends at a multiple of this size.
const UNIT_BYTES: u64 = 64 << 10;
const PROBES_MAX: usize = 2048;
/// How long all files together are searched for sectors, and again for marks. The replica answers no ping meanwhile.
const SEARCH_TIME: Duration = Duration::from_millis(100);
