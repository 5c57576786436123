//! One MiB of a volume in all the states that matter to a revert, and what the revert does with each of its blocks.

use std::io;
use std::ops::Range;

use super::Sources;
use crate::image::content::{Plaintext, VolumeContent, data_error};
use crate::image::target::{BLOCK_BYTES, is_allocated};
use crate::image::{BUFFER_BYTES, ImageError, Target};
use crate::loss::Loss;
use block_io::holes::is_zero;
use block_io::sums::LOST_BLOCK;
use disk_format::layers::may_be_loss;
use model::Layer;

/// A range of bytes within a piece.
pub type Run = Range<usize>;

/// One MiB of a volume, read in four versions: present, wanted, newest snapshot, and top layer. All have the same
/// length.
///
/// A [lost](crate::loss) block has the plaintext that is stored as a lost block. So it differs from all data, and stays
/// lost wherever the revert writes it.
#[derive(Default)]
pub struct Piece {
    /// The offset of the piece in the volume.
    pub at: u64,
    /// What the guest would read now.
    pub present: Vec<u8>,
    /// The content of the snapshot to revert to.
    wanted: Vec<u8>,
    /// The content of the newest snapshot.
    newest: Vec<u8>,
    /// What the top layer stores, as [`Target::read_top`] returns it.
    stored: Vec<u8>,
    /// The offsets of the blocks that the wanted snapshot has lost.
    lost_in_wanted: Vec<u64>,
    lost_in_newest: Vec<u64>,
    sector_bytes: usize,
}

/// What a revert does with a run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Removes the blocks from the top layer, so that those of the newest snapshot show.
    Remove,
    Zero,
    /// Writes the wanted blocks.
    Write,
}

/// One block or sector of each buffer of a piece.
struct Part<'a> {
    present: &'a [u8],
    wanted: &'a [u8],
    newest: &'a [u8],
    stored: &'a [u8],
}

impl Piece {
    /// Reads the piece that begins at `at`.
    pub fn read(&mut self, target: &mut dyn Target, sources: &mut Sources<'_>, at: u64) -> Result<(), ImageError> {
        self.read_snapshots(sources, at, target.volume().size_bytes())?;
        self.read_present(target, sources.top)
    }

    /// Reads what the snapshots have of the piece at `at`, in a volume of `size_bytes`.
    pub fn read_snapshots(&mut self, sources: &mut Sources<'_>, at: u64, size_bytes: u64) -> Result<(), ImageError> {
        let length = (size_bytes - at).min(BUFFER_BYTES as u64) as usize;
        self.at = at;
        self.sector_bytes = sources.wanted.volume().sector_size_bytes() as usize;
        for buffer in [&mut self.present, &mut self.wanted, &mut self.newest, &mut self.stored] {
            buffer.resize(length, 0);
        }

        let is_certain = |_, error: &io::Error| Loss::of_error(error) == Some(Loss::Certain);
        self.lost_in_wanted = read_padded(sources.wanted, at, &mut self.wanted, is_certain)?;
        self.lost_in_newest = match &mut sources.newest {
            Some(newest) => read_padded(*newest, at, &mut self.newest, is_certain)?,
            None => {
                self.newest.copy_from_slice(&self.wanted);
                self.lost_in_wanted.clone()
            }
        };
        Ok(())
    }

    /// Reads what the volume has of the piece, after [`read_snapshots`](Self::read_snapshots).
    pub fn read_present(&mut self, target: &mut dyn Target, top: Layer) -> Result<(), ImageError> {
        let at = self.at;
        let lost_in_top = read_top(target, top, at, &mut self.stored)?;
        let mut lost = lost_in_top.iter().chain(&self.lost_in_wanted).chain(&self.lost_in_newest);
        if let Some(&offset) = lost.next()
            && let Err(source) = target.check_can_mark_lost()
        {
            return Err(ImageError::CannotMarkLost { offset, source });
        }
        if is_zero(&self.stored) {
            self.present.copy_from_slice(&self.newest);
            return Ok(());
        }
        let is_explained = |part: Range<u64>, _: &io::Error| {
            lost_in_top.iter().chain(&self.lost_in_newest).any(|offset| part.contains(offset))
        };
        read_padded(target, at, &mut self.present, is_explained).map(drop)
    }

    /// The size of the blocks that the wanted snapshot has lost.
    pub fn lost_bytes(&self) -> u64 {
        (self.lost_in_wanted.len() * BLOCK_BYTES) as u64
    }

    pub fn is_head(&self) -> bool {
        self.at == 0
    }

    /// Converts a run within the piece to a range of the volume.
    pub fn placed(&self, run: &Run) -> Range<u64> {
        self.at + run.start as u64..self.at + run.end as u64
    }

    /// The total size of the sectors that differ from the wanted snapshot.
    pub fn differing_bytes(&self) -> u64 {
        self.parts(self.sector_bytes)
            .filter(|sector| sector.present != sector.wanted)
            .map(|sector| sector.bytes())
            .sum()
    }

    /// Whether the piece differs from the newest snapshot.
    pub fn has_changed(&self) -> bool {
        self.present != self.newest
    }

    /// Returns true if some sector is in neither the wanted nor the newest snapshot.
    ///
    /// Zeros in the head do not count, because an earlier attempt may have cleared it.
    pub fn has_unsaved_data(&self) -> bool {
        self.parts(self.sector_bytes).any(|sector| {
            let is_cleared = self.is_head() && is_zero(sector.present);
            sector.present != sector.wanted && sector.present != sector.newest && !is_cleared
        })
    }

    /// The space that the piece needs if the present state is first saved in a snapshot.
    pub fn needed_in_new_layer_bytes(&self) -> u64 {
        let written = self.parts(BLOCK_BYTES).filter(|block| block.present != block.wanted && !is_zero(block.wanted));
        written.map(|block| block.bytes()).sum()
    }

    /// The blocks that have to be written, and are not allocated in the top layer yet.
    pub fn unreserved(&self) -> Vec<Run> {
        self.runs_where(|block| block.step() == Some(Step::Write) && !is_allocated(block.stored))
    }

    /// The blocks that are not zeros now, and are allocated in the top layer.
    pub fn data_with_room(&self) -> Vec<Run> {
        self.runs_where(|block| !is_zero(block.present) && is_allocated(block.stored))
    }

    /// The blocks that are not zeros now, and come from lower layers.
    pub fn data_without_room(&self) -> Vec<Run> {
        self.runs_where(|block| !is_zero(block.present) && !is_allocated(block.stored))
    }

    /// The steps that make the piece equal to the wanted snapshot, and remove from the top layer what the newest
    /// snapshot also contains.
    pub fn steps(&self) -> Vec<(Run, Step)> {
        let mut steps = self.runs(|block| block.step());
        // A removal may span blocks that the top layer lacks, which saves requests. Skip it only if it lacks them all.
        steps.retain(|(run, step)| *step != Step::Remove || !is_zero(&self.stored[run.clone()]));
        steps
    }

    /// The steps that free the reserved blocks, and leave the content as it is.
    pub fn steps_back(&self) -> Vec<(Run, Step)> {
        self.runs(|block| {
            if block.step() != Some(Step::Write) || !is_allocated(block.stored) {
                return None;
            }
            if block.present == block.newest {
                return Some(Step::Remove);
            }
            if is_zero(block.present) { Some(Step::Zero) } else { None }
        })
    }

    /// Takes all [`steps`](Self::steps), with the writes in flight together.
    pub fn take_steps(&mut self, target: &mut dyn Target, top: Layer) -> io::Result<()> {
        let mut written = Vec::new();
        for (run, step) in self.steps() {
            match step {
                Step::Write => written.push(run),
                Step::Remove | Step::Zero => self.take_step(target, top, run, step)?,
            }
        }
        target.write_runs(Plaintext { at: self.at, bytes: &mut self.wanted }.parts(written).collect())
    }

    /// Applies one step to `target`. A write encrypts the run in place, so this piece's wanted bytes there are invalid
    /// afterwards.
    pub fn take_step(&mut self, target: &mut dyn Target, top: Layer, run: Run, step: Step) -> io::Result<()> {
        let range = self.placed(&run);
        match step {
            Step::Remove => target.remove_top(top, range),
            Step::Zero => target.zero(range),
            Step::Write => target.write_data(range.start, &mut self.wanted[run]),
        }
    }

    fn runs_where(&self, is_included: impl Fn(&Part<'_>) -> bool) -> Vec<Run> {
        let runs = self.runs(|block| if is_included(block) { Some(()) } else { None });
        runs.into_iter().map(|(run, ())| run).collect()
    }

    /// Classifies each block by `kind_of`, and joins neighbours of the same kind into runs. Blocks without a kind are
    /// left out.
    fn runs<K: PartialEq>(&self, kind_of: impl Fn(&Part<'_>) -> Option<K>) -> Vec<(Run, K)> {
        let mut runs: Vec<(Run, K)> = Vec::new();
        for (index, block) in self.parts(BLOCK_BYTES).enumerate() {
            let Some(kind) = kind_of(&block) else { continue };
            let start = index * BLOCK_BYTES;
            let end = start + block.present.len();
            match runs.last_mut() {
                Some((run, last_kind)) if run.end == start && *last_kind == kind => run.end = end,
                _ => runs.push((start..end, kind)),
            }
        }
        runs
    }

    fn parts(&self, part_bytes: usize) -> impl Iterator<Item = Part<'_>> {
        let length = self.present.len();
        (0..length).step_by(part_bytes).map(move |start| {
            let end = length.min(start + part_bytes);
            Part {
                present: &self.present[start..end],
                wanted: &self.wanted[start..end],
                newest: &self.newest[start..end],
                stored: &self.stored[start..end],
            }
        })
    }
}

impl Part<'_> {
    /// The step that makes this block equal to the wanted snapshot, or `None` if it needs none.
    fn step(&self) -> Option<Step> {
        if self.wanted == self.newest {
            return Some(Step::Remove);
        }
        if is_zero(self.wanted) {
            // An earlier attempt may have cleared the head by writing zeros, which take space.
            let is_hole = is_zero(self.present) && !is_allocated(self.stored);
            return if is_hole { None } else { Some(Step::Zero) };
        }
        if self.wanted == self.present { None } else { Some(Step::Write) }
    }

    fn bytes(&self) -> u64 {
        self.present.len() as u64
    }
}

/// Reads the top layer, and returns the offsets of the blocks that fail twice. The revert replaces those anyway.
fn read_top(target: &mut dyn Target, top: Layer, at: u64, stored: &mut [u8]) -> Result<Vec<u64>, ImageError> {
    let mut lost = Vec::new();
    match target.read_top(top, at, stored) {
        Err(error) if may_be_loss(&error) => {}
        read => return read.map(|()| lost).map_err(|error| data_error(target.volume(), error)),
    }
    for (offset, block) in (at..).step_by(BLOCK_BYTES).zip(stored.chunks_mut(BLOCK_BYTES)) {
        match target.read_top(top, offset, block) {
            Err(error) if may_be_loss(&error) && block.len() == BLOCK_BYTES => {
                block.copy_from_slice(&LOST_BLOCK);
                lost.push(offset);
            }
            read => read.map_err(|error| data_error(target.volume(), error))?,
        }
    }
    Ok(lost)
}

/// Reads from a snapshot that may be shorter than the volume, and fills the rest of `bytes` with zeros.
///
/// Returns the offsets of the lost blocks. `is_loss` tells whether the read of a range has failed for such a block.
fn read_padded(
    state: &mut dyn VolumeContent,
    at: u64,
    bytes: &mut [u8],
    is_loss: impl Fn(Range<u64>, &io::Error) -> bool,
) -> Result<Vec<u64>, ImageError> {
    let length = state.volume().size_bytes().saturating_sub(at).min(bytes.len() as u64);
    let (within, beyond) = bytes.split_at_mut(length as usize);
    beyond.fill(0);
    let mut lost = Vec::new();
    if within.is_empty() {
        return Ok(lost);
    }
    match state.read(at, within) {
        Err(error) if is_loss(at..at + length, &error) => {}
        read => return read.map(|()| lost).map_err(|error| data_error(state.volume(), error)),
    }
    for (offset, block) in (at..).step_by(BLOCK_BYTES).zip(within.chunks_mut(BLOCK_BYTES)) {
        match state.read(offset, block) {
            Err(error) if block.len() == BLOCK_BYTES && is_loss(offset..offset + BLOCK_BYTES as u64, &error) => {
                state.volume().fill_as_lost(offset, block);
                lost.push(offset);
            }
            read => read.map_err(|error| data_error(state.volume(), error))?,
        }
    }
    Ok(lost)
}
