//! `sealblk backup prune` and `sealblk backup delete`: delete backups, and free their space.

use std::collections::{BTreeSet, HashMap};

use clap::{ArgGroup, Args};
use serde::Serialize;
use uuid::Uuid;

use super::{Failures, TargetArg, note_archive};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, one_line, output, shell_word, usage};
use admin::snapshots::now_s;
use backup::review::{Check, GivenUp, Review, Reviewed, Swept, review, review_beside, sweep};
use backup::{Archive, BackupError, BackupId, Retention, Target};
use host_disks::wrapping::{ArchiveEvent, known_damage};
use manager::operations::backup::{BackupRef, Surplus, archives_of, find_even_unfinished};
use manager::words::counted;

#[derive(Args)]
#[command(after_help = usage::examples(PRUNE_EXAMPLES), group = ArgGroup::new("what").args(WHAT).required(true).multiple(true))]
pub struct PruneArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Only the backups of the disk with this name or volume id
    #[arg(long, value_name = "DISK")]
    disk: Option<String>,
    #[command(flatten)]
    keep: KeepArgs,
    /// Apply the rules to all backups of a disk together, whichever copy of its directory has made them
    #[arg(long, requires = "keep")]
    across_directories: bool,
    /// Also delete the pieces of backups that have vanished from the target without being deleted
    #[arg(long)]
    unowned: bool,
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
            is_ambiguous: false,
        })
    }
}

/// The options of which a prune needs one.
const WHAT: [&str; 5] = ["keep_last", "keep_daily", "keep_weekly", "keep_monthly", "unowned"];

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
pub struct Pruned {
    volume: Uuid,
    /// The disk's name in its newest backup.
    disk: Option<String>,
    kept: Vec<BackupId>,
    deleted: Vec<BackupId>,
    /// An unfinished backup, because of which no space was freed.
    waits_for: Option<BackupId>,
    /// The kept backups that are not whole.
    damaged: Vec<BackupId>,
    /// The backups that have vanished without being deleted, and whose pieces stay.
    unowned: Vec<BackupId>,
    /// How many backups stay only because another copy of the disk's directory has made them.
    of_other_directories: usize,
    /// A damaged backup, because of which no space was freed.
    #[serde(skip)]
    unsure_of: Option<BackupId>,
    #[serde(skip)]
    is_dry_run: bool,
}

pub fn run(args: &PruneArgs) -> Result<(), CliError> {
    let retention = args.keep.retention().unwrap_or(Retention::ALL);
    retention.check().map_err(CliError::usage)?;
    let target = args.target.open()?;
    let mut failures = Failures::default();
    let mut reports = Vec::new();
    if !args.dry_run {
        super::note_missing_archives(&target);
        super::note_in_cluster(&target, &HashMap::new());
    }
    let archives = archives_of(&target, args.disk.as_deref())?;
    let damaged_in_groups = find_damage_in_groups(&target, &archives);
    for archive in archives {
        let pruned = count_given_up(archive, args)
            .and_then(|given_up| Ok((given_up, prune(archive, retention, &damaged_in_groups, args)?)));
        let (given_up, reviewed) = match pruned {
            Ok(both) => both,
            Err(error) => {
                failures.note_of_archive(archive, &target, error.into())?;
                continue;
            }
        };
        let pruned = Pruned::of(archive, &reviewed, args.dry_run);
        if !args.json {
            output::show(&pruned.lines())?;
            output::show(&pruned.given_up_line(given_up))?;
        }
        pruned.log_surplus(&reviewed, &target, retention);
        if !args.dry_run {
            note_archive(&target, archive, ArchiveEvent::Deleted);
        }
        let damaged = pruned.log_damage(&reviewed);
        if damaged > 0 || reviewed.has_lost_newest {
            if !args.dry_run {
                super::note_in_cluster(&target, &[(archive.volume, damaged as usize)].into());
            }
            failures.0 += 1;
        }
        reports.push(pruned);
    }
    if args.json {
        output::print(&output::json(&reports))?;
    }
    failures.into_result("disks could not be pruned, or have damaged backups")
}

/// How many vanished backups lose their pieces to `--unowned`.
fn count_given_up(archive: Archive<'_>, args: &PruneArgs) -> Result<usize, BackupError> {
    if !args.unowned {
        return Ok(0);
    }
    let request = Review {
        check: Check::Unrecorded,
        retention: Some(Retention::ALL),
        is_dry_run: true,
        now_s: now_s(),
        known_list: None,
        given_up: GivenUp::default(),
    };
    Ok(review(archive, request, &mut OperationProgress::default())?.unowned.len())
}

/// The damaged backups of all volumes that share a group with these archives. The prune of an archive reports its errors.
fn find_damage_in_groups(target: &Target, archives: &[Archive<'_>]) -> BTreeSet<BackupId> {
    let mut volumes = BTreeSet::new();
    for archive in archives {
        let Ok(backups) = archive.backups() else { continue };
        let groups = archive.usable_manifests(&backups).flatten().filter_map(|manifest| manifest.provenance.group);
        volumes.extend(groups.flat_map(|group| group.volumes));
    }
    let mut damaged = BTreeSet::new();
    for volume in volumes {
        let request = Review {
            check: Check::Unrecorded,
            retention: None,
            is_dry_run: true,
            now_s: now_s(),
            known_list: None,
            given_up: GivenUp::default(),
        };
        let reviewed = review(Archive::new(target, volume), request, &mut OperationProgress::default());
        damaged.extend(reviewed.iter().flat_map(Reviewed::damaged));
    }
    damaged
}

fn prune(
    archive: Archive<'_>,
    retention: Retention,
    damaged_in_groups: &BTreeSet<BackupId>,
    args: &PruneArgs,
) -> Result<Reviewed, BackupError> {
    let request = Review {
        check: Check::Unrecorded,
        retention: Some(retention),
        is_dry_run: args.dry_run,
        now_s: now_s(),
        known_list: None,
        given_up: GivenUp { is_unowned: args.unowned, is_other_lines: args.across_directories },
    };
    review_beside(archive, request, damaged_in_groups, &mut OperationProgress::default())
}

impl Pruned {
    pub fn of(archive: Archive<'_>, reviewed: &Reviewed, is_dry_run: bool) -> Pruned {
        let newest = reviewed.kept.iter().rev().find_map(|verdict| verdict.manifest.as_ref());
        Pruned {
            volume: archive.volume,
            disk: newest.map(|manifest| manifest.disk.name.clone()),
            kept: reviewed.kept.iter().map(|verdict| verdict.id).collect(),
            deleted: reviewed.deleted.iter().copied().collect(),
            waits_for: if let Some(Swept::WaitsFor(id)) = reviewed.swept { Some(id) } else { None },
            damaged: reviewed.damaged().collect(),
            unowned: reviewed.unowned.iter().copied().collect(),
            of_other_directories: reviewed.spared.backups,
            unsure_of: if let Some(Swept::UnsureOf(id)) = reviewed.swept { Some(id) } else { None },
            is_dry_run,
        }
    }

    pub fn lines(&self) -> String {
        let disk = self.disk_name();
        let verb = if self.is_dry_run { "would delete" } else { "deleted" };
        let mut text = String::new();
        for id in &self.deleted {
            text += &format!("{verb} {disk}@{id}\n");
        }
        text += &format!("{disk} keeps {} of {} backups\n", self.kept.len(), self.kept.len() + self.deleted.len());
        text += &self.waits_for.map(|id| waiting_line(self.volume, id)).unwrap_or_default();
        // Another host may just have deleted that backup.
        let unsure_of = self.unsure_of.filter(|id| self.damaged.contains(id));
        text + &unsure_of.map(|id| unsure_line(self.volume, id)).unwrap_or_default()
    }

    fn given_up_line(&self, backups: usize) -> String {
        if backups == 0 || self.waits_for.is_some() || self.unsure_of.is_some() {
            return String::new();
        }
        let verb = if self.is_dry_run { "would delete" } else { "deleted" };
        format!("{verb} the pieces of {} without a manifest\n", counted(backups, "backup"))
    }

    /// Logs each damaged backup, and returns their number.
    pub fn log_damage(&self, reviewed: &Reviewed) -> u64 {
        for verdict in &reviewed.kept {
            if let Some(problem) = &verdict.problem {
                let text = format!("{}@{} cannot be restored: {problem}", self.disk_name(), verdict.id);
                log::error!("{}", one_line(&text));
            }
        }
        self.damaged.len() as u64
    }

    /// Logs what stays beyond the rules. Returns what of that lasts until a person acts.
    pub fn log_surplus(&self, reviewed: &Reviewed, target: &Target, retention: Retention) -> Vec<Surplus> {
        let place = shell_word(&target.place().to_string());
        let volume = self.volume;
        let prune = format!("sealblk backup prune {place} --disk {volume}");
        let mut lasting = Vec::new();
        if let Some(last) = self.unowned.last() {
            let vanished = counted(self.unowned.len(), "backup");
            let surplus = Surplus {
                description: format!("the target has pieces of {vanished} without a manifest, up to {last}"),
                remedy: format!(
                    "{prune} --unowned    # only if {volume}/backups cannot be put back; `sealblk backup delete {volume}@{last} \
                     {place}` gives up one backup"
                ),
            };
            self.warn_of(&surplus);
            lasting.push(surplus);
        }
        if reviewed.spared.backups > 0 {
            let spared = counted(reviewed.spared.backups, "backup");
            let surplus = Surplus {
                description: format!("keeps {spared} beyond the rules, which other copies of its directory have made"),
                remedy: format!("{prune} {} --across-directories", retention.as_options()),
            };
            self.warn_of(&surplus);
            if reviewed.spared.of_ended_lines > 0 {
                lasting.push(surplus);
            }
        }
        lasting
    }

    fn warn_of(&self, surplus: &Surplus) {
        let text = format!("{}: {}", self.disk_name(), surplus.description);
        log::warn!("{}. To delete them: {}", one_line(&text), surplus.remedy);
    }

    fn disk_name(&self) -> String {
        self.disk.clone().unwrap_or_else(|| self.volume.to_string())
    }
}

pub fn delete(args: &DeleteArgs) -> Result<(), CliError> {
    if args.backup.id.is_none() {
        return Err(CliError::Usage("name the backup as DISK@BACKUP".to_owned()));
    }
    let target = args.target.open()?;
    let found = find_even_unfinished(&target, &args.backup)?;
    backup::delete::delete(found.archive, found.id)?;
    if super::is_target_of_job(&target) == Some(true) {
        let damage = known_damage(found.archive).map(|count| (found.archive.volume, count as usize));
        super::note_in_cluster(&target, &HashMap::from_iter(damage));
    }
    note_archive(&target, found.archive, ArchiveEvent::Deleted);
    output::show(&format!("deleted {}\n", args.backup))?;
    match sweep(found.archive, &[found.id]) {
        Ok(Swept::WaitsFor(id)) => output::print(&waiting_line(found.archive.volume, id)),
        Ok(Swept::UnsureOf(id)) => Err(CliError::Backups(unsure_line(found.archive.volume, id).trim_end().to_owned())),
        Ok(Swept::Deleted { .. }) => Ok(()),
        Err(error) => Err(CliError::Backups(format!("the space returns only with a later prune: {error}"))),
    }
}

fn waiting_line(volume: Uuid, unfinished: BackupId) -> String {
    format!(
        "no space was freed, because a backup is running or was interrupted, or its manifest is away. Prune again after the \
         next backup, or give that backup up: sealblk backup delete {volume}@{unfinished} TARGET\n"
    )
}

fn unsure_line(volume: Uuid, damaged: BackupId) -> String {
    format!(
        "no space was freed, because it is not known which pieces a backup needs. If that backup stays unreadable, \
         remove it: sealblk backup delete {volume}@{damaged} TARGET\n"
    )
}

#[cfg(test)]
pub(super) fn example() -> Pruned {
    let id = super::tests::id();
    Pruned {
        volume: Uuid::nil(),
        disk: Some("a".to_owned()),
        kept: vec![id],
        deleted: vec![id],
        waits_for: Some(id),
        damaged: vec![id],
        unowned: vec![id],
        of_other_directories: 1,
        unsure_of: None,
        is_dry_run: false,
    }
}
