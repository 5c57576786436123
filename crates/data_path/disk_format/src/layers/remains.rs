//! Reads the sectors of a copy without opening it, and so without its records, marks and checksums.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::{BLOCK_BYTES, folder};
use crate::{DATA_FILE, SectorSize, StoreError};
use block_io::holes::is_zero;
use model::Layer;

/// Reads what the files of these `layers` would have at `offset` after their merge. Blocks that cannot be read are left out.
///
/// Nothing is checked, so the caller has to prove each block that it uses.
pub fn read_remains(dir: &Path, sector_size: SectorSize, layers: Range<Layer>, offset: u64, len: usize) -> Vec<u8> {
    let sector_bytes = sector_size.bytes() as usize;
    let mut merged = vec![0; len];
    for (layer, path) in sector_files(dir).unwrap_or_default() {
        if !layers.contains(&layer) {
            continue;
        }
        let Ok(file) = File::open(path) else { continue };
        for (index, block) in (0..).zip(merged.chunks_mut(BLOCK_BYTES as usize)) {
            let mut found = vec![0; block.len()];
            if file.read_exact_at(&mut found, offset.saturating_add(index * BLOCK_BYTES)).is_err() {
                continue;
            }
            for (lower, upper) in block.chunks_mut(sector_bytes).zip(found.chunks(sector_bytes)) {
                if !is_zero(upper) {
                    lower.copy_from_slice(upper);
                }
            }
        }
    }
    merged
}

/// The files of sectors that a folder has, whether they are listed or not.
pub(crate) fn sector_files(dir: &Path) -> Result<BTreeMap<Layer, PathBuf>, StoreError> {
    let mut files: BTreeMap<_, _> =
        folder::numbered(dir)?.into_iter().filter(|(_, path)| !folder::is_marks(path)).collect();
    files.insert(Layer::LOWEST, dir.join(DATA_FILE));
    Ok(files)
}
