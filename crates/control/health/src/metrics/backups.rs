//! The metrics of nightly backups.

use std::fmt;

use prometheus_client::registry::Unit;

use super::DiskName;
use super::family::{Families, Labels, Value};
use manager::operations::backup::ScheduledDisk;

/// Writes the families of backups, unless no disk has a schedule.
pub(super) fn encode(disks: &[ScheduledDisk], families: &mut Families<'_>) -> fmt::Result {
    if disks.is_empty() {
        return Ok(());
    }
    let each =
        |value: fn(&ScheduledDisk) -> u64| disks.iter().map(move |disk| (labels(disk), Value::Gauge(value(disk))));
    let help = "When the snapshot of the disk's newest finished backup was taken, since 1970. 0 without a backup";
    families.gauge("backup_newest_timestamp", help, Some(Unit::Seconds), each(|disk| disk.newest_s))?;
    let help = "When the disk's backups were last checked, since 1970. 0 without a check";
    families.gauge("backup_checked_timestamp", help, Some(Unit::Seconds), each(|disk| disk.checked_s))?;
    let help = "Whether the disk's last nightly backup, its check or its prune has failed on this host";
    families.gauge("backup_failed", help, None, each(|disk| disk.has_failed.into()))?;
    let help = "How many backups of the disk were not whole at their last check";
    families.gauge("backup_damaged", help, None, each(|disk| disk.damaged))?;
    let help = "How many pieces the target had lost, which the disk's last nightly backup has stored again";
    families.gauge("backup_mended_pieces", help, None, each(|disk| disk.mended_pieces))
}

fn labels(disk: &ScheduledDisk) -> Labels {
    let volume = disk.volume.map(|id| id.to_string()).unwrap_or_default();
    DiskName { volume, name: disk.name.clone(), pvc: None }.labels()
}
