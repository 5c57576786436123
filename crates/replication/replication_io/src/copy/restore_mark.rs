//! The file `restoring`, which keeps a copy closed while another program may still be writing old files over it.
//!
//! A restore of files takes time. If the copy were resynced meanwhile, the files that come later would stay unnoticed.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{CopyError, Row};
use disk_format::RegionTableFile;
use model::View;
use process::durable::sync_folder;
use process::wait::Wait;

/// Notes that another program has written over or replaced a file of the copy in `dir`.
pub(super) fn set(dir: &Path) {
    create(dir, FILE);
}

/// As [`set`], for a copy that knows itself to be out of sync.
pub(super) fn set_behind(dir: &Path) {
    create(dir, BEHIND_FILE);
    create(dir, FILE);
}

fn create(dir: &Path, name: &str) {
    let path = dir.join(name);
    if path.symlink_metadata().is_err()
        && let Err(error) = File::create_new(&path).and_then(|_| sync_folder(dir))
    {
        log::warn!("cannot make {}: {error}", path.display());
    }
}

/// Fails while a marked copy has files that have changed lately.
pub(super) fn check_ended(dir: &Path) -> Result<(), CopyError> {
    if dir.join(FILE).exists() && has_changed_lately(dir) {
        return Err(CopyError::Overwritten { dir: dir.to_owned() });
    }
    Ok(())
}

/// Removes the mark of a copy whose files are of unknown age, after it has made the table say so.
///
/// With a lower checkpoint, a writer takes the copy for one that has gone back in time, and never for a source. A later writer
/// cannot tell that of a copy out of sync, so each region gets an intent, too. The last copy in sync gets none, as it would
/// overwrite the others with them.
pub(super) fn clear(dir: &Path, table: &mut RegionTableFile, view: Option<&View>) -> Result<(), CopyError> {
    if !dir.join(FILE).exists() {
        return Ok(());
    }
    if let Some(view) = view.filter(|view| view.present().count() > 1) {
        let mut rows = Vec::new();
        if view.in_sync().count() > 1 || dir.join(BEHIND_FILE).exists() {
            let with_intent = |&bits: &u64| Row { intent: true, ..Row::from_bits(bits) }.to_bits();
            rows.extend((0..).zip(table.rows().iter().map(with_intent)));
        }
        // Checkpoint 0 would mark a new copy.
        let checkpoint = table.checkpoint().saturating_sub(CHECKPOINTS_BACK).max(1).min(table.checkpoint());
        table.set_checkpoint(checkpoint, &rows).map_err(|source| CopyError::Rows { dir: dir.to_owned(), source })?;
    }
    remove(dir);
    Ok(())
}

/// Removes the mark without a trace, as the files of the copy are its own again.
pub(super) fn remove(dir: &Path) {
    for path in [BEHIND_FILE, FILE].map(|name| dir.join(name)).iter().filter(|path| path.exists()) {
        if let Err(error) = fs::remove_file(path).and_then(|()| sync_folder(dir)) {
            log::warn!("cannot remove {}: {error}", path.display());
        }
    }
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
const BEHIND_FILE: &str = "restoring-behind";
/// Another copy may lack the last checkpoint, and a copy counts as gone back if it lacks two.
const CHECKPOINTS_BACK: u64 = 3;
const QUIET_TIME: Wait = Wait { real: Duration::from_secs(30), short: Duration::from_secs(2) };
