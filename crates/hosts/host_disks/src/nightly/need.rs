//! What a disk needs tonight, by the backups in its target.

use super::NightlyDisk;
use admin::client::volume_status;
use admin::snapshots::now_s;
use backup::review::CheckRecord;
use backup::{Archive, BackupId, Manifest, Target};
use manager::{Handle, ManagerError};

/// What a disk needs tonight. Several hosts may have settings for a disk with copies, and once a night is enough.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Backup,
    /// The disk has a recent backup that no schedule has seen, as after one by hand.
    CheckAndPrune,
    Check,
}

/// Opens a disk's target, and notes what the target says of the disk's backups.
pub fn open(disk: &mut NightlyDisk) -> Result<(Target, Need), ManagerError> {
    let target = Target::open(&disk.schedule.target)?;
    let archive = Archive::new(&target, disk.volume.id()?);
    let backups = archive.backups()?;
    let newest = backups.finished.last().and_then(|&id| archive.manifest(id).ok());
    if disk.state.newest_s > 0 && backups.finished.is_empty() {
        log::warn!(
            "{} had backups, and {} has none: unless the drive is new, they are lost",
            disk.volume,
            target.place()
        );
    }
    disk.state.newest_s = newest.as_ref().map_or(0, |manifest| manifest.snapshot.taken_s);
    let record = CheckRecord::read(archive)?;
    disk.state.checked_s = record.as_ref().map_or(0, |record| record.checked_s);
    let checked = |id: BackupId| record.as_ref()?.backups.get(&id);
    let is_damaged = |id| checked(id).is_some_and(|checked| checked.problem.is_some());
    disk.state.damaged = backups.finished.iter().filter(|&&id| is_damaged(id)).count() as u64;

    let is_complete = |manifest: &Manifest| !is_damaged(manifest.id) && manifest.contents.lost.is_empty();
    let need = match &newest {
        Some(newest) if disk.volume.is_replicated()? && is_recent(disk.state.newest_s) && is_complete(newest) => {
            if checked(newest.id).is_some() {
                Need::Check
            } else {
                Need::CheckAndPrune
            }
        }
        _ => Need::Backup,
    };
    Ok((target, need))
}

/// A time that is far in the future comes from a wrong clock.
fn is_recent(time_s: u64) -> bool {
    let now_s = now_s();
    (now_s.saturating_sub(RECENT_S)..now_s + SKEW_S).contains(&time_s)
}

pub fn may_be_in_use(volume: &Handle) -> bool {
    match volume.process() {
        Ok(Some(place)) => !matches!(volume_status(&place), Ok(Some(status)) if status.device.activity.queues == 0),
        Ok(None) => false,
        Err(_) => true,
    }
}

const RECENT_S: u64 = 12 * 3600;
/// How far the clock of another host may be ahead.
const SKEW_S: u64 = 3600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_from_the_future_is_not_recent() {
        let now_s = now_s();
        assert!(is_recent(now_s - 3600) && is_recent(now_s + 60));
        assert!(!is_recent(now_s - 13 * 3600) && !is_recent(now_s + 24 * 3600) && !is_recent(0));
    }
}
