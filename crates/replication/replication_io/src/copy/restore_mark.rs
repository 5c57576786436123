//! The file `restoring`, which keeps a copy closed while another program may still be writing old files over it.
//!
//! A restore of files takes time. If the copy were resynced meanwhile, the files that come later would stay unnoticed.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{CopyError, Row};
use disk_format::RegionTableFile;
use process::wait::Wait;

/// Notes that another program has written over or replaced a file of the copy in `dir`.
pub(super) fn set(dir: &Path) {
    if let Err(error) = File::create(dir.join(FILE)) {
        log::warn!("{}: cannot make the file `{FILE}`: {error}", dir.display());
    }
}

/// Fails while a marked copy has files that have changed lately.
pub(super) fn check_ended(dir: &Path) -> Result<(), CopyError> {
    if dir.join(FILE).exists() && has_changed_lately(dir) {
        return Err(CopyError::Overwritten { dir: dir.to_owned() });
    }
    Ok(())
}

/// Gives each region of a marked copy an intent, so that a resync compares all of them. Then it removes the mark.
pub(super) fn clear(dir: &Path, table: &mut RegionTableFile) -> Result<(), CopyError> {
    let mark = dir.join(FILE);
    if !mark.exists() {
        return Ok(());
    }
    let with_intent = |&bits: &u64| Row { intent: true, ..Row::from_bits(bits) }.to_bits();
    let rows: Vec<(u32, u64)> = (0..).zip(table.rows().iter().map(with_intent)).collect();
    table.set_rows(&rows).map_err(|source| CopyError::Rows { dir: dir.to_owned(), source })?;
    if let Err(error) = fs::remove_file(&mark) {
        log::warn!("cannot remove {}: {error}", mark.display());
    }
    Ok(())
}

/// Whether any file below `dir` has changed lately. A restore sets the time of the last write back, but not that of the last change.
fn has_changed_lately(dir: &Path) -> bool {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let is_late = |time_s: i64| now_s.abs_diff(time_s.unsigned_abs()) < QUIET_TIME.duration().as_secs();
    fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| match entry.metadata() {
        Ok(status) if status.is_dir() => has_changed_lately(&entry.path()),
        Ok(status) => is_late(status.ctime()),
        Err(_) => false,
    })
}

const FILE: &str = "restoring";
const QUIET_TIME: Wait = Wait { real: Duration::from_secs(30), short: Duration::from_secs(2) };
