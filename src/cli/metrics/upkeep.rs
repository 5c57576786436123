//! The file in which `sealblk upkeep` leaves the summary of each round for `sealblk metrics`.
//!
//! The exporter has no certificate, so it cannot ask the other nodes itself.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use admin::snapshots::now_s;
use manager::upkeep::Summary;

/// Reads the summary in a folder. Of a summary that upkeep has stopped renewing, only the time is left.
pub fn read(dir: &Path) -> Option<Summary> {
    let summary: Summary = serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()?;
    if now_s().abs_diff(summary.time_s) > AGE_SECONDS_MAX {
        return Some(Summary { time_s: summary.time_s, ..Summary::default() });
    }
    Some(summary)
}

/// Replaces the summary in a folder, so that a reader never sees a part of it.
pub fn write(dir: &Path, summary: &Summary) -> io::Result<()> {
    let draft = dir.join(DRAFT);
    fs::write(&draft, serde_json::to_vec(summary)?)?;
    fs::set_permissions(&draft, Permissions::from_mode(0o644))?;
    fs::rename(draft, dir.join(FILE))
}

/// Leaves an empty summary unless there is one. Its age then tells how long upkeep has been failing.
pub fn note_failure(dir: &Path) -> io::Result<()> {
    if dir.join(FILE).exists() {
        return Ok(());
    }
    write(dir, &Summary { time_s: now_s(), ..Summary::default() })
}

/// Removes the summary, on a host that belongs to no site.
pub fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// No disk's socket has such a name.
const FILE: &str = ".upkeep-summary";
const DRAFT: &str = ".upkeep-summary.new";
const AGE_SECONDS_MAX: u64 = 30;
