//! Decides whether a block that a job cannot read is lost, so that the job may go on without the block.
//!
//! A block is **lost** if it fails alone, again and again, while the drive reads other blocks of the same file. In a
//! volume without copies, the verdict goes into `scrub.json`, which the status shows.

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;

use rustix::fs::Advice;

use super::file::LayerFile;
use super::files::Files;
use super::{BLOCK_BYTES, is_unreadable};
use crate::{ScrubFile, read_view_record};
use block_io::buffer::Scratch;
use block_io::sums::UNPROVEN;
use model::{Layer, LostRange, LostRanges};

impl Files {
    /// Finds and records the lost blocks of all layers in a range. Returns the offset of the first one that the guest
    /// would read.
    pub(super) fn first_lost(&self, dir: &Path, range: Range<u64>) -> Option<u64> {
        let mut lost = Vec::new();
        for own in self.open.iter().filter_map(|file| self.of_layer(file.layer)) {
            lost.extend(self.lost_in_layer(own, range.clone()));
        }
        self.record_lost(dir, &lost);
        let mut scratch = Scratch::default();
        let is_visible = |block: &&LostRange| {
            let read = self.read_disk(block.offset, scratch.bytes(block.len as usize));
            read.is_err_and(|error| may_be_loss(&error))
        };
        lost.iter().filter(is_visible).map(|block| block.offset).min()
    }

    /// Finds the lost blocks that a range touches, in the layer that consists of the files `own`.
    ///
    /// The search ends at a block that fails for any other reason.
    pub(super) fn lost_in_layer(&self, own: Range<usize>, range: Range<u64>) -> Vec<LostRange> {
        let layer = self.open[own.start].layer;
        let start = range.start / BLOCK_BYTES * BLOCK_BYTES;
        let whole = start..range.end.next_multiple_of(BLOCK_BYTES).min(self.length_bytes);
        let mut lost = Vec::new();
        if self.try_to_read(&own, &whole).is_ok() {
            return lost;
        }
        for block in split_into_blocks(whole) {
            match self.examine(&own, &block) {
                Condition::Readable => {}
                Condition::Lost => lost.push(LostRange { layer, offset: block.start, len: block.end - block.start }),
                Condition::Unknown => break,
            }
        }
        lost
    }

    fn examine(&self, own: &Range<usize>, block: &Range<u64>) -> Condition {
        for _ in 0..READS_MIN {
            let Err(error) = self.try_to_read(own, block) else { return Condition::Readable };
            if !may_be_loss(&error) || !self.open[own.clone()].iter().all(|file| file.drive_answers_near(block)) {
                return Condition::Unknown;
            }
        }
        Condition::Lost
    }

    fn try_to_read(&self, own: &Range<usize>, range: &Range<u64>) -> io::Result<()> {
        let mut scratch = Scratch::default();
        self.read(own.clone(), range.start, scratch.bytes((range.end - range.start) as usize), |_| ())
    }

    /// Adds blocks to the list that the status shows. With copies, only the volume's writer can tell what is lost.
    pub(super) fn record_lost(&self, dir: &Path, blocks: &[LostRange]) {
        if !blocks.is_empty() && matches!(read_view_record(dir), Ok(None)) {
            ScrubFile::keep(dir, |file| {
                self.follow_merges(&mut file.lost);
                blocks.iter().for_each(|&block| file.lost.add(block));
            });
        }
    }

    /// Takes the blocks that the layer of the files `own` can read by now out of that list.
    pub(super) fn forget_replaced(&self, dir: &Path, own: Range<usize>) {
        let Some(ScrubFile { mut lost, .. }) = ScrubFile::read(dir) else { return };
        self.follow_merges(&mut lost);
        let layer = self.open[own.start].layer;
        let mut readable = Vec::new();
        for range in lost.iter().filter(|range| range.layer == layer) {
            let end = range.end().min(range.offset + REREAD_BYTES_MAX).min(self.length_bytes);
            let blocks = split_into_blocks(range.offset..end);
            readable.extend(blocks.filter(|block| self.try_to_read(&own, block).is_ok()));
        }
        if lost.is_empty() {
            return;
        }
        ScrubFile::keep(dir, |file| {
            self.follow_merges(&mut file.lost);
            for block in readable {
                file.lost.remove(LostRange { layer, offset: block.start, len: block.end - block.start });
            }
        });
    }

    /// Moves each range to the layer that it is a part of now.
    pub(super) fn follow_merges(&self, lost: &mut LostRanges) {
        let above = self.list.0.iter().filter(|entry| !entry.is_to_merge()).map(|entry| entry.layer);
        let layers: Vec<Layer> = [Layer::LOWEST].into_iter().chain(above).collect();
        lost.follow(&layers);
    }
}

/// What repeated reads of one block show.
enum Condition {
    Readable,
    Lost,
    /// The failure may pass, or is not that of this block alone.
    Unknown,
}

impl LayerFile {
    /// Reads a block from the drive, past the page cache and without its checksum.
    pub(super) fn read_unchecked(&self, offset: u64) -> io::Result<Vec<u8>> {
        rustix::fs::fadvise(&*self.sectors, offset, NonZeroU64::new(BLOCK_BYTES), Advice::DontNeed)?;
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes(BLOCK_BYTES as usize);
        let length = rustix::io::retry_on_intr(|| rustix::io::pread(&*self.sectors, &mut *bytes, offset))?;
        Ok(bytes[..length].to_vec())
    }

    /// Whether the drive reads this block, or some other block of the file. True if the file lacks the block.
    fn drive_answers_near(&self, block: &Range<u64>) -> bool {
        if self.has_data(block).is_ok_and(|has_data| !has_data) {
            return true;
        }
        let after = PROBE_DISTANCES.map(|distance| block.start + distance);
        let before = PROBE_DISTANCES.map(|distance| block.start.saturating_sub(distance));
        after.into_iter().chain(before).chain([0]).any(|start| match self.next_data(start..u64::MAX) {
            Ok(Some(found)) => self.read_unchecked(found / BLOCK_BYTES * BLOCK_BYTES).is_ok(),
            Ok(None) | Err(_) => false,
        })
    }
}

/// Splits a range that begins with a block into its blocks. The last one may be short.
pub(super) fn split_into_blocks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(BLOCK_BYTES as usize).map(move |start| start..range.end.min(start + BLOCK_BYTES))
}

/// Whether a read has failed as that of a lost block does. An unproven block only waits for the volume's writer.
pub fn may_be_loss(error: &io::Error) -> bool {
    is_unreadable(error) && error.raw_os_error() != Some(UNPROVEN.0)
}

/// How often a block has to fail before it is lost.
const READS_MIN: usize = 3;
/// How far from a block the drive is tried.
const PROBE_DISTANCES: [u64; 4] = [0, BLOCK_BYTES, 1 << 20, 64 << 20];
/// How much of each listed range is read again after a merge.
const REREAD_BYTES_MAX: u64 = 4 << 20;
