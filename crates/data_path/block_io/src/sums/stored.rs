//! Compares content from elsewhere with the sums that a file has stored.

use std::io;

use super::map::SumMap;
use super::sum::Sum;
use super::table::{Record, ZoneTable};
use super::{BLOCK_BYTES, SumFiles, ZONE_BYTES};

/// The sums of a file that no process holds.
pub struct StoredSums {
    map: SumMap,
    /// For each zone, whether its sums agree with the file.
    is_closed: Vec<bool>,
}

impl StoredSums {
    /// Returns `None` if the table is not valid.
    pub fn open(files: SumFiles) -> io::Result<Option<StoredSums>> {
        let table = ZoneTable::new(files.table);
        let Some(length_bytes) = table.length_bytes()? else { return Ok(None) };
        let records = table.records(length_bytes.div_ceil(ZONE_BYTES))?;
        let is_closed = records.iter().map(|record| matches!(record, Record::Closed { .. })).collect();
        Ok(Some(StoredSums { map: SumMap::open(files.map, length_bytes, false)?, is_closed }))
    }

    /// Whether the content of the block at `offset` has the stored sum. `None` if the block's zone is unchecked.
    pub fn matches(&self, offset: u64, block: &[u8]) -> Option<bool> {
        let is_closed = *self.is_closed.get((offset / ZONE_BYTES) as usize)?;
        is_closed.then(|| self.map.sum(offset / BLOCK_BYTES) == Sum::of(block))
    }
}
