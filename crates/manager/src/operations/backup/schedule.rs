//! The settings of a disk's nightly backups, and the record of their outcome that `sealblk metrics` reads.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ManagerError;
use crate::installed::DiskFile;
use crate::settings::{self, Settings};
use backup::{Retention, TargetPlace};

/// The value of the setting `backup`. `None` stands for `off`.
#[derive(Clone, Debug)]
pub struct ScheduledTarget(Option<TargetPlace>);

impl FromStr for ScheduledTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ScheduledTarget, &'static str> {
        if text == "off" || settings::boolean(text) == Some(false) {
            return Ok(ScheduledTarget(None));
        }
        match text.parse()? {
            TargetPlace::Directory(dir) if dir.is_relative() => {
                Err("write an absolute path, s3://BUCKET/PREFIX, or off")
            }
            place => Ok(ScheduledTarget(Some(place))),
        }
    }
}

/// How a disk is backed up each night.
pub struct Schedule {
    pub target: TargetPlace,
    /// `None` keeps all backups.
    pub retention: Option<Retention>,
}

impl Schedule {
    /// Reads the schedule from a disk's settings, and from the host's defaults. `None` if the disk has no backups.
    pub fn of(disk: &DiskFile, defaults: &Settings) -> Result<Option<Schedule>, ManagerError> {
        // Such a disk shows a snapshot, or a volume that another disk writes.
        if disk.is_read_only && settings::value(&disk.settings, "backup").is_none() {
            return Ok(None);
        }
        let Some(ScheduledTarget(Some(target))) = setting(disk, defaults, "backup")? else { return Ok(None) };
        Ok(Some(Schedule { target, retention: setting(disk, defaults, "backup-keep")? }))
    }
}

fn setting<T>(disk: &DiskFile, defaults: &Settings, name: &str) -> Result<Option<T>, ManagerError>
where
    T: FromStr<Err = &'static str>,
{
    match disk.settings.get(name) {
        Some(own) => own.value.parse().map(Some).map_err(|what| settings::mistake(&disk.file, own, what)),
        None => settings::value(defaults, name).map(str::parse).transpose().map_err(ManagerError::usage),
    }
}

/// The state of a disk's nightly backups, as of this host's last attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduledDisk {
    pub name: String,
    /// `None` if the disk's volume was not found.
    pub volume: Option<Uuid>,
    /// When the snapshot of the newest finished backup was taken, in seconds since 1970. 0 if none is known.
    pub newest_s: u64,
    pub has_failed: bool,
}

impl ScheduledDisk {
    /// Reads the record in a directory. It is empty if there is none.
    pub fn read_all(dir: &Path) -> Vec<ScheduledDisk> {
        let record = fs::read(dir.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&record).unwrap_or_default()
    }

    /// Replaces the record in a directory, so that a reader never sees a part of it.
    pub fn write_all(dir: &Path, disks: &[ScheduledDisk]) -> io::Result<()> {
        if disks.is_empty() {
            return crate::durable::remove_durably(&dir.join(FILE));
        }
        let draft = dir.join(DRAFT);
        fs::write(&draft, serde_json::to_vec(disks)?)?;
        fs::set_permissions(&draft, Permissions::from_mode(0o644))?;
        fs::File::open(&draft)?.sync_all()?;
        crate::durable::move_durably(&draft, &dir.join(FILE))
    }
}

/// No disk's directory has such a name.
const FILE: &str = ".backups";
const DRAFT: &str = ".backups.new";
