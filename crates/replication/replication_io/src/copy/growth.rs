//! Extends a copy, and merges its regions if the new size needs larger ones.

use super::{CopyError, recorded_view};
use disk_format::{MergedTable, Store, StoreError};
use replication::region::{Completeness, Regions, Row};

/// Extends the files of a copy for a volume of `size_bytes`. The caller must hold the copy exclusively.
///
/// The new region table is written first, so that a full drive leaves the copy as it was. After a crash before the table is
/// in its place, the next opening merges the regions.
pub fn lengthen(store: &Store, size_bytes: u64, completeness: Completeness) -> Result<(), CopyError> {
    check_uncut(store)?;
    let merged = prepare_table(store, Regions::of(size_bytes), completeness)?;
    store.lengthen(size_bytes)?;
    if let Some(merged) = merged {
        merged.install()?;
    }
    Ok(())
}

/// Fails if a copy is shorter than in the last view that it has accepted. Extending it would put zeros in the place of data.
pub fn check_uncut(store: &Store) -> Result<(), CopyError> {
    let Some(view) = recorded_view(store.dir(), store.superblock().id)? else { return Ok(()) };
    let length_bytes = store.length_bytes()?;
    if length_bytes < view.size_bytes {
        let path = store.sector_file().path().to_owned();
        return Err(StoreError::DataTooShort { path, length_bytes, size_bytes: view.size_bytes }.into());
    }
    Ok(())
}

/// Merges the regions of a copy that was extended without that: before a crash, or by an earlier release.
pub(super) fn complete(store: &Store, regions: Regions) -> Result<(), CopyError> {
    if let Some(merged) = prepare_table(store, regions, Completeness::Unknown)? {
        merged.install()?;
    }
    Ok(())
}

fn prepare_table(
    store: &Store,
    regions: Regions,
    completeness: Completeness,
) -> Result<Option<MergedTable>, CopyError> {
    if !regions.may_be_merged() {
        return Ok(None);
    }
    let merge = |rows: &[u64]| Row::merged(rows.iter().copied().map(Row::from_stored), completeness).to_bits();
    Ok(MergedTable::prepare(store.dir(), store.superblock().id, regions.region_bytes(), regions.count(), merge)?)
}
