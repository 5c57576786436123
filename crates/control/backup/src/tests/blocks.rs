//! A sparse disk that tells its changes block by block.

use std::ops::Range;

use super::*;
use crate::PART_BYTES;
use crate::pack::BLOCK;

/// A disk whose blocks follow from their numbers and versions.
#[derive(Clone)]
pub struct BlockDisk {
    pub snapshot: Snapshot,
    /// The version of each block that is no hole.
    versions: BTreeMap<u64, u64>,
    /// The blocks that were written or discarded since the last backup.
    changed: BTreeSet<u64>,
    /// The blocks that cannot be read.
    pub lost: BTreeSet<u64>,
    pub tells: Telling,
    writes: u64,
}

/// How finely a disk tells its changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Telling {
    Blocks,
    Pieces,
    Nothing,
}

/// Compares a restore with a disk.
struct Comparison<'a> {
    disk: &'a BlockDisk,
    /// The blocks with data that have arrived.
    blocks: usize,
    end: u64,
}

impl BlockDisk {
    pub fn new(size_bytes: u64) -> BlockDisk {
        BlockDisk {
            snapshot: Snapshot { size_bytes, ..Image::new(Vec::new()).snapshot },
            versions: BTreeMap::new(),
            changed: BTreeSet::new(),
            lost: BTreeSet::new(),
            tells: Telling::Blocks,
            writes: 0,
        }
    }

    pub fn block_count(&self) -> u64 {
        self.snapshot.size_bytes.div_ceil(BLOCK as u64)
    }

    pub fn data_bytes(&self) -> u64 {
        (self.versions.len() * BLOCK) as u64
    }

    pub fn write(&mut self, blocks: Range<u64>) {
        self.writes += 1;
        for block in blocks.start..blocks.end.min(self.block_count()) {
            self.versions.insert(block, self.writes);
            self.changed.insert(block);
        }
    }

    pub fn discard(&mut self, blocks: Range<u64>) {
        self.changed.extend(self.versions.extract_if(blocks, |_, _| true).map(|(block, _)| block));
    }

    /// Changes a block without a trace.
    pub fn rot(&mut self, block: u64) {
        self.versions.insert(block, u64::MAX);
    }

    /// Changes the size. The rest of a short last block appears without a write.
    pub fn resize(&mut self, size_bytes: u64) {
        self.snapshot.size_bytes = size_bytes;
        self.discard(self.block_count()..u64::MAX);
    }

    pub fn back_up(&mut self, target: &dyn Objects) -> Created {
        let image = Image::new(Vec::new());
        let permit = permit(&key(0));
        let new = NewBackup { source: self, ..request(&image, &key(0), &permit) };
        let created = create(target, new, &mut Unwatched).unwrap();
        self.changed.clear();
        created
    }

    /// Restores a backup, and panics if it has other content than this disk.
    pub fn compare(&self, target: &dyn Objects, id: BackupId) -> Result<(), BackupError> {
        let mut comparison = Comparison { disk: self, blocks: 0, end: 0 };
        let backup = Archive::new(target, VOLUME).open(id)?;
        backup.read(0, OnDamage::Fail, &mut comparison, &mut Unwatched)?;
        assert_eq!(comparison.blocks, self.versions.len(), "backup {id} lacks blocks");
        Ok(())
    }

    fn fill(&self, offset: u64, bytes: &mut [u8]) {
        bytes.fill(0);
        let first = offset / BLOCK as u64;
        for (block, version) in self.versions.range(first..first + bytes.len().div_ceil(BLOCK) as u64) {
            let content = bytes.chunks_mut(BLOCK).nth((block - first) as usize).unwrap();
            content.fill(*version as u8 | 1);
            content[..8].copy_from_slice(&block.to_le_bytes());
            content[8..16].copy_from_slice(&version.to_le_bytes());
        }
    }

    /// For each `unit_bytes` of a range, whether a block has changed there.
    fn changes(&self, range: Range<u64>, unit_bytes: u64) -> Vec<bool> {
        let end = range.end.min(self.snapshot.size_bytes);
        let mut changes = vec![false; (end - range.start).div_ceil(unit_bytes) as usize];
        for block in self.changed.range(range.start / BLOCK as u64..end.div_ceil(BLOCK as u64)) {
            changes[((block * BLOCK as u64 - range.start) / unit_bytes) as usize] = true;
        }
        changes
    }
}

impl Source for BlockDisk {
    fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()> {
        let end = offset + ciphertext.len() as u64;
        assert!(end <= self.snapshot.size_bytes);
        if self.lost.range(offset / BLOCK as u64..end.div_ceil(BLOCK as u64)).next().is_some() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.fill(offset, ciphertext);
        Ok(())
    }

    fn is_loss(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::InvalidData
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        let next = self.versions.range(offset / BLOCK as u64..).next();
        Ok(next.map_or(self.snapshot.size_bytes, |(block, _)| block * BLOCK as u64))
    }

    fn changed_pieces(&self, _base: &Snapshot) -> io::Result<Option<Vec<bool>>> {
        Ok((self.tells != Telling::Nothing).then(|| self.changes(0..u64::MAX, PIECE_BYTES)))
    }

    fn changed_blocks(&self, _base: &Snapshot, part: u32) -> io::Result<Option<Vec<bool>>> {
        let start = u64::from(part) * PART_BYTES;
        Ok((self.tells == Telling::Blocks).then(|| self.changes(start..start + PART_BYTES, BLOCK as u64)))
    }
}

impl Destination for Comparison<'_> {
    fn write(&mut self, pieces: Vec<Piece>) -> Result<(), BackupError> {
        for Piece { offset, ciphertext, .. } in pieces {
            assert!(offset >= self.end, "the piece at {offset} is out of order");
            self.end = offset + ciphertext.len() as u64;
            assert_eq!(self.end, self.disk.snapshot.size_bytes.min(offset + PIECE_BYTES));
            let mut expected = vec![0; ciphertext.len()];
            self.disk.fill(offset, &mut expected);
            assert!(ciphertext == expected, "the piece at {offset} differs");
            self.blocks += self.disk.versions.range(offset / BLOCK as u64..self.end.div_ceil(BLOCK as u64)).count();
        }
        Ok(())
    }

    fn reach(&mut self, _offset: u64) -> Result<(), BackupError> {
        Ok(())
    }
}
