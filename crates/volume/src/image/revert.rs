//! Makes a volume equal to an earlier state, by writing only the sectors that differ.
//!
//! As in an import, the head of the disk is cleared before the first other change and is written last. So a revert that ends early
//! leaves no disk that looks complete.

use std::ops::{ControlFlow, Range};

use super::content::{VolumeContent, data_error};
use super::{BUFFER_BYTES, HEAD_BYTES, ImageError, Progress, data_bytes};

/// The two states that a revert compares.
pub struct States<'a> {
    /// What the volume is to have. Beyond the size of this, it gets zeros.
    pub wanted: &'a mut dyn VolumeContent,
    /// What the volume has at the start. Unlike a volume in service, a snapshot of it tells its holes on every node.
    pub present: &'a mut dyn VolumeContent,
}

/// Why a revert has ended early. The volume may be a mixture of both states.
#[derive(Debug, thiserror::Error)]
pub enum RevertError {
    #[error("it was interrupted")]
    Stopped,
    #[error(transparent)]
    Image(#[from] ImageError),
}

/// Makes `target` durably equal to the wanted state, until `progress` breaks. Returns how many bytes have differed.
///
/// # Errors
///
/// [`RevertError`].
pub fn revert(
    target: &mut dyn VolumeContent,
    mut states: States<'_>,
    progress: &mut dyn FnMut(Progress) -> ControlFlow<()>,
) -> Result<u64, RevertError> {
    let (size_bytes, unit_bytes) = (target.volume().size_bytes(), target.volume().sector_size_bytes() as usize);
    let head_end = size_bytes.min(HEAD_BYTES as u64);
    let total_bytes = Some(data_bytes(head_end..size_bytes, |at| states.next_data(at, size_bytes))?);
    let mut pair = Pair::default();
    let (mut at, mut done_bytes, mut changed_bytes) = (states.next_data(head_end, size_bytes)?, 0, 0);
    while at < size_bytes {
        if progress(Progress { done_bytes, total_bytes }).is_break() {
            return Err(RevertError::Stopped);
        }
        let end = size_bytes.min(at + BUFFER_BYTES as u64);
        pair.read(&mut states, at..end)?;
        for range in pair.differences(unit_bytes) {
            if changed_bytes == 0 {
                let cleared = target.zero(0..head_end).and_then(|()| target.sync());
                cleared.map_err(|error| data_error(target.volume(), error))?;
            }
            changed_bytes += range.len() as u64;
            pair.write(target, at, range)?;
        }
        (at, done_bytes) = (states.next_data(end, size_bytes)?, done_bytes + (end - at));
    }
    sync(target)?;

    pair.read(&mut states, 0..head_end)?;
    let is_cleared = changed_bytes > 0;
    changed_bytes += pair.differences(unit_bytes).iter().map(|range| range.len() as u64).sum::<u64>();
    if is_cleared {
        pair.present.fill(0);
    }
    // The first sector last.
    for range in pair.differences(unit_bytes).into_iter().rev() {
        pair.write(target, 0, range)?;
    }
    sync(target)?;
    Ok(changed_bytes)
}

impl States<'_> {
    /// The next sector that may have data in one of the two, or `end`.
    fn next_data(&mut self, at: u64, end: u64) -> Result<u64, ImageError> {
        let next = |state: &mut dyn VolumeContent| {
            let own_end = end.min(state.volume().size_bytes());
            let found = if at < own_end { state.next_data(at, own_end) } else { Ok(own_end) };
            found
                .map(|found| if found < own_end { found } else { end })
                .map_err(|error| data_error(state.volume(), error))
        };
        Ok(next(self.wanted)?.min(next(self.present)?))
    }
}

/// One range in both states.
#[derive(Default)]
struct Pair {
    wanted: Vec<u8>,
    present: Vec<u8>,
}

impl Pair {
    fn read(&mut self, states: &mut States<'_>, range: Range<u64>) -> Result<(), ImageError> {
        let read = |state: &mut dyn VolumeContent, bytes: &mut Vec<u8>| {
            bytes.resize((range.end - range.start) as usize, 0);
            let length = state.volume().size_bytes().clamp(range.start, range.end) - range.start;
            let (within, beyond) = bytes.split_at_mut(length as usize);
            beyond.fill(0);
            if within.is_empty() {
                return Ok(());
            }
            state.read(range.start, within).map_err(|error| data_error(state.volume(), error))
        };
        read(states.wanted, &mut self.wanted)?;
        read(states.present, &mut self.present)
    }

    /// The runs of sectors that differ.
    fn differences(&self, unit_bytes: usize) -> Vec<Range<usize>> {
        let mut runs: Vec<Range<usize>> = Vec::new();
        let sectors = self.wanted.chunks(unit_bytes).zip(self.present.chunks(unit_bytes));
        for (start, _) in (0..).step_by(unit_bytes).zip(sectors).filter(|(_, (wanted, present))| wanted != present) {
            match runs.last_mut().filter(|run| run.end == start) {
                Some(run) => run.end += unit_bytes,
                None => runs.push(start..start + unit_bytes),
            }
        }
        runs
    }

    /// Writes a part of the wanted bytes, which were read from `at` on. That part has other bytes afterwards.
    fn write(&mut self, target: &mut dyn VolumeContent, at: u64, part: Range<usize>) -> Result<(), ImageError> {
        let written = target.write(at + part.start as u64, &mut self.wanted[part]);
        written.map_err(|error| data_error(target.volume(), error))
    }
}

fn sync(target: &mut dyn VolumeContent) -> Result<(), ImageError> {
    target.sync().map_err(|error| data_error(target.volume(), error))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::{Creation, Volume};
    use block_io::holes::is_zero;
    use store::SectorSize;

    const MIB: usize = 1 << 20;

    /// A disk in memory, which counts what is done with it.
    struct Memory {
        volume: Volume,
        bytes: Vec<u8>,
        read_bytes: usize,
        written_bytes: usize,
    }

    impl Memory {
        /// Zeros, but for sectors of one byte each.
        fn new(size_mib: usize, sectors: &[(usize, u8)]) -> Memory {
            let mut bytes = vec![0; size_mib * MIB];
            sectors.iter().for_each(|&(at, byte)| bytes[at..at + 512].fill(byte));
            let creation = Creation { size_bytes: bytes.len() as u64, sector_size: SectorSize::Bytes512, device: None };
            let volume = Volume::elsewhere(Volume::plan(creation, None).unwrap(), None).unwrap();
            Memory { volume, bytes, read_bytes: 0, written_bytes: 0 }
        }
    }

    impl VolumeContent for Memory {
        fn volume(&self) -> &Volume {
            &self.volume
        }

        fn read(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
            plain.copy_from_slice(&self.bytes[at as usize..][..plain.len()]);
            self.read_bytes += plain.len();
            Ok(())
        }

        fn write_data(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
            self.bytes[at as usize..][..plain.len()].copy_from_slice(plain);
            self.written_bytes += plain.len();
            plain.fill(0xee);
            Ok(())
        }

        fn zero(&mut self, range: Range<u64>) -> io::Result<()> {
            self.bytes[range.start as usize..range.end as usize].fill(0);
            Ok(())
        }

        fn sync(&mut self) -> io::Result<()> {
            Ok(())
        }

        fn next_data(&mut self, at: u64, end: u64) -> io::Result<u64> {
            Ok((at..end).step_by(512).find(|&at| !is_zero(&self.bytes[at as usize..][..512])).unwrap_or(end))
        }
    }

    const WANTED: &[(usize, u8)] = &[(0, 1), (2 * MIB, 2), (2 * MIB + 512, 3), (8 * MIB - 512, 4)];
    const PRESENT: &[(usize, u8)] = &[(0, 1), (512, 9), (2 * MIB, 2), (2 * MIB + 512, 9), (8 * MIB, 9), (12 * MIB, 9)];

    #[test]
    fn revert_skips_holes_writes_differences_and_zeroes_what_has_grown() {
        let (mut wanted, mut present) = (Memory::new(8, WANTED), Memory::new(16, PRESENT));
        let (mut target, states) = (Memory::new(16, PRESENT), States { wanted: &mut wanted, present: &mut present });
        assert_eq!(revert(&mut target, states, &mut |_| ControlFlow::Continue(())).unwrap(), 5 * 512);
        assert!(target.bytes == Memory::new(16, WANTED).bytes);
        assert_eq!((target.written_bytes, present.read_bytes), (3 * 512, 4 * MIB));
    }

    #[test]
    fn interrupted_revert_leaves_no_head() {
        let (mut wanted, mut present) = (Memory::new(8, WANTED), Memory::new(16, PRESENT));
        let (mut target, states) = (Memory::new(16, PRESENT), States { wanted: &mut wanted, present: &mut present });
        let mut stop = |progress: Progress| match progress.done_bytes {
            0 => ControlFlow::Continue(()),
            _ => ControlFlow::Break(()),
        };
        assert!(matches!(revert(&mut target, states, &mut stop), Err(RevertError::Stopped)));
        assert!(is_zero(&target.bytes[..MIB]));
    }
}
