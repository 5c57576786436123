//! Gives the space of deleted snapshots back, by merging their files into the files below.
//!
//! A process that serves a volume merges by itself, and so does each replica. Only a folder that no process serves
//! is merged by the command.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::{Duration, Instant};

use super::Watcher;
use super::snapshots::Access;
use crate::operations::CommandJob;
use crate::orders::turn::Turn;
use crate::{Handle, Kind, ManagerError};
use block_io::pass::{Countdown, JobKind};
use disk_format::{LockMode, Store, layers};
use process::wait;

/// How long the caller waits for a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    Moment,
    /// Until this node has its space back.
    ToTheEnd,
}

/// The state in which [`merge`] leaves a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    Done,
    /// Another process goes on with the merge.
    InBackground,
    /// The merge goes on when the volume is served, or when [`merge`] is called again.
    Paused,
}

/// Merges the deleted snapshots of a volume on this node, or waits for the process that does so.
pub fn merge(volume: &Handle, patience: Patience, progress: &mut dyn Watcher) -> Result<Merge, ManagerError> {
    let turn = Turn::of_volume(volume, None)?;
    let access = Access::to(volume)?;
    drop(turn);
    if access.process.is_none()
        && let Kind::Folder(dir) = volume.kind()?
    {
        return merge_folder(dir, patience, progress);
    }
    if patience == Patience::Moment {
        return Ok(Merge::InBackground);
    }
    await_merge(volume, &access, progress)?;
    Ok(Merge::Done)
}

/// Merges in a folder that no process serves.
pub(super) fn merge_folder(dir: &Path, patience: Patience, progress: &mut dyn Watcher) -> Result<Merge, ManagerError> {
    let id = disk_format::read_superblock(dir)?.id;
    let job = RefCell::new(CommandJob::on(id, progress));
    let countdown = RefCell::new(Countdown::default());
    let next_report = Cell::new(Instant::now());
    loop {
        let turn = Turn::wait_for(id);
        let began = Instant::now();
        let store = Store::open(dir, LockMode::Exclusive)?;
        let should_stop = || {
            if patience == Patience::Moment {
                return began.elapsed() > MOMENT;
            }
            if Instant::now() >= next_report.get() {
                let usage = layers::usage(dir).unwrap_or_default();
                job.borrow_mut()
                    .advanced(countdown.borrow_mut().progress(JobKind::Merge, usage.merging_bytes.unwrap_or(0)));
                next_report.set(Instant::now() + POLL_INTERVAL);
            }
            began.elapsed() > TURN_TIME && turn.as_ref().is_some_and(Turn::is_wanted)
        };
        if layers::merge_at_rest(&store, &should_stop)? {
            return Ok(Merge::Done);
        }
        if patience == Patience::Moment {
            return Ok(Merge::Paused);
        }
        // Another process wants the lock. If that process keeps the lock, it goes on with the merge.
        drop(store);
        drop(turn);
        wait::pause(POLL_INTERVAL);
    }
}

/// Waits until another process has merged the files of this node. Fails if damage keeps stopping that merge.
fn await_merge(volume: &Handle, access: &Access<'_>, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
    let id = volume.id()?;
    let mut countdown = Countdown::default();
    let mut least_bytes = u64::MAX;
    let mut last_advance = Instant::now();
    let patience = if volume.is_replicated()? { HEALING_TIME } else { OBSTACLE_TIME };
    let mut obstructed: Option<Instant> = None;
    loop {
        // A process does not listen in its folder while it makes the change of another command.
        let turn = Turn::wait_for(id);
        let list = access.list()?;
        drop(turn);
        if list.is_unmeasured() {
            if last_advance.elapsed() >= STALL_TIME {
                progress.trouble("the drive of the copy on this node does not answer");
                last_advance = Instant::now();
            }
            wait::pause(POLL_INTERVAL);
            continue;
        }
        let Some(left_bytes) = list.merging_bytes else { return Ok(()) };
        let has_advanced = left_bytes < least_bytes;
        match list.merge_obstacle {
            Some(obstacle) if !has_advanced => {
                if obstructed.get_or_insert_with(Instant::now).elapsed() >= patience {
                    return Err(ManagerError::NotMerged { place: volume.to_string(), obstacle });
                }
            }
            _ => obstructed = None,
        }
        let is_stalled = !has_advanced && last_advance.elapsed() >= STALL_TIME;
        if is_stalled {
            progress.trouble("the merge does not get on: see the log of the process that has this node's files");
        }
        if has_advanced || is_stalled {
            least_bytes = left_bytes;
            last_advance = Instant::now();
        }
        progress.advanced(countdown.progress(JobKind::Merge, left_bytes));
        wait::pause(POLL_INTERVAL);
    }
}

/// How long a command merges that is not to wait.
const MOMENT: Duration = Duration::from_millis(300);
/// How long a command merges before it lets other commands have their turn.
const TURN_TIME: Duration = Duration::from_secs(2);
/// How long a merge may stand still before the user is warned.
const STALL_TIME: Duration = Duration::from_secs(60);
/// How long damage may stop a merge before the wait for it fails. The merge tries again several times meanwhile.
const OBSTACLE_TIME: Duration = Duration::from_secs(10);
/// The same with copies. The volume's writer looks at the damage of each copy at least once a minute.
const HEALING_TIME: Duration = Duration::from_secs(75);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
