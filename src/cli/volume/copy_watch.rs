//! Watches a new copy while the volume's writer works on it, and shows the progress.
//!
//! A volume that no process serves has no writer. The watching command then borrows the volume, and is its writer.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use super::integrity;
use super::members::{change, copy_on, refused};
use crate::cli::CliError;
use crate::cli::progress::Meter;
use admin::integrity::{Integrity, ReplacementStatus};
use admin::volume_status::{CopyState, LastTrouble, MemberStatus, ReplicationStatus, StatusSource, VolumeStatus};
use block_io::pass::{Countdown, JobKind, JobStatus, Watcher};
use manager::operations::jobs_of_commands;
use manager::orders::{Order, Refusal, Terms, give};
use manager::{Handle, Kind, ManagerError};
use model::NodeName;
use process::wait;

/// The state of a volume's copies: as its process knows it, or else as it is stored.
pub(super) struct CopiesReport {
    pub copies: ReplicationStatus,
    pub integrity: Integrity,
    jobs: Vec<JobStatus>,
}

impl CopiesReport {
    pub(super) fn of(handle: &Handle) -> Result<CopiesReport, ManagerError> {
        match give(handle, &Order::Status, Terms::default()) {
            Ok(VolumeStatus { copies: Some(copies), integrity, jobs, .. }) => {
                Ok(CopiesReport { copies, integrity: integrity.unwrap_or_default(), jobs })
            }
            Ok(_) => Err(ManagerError::NotReplicated { dir: handle.to_string().into() }),
            Err(error) => match (error.refusal(), handle.kind()) {
                (Some(Refusal::NotServed), Ok(Kind::Copies(replicated))) => {
                    let view = replicated.view()?;
                    Ok(CopiesReport {
                        copies: ReplicationStatus::of_store(&view),
                        integrity: Integrity::of_view(&view),
                        jobs: Vec::new(),
                    })
                }
                _ => Err(error),
            },
        }
    }

    pub(super) fn is_in_sync(&self, node: &NodeName) -> bool {
        copy_on(&self.copies, node).is_some_and(|copy| copy.state == CopyState::InSync)
    }

    /// The replacement of the copy on `old` by that on `new`, if it is under way.
    pub(super) fn replacement(&self, old: &NodeName, new: &NodeName) -> Option<&ReplacementStatus> {
        self.integrity.replacements.iter().flatten().find(|pair| pair.old == *old && pair.new == *new)
    }
}

/// The members of a volume and their states.
pub(super) fn status(handle: &Handle) -> Result<ReplicationStatus, ManagerError> {
    Ok(CopiesReport::of(handle)?.copies)
}

/// The wait for the copy on one node. It fails if waiting does not help, as with a full disk.
pub(super) struct CopyWatch<'a> {
    handle: &'a Handle,
    node: &'a NodeName,
    begun: Instant,
    display: SyncDisplay,
    /// What the copy has lacked since `advanced`.
    behind_bytes: u64,
    advanced: Instant,
}

impl<'a> CopyWatch<'a> {
    pub(super) fn new(handle: &'a Handle, node: &'a NodeName) -> CopyWatch<'a> {
        let begun = Instant::now();
        CopyWatch { handle, node, begun, display: SyncDisplay::new(node), behind_bytes: 0, advanced: begun }
    }

    /// Waits until the copy is in sync.
    pub(super) fn until_in_sync(mut self) -> Result<(), CliError> {
        loop {
            let report = CopiesReport::of(self.handle)?;
            if report.is_in_sync(self.node) {
                return Ok(());
            }
            self.wait_a_while(&report)?;
        }
    }

    /// Waits until the copy is in sync, and no longer listed as the successor of that on `old`.
    pub(super) fn until_it_replaces(mut self, old: &NodeName) -> Result<(), CliError> {
        loop {
            let report = CopiesReport::of(self.handle)?;
            let Some(replacement) = report.replacement(old, self.node) else { return self.until_in_sync() };
            if let Some(obstacle) = &replacement.obstacle {
                return Err(self.held_up(old, obstacle));
            }
            if replacement.comparing {
                self.display
                    .say_once(log::Level::Info, format!("node {old} keeps its copy until the copies are compared"));
            }
            let waited = self.wait_a_while(&report);
            // As the writer, this command meets the obstacle by itself.
            if let Err(CliError::Manager(error)) = &waited
                && let Some(Refusal::Failed(obstacle)) = error.refusal()
                && CopiesReport::of(self.handle)?.replacement(old, self.node).is_some()
            {
                return Err(self.held_up(old, obstacle));
            }
            waited?;
        }
    }

    fn wait_a_while(&mut self, report: &CopiesReport) -> Result<(), CliError> {
        let status = &report.copies;
        let Some(member) = copy_on(status, self.node) else {
            return Err(refused(self.handle, format!("node {} was removed before it was in sync", self.node)));
        };
        self.display.show(member, &report.jobs);
        if member.state != CopyState::InSync {
            self.check_trouble(member)?;
            self.check_progress(member)?;
        }
        let pause = (self.begun.elapsed() / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX);
        if status.source != StatusSource::Writer {
            self.catch_up()?;
        }
        wait::pause(pause);
        Ok(())
    }

    /// Borrows an idle volume for the resync. Another thread shows the job meanwhile.
    fn catch_up(&mut self) -> Result<(), CliError> {
        let id = self.handle.id()?;
        let meter = &mut self.display.meter;
        thread::scope(|scope| {
            let (_working, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(PAUSE_MAX) == Err(RecvTimeoutError::Timeout) {
                    let jobs = jobs_of_commands(id);
                    if let Some(job) =
                        jobs.iter().find(|job| matches!(job.progress.job, JobKind::Resync | JobKind::Scrub))
                    {
                        meter.show(job);
                    }
                }
            });
            change(self.handle, &Order::CatchUp(self.node.clone()))
        })
    }

    /// Logs what keeps the copy back, and fails if that is lasting.
    fn check_trouble(&mut self, member: &MemberStatus) -> Result<(), CliError> {
        let Some(trouble) = &member.trouble else { return Ok(()) };
        if !is_news(trouble, self.begun.elapsed()) {
            return Ok(());
        }
        if trouble.is_lasting {
            return Err(self.not_syncing(&trouble.reason));
        }
        self.display.say_once(log::Level::Warn, format!("node {} is not in sync yet: {}", self.node, trouble.reason));
        Ok(())
    }

    /// Fails if the resync stands still at lost blocks.
    fn check_progress(&mut self, member: &MemberStatus) -> Result<(), CliError> {
        if member.connected && member.behind_bytes == self.behind_bytes {
            if self.advanced.elapsed() < STALL_TIME {
                return Ok(());
            }
            if integrity::lost_bytes(self.handle) > 0 {
                return Err(self.not_syncing(LOSS));
            }
        }
        self.behind_bytes = member.behind_bytes;
        self.advanced = Instant::now();
        Ok(())
    }

    fn not_syncing(&self, reason: &str) -> CliError {
        CliError::NotSyncing { volume: self.handle.to_string(), node: self.node.clone(), reason: reason.to_owned() }
    }

    fn held_up(&self, old: &NodeName, obstacle: &str) -> CliError {
        let disk = self.handle.to_string();
        CliError::MoveHeldUp { disk, from: old.clone(), to: self.node.clone(), obstacle: obstacle.to_owned() }
    }
}

/// The progress of a wait.
struct SyncDisplay {
    meter: Meter,
    countdown: Countdown,
    last_said: String,
}

impl SyncDisplay {
    fn new(node: &NodeName) -> SyncDisplay {
        SyncDisplay { meter: Meter::of_copy(node.as_str()), countdown: Countdown::default(), last_said: String::new() }
    }

    /// Shows the writer's resync of the member, or the scrub that follows it.
    fn show(&mut self, member: &MemberStatus, jobs: &[JobStatus]) {
        let is_awaited = |job: &&JobStatus| match member.state {
            CopyState::InSync => job.progress.job == JobKind::Scrub,
            _ => job.node.as_ref() == Some(&member.node),
        };
        if let Some(job) = jobs.iter().find(is_awaited) {
            self.meter.show(job);
        } else if member.behind_bytes > 0 {
            // A writer of release 0.8.0 lists no jobs.
            self.meter.advanced(self.countdown.progress(JobKind::Resync, member.behind_bytes).with_data(None));
        }
    }

    /// Logs a message, unless it repeats the last one.
    fn say_once(&mut self, level: log::Level, message: String) {
        if message == self.last_said {
            return;
        }
        self.meter.beside(|| log::log!(level, "{message}"));
        self.last_said = message;
    }
}

/// Whether trouble has happened during the wait. This command may have removed the cause of earlier trouble.
fn is_news(trouble: &LastTrouble, waited: Duration) -> bool {
    trouble.seconds_ago < waited.as_secs()
}

/// The pause between two looks is this part of the time waited, so that a short job is not made much longer.
const PAUSE_DIVISOR: u32 = 40;
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long the resync of a disk with lost blocks may stand still.
const STALL_TIME: Duration = Duration::from_secs(60);
/// The reason that is given then.
const LOSS: &str = "it stands still, and the disk has lost blocks, which a new copy takes only with checksums and a later \
                    release than 0.8.0 (see `sealblk disk status`)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trouble_from_before_the_wait_is_ignored() {
        let trouble = |seconds_ago| LastTrouble { seconds_ago, reason: "no".to_owned(), is_lasting: true };
        assert!(!is_news(&trouble(0), Duration::from_millis(900)));
        assert!(is_news(&trouble(0), Duration::from_secs(1)));
        assert!(!is_news(&trouble(3), Duration::from_secs(3)));
    }
}
