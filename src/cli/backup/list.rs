//! `sealblk backup list`: the backups in a target.

use clap::Args;
use jiff::Timestamp;
use serde::Serialize;
use uuid::Uuid;

use super::{Failures, TargetArg};
use crate::cli::{CliError, output, size, table, usage};
use backup::review::CheckRecord;
use backup::{Archive, BackupId, Lines, Manifest};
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
    /// The size of the blocks that the disk had lost, and that the backup lacks.
    lost_bytes: u64,
    /// Where the disk's key was.
    key: Option<String>,
    key_is_saved: bool,
    /// The directory of the volume, as `HOST:PATH`.
    home: Option<String>,
    is_protected: bool,
    /// The id that the backups of several disks from one instant share.
    group: Option<Uuid>,
    /// When a check last looked for all pieces.
    checked_s: Option<u64>,
    /// All pieces have been read back since this time.
    verified_s: Option<u64>,
    /// What that check has found.
    problem: Option<String>,
    /// Words for the last column.
    #[serde(skip)]
    notes: Vec<String>,
}

impl ListedBackup {
    pub fn of(manifest: &Manifest, is_protected: bool) -> ListedBackup {
        let home = manifest.provenance.home.as_ref().filter(|home| home.directory.is_some());
        ListedBackup {
            disk: manifest.disk.name.clone(),
            volume: manifest.disk.volume,
            backup: manifest.id,
            taken_s: manifest.snapshot.taken_s,
            size_bytes: manifest.snapshot.size_bytes,
            added_bytes: manifest.contents.added_bytes,
            lost_bytes: manifest.contents.lost.bytes(),
            key: manifest.disk.key.clone(),
            key_is_saved: manifest.disk.key_is_saved,
            home: home.map(ToString::to_string),
            is_protected,
            group: manifest.provenance.group.as_ref().map(|group| group.id),
            checked_s: None,
            verified_s: None,
            problem: None,
            notes: Vec::new(),
        }
    }

    fn add_check(&mut self, record: &CheckRecord) {
        let Some(checked) = record.backups.get(&self.backup) else { return };
        self.checked_s = Some(record.checked_s);
        if checked.problem.is_none() {
            self.verified_s = checked.read_s;
        }
        self.problem.clone_from(&checked.problem);
    }

    fn row(&self) -> [String; 8] {
        let day = |time_s: Option<u64>| time_s.map_or("-".to_owned(), |time_s| format_time(time_s, "%Y-%m-%d"));
        [
            format!("{}@{}", self.disk, self.backup),
            time_text(self.taken_s),
            size::rounded(self.size_bytes),
            size::rounded(self.added_bytes),
            self.key.clone().unwrap_or_else(|| "-".to_owned()),
            day(self.checked_s),
            day(self.verified_s),
            self.notes.join(", "),
        ]
    }
}

pub fn run(args: &ListArgs) -> Result<(), CliError> {
    let target = args.target.open()?;
    let mut listed = Vec::new();
    let mut failures = Failures::default();
    for archive in archives_of(&target, args.disk.as_deref())? {
        match list(archive, &mut failures) {
            Ok(backups) => listed.extend(backups),
            Err(error) => failures.note_of_archive(archive, &target, error)?,
        }
    }
    listed.sort_by(|one, other| one.disk.cmp(&other.disk).then(one.backup.cmp(&other.backup)));
    if args.json {
        output::print(&output::json(&listed))?;
    } else {
        let titles = ["BACKUP", "TAKEN", "SIZE", "ADDED", "KEY", "CHECKED", "VERIFIED", "NOTES"];
        let mut rows = vec![titles.map(str::to_owned)];
        rows.extend(listed.iter().map(ListedBackup::row));
        output::show(&table::format(&rows))?;
    }
    failures.into_result("backups cannot be listed")
}

fn list(archive: Archive<'_>, failures: &mut Failures) -> Result<Vec<ListedBackup>, CliError> {
    let backups = archive.backups()?;
    let record = CheckRecord::read(archive)?;
    let mut listed = Vec::new();
    let mut lines = Lines::default();
    for &id in backups.finished.iter().rev() {
        match archive.manifest(id) {
            Ok(manifest) => {
                lines.of(&manifest);
                listed.push(ListedBackup::of(&manifest, backups.is_protected(id)));
            }
            Err(error) if error.is_of_one_object() => failures.note(error),
            Err(error) => return Err(error.into()),
        }
    }
    for backup in &mut listed {
        if let Some(record) = &record {
            backup.add_check(record);
        }
        let home = if lines.count() > 1 { backup.home.as_ref() } else { None };
        let notes = [
            backup.problem.is_some().then(|| "DAMAGED".to_owned()),
            (backup.lost_bytes > 0).then(|| format!("LACKS {}", size::rounded(backup.lost_bytes))),
            backup.is_protected.then(|| "protected".to_owned()),
            backups.is_held(backup.backup).then(|| "being restored".to_owned()),
            backup.group.map(|group| format!("group {:08x}", group.as_fields().0)),
            home.map(|home| format!("from {home}")),
        ];
        backup.notes = notes.into_iter().flatten().collect();
    }
    for id in backups.unfinished.iter().filter(|&id| Some(id) > backups.finished.last()) {
        log::info!("backup {id} of volume {} is running, or was interrupted", archive.volume);
    }
    Ok(listed)
}

/// Formats seconds since 1970 for people.
pub(super) fn time_text(time_s: u64) -> String {
    format_time(time_s, "%Y-%m-%d %H:%M:%S UTC")
}

/// Formats the day of a time for people.
pub(in crate::cli) fn day_text(time_s: u64) -> String {
    format_time(time_s, "%Y-%m-%d")
}

fn format_time(time_s: u64, format: &str) -> String {
    let time = Timestamp::from_second(time_s.try_into().unwrap_or(0)).unwrap_or_default();
    time.strftime(format).to_string()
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
        lost_bytes: 1,
        key: Some("a".to_owned()),
        key_is_saved: true,
        home: Some("a".to_owned()),
        is_protected: true,
        group: Some(Uuid::nil()),
        checked_s: Some(1),
        verified_s: Some(1),
        problem: Some("a".to_owned()),
        notes: Vec::new(),
    }
}
