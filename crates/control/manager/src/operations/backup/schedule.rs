//! The settings of a disk's nightly backups, and the record of their outcome that `sealblk metrics` reads.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::installed::DiskFile;
use crate::settings::{self, Settings};
use crate::{ManagerError, times};
use backup::review::Check;
use backup::{Retention, TargetPlace};
use disk_format::{StateFile, StateKind};
use keys::ring::KeyId;
use process::durable::OWNER_ONLY;

/// The value of the setting `backup`. `None` stands for `off`.
#[derive(Clone, Debug)]
pub struct ScheduledTarget(pub(crate) Option<TargetPlace>);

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

/// A time in a setting, such as `30d`. `None` stands for `off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Days(Option<u64>);

impl Days {
    /// The time within which the schedule reads all backups back, unless a setting gives another.
    pub const VERIFY: Days = Days(Some(30));

    pub fn seconds(self) -> Option<u64> {
        self.0.map(|days| days * 24 * 3600)
    }

    /// The check that reads all pieces within this time.
    pub fn check(self) -> Check {
        self.seconds().map_or(Check::Presence, |period_s| Check::InTurns { period_s })
    }
}

impl FromStr for Days {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Days, &'static str> {
        if times::is_never(text) {
            return Ok(Days(None));
        }
        let time = times::parse(text).filter(|time| *time >= times::DAY);
        match time.map(|time| time.as_secs().div_ceil(times::DAY.as_secs())) {
            Some(days @ ..=DAYS_MAX) => Ok(Days(Some(days))),
            _ => Err("write 1d to 3660d, such as 30d, 2w or 1y, or off"),
        }
    }
}

/// How a disk is backed up each night.
pub struct Schedule {
    pub target: TargetPlace,
    /// `None` keeps all backups.
    pub retention: Option<Retention>,
    pub check: Check,
    /// The name that the disks of one VM share.
    pub group: Option<String>,
    pub freeze: Option<FreezeCommands>,
}

/// The shell commands that freeze and thaw the file systems of a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreezeCommands {
    pub freeze: String,
    pub thaw: String,
}

impl Schedule {
    /// Reads the schedule from a disk's settings, and from the host's defaults. `None` if the disk has no backups.
    pub fn of(disk: &DiskFile, defaults: &Settings) -> Result<Option<Schedule>, ManagerError> {
        let own = |name| settings::value(&disk.settings, name).map(str::to_owned);
        // Such a disk shows a snapshot, or a volume that another disk writes.
        if disk.is_read_only && own("backup").is_none() {
            return Ok(None);
        }
        let Some(ScheduledTarget(Some(target))) = setting(disk, defaults, "backup")? else { return Ok(None) };
        let commands = own("backup-freeze").zip(own("backup-thaw"));
        // The caller reports a mistake in these two, and makes the backup all the same.
        let retention = setting(disk, defaults, "backup-keep").ok().flatten();
        let verify = setting(disk, defaults, "backup-verify").ok().flatten();
        Ok(Some(Schedule {
            target,
            retention,
            check: verify.unwrap_or(Days::VERIFY).check(),
            group: own("backup-group"),
            freeze: commands.map(|(freeze, thaw)| FreezeCommands { freeze, thaw }),
        }))
    }

    /// Fails if a file of settings has rules by which nothing is pruned.
    pub fn check_rules(file: &Path, settings: &Settings) -> Result<(), ManagerError> {
        let Some(rules) = settings.get("backup-keep") else { return Ok(()) };
        let checked = rules.value.parse::<Retention>().and_then(|retention| retention.check());
        checked.map_err(|what| settings::mistake(file, rules, what))
    }

    /// Whether the snapshots of two disks are taken together.
    pub fn is_grouped_with(&self, other: &Schedule) -> bool {
        (self.group.is_some() && self.group == other.group) || (self.freeze.is_some() && self.freeze == other.freeze)
    }
}

/// The settings by which the backups of this host's deleted volumes expire.
pub struct ScheduledExpiry {
    pub after_s: u64,
    /// The target in the defaults. It is searched even if no disk is left.
    pub default_target: Option<TargetPlace>,
}

impl ScheduledExpiry {
    /// Reads the settings from the host's checked defaults. `None` if nothing expires.
    pub fn of(defaults: &Settings) -> Option<ScheduledExpiry> {
        let after: Days = settings::value(defaults, "backup-expire")?.parse().ok()?;
        let target = settings::value(defaults, "backup").and_then(|text| text.parse::<ScheduledTarget>().ok());
        Some(ScheduledExpiry { after_s: after.seconds()?, default_target: target.and_then(|target| target.0) })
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledDisk {
    pub name: String,
    /// `None` if the disk's volume was not found.
    pub volume: Option<Uuid>,
    /// When the snapshot of the newest finished backup was taken, in seconds since 1970. 0 if none is known.
    pub newest_s: u64,
    /// When the disk's backups were last checked, in seconds since 1970. 0 if they never were.
    #[serde(default)]
    pub checked_s: u64,
    pub has_failed: bool,
    /// How many of the disk's backups were not whole at their last check.
    #[serde(default)]
    pub damaged: u64,
    /// How many lost pieces the last backup has stored again.
    #[serde(default)]
    pub mended_pieces: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub surplus: Vec<Surplus>,
    #[serde(default)]
    pub key: BackupKey,
    /// The target for which all this holds, as the schedule names it. `None` in a record of release 0.9.0.
    #[serde(default)]
    pub target: Option<String>,
    /// A label that the disks of one VM have shared in the last night.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Uuid>,
}

/// What is known of the wrapped key beside a disk's backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupKey {
    /// The record is of release 0.9.0, the target has no backup, or the attempt has failed.
    #[default]
    Untried,
    /// The disk is not encrypted.
    Unneeded,
    /// The key was read back from the target, opened with this wrapping key, and fits the newest manifest.
    Opens(KeyId),
    /// The target has no key of this host, which stores none: it has no wrapping key, or `backup-keys` is off.
    Absent,
    /// The key is damaged, foreign or gone, and was not replaced.
    Broken,
}

/// Something that a target keeps beyond a disk's rules, until a person gives it up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Surplus {
    pub description: String,
    /// The command that deletes it.
    pub remedy: String,
}

/// The state of the CronJob that backs a cluster's PVCs up. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct NightlyJob {
    pub created_s: u64,
    /// When the last job was due.
    pub scheduled_s: Option<u64>,
    /// When a job has last ended without a failure.
    pub succeeded_s: Option<u64>,
    pub is_running: bool,
}

impl ScheduledDisk {
    /// Reads the record in a directory. It is empty if there is none.
    pub fn read_all(dir: &Path) -> Vec<ScheduledDisk> {
        file_in(dir).read().unwrap_or_default()
    }

    /// Changes the record in a directory, under a lock. A reader never sees a part of the change.
    pub fn change_all(dir: &Path, edit: impl FnOnce(&mut Vec<ScheduledDisk>)) -> io::Result<()> {
        // A replica has the lock of the directory itself.
        let mut options = File::options();
        options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(OWNER_ONLY)
            .custom_flags(rustix::fs::OFlags::NOFOLLOW.bits() as i32);
        let lock = options.open(dir.join(LOCK))?;
        lock.lock()?;
        let before = ScheduledDisk::read_all(dir);
        let mut disks = before.clone();
        edit(&mut disks);
        if disks == before {
            return Ok(());
        }
        if disks.is_empty() { file_in(dir).remove() } else { file_in(dir).write(&disks) }
    }
}

fn file_in(dir: &Path) -> StateFile<Vec<ScheduledDisk>> {
    StateFile::new(dir.join(FILE), StateKind::DurableReport)
}

const DAYS_MAX: u64 = 3660;
/// No disk's directory has such a name.
const FILE: &str = ".backups";
const LOCK: &str = ".backups.lock";
