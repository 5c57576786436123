//! The jobs of a writer, for the status and for commands that pass over holes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ReplicatedVolume;
use super::shared::Shared;
use admin::volume_status::ReplicationStatus;
use block_io::pass::{Countdown, JobKind, JobMeter, JobStatus};
use disk_format::SectorFile;
use model::{MemberIndex, NodeName};
use process::wait;
use replication::writer::{SyncState, Writer};

/// Measures the resyncs, the comparison after a crash, and the scrub of a writer.
#[derive(Debug, Default)]
pub(crate) struct JobMeters {
    running: BTreeMap<WriterJob, Measured>,
    /// The copy in this process. The space that it takes tells how much data a job has ahead.
    pub(super) local_copy: Option<SectorFile>,
    /// That space, when the jobs were last listed.
    allocated_bytes: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WriterJob {
    kind: JobKind,
    node: Option<NodeName>,
}

#[derive(Debug, Default)]
struct Measured {
    countdown: Countdown,
    meter: JobMeter,
}

impl JobMeters {
    /// Notes how far the jobs are, and forgets those that have ended.
    pub(super) fn note(&mut self, writer: &Writer) {
        let now = Instant::now();
        let size_bytes = writer.regions().size_bytes();
        let mut earlier = std::mem::take(&mut self.running);
        let mut note = |job: WriterJob, left_bytes: u64, moved_bytes: Option<u64>| {
            let mut measured = earlier.remove(&job).unwrap_or_default();
            let position = match job.kind {
                JobKind::Scrub => job.kind.at(size_bytes - left_bytes, size_bytes),
                kind => measured.countdown.progress(kind, left_bytes),
            };
            let progress = match moved_bytes {
                Some(moved_bytes) => position.over_holes(moved_bytes, self.allocated_bytes),
                None => position.with_data(None),
            };
            measured.meter.note(progress, now);
            self.running.insert(job, measured);
        };
        if writer.unreconciled_regions() > 0 {
            let left_bytes = writer.unreconciled_regions() as u64 * writer.regions().region_bytes();
            note(WriterJob { kind: JobKind::Compare, node: None }, left_bytes.min(size_bytes), None);
        }
        if let Some(pass) = writer.scrub_progress() {
            let left_bytes = size_bytes.saturating_sub(pass.position);
            note(WriterJob { kind: JobKind::Scrub, node: None }, left_bytes, Some(writer.scrubbed_data_bytes()));
        }
        for (index, member) in (0u8..).map(MemberIndex).zip(&writer.view().members) {
            if writer.sync_state(index) > SyncState::Fetching && !writer.view().is_in_sync(&member.node) {
                let job = WriterJob { kind: JobKind::Resync, node: Some(member.node.clone()) };
                note(job, writer.bytes_to_send(index), Some(writer.resynced_data_bytes(index)));
            }
        }
    }

    /// The jobs. The error of a resync is the last one of its copy. The other jobs wait for any copy that is away.
    fn list(&self, status: &ReplicationStatus) -> Vec<JobStatus> {
        let describe = |(job, measured): (&WriterJob, &Measured)| {
            let node = job.node.as_ref().map(NodeName::to_string);
            let mut concerned = status.present().filter(|member| match &node {
                Some(node) => member.node == *node,
                None => !member.connected,
            });
            let last_error =
                concerned.find_map(|member| Some(format!("{}: {}", member.node, member.trouble.as_ref()?.reason)));
            Some(JobStatus { node: node.clone(), last_error, ..measured.meter.status(Instant::now())? })
        };
        self.running.iter().filter_map(describe).collect()
    }
}

/// The jobs that a writer runs now.
pub(super) fn of(shared: &Arc<Shared>) -> Vec<JobStatus> {
    let status = shared.status();
    let has_jobs = shared.look(|state| !state.jobs.running.is_empty());
    let allocated_bytes = if has_jobs { allocated_bytes(shared) } else { None };
    shared.with_writer(None, |state, _| {
        state.jobs.allocated_bytes = allocated_bytes;
        state.jobs.note(&state.writer);
        state.jobs.list(&status)
    })
}

/// The space that the copy in this process takes, if that copy is in sync. The drive is asked without the writer's lock.
pub(super) fn allocated_bytes(shared: &Shared) -> Option<u64> {
    if !shared.look(|state| state.is_local_in_sync()) {
        return None;
    }
    let copy = shared.look(|state| state.jobs.local_copy.clone())?;
    copy.allocated_bytes().ok()?
}

impl ReplicatedVolume {
    /// A function that lists the writer's jobs. It does not keep the volume open.
    pub fn job_list(&self) -> impl Fn() -> Vec<JobStatus> + Send + use<> {
        let shared = Arc::downgrade(&self.shared);
        move || shared.upgrade().map(|shared| of(&shared)).unwrap_or_default()
    }

    /// The first offset of a range at which some layer may have data. It lies at or beyond the end if there is none.
    ///
    /// Blocks until the copies in sync have answered. Where they cannot, everything counts as data.
    pub fn find_data(&self, mut range: Range<u64>) -> u64 {
        let mut asked = Instant::now();
        while !range.is_empty() && asked.elapsed() < SURVEY_PATIENCE {
            match self.shared.with_writer(None, |state, now| state.writer.end_of_hole(now, range.start)) {
                Some(end) if end == range.start => break,
                Some(end) => {
                    range.start = end;
                    asked = Instant::now();
                }
                None => wait::pause(SURVEY_LOOK.max(asked.elapsed() / 4)),
            }
        }
        range.start
    }
}

const SURVEY_LOOK: Duration = Duration::from_micros(100);
const SURVEY_PATIENCE: Duration = Duration::from_secs(3);
