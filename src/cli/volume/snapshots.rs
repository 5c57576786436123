//! `sealblk volume snapshot`, `snapshots` and `delete-snapshot`.

use clap::Args;
use jiff::Timestamp;

use super::integrity;
use super::operation_progress::OperationProgress;
use crate::cli::disk_args::{DiskArg, SnapshotArg, VolumeArgs, check_are_distinct, disk_parser};
use crate::cli::similar_commands::SnapshotVerb;
use crate::cli::{CliError, output, size, usage};
use admin::snapshots::{CloneStatus, SnapshotFailure, SnapshotList, SnapshotStatus};
use manager::operations::merge::{Merge, Patience, merge};
use manager::operations::snapshots::{self, Removal};
use manager::orders::turn::Turn;
use manager::{DiskRef, Handle, ManagerError, SnapshotRef};
use model::SnapshotName;

#[derive(Args)]
#[command(after_help = usage::examples(TAKE_EXAMPLES))]
pub struct TakeArgs {
    #[command(flatten)]
    snapshot: SnapshotArg,
    /// Another disk of the same VM, which gets its snapshot at the same instant; repeat it for each disk
    #[arg(long, value_name = "DISK", value_parser = disk_parser())]
    with: Vec<DiskRef>,
    /// Succeed if there is a snapshot of that name already. For scripts that repeat the command after a failure
    #[arg(long)]
    if_missing: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const TAKE_EXAMPLES: &str = "  \
  sealblk volume snapshot vm-1@before-upgrade
  sealblk volume snapshot db-system@before-upgrade --with db-data
  sealblk volume snapshot vm-1 before-upgrade
  sealblk volume snapshot /run/sealblk/vm-1 2026-12-24";

#[derive(Args)]
#[command(after_help = usage::examples(LIST_EXAMPLES))]
pub struct ListArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const LIST_EXAMPLES: &str = "  \
  sealblk volume snapshots vm-1
  sealblk volume snapshots /run/sealblk/vm-1 --json";

#[derive(Args)]
#[command(after_help = usage::examples(DELETE_EXAMPLES))]
pub struct DeleteArgs {
    #[command(flatten)]
    snapshot: SnapshotArg,
    /// Wait until the snapshot's space is freed on this node. With this option, the command can be repeated
    #[arg(long)]
    wait: bool,
    /// Succeed if there is no snapshot of that name. For scripts that repeat the command after a failure
    #[arg(long)]
    if_exists: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const DELETE_EXAMPLES: &str = "  \
  sealblk volume delete-snapshot vm-1@before-upgrade --if-exists
  sealblk volume delete-snapshot vm-1 before-upgrade --wait";

pub fn take(args: &TakeArgs) -> Result<(), CliError> {
    check_disk_is_no_verb(args)?;
    let SnapshotRef { disk, name } = args.snapshot.get()?;
    let volume = args.volume.resolve_in_site(&disk)?;
    if !args.with.is_empty() {
        return take_together(args, volume, &name);
    }
    let taken = snapshots::take(&volume, &name)?;
    if !taken.is_new {
        let exists = format!("snapshot {name} exists since {}", time(taken.snapshot.taken_s));
        if args.if_missing {
            return output::print(&format!("{exists}\n"));
        }
        let source = SnapshotFailure::other(format!("{exists}: choose another name, or delete it first"));
        return Err(ManagerError::Snapshots { place: volume.to_string(), source }.into());
    }
    report_taken(&name, &volume.to_string(), taken.pause_us)
}

/// Fails with the right command for a line such as `disk snapshot list vm-1`, unless there is a disk called `list`.
fn check_disk_is_no_verb(args: &TakeArgs) -> Result<(), CliError> {
    let word = args.snapshot.first_word();
    let Some(verb) = SnapshotVerb::parse(&word.to_string()) else { return Ok(()) };
    if let Ok(volume) = Handle::resolve_in_site(word, args.volume.options())
        && (volume.disk().is_some() || volume.id().is_ok())
    {
        return Ok(());
    }
    Err(CliError::Usage(verb.add_to(&format!("found no disk called {word}"))))
}

fn take_together(args: &TakeArgs, first: Handle, name: &SnapshotName) -> Result<(), CliError> {
    let mut volumes = vec![first];
    for disk in &args.with {
        volumes.push(args.volume.resolve_in_site(disk)?);
    }
    check_are_distinct(&volumes)?;
    let mut having = Vec::new();
    for volume in &volumes {
        if snapshots::names(volume)?.contains(name) {
            having.push(volume);
        }
    }
    if args.if_missing && having.len() == volumes.len() {
        return output::print(&format!("all disks have a snapshot {name}\n"));
    }
    if let Some(volume) = having.first() {
        let source = SnapshotFailure::other(format!("snapshot {name} exists: choose another name, or delete it first"));
        return Err(ManagerError::Snapshots { place: volume.to_string(), source }.into());
    }
    let pause_us = snapshots::take_together(&volumes, name)?;
    let disks: Vec<String> = volumes.iter().map(Handle::to_string).collect();
    report_taken(name, &disks.join(", "), pause_us)
}

fn report_taken(name: &SnapshotName, disks: &str, pause_us: u64) -> Result<(), CliError> {
    let mut text = format!("took snapshot {name} of {disks}");
    if pause_us > 0 {
        text += &format!(". Writes waited {} ms", pause_us.div_ceil(1000));
    }
    output::show(&format!("{text}\n"))
}

pub fn list(args: &ListArgs) -> Result<(), CliError> {
    let list = snapshots::list(&args.volume.resolve_in_site(&args.disk.disk)?)?;
    if args.json {
        let json = serde_json::to_string_pretty(&list).expect("a record of strings and numbers");
        return output::print(&format!("{json}\n"));
    }
    output::show(&table(&list))
}

pub fn delete(args: &DeleteArgs) -> Result<(), CliError> {
    let SnapshotRef { disk, name } = args.snapshot.get()?;
    let volume = args.volume.resolve_in_site(&disk)?;
    let is_held = super::delete::hold_for_lost_clones(&volume, Some(&name))?;
    let removal = snapshots::delete(&volume, &name)?;
    match &removal {
        Removal::Deleted { clones, .. } => {
            output::show(&format!("deleted snapshot {name} of {volume}\n"))?;
            if is_held {
                return Ok(());
            }
            if !clones.is_empty() {
                let clones = named(clones);
                return output::show(&format!("its space returns with the last clone that needs it: {clones}\n"));
            }
        }
        // An earlier command has deleted the snapshot, and has not waited.
        Removal::Absent { is_merging: true } if args.wait => {}
        Removal::Absent { .. } if args.if_exists => {
            return output::show(&format!("{volume} has no snapshot {name}\n"));
        }
        Removal::Absent { .. } => return Err(snapshots::unknown(&volume, &name).into()),
    }
    let patience = if args.wait { Patience::ToTheEnd } else { Patience::Moment };
    let merged = merge(&volume, patience, &mut OperationProgress::default())?;
    if merged == Merge::Paused {
        output::print(
            "its space returns when the disk is served again, or when this command is given again with --wait\n",
        )?;
    }
    if !args.wait {
        return Ok(());
    }
    // This may open the folder, which other commands would take for a service.
    let _turn = Turn::of_volume(&volume, None)?;
    integrity::fail_if_lost(&volume, lost_in_merged_layer(&volume, &removal))
}

/// The size of the lost blocks in the layer that has taken the data of a deleted snapshot. If an earlier command has
/// deleted the snapshot, all layers count.
fn lost_in_merged_layer(volume: &Handle, removal: &Removal) -> u64 {
    let Removal::Deleted { next, .. } = removal else { return integrity::lost_bytes(volume) };
    let next = next.as_ref().map(SnapshotName::as_str);
    let places = integrity::of_disk(volume).unwrap_or_default().lost;
    places.iter().filter(|place| place.snapshot.as_deref() == next).map(|place| place.len).sum()
}

/// The list of snapshots for people.
fn table(list: &SnapshotList) -> String {
    let mut text = String::new();
    if list.snapshots.is_empty() {
        text += "no snapshots\n";
    } else {
        let name_width = list.snapshots.iter().map(|snapshot| snapshot.name.as_str().len()).max().unwrap_or(0);
        let name_width = name_width.max("NAME".len());
        let has_clones = list.snapshots.iter().any(|snapshot| !clones_of(snapshot).is_empty());
        let clones_heading = if has_clones { "NEEDED BY" } else { "" };
        text += &row(name_width, ["NAME", "TAKEN", "SIZE", "CHANGED AFTER", clones_heading]);
        for snapshot in &list.snapshots {
            let taken = time(snapshot.taken_s);
            let size = size::rounded(snapshot.size_bytes);
            let changed = snapshot.changed_bytes.map_or("-".to_owned(), size::rounded);
            text += &row(name_width, [snapshot.name.as_str(), &taken, &size, &changed, &clones_of(snapshot)]);
        }
    }
    match list.merging_bytes {
        None => {}
        Some(0) => text += "deleted snapshots keep space until their merge has ended\n",
        Some(bytes) => {
            text += &format!("deleted snapshots keep space until {} more are merged\n", size::rounded(bytes))
        }
    }
    if let Some(obstacle) = &list.merge_obstacle {
        let effect = if list.is_unmeasured() { "the space is unknown" } else { "the merge waits" };
        text += &format!("{effect}, because {obstacle}\n");
    }
    text
}

fn row(name_width: usize, cells: [&str; 5]) -> String {
    let [name, taken, size, changed, clones] = cells;
    let line = format!("{name:name_width$}  {taken:23}  {size:>9}  {changed:>13}  {clones}");
    format!("{}\n", line.trim_end())
}

/// The cell `NEEDED BY` of a snapshot. A single clone is shown with its progress.
fn clones_of(snapshot: &SnapshotStatus) -> String {
    match snapshot.needed_by.as_deref().unwrap_or_default() {
        [CloneStatus { name, filled_bytes: None, .. }] => format!("{name}, which was not found"),
        [CloneStatus { name, filled_bytes: Some(bytes), .. }] => {
            format!("{name}, filled to {} %", size::percent(*bytes, snapshot.size_bytes))
        }
        clones => named(clones),
    }
}

/// The names of the first three clones, and the number of the others. `--json` lists all.
pub fn named(clones: &[CloneStatus]) -> String {
    let mut names = Vec::new();
    for clone in clones.iter().take(3) {
        match clone.filled_bytes {
            Some(_) => names.push(clone.name.clone()),
            None => names.push(format!("{} (not found)", clone.name)),
        }
    }
    let mut text = names.join(", ");
    if clones.len() > names.len() {
        text += &format!(" and {} more", clones.len() - names.len());
    }
    text
}

/// Formats a time that is given in seconds since 1970.
fn time(seconds: u64) -> String {
    match i64::try_from(seconds).map(Timestamp::from_second) {
        Ok(Ok(time)) => time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string(),
        _ => "?".to_owned(),
    }
}
