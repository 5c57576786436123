//! The file in which `sealblk upkeep` leaves the summary of each round for `sealblk metrics`.
//!
//! The exporter has no certificate, so it cannot ask the other nodes itself.

use std::io;
use std::path::Path;

use admin::snapshots::now_s;
use disk_format::{StateFile, StateKind};
use upkeep::Summary;

/// Reads the summary in a folder. Of a summary that upkeep has stopped renewing, only the time is left.
pub fn read(dir: &Path) -> Option<Summary> {
    let summary: Summary = file_in(dir).read()?;
    if now_s().abs_diff(summary.time_s) > AGE_SECONDS_MAX {
        return Some(Summary { time_s: summary.time_s, ..Summary::default() });
    }
    Some(summary)
}

/// Replaces the summary in a folder.
pub fn write(dir: &Path, summary: &Summary) -> io::Result<()> {
    file_in(dir).write(summary)
}

/// Leaves an empty summary unless there is one. Its age then tells how long upkeep has been failing.
pub fn note_failure(dir: &Path) -> io::Result<()> {
    if file_in(dir).exists() {
        return Ok(());
    }
    write(dir, &Summary { time_s: now_s(), ..Summary::default() })
}

/// Removes the summary, on a host that belongs to no site.
pub fn remove(dir: &Path) -> io::Result<()> {
    file_in(dir).remove()
}

fn file_in(dir: &Path) -> StateFile<Summary> {
    StateFile::new(dir.join(FILE), StateKind::Report)
}

const FILE: &str = ".upkeep-summary";
const AGE_SECONDS_MAX: u64 = 30;
