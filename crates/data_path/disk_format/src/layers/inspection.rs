//! Reads all layers of a copy to find the blocks that are lost. It takes no lock, and needs no key.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::files::Files;
use super::loss::split_into_blocks;
use super::{BLOCK_BYTES, folder};
use crate::holds::HoldFolder;
use crate::{StoreError, damage_notes, read_record};
use block_io::pass::{PieceBuffers, Pieces};
use model::{Layer, LostRange, Snapshot};

/// The files of a copy, open for a scrub. Snapshots that are taken later are not covered.
pub struct Inspection {
    dir: PathBuf,
    pub(super) files: Files,
    size_bytes: u64,
    buffers: PieceBuffers,
    /// How much was read of files that have no usable checksums at all.
    unsummed_bytes: AtomicU64,
}

/// How far the blocks of all layers are good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "until", rename_all = "kebab-case")]
pub enum Verified {
    End,
    /// The time was over at this byte.
    Pause {
        offset: u64,
    },
    /// The block at this byte cannot be read.
    Damage {
        offset: u64,
    },
}

impl Inspection {
    pub fn open(dir: &Path) -> Result<Inspection, StoreError> {
        loop {
            let (superblock, list) = read_record(dir)?;
            let files = folder::open(dir, superblock.sector_size, list.clone(), list.0.len(), true, None);
            // A merge may have removed files meanwhile. So errors count only if the list is unchanged.
            if files.is_ok() || folder::read_list(dir)? == list {
                return Ok(Inspection {
                    dir: dir.to_owned(),
                    files: files?,
                    size_bytes: superblock.size_bytes,
                    buffers: PieceBuffers::default(),
                    unsummed_bytes: AtomicU64::new(0),
                });
            }
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub fn snapshots(&self) -> Vec<Snapshot> {
        self.files.list.snapshots()
    }

    /// The layers, from the lowest up.
    pub fn layers(&self) -> Vec<Layer> {
        let layers = self.files.open.iter().map(|file| file.layer);
        layers.filter(|&layer| self.files.of_layer(layer).is_some()).collect()
    }

    /// The first block from `at` on in which some layer may store something, or the size of the disk.
    pub fn next_stored(&self, at: u64) -> io::Result<u64> {
        let Some(found) = self.files.next_stored(at)? else { return Ok(self.size_bytes) };
        Ok((found / BLOCK_BYTES * BLOCK_BYTES).max(at).min(self.size_bytes))
    }

    /// Looks into a read of the volume in `dir` that has failed. Returns the offset of the first
    /// [lost](super::loss) block of the range.
    pub fn first_lost(dir: &Path, range: Range<u64>) -> Option<u64> {
        Inspection::open(dir).ok()?.files.first_lost(dir, range)
    }

    /// Reads whole blocks in all layers, and returns those that cannot be read.
    pub fn find_lost(&self, range: Range<u64>) -> io::Result<Vec<LostRange>> {
        let mut lost = Vec::new();
        for layer in self.layers() {
            self.search(layer, range.clone(), &mut lost)?;
        }
        for file in &self.files.open {
            if file.sectors.unverified_bytes().is_none() && file.has_data(&range)? {
                self.unsummed_bytes.fetch_add(range.end - range.start, Ordering::Relaxed);
            }
        }
        Ok(lost)
    }

    /// How many bytes, at most, [`find_lost`](Self::find_lost) has read without a checksum that confirms them.
    pub fn unverified_bytes(&self) -> u64 {
        let of_files = self.files.open.iter().filter_map(|file| file.sectors.unverified_bytes());
        self.unsummed_bytes.load(Ordering::Relaxed) + of_files.sum::<u64>()
    }

    /// Reads all marks and holds, and notes the damaged files in the copy's [`DamageNotes`](crate::DamageNotes).
    pub fn note_damaged_files(&self) -> io::Result<()> {
        for marks in self.files.open.iter().filter_map(|file| file.marks.as_ref()) {
            marks.inspect()?;
        }
        if let Err(StoreError::Io { path, source, .. }) = HoldFolder::of(&self.dir).list()
            && (source.kind() == io::ErrorKind::InvalidData || super::is_unreadable(&source))
        {
            log::warn!("{} is damaged: check the drive", path.display());
            damage_notes::note_file(&self.dir, &path);
        }
        Ok(())
    }

    /// Reads a copy of a replicated volume from the byte `from` on, until the `deadline`. Damage is noted for the volume's writer.
    pub fn verify(dir: &Path, from: u64, deadline: Instant) -> Result<Verified, StoreError> {
        let mut inspection = Inspection::open(dir)?;
        // The superblock of such a copy does not follow the volume's growth.
        inspection.size_bytes = inspection.files.length_bytes;
        inspection.verify_from(from - from % BLOCK_BYTES, deadline).map_err(StoreError::io(dir, "read"))
    }

    fn verify_from(&self, from: u64, deadline: Instant) -> io::Result<Verified> {
        let mut pieces = Pieces::of(from.min(self.size_bytes)..self.size_bytes);
        while let Some(piece) = pieces.next(1, |at| self.next_stored(at))? {
            if let Some(offset) = self.first_unreadable(piece.clone())? {
                damage_notes::note(&self.dir, offset..piece.end);
                return Ok(Verified::Damage { offset });
            }
            if Instant::now() >= deadline && piece.end < self.size_bytes {
                return Ok(Verified::Pause { offset: piece.end });
            }
        }
        Ok(Verified::End)
    }

    fn first_unreadable(&self, range: Range<u64>) -> io::Result<Option<u64>> {
        if self.can_read_all(&range)? {
            return Ok(None);
        }
        for block in split_into_blocks(range) {
            if !self.can_read_all(&block)? {
                return Ok(Some(block.start));
            }
        }
        Ok(None)
    }

    fn can_read_all(&self, range: &Range<u64>) -> io::Result<bool> {
        for layer in self.layers() {
            if !self.can_read(layer, range)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn can_read(&self, layer: Layer, range: &Range<u64>) -> io::Result<bool> {
        let Some(own) = self.files.of_layer(layer) else { return Ok(true) };
        match self.files.read(own, range.start, self.buffers.take(range.clone()).bytes(), |_| ()) {
            Err(error) if super::is_unreadable(&error) => Ok(false),
            read => read.map(|()| true),
        }
    }

    /// Reads a range of one layer, and halves it until each failure is that of one block.
    fn search(&self, layer: Layer, range: Range<u64>, lost: &mut Vec<LostRange>) -> io::Result<()> {
        if self.can_read(layer, &range)? {
            return Ok(());
        }
        let len = range.end - range.start;
        if len > BLOCK_BYTES {
            let middle = range.start + (len / 2).next_multiple_of(BLOCK_BYTES);
            self.search(layer, range.start..middle, lost)?;
            return self.search(layer, middle..range.end, lost);
        }
        match lost.last_mut() {
            Some(last) if last.layer == layer && last.end() == range.start => last.len += len,
            _ => lost.push(LostRange { layer, offset: range.start, len }),
        }
        Ok(())
    }
}
