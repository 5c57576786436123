//! `sealblk backup prune` and `sealblk backup delete`: delete backups, and free their space.

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::{Failures, TargetArg};
use crate::cli::{CliError, output, usage};
use backup::prune::{Choice, Swept, forget, sweep};
use backup::{Archive, BackupError, BackupId, Retention};
use manager::operations::backup::{BackupRef, archives_of, find_even_unfinished};

#[derive(Args)]
#[command(after_help = usage::examples(PRUNE_EXAMPLES), mut_group("keep", |keep| keep.required(true)))]
pub struct PruneArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Only the backups of the disk with this name or volume id
    #[arg(long, value_name = "DISK")]
    disk: Option<String>,
    #[command(flatten)]
    keep: KeepArgs,
    /// Only say what would be deleted
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The options that say which backups stay.
#[derive(Args)]
#[group(id = "keep", multiple = true)]
pub struct KeepArgs {
    /// Keep so many of each disk's newest backups. The newest one always stays
    #[arg(long, value_name = "COUNT")]
    keep_last: Option<usize>,
    /// Keep the newest backup of each of so many days, in UTC
    #[arg(long, value_name = "COUNT")]
    keep_daily: Option<usize>,
    /// Keep the newest backup of each of so many weeks
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<usize>,
    /// Keep the newest backup of each of so many months
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<usize>,
}

impl KeepArgs {
    /// `None` if no option is given.
    pub fn retention(&self) -> Option<Retention> {
        self.keep_last.or(self.keep_daily).or(self.keep_weekly).or(self.keep_monthly)?;
        Some(Retention {
            last: self.keep_last.unwrap_or(0),
            daily: self.keep_daily.unwrap_or(0),
            weekly: self.keep_weekly.unwrap_or(0),
            monthly: self.keep_monthly.unwrap_or(0),
        })
    }
}

const PRUNE_EXAMPLES: &str = "  \
  sealblk backup prune /mnt/backups --keep-daily 7 --keep-weekly 4
  sealblk backup prune s3://backups --disk vm-1 --keep-last 3 --dry-run";

#[derive(Args)]
#[command(after_help = usage::examples(DELETE_EXAMPLES))]
pub struct DeleteArgs {
    /// The backup, as `sealblk backup list` shows it
    #[arg(value_name = "DISK@BACKUP")]
    backup: BackupRef,
    #[command(flatten)]
    target: TargetArg,
}

const DELETE_EXAMPLES: &str = "  \
  sealblk backup delete vm-1@20261224T020000Z-5f0c93a1 /mnt/backups
  sealblk backup delete vm-1@20261224T020000Z-5f0c93a1 s3://backups/site-a";

/// What a prune has done with the backups of one volume.
#[derive(Serialize)]
pub(super) struct Pruned {
    volume: Uuid,
    /// The disk's name in its newest backup.
    disk: Option<String>,
    kept: Vec<BackupId>,
    deleted: Vec<BackupId>,
    /// An unfinished backup, because of which no space was freed.
    waits_for: Option<BackupId>,
    #[serde(skip)]
    is_dry_run: bool,
}

pub fn run(args: &PruneArgs) -> Result<(), CliError> {
    let retention = args.keep.retention().expect("the parser requires one of the options");
    let target = args.target.open()?;
    let mut failures = Failures::default();
    let mut reports = Vec::new();
    for archive in archives_of(&target, args.disk.as_deref())? {
        match prune(archive, &retention, args.dry_run) {
            Ok(pruned) if args.json => reports.push(pruned),
            Ok(pruned) => output::show(&pruned.lines())?,
            Err(error) if error.is_damage() => {
                failures.note(format!("{error}: `sealblk backup delete` removes a damaged backup"))
            }
            Err(error) => return Err(error.into()),
        }
    }
    if args.json {
        output::print(&output::json(&reports))?;
    }
    failures.into_result("disks could not be pruned")
}

/// Prunes the backups of one volume, and prints the result. Without a `retention`, all backups stay.
pub fn prune_and_report(archive: Archive<'_>, retention: Option<&Retention>) -> Result<(), CliError> {
    let Some(retention) = retention else { return Ok(()) };
    output::show(&prune(archive, retention, false)?.lines())
}

/// Prunes the backups of one volume.
fn prune(archive: Archive<'_>, retention: &Retention, is_dry_run: bool) -> Result<Pruned, BackupError> {
    let choice = Choice::make(archive, retention)?;
    let newest = choice.kept.last().map(|&id| archive.manifest(id)).transpose()?;
    let mut waits_for = None;
    if !is_dry_run {
        choice.carry_out(archive)?;
        if let Swept::WaitsFor(id) = sweep(archive)? {
            waits_for = Some(id);
        }
    }
    Ok(Pruned {
        volume: archive.volume,
        disk: newest.map(|manifest| manifest.disk.name),
        kept: choice.kept.into_iter().collect(),
        deleted: choice.dropped.into_iter().collect(),
        waits_for,
        is_dry_run,
    })
}

impl Pruned {
    fn lines(&self) -> String {
        let disk = self.disk.clone().unwrap_or_else(|| self.volume.to_string());
        let verb = if self.is_dry_run { "would delete" } else { "deleted" };
        let mut text = String::new();
        for id in &self.deleted {
            text += &format!("{verb} {disk}@{id}\n");
        }
        text += &format!("{disk} keeps {} of {} backups\n", self.kept.len(), self.kept.len() + self.deleted.len());
        text + &self.waits_for.map(|id| waiting_line(self.volume, id)).unwrap_or_default()
    }
}

pub fn delete(args: &DeleteArgs) -> Result<(), CliError> {
    if args.backup.id.is_none() {
        return Err(CliError::Usage("name the backup as DISK@BACKUP".to_owned()));
    }
    let target = args.target.open()?;
    let found = find_even_unfinished(&target, &args.backup)?;
    forget(found.archive, found.id)?;
    output::show(&format!("deleted {}\n", args.backup))?;
    match sweep(found.archive) {
        Ok(Swept::WaitsFor(id)) => output::print(&waiting_line(found.archive.volume, id)),
        Ok(Swept::Deleted { .. }) => Ok(()),
        Err(error) => Err(CliError::Backups(format!("the space returns only with a later prune: {error}"))),
    }
}

fn waiting_line(volume: Uuid, unfinished: BackupId) -> String {
    format!(
        "no space was freed, because a backup is running or was interrupted. Prune again after the next backup, or \
         remove the unfinished one: sealblk backup delete {volume}@{unfinished} TARGET\n"
    )
}

#[cfg(test)]
pub(super) fn example() -> Pruned {
    let id = super::tests::id();
    let disk = Some("a".to_owned());
    Pruned { volume: Uuid::nil(), disk, kept: vec![id], deleted: vec![id], waits_for: Some(id), is_dry_run: false }
}
