//! `sealblk volume revert`: makes a volume equal to one of its snapshots again.
//!
//! The command has the volume to itself from the comparison until the last flush, so no write is lost between.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;

use super::operation_progress::OperationProgress;
use super::{integrity, overwrite};
use crate::cli::disk_args::{SnapshotArg, VolumeArgs, check_are_distinct, disk_parser};
use crate::cli::{CliError, output, signals, size, usage};
use disk_format::StoreError;
use manager::handle::{Exclusive, Finished};
use manager::operations::{CommandJob, snapshots};
use manager::{DiskRef, Handle, ManagerError};
use model::SnapshotName;
use process::wait;
use volume::VolumeError;
use volume::image::content::VolumeContent;
use volume::image::revert::{self, Comparison, Sources};
use volume::snapshot::SnapshotContent;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RevertArgs {
    #[command(flatten)]
    snapshot: SnapshotArg,
    /// Another disk that is reverted to its snapshot of this name; repeat it for each disk
    #[arg(long, value_name = "DISK", value_parser = disk_parser())]
    with: Vec<DiskRef>,
    /// Do not keep the present state as a snapshot. What was written since the newest snapshot is lost, and its space
    /// is freed
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume revert vm-1@before-upgrade
  sealblk volume revert db-system@before-upgrade --with db-data
  sealblk volume revert vm-1@clean --discard
  sealblk volume revert disk@before-upgrade --key file:key.yaml";

/// Runs `volume revert`.
pub fn run(args: &RevertArgs) -> Result<(), CliError> {
    let snapshot = args.snapshot.get()?;
    let is_in_group = !args.with.is_empty();
    let mut handles = Vec::new();
    for disk in [&snapshot.disk].into_iter().chain(&args.with) {
        let handle = args.volume.resolve_content(disk)?;
        overwrite::check_unused(&handle)?;
        // A mistyped name must not take the volume from a process that has it at rest.
        match handle.read_snapshot(&snapshot.name) {
            Ok(_) => {}
            Err(error) if !is_in_group => return Err(error.into()),
            Err(error) => {
                return Err(Revert { handle: &handle, wanted: &snapshot.name, discard: args.discard, is_in_group }
                    .refused(error));
            }
        }
        handles.push(handle);
    }
    check_are_distinct(&handles)?;
    if is_in_group && !args.discard {
        keep_present_states(&handles, &snapshot.name)?;
    }
    let mut loss = Ok(());
    for (done, handle) in handles.iter().enumerate() {
        let reverted = revert_one(Revert { handle, wanted: &snapshot.name, discard: args.discard, is_in_group });
        if reverted.is_err() && done > 0 {
            log::error!("only {done} of the disks are reverted: repeat the command before you start the VM");
        }
        loss = loss.and(integrity::fail_if_lost(handle, reverted?.lost_bytes));
    }
    loss
}

/// Keeps the state of several disks under one name, before any is changed, unless an interrupted command has done so.
fn keep_present_states(handles: &[Handle], wanted: &SnapshotName) -> Result<(), CliError> {
    let mut kept = Vec::new();
    let mut taken_names = Vec::new();
    for handle in handles {
        let revert = Revert { handle, wanted, discard: false, is_in_group: true };
        let finished = revert.exclusively(|volume| revert.find_kept_state(volume))?;
        kept.push(finished.outcome?);
        finished.released.map_err(|error| revert.refused(error))?;
        taken_names.extend(snapshots::names(handle)?);
    }
    if let Some(name) = &kept[0]
        && kept.iter().all(|other| other.as_ref() == Some(name))
    {
        return report_kept_already(name);
    }
    let mut name = kept_name();
    while taken_names.contains(&name) {
        wait::pause(Duration::from_millis(100));
        name = kept_name();
    }
    snapshots::take_together(handles, &name)?;
    output::show(&format!("kept the present state of all disks as snapshot {name}\n"))
}

fn report_kept_already(name: &SnapshotName) -> Result<(), CliError> {
    output::show(&format!("kept the state from before as snapshot {name} already\n"))
}

/// Whether the `newest` snapshot of a volume has the state from before the revert.
fn has_state_from_before(newest: &SnapshotName, comparison: &Comparison) -> bool {
    newest.as_str().starts_with(KEPT_PREFIX) && comparison.is_on_its_way()
}

/// The name for a snapshot of the present state.
fn kept_name() -> SnapshotName {
    let name = format!("{KEPT_PREFIX}{}", Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
    name.parse().expect("letters, digits and hyphens")
}

fn revert_one(revert: Revert<'_>) -> Result<Reverted, CliError> {
    let handle = revert.handle;
    let finished = revert.exclusively(|volume| revert.carry_out(volume))?;
    let reverted = finished.outcome?;
    finished.released.map_err(|error| revert.unfinished(error, reverted.kept.clone()))?;
    let differed = size::rounded(reverted.differing_bytes);
    output::show(&format!("reverted {handle} to snapshot {}: {differed} differed\n", revert.wanted))?;
    Ok(reverted)
}

/// One revert of a volume.
struct Revert<'a> {
    handle: &'a Handle,
    /// The snapshot that the volume is to equal.
    wanted: &'a SnapshotName,
    /// True if the present state is not to be kept.
    discard: bool,
    /// True if the command reverts several disks, and has reported their kept state.
    is_in_group: bool,
}

/// How a volume differs from the wanted snapshot.
struct Compared {
    snapshots: OpenSnapshots,
    newest: SnapshotName,
    comparison: Comparison,
}

/// The result of a revert.
struct Reverted {
    differing_bytes: u64,
    /// The size of the blocks that the snapshot has lost.
    lost_bytes: u64,
    /// The snapshot with the state from before.
    kept: Option<SnapshotName>,
}

impl Revert<'_> {
    /// Does some work while the command has the volume to itself.
    fn exclusively<T>(&self, work: impl FnOnce(&mut dyn Exclusive) -> T) -> Result<Finished<T>, CliError> {
        self.handle.write_content(work).map_err(|error| match error {
            ManagerError::Volume(VolumeError::Store(StoreError::InUse { .. })) => {
                CliError::RevertServed { volume: self.handle.to_string() }
            }
            ManagerError::Content(error) => self.refused(error),
            error => error.into(),
        })
    }

    fn compare(&self, volume: &mut dyn Exclusive, progress: &mut OperationProgress) -> Result<Compared, CliError> {
        let id = volume.content().volume().id();
        let mut snapshots = OpenSnapshots { wanted: self.handle.read_snapshot(self.wanted)?, newest: None };
        let newest = self.newest_snapshot(volume)?;
        if newest != *self.wanted {
            snapshots.newest = Some(self.handle.read_snapshot(&newest)?);
        }
        let written = snapshots.wanted.reader().later_writes(volume.content().volume().size_bytes());
        let comparison =
            revert::compare(volume.content(), &mut snapshots.sources(), written, &mut CommandJob::on(id, progress))
                .map_err(|error| self.refused(error))?;
        progress.end_phase();
        Ok(Compared { snapshots, newest, comparison })
    }

    /// The snapshot in which an earlier command has kept the state from before.
    fn find_kept_state(&self, volume: &mut dyn Exclusive) -> Result<Option<SnapshotName>, CliError> {
        if !self.newest_snapshot(volume)?.as_str().starts_with(KEPT_PREFIX) {
            return Ok(None);
        }
        let Compared { newest, comparison, .. } = self.compare(volume, &mut OperationProgress::default())?;
        Ok(has_state_from_before(&newest, &comparison).then_some(newest))
    }

    fn carry_out(&self, volume: &mut dyn Exclusive) -> Result<Reverted, CliError> {
        let mut progress = OperationProgress::until(signals::stop().map_err(CliError::Signals)?);
        let id = volume.content().volume().id();
        let Compared { mut snapshots, newest, mut comparison } = self.compare(volume, &mut progress)?;
        let mut tickets = volume.tickets_at(snapshots.wanted.snapshot());
        if comparison.differing_bytes == 0 {
            tickets.extend(volume.tickets().iter());
        }

        // An interrupted revert has kept the state from before already, and has added only sectors of the wanted
        // snapshot since.
        let is_kept = has_state_from_before(&newest, &comparison);
        let kept = if self.discard {
            self.check_room(&comparison, volume)?;
            None
        } else if is_kept {
            self.check_room(&comparison, volume)?;
            if !self.is_in_group {
                report_kept_already(&newest)?;
            }
            Some(newest)
        } else {
            comparison = comparison.above_new_snapshot();
            self.check_room(&comparison, volume)?;
            let name = self.keep_present_state(volume)?;
            output::show(&format!("kept the present state as snapshot {name}\n"))?;
            snapshots.newest = Some(self.handle.read_snapshot(&name)?);
            Some(name)
        };

        let mut job = CommandJob::on(id, &mut progress);
        revert::reserve(volume.content(), &mut snapshots.sources(), &comparison, &mut job)
            .map_err(|error| self.refused(error))?;
        revert::apply(volume.content(), &mut snapshots.sources(), &comparison, &mut job)
            .map_err(|error| self.unfinished(error, kept.clone()))?;
        if !tickets.is_empty()
            && let Err(error) = volume.restore_tickets(tickets)
        {
            log::warn!("a VM that was saved at {} cannot go on until you revert again: {error}", self.snapshot());
        }
        Ok(Reverted { differing_bytes: comparison.differing_bytes, lost_bytes: comparison.lost_bytes, kept })
    }

    fn newest_snapshot(&self, volume: &dyn Exclusive) -> Result<SnapshotName, CliError> {
        let mut list = volume.list_snapshots().map_err(|error| self.refused(error))?;
        let newest = list.snapshots.pop().ok_or_else(|| self.refused("the snapshot was just deleted"))?;
        Ok(newest.name)
    }

    /// Fails if the volume's disks lack the space for the sectors that differ.
    fn check_room(&self, comparison: &Comparison, volume: &mut dyn Exclusive) -> Result<(), CliError> {
        let Err(error) = comparison.check_room(volume.content()) else { return Ok(()) };
        if self.discard {
            return Err(self.refused(error));
        }
        Err(self.refused(format!("{error}, or give up the present state with --discard")))
    }

    /// Takes a snapshot that is named after the present time, and returns its name.
    fn keep_present_state(&self, volume: &mut dyn Exclusive) -> Result<SnapshotName, CliError> {
        loop {
            let name = kept_name();
            let unkept = |source| CliError::RevertUnkept { place: self.handle.to_string(), source };
            if volume.take_snapshot(&name).map_err(unkept)?.is_changed {
                return Ok(name);
            }
            // Another revert has begun in this second.
            wait::pause(Duration::from_millis(100));
        }
    }

    /// The error for a revert that has changed nothing.
    fn refused(&self, reason: impl ToString) -> CliError {
        CliError::RevertRefused { snapshot: self.snapshot(), reason: reason.to_string() }
    }

    /// The error for a revert that has written some sectors, and not all.
    fn unfinished(&self, reason: impl ToString, kept: Option<SnapshotName>) -> CliError {
        CliError::RevertUnfinished { snapshot: self.snapshot(), reason: reason.to_string(), kept }
    }

    fn snapshot(&self) -> String {
        format!("{}@{}", self.handle, self.wanted)
    }
}

/// The snapshots that a revert reads.
struct OpenSnapshots {
    wanted: SnapshotContent,
    /// `None` if the wanted snapshot is the newest one.
    newest: Option<SnapshotContent>,
}

impl OpenSnapshots {
    fn sources(&mut self) -> Sources<'_> {
        let top = self.newest.as_ref().unwrap_or(&self.wanted).snapshot().layer;
        let newest = self.newest.as_mut().map(|newest| newest as &mut (dyn VolumeContent + Send));
        Sources { wanted: &mut self.wanted, newest, top }
    }
}

/// The prefix of the snapshots that keep the state from before a revert.
const KEPT_PREFIX: &str = "before-revert-";
