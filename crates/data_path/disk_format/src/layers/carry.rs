//! What a merge does about the blocks of its upper file that cannot be read.
//!
//! The merge **carries** a [lost](super::loss) block: it makes the same block of the lower file fail, and goes on. That
//! gives up the block's checksum, by which a copy that is behind could heal the block. So a copy carries a block only
//! when its view says that all copies are in sync, and that none of them can read the block.

use std::io;
use std::ops::Range;

use super::file::LayerFile;
use super::files::Files;
use super::is_unreadable;
use super::loss::{may_be_loss, split_into_blocks};
use super::stack::Stack;
use crate::view_record::last_view;
use crate::{read_view_record, saved_blocks};
use block_io::holes::is_zero;
use block_io::sums::LOST_BLOCK;
use model::{LostRange, LostRanges};

impl Stack {
    /// Whether the file that takes the guest's writes has checksums, and so can hold a lost block.
    pub fn top_has_checksums(&self) -> bool {
        let files = self.now().files;
        files.open[files.top()].sectors.sums_writes()
    }

    /// Reads a piece of the upper file, and returns the blocks to carry, which are zeros in `bytes`.
    ///
    /// Returns `None` if some block can be neither read nor carried. The caller must hold the chunk.
    pub(super) fn read_upper(
        &self,
        files: &Files,
        upper: usize,
        range: &Range<u64>,
        bytes: &mut [u8],
    ) -> io::Result<Option<Vec<Range<u64>>>> {
        let file = &files.open[upper];
        if !file.has_data(range)? {
            bytes.fill(0);
            return Ok(Some(Vec::new()));
        }
        match file.read(range.start, bytes) {
            Ok(()) => return Ok(Some(Vec::new())),
            Err(error) if is_unreadable(&error) => {}
            Err(error) => return Err(error),
        }
        let lost = files.lost_in_layer(files.layer_around(upper), range.clone());
        files.record_lost(&self.dir, &lost);
        let lower = &files.open[upper - 1];
        if !lower.sectors.sums_writes() {
            // A file without checksums cannot hold a lost block.
            return Ok(None);
        }
        let consent = self.consent(files);
        let mut carried = Vec::new();
        for block in split_into_blocks(range.clone()) {
            let bytes = &mut bytes[(block.start - range.start) as usize..(block.end - range.start) as usize];
            let Err(error) = file.read(block.start, bytes) else { continue };
            let verdict = lost.iter().find(|lost| lost.offset == block.start);
            if !may_be_loss(&error) || !verdict.is_some_and(|&lost| consent.allows(file, lost)) {
                return Ok(None);
            }
            bytes.fill(0);
            carried.push(block);
        }
        // A later pass meets the same blocks again if another piece of the chunk has to wait.
        for block in carried.iter().filter(|block| !lower.was_carried(block.start)) {
            self.save_remains(file, block.start);
        }
        Ok(Some(carried))
    }

    fn consent(&self, files: &Files) -> Consent {
        if matches!(read_view_record(&self.dir), Ok(None)) {
            return Consent::All;
        }
        let Some(mut view) = last_view(&self.dir).filter(|view| view.copy_out_of_sync().is_none()) else {
            return Consent::Listed(LostRanges::default());
        };
        if view.upkeep.lost.is_full() {
            // The writer has no room to list more. A copy in sync that can read a block heals it after the merge, too.
            return Consent::All;
        }
        files.follow_merges(&mut view.upkeep.lost);
        Consent::Listed(view.upkeep.lost)
    }

    /// Saves what the drive still has of a lost block, for a person. Most of its sectors may be right.
    fn save_remains(&self, file: &LayerFile, offset: u64) {
        let Ok(remains) = file.read_unchecked(offset) else { return };
        if is_zero(&remains) || LOST_BLOCK.starts_with(&remains) {
            return;
        }
        let dir = self.dir.display();
        log::error!("{dir}: the block at byte {offset} is lost, and stays so after the merge of a deleted snapshot");
        if let Err(error) = saved_blocks::save(&self.dir, file.layer, offset, &remains) {
            log::warn!("{dir}: cannot save the remains of that block: {error}");
        }
    }
}

/// The lost blocks that a merge may carry.
enum Consent {
    All,
    /// Those that the writer has listed, and those that an earlier job has carried into the upper file.
    Listed(LostRanges),
}

impl Consent {
    fn allows(&self, file: &LayerFile, block: LostRange) -> bool {
        match self {
            Consent::All => true,
            Consent::Listed(listed) => listed.contains(block) || file.was_carried(block.offset),
        }
    }
}

impl LayerFile {
    /// Whether a job has written the pattern of a lost block at this offset.
    fn was_carried(&self, offset: u64) -> bool {
        self.read_unchecked(offset).is_ok_and(|stored| !stored.is_empty() && LOST_BLOCK.starts_with(&stored))
    }
}
