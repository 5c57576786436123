//! Replaces a region table by one with larger regions, for a volume that grows.

use std::os::unix::fs::FileExt;
use std::path::Path;

use uuid::Uuid;

use super::block::{ROWS_PER_BLOCK, TableHeader, rows_to_block};
use super::{HEADER_PLACES, REGIONS_FILE, RegionTableError, RegionTableFile};
use super::{block_rows, peek_header, place_of, runs_of};
use process::durable::{Access, Draft, ReplaceError};

/// A table with larger regions. It is durable under a temporary name, and is removed if it is dropped.
#[derive(Debug)]
pub struct MergedTable(Draft);

impl MergedTable {
    /// Prepares a table with `count` regions of `region_bytes`. `merge` makes one row from the rows of the present regions that
    /// a new region covers. The caller must hold the copy exclusively.
    ///
    /// Returns `None` if `dir` has no table, or one whose regions are not smaller.
    pub fn prepare(
        dir: &Path,
        volume: Uuid,
        region_bytes: u64,
        count: u32,
        merge: impl Fn(&[u64]) -> u64,
    ) -> Result<Option<MergedTable>, RegionTableError> {
        let Some((_, present)) = peek_header(dir, volume)? else { return Ok(None) };
        if !present.region_bytes.is_power_of_two() || present.region_bytes >= region_bytes {
            return Ok(None);
        }
        let table = RegionTableFile::open(dir, volume, present.region_bytes, present.count)?;
        let rows_per_region = (region_bytes / present.region_bytes) as usize;
        let mut rows: Vec<u64> = table.rows.chunks(rows_per_region).map(merge).collect();
        if rows.len() > count as usize {
            return Ok(None);
        }
        rows.resize(count as usize, 0);

        let header = TableHeader { region_bytes, count, is_dense: true, ..table.header };
        let headers = HEADER_PLACES.into_iter().map(|place| (place, header.to_block(place)));
        let blocks = (0..rows.len().div_ceil(ROWS_PER_BLOCK)).map(|number| {
            let place = place_of(number);
            (place, rows_to_block(&block_rows(&rows, number), place))
        });
        let runs = runs_of(headers.chain(blocks));
        let mut draft = Draft::write(dir, REGIONS_FILE, Access::PRIVATE, |file| {
            crate::give_to_owner(dir, file);
            runs.iter().try_for_each(|run| file.write_all_at(&run.bytes, run.offset))
        })
        .map_err(failed)?;
        draft.sync().map_err(failed)?;
        Ok(Some(MergedTable(draft)))
    }

    /// Puts the table in the place of the present one.
    pub fn install(mut self) -> Result<(), RegionTableError> {
        self.0.install().map_err(failed)
    }
}

fn failed(error: ReplaceError) -> RegionTableError {
    let (path, source) = error.into_parts();
    RegionTableError::Io { action: "replace", path, source }
}
