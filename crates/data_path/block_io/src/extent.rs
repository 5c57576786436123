//! Ranges of a disk, and how they are cut for devices that zero whole blocks only.

/// A range of the disk, in bytes: multiples of the sector size, within the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// First byte.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
}

impl Extent {
    /// Splits off the first part of the range, and returns whether that part consists of whole blocks of `align` bytes.
    /// A part that does not is shorter than a block.
    pub(super) fn first_part(self, align: u64) -> (Extent, bool) {
        let in_block = self.offset % align;
        let is_aligned = in_block == 0 && self.len >= align;
        let len = if is_aligned { self.len - self.len % align } else { self.len.min(align - in_block) };
        (Extent { len, ..self }, is_aligned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_are_cut_at_the_first_and_last_whole_block() {
        for (offset, len, parts) in [
            (0, 8192, vec![(8192, true)]),
            (512, 512, vec![(512, false)]),
            (3584, 1024, vec![(512, false), (512, false)]),
            (3584, 9216, vec![(512, false), (8192, true), (512, false)]),
            (4096, 4608, vec![(4096, true), (512, false)]),
        ] {
            let mut rest = Extent { offset, len };
            let mut found = Vec::new();
            while rest.len > 0 {
                let (part, is_aligned) = rest.first_part(4096);
                assert_eq!(part.offset, rest.offset);
                found.push((part.len, is_aligned));
                rest = Extent { offset: rest.offset + part.len, len: rest.len - part.len };
            }
            assert_eq!(found, parts, "{len} bytes from {offset}");
        }
    }
}
