//! One MiB of a volume in all the states that matter to a revert, and what the revert does with each of its blocks.

use std::io;
use std::ops::Range;

use super::Sources;
use crate::image::content::{VolumeContent, data_error};
use crate::image::target::{BLOCK_BYTES, is_allocated};
use crate::image::{BUFFER_BYTES, ImageError, Target};
use block_io::holes::is_zero;
use model::Layer;

/// A range of bytes within a piece.
pub type Run = Range<usize>;

/// All four buffers have the same length.
#[derive(Default)]
pub struct Piece {
    /// The first byte of the piece in the volume.
    pub at: u64,
    /// What the guest would read now.
    pub present: Vec<u8>,
    wanted: Vec<u8>,
    /// What the newest snapshot has.
    newest: Vec<u8>,
    /// What the top layer stores, as [`Target::read_top`] returns it.
    stored: Vec<u8>,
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
        let length = (target.volume().size_bytes() - at).min(BUFFER_BYTES as u64) as usize;
        self.at = at;
        self.sector_bytes = target.volume().sector_size_bytes() as usize;
        for buffer in [&mut self.present, &mut self.wanted, &mut self.newest, &mut self.stored] {
            buffer.resize(length, 0);
        }
        target.read_top(sources.top, at, &mut self.stored).map_err(|error| data_error(target.volume(), error))?;
        read_padded(sources.wanted, at, &mut self.wanted)?;
        match &mut sources.newest {
            Some(newest) => read_padded(*newest, at, &mut self.newest)?,
            None => self.newest.copy_from_slice(&self.wanted),
        }
        if is_zero(&self.stored) {
            self.present.copy_from_slice(&self.newest);
            return Ok(());
        }
        read_padded(target, at, &mut self.present)
    }

    pub fn is_head(&self) -> bool {
        self.at == 0
    }

    /// The place of a run in the volume.
    pub fn placed(&self, run: &Run) -> Range<u64> {
        self.at + run.start as u64..self.at + run.end as u64
    }

    /// The sectors that are not as wanted, in bytes.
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

    /// Whether some sector is in neither of the two snapshots. An earlier attempt may have cleared the head.
    pub fn has_unsaved_data(&self) -> bool {
        self.parts(self.sector_bytes).any(|sector| {
            let is_cleared = self.is_head() && is_zero(sector.present);
            sector.present != sector.wanted && sector.present != sector.newest && !is_cleared
        })
    }

    /// The room that the piece needs if the present state becomes a snapshot first.
    pub fn needed_in_new_layer_bytes(&self) -> u64 {
        let written = self.parts(BLOCK_BYTES).filter(|block| block.present != block.wanted && !is_zero(block.wanted));
        written.map(|block| block.bytes()).sum()
    }

    /// The blocks that have to be written, and have no room in the top layer yet.
    pub fn unreserved(&self) -> Vec<Run> {
        self.runs_where(|block| block.step() == Some(Step::Write) && !is_allocated(block.stored))
    }

    /// The blocks that are not zeros now, and have room in the top layer.
    pub fn data_with_room(&self) -> Vec<Run> {
        self.runs_where(|block| !is_zero(block.present) && is_allocated(block.stored))
    }

    /// The blocks that are not zeros now, and come from lower layers.
    pub fn data_without_room(&self) -> Vec<Run> {
        self.runs_where(|block| !is_zero(block.present) && !is_allocated(block.stored))
    }

    /// The steps that make the piece as wanted, and leave nothing in the top layer that the newest snapshot has, too.
    pub fn steps(&self) -> Vec<(Run, Step)> {
        let mut steps = self.runs(|block| block.step());
        // One removal may span blocks that the top layer lacks, which saves requests.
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
            is_zero(block.present).then_some(Step::Zero)
        })
    }

    /// Takes a step. A run that is written has other bytes in this piece afterwards.
    pub fn take_step(&mut self, target: &mut dyn Target, top: Layer, run: Run, step: Step) -> io::Result<()> {
        let range = self.placed(&run);
        match step {
            Step::Remove => target.remove_top(top, range),
            Step::Zero => target.zero(range),
            Step::Write => target.write_data(range.start, &mut self.wanted[run]),
        }
    }

    fn runs_where(&self, is_included: impl Fn(&Part<'_>) -> bool) -> Vec<Run> {
        self.runs(|block| is_included(block).then_some(())).into_iter().map(|(run, ())| run).collect()
    }

    /// Joins neighbouring blocks of the same kind. Blocks without a kind are left out.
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
    /// What makes this block as wanted. None if it has to stay as it is.
    fn step(&self) -> Option<Step> {
        if self.wanted == self.newest {
            Some(Step::Remove)
        } else if is_zero(self.wanted) {
            // An earlier attempt may have cleared the head by writing zeros, which take room.
            (!is_zero(self.present) || is_allocated(self.stored)).then_some(Step::Zero)
        } else {
            (self.wanted != self.present).then_some(Step::Write)
        }
    }

    fn bytes(&self) -> u64 {
        self.present.len() as u64
    }
}

/// Reads from a state that may be shorter than the volume. It has zeros beyond its end.
fn read_padded(state: &mut dyn VolumeContent, at: u64, bytes: &mut [u8]) -> Result<(), ImageError> {
    let length = state.volume().size_bytes().saturating_sub(at).min(bytes.len() as u64);
    let (within, beyond) = bytes.split_at_mut(length as usize);
    beyond.fill(0);
    if within.is_empty() {
        return Ok(());
    }
    state.read(at, within).map_err(|error| data_error(state.volume(), error))
}
