//! `sealblk backup list`: the backups in a target.

use clap::Args;
use jiff::Timestamp;
use serde::Serialize;
use uuid::Uuid;

use super::{Failures, TargetArg};
use crate::cli::{CliError, output, size, table, usage};
use backup::{BackupError, BackupId, Manifest};
use manager::operations::backup::archives_of;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ListArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Only the backups of the disk with this name or volume id
    #[arg(long, value_name = "DISK")]
    disk: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "  \
  sealblk backup list /mnt/backups
  sealblk backup list s3://backups/site-a --disk vm-1";

/// A finished backup, as `--json` prints it.
#[derive(Serialize)]
pub(super) struct ListedBackup {
    disk: String,
    volume: Uuid,
    backup: BackupId,
    /// When the snapshot was taken, in seconds since 1970.
    taken_s: u64,
    size_bytes: u64,
    /// What the backup has added to the target.
    added_bytes: u64,
    /// Where the disk's key was.
    key: Option<String>,
    key_is_saved: bool,
}

impl ListedBackup {
    pub fn of(manifest: &Manifest) -> ListedBackup {
        ListedBackup {
            disk: manifest.disk.name.clone(),
            volume: manifest.disk.volume,
            backup: manifest.id,
            taken_s: manifest.snapshot.taken_s,
            size_bytes: manifest.snapshot.size_bytes,
            added_bytes: manifest.contents.added_bytes,
            key: manifest.disk.key.clone(),
            key_is_saved: manifest.disk.key_is_saved,
        }
    }

    fn row(&self) -> [String; 5] {
        let taken = Timestamp::from_second(self.taken_s.try_into().unwrap_or(0)).unwrap_or_default();
        [
            format!("{}@{}", self.disk, self.backup),
            taken.strftime("%Y-%m-%d %H:%M:%S UTC").to_string(),
            size::rounded(self.size_bytes),
            size::rounded(self.added_bytes),
            self.key.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    }
}

pub fn run(args: &ListArgs) -> Result<(), CliError> {
    let target = args.target.open()?;
    let mut listed = Vec::new();
    let mut failures = Failures::default();
    for archive in archives_of(&target, args.disk.as_deref())? {
        let backups = archive.backups()?;
        for &id in &backups.finished {
            match archive.manifest(id) {
                Ok(manifest) => listed.push(ListedBackup::of(&manifest)),
                Err(error @ BackupError::Target { .. }) => return Err(error.into()),
                Err(error) => failures.note(error),
            }
        }
        for id in backups.unfinished.iter().filter(|&id| Some(id) > backups.finished.last()) {
            log::info!("backup {id} of volume {} is running, or was interrupted", archive.volume);
        }
    }
    listed.sort_by(|one, other| one.disk.cmp(&other.disk).then(one.backup.cmp(&other.backup)));
    if args.json {
        output::print(&output::json(&listed))?;
    } else {
        let mut rows = vec![["BACKUP", "TAKEN", "SIZE", "ADDED", "KEY"].map(str::to_owned)];
        rows.extend(listed.iter().map(ListedBackup::row));
        output::show(&table::format(&rows))?;
    }
    failures.into_result("backups cannot be listed")
}

#[cfg(test)]
pub(super) fn example() -> ListedBackup {
    ListedBackup {
        disk: "a".to_owned(),
        volume: Uuid::nil(),
        backup: super::tests::id(),
        taken_s: 1,
        size_bytes: 1,
        added_bytes: 1,
        key: Some("a".to_owned()),
        key_is_saved: true,
    }
}
