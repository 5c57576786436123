//! How far a job is, and how it tells that to a command or to the status.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Receives the progress of a job, and may stop it. A function of the [`Progress`] is a watcher, too.
pub trait Watcher {
    fn advanced(&mut self, _progress: Progress) {}

    /// Whether the job may go on. The job asks after each step, and often while it waits.
    fn goes_on(&mut self) -> bool {
        true
    }

    /// The job does not get on for this reason, and tries again.
    fn trouble(&mut self, reason: &str) {
        log::warn!("{reason}");
    }
}

/// The watcher of a caller that shows no progress.
pub struct Unwatched;

impl Watcher for Unwatched {}

impl<F: FnMut(Progress)> Watcher for F {
    fn advanced(&mut self, progress: Progress) {
        self(progress);
    }
}

/// How far a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub job: JobKind,
    pub done_bytes: u64,
    /// `None` if the end is not known, as for a pipe.
    pub total_bytes: Option<u64>,
    /// The basis of the rate and the time left. `None` if only a position is known, which counts holes.
    #[serde(skip)]
    pub data: Option<DataProgress>,
}

/// The progress of a job without the holes, which take no time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataProgress {
    /// How much data the job has read or written.
    pub moved_bytes: u64,
    /// About how much data lies ahead. `None` if that is not known.
    pub ahead_bytes: Option<u64>,
}

impl Progress {
    /// The progress of a job whose `done_bytes` are all data.
    pub fn of_data(job: JobKind, done_bytes: u64, total_bytes: Option<u64>) -> Progress {
        let ahead_bytes = total_bytes.map(|total| total.saturating_sub(done_bytes));
        Progress { job, done_bytes, total_bytes, data: Some(DataProgress { moved_bytes: done_bytes, ahead_bytes }) }
    }

    /// The same position for a job that passes over holes, and has moved `moved_bytes` of a copy that takes
    /// `allocated_bytes`. What lies ahead is unknown once the job has moved more than that.
    pub fn over_holes(self, moved_bytes: u64, allocated_bytes: Option<u64>) -> Progress {
        let range_bytes = self.total_bytes.unwrap_or(u64::MAX).saturating_sub(self.done_bytes);
        let unmoved_bytes = allocated_bytes.and_then(|allocated| allocated.checked_sub(moved_bytes));
        let ahead_bytes = unmoved_bytes.map(|unmoved| unmoved.min(range_bytes));
        self.with_data(Some(DataProgress { moved_bytes, ahead_bytes }))
    }

    /// The same position, with another basis for the rate and the time left.
    pub fn with_data(self, data: Option<DataProgress>) -> Progress {
        Progress { data, ..self }
    }
}

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobKind {
    Import,
    Export,
    Backup,
    /// Reads the pieces of backups in their target.
    Verify,
    Restore,
    /// Compares the copies after a crash, or a disk with a snapshot or a device.
    Compare,
    /// Allocates the space for a revert.
    Reserve,
    Revert,
    Fill,
    Merge,
    /// Computes the checksums of blocks that have none, or checks those that a power cut has put in doubt.
    Checksum,
    Scrub,
    Resync,
    /// A job of a later release.
    #[serde(other)]
    Other,
}

impl JobKind {
    /// The progress of such a job with a known end and without holes.
    pub fn at(self, done_bytes: u64, total_bytes: u64) -> Progress {
        Progress::of_data(self, done_bytes, Some(total_bytes))
    }
}

/// The same word as in JSON.
impl fmt::Display for JobKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Derives the progress of a job that only knows how much is left.
#[derive(Debug, Default)]
pub struct Countdown {
    left_bytes_max: u64,
}

impl Countdown {
    pub fn progress(&mut self, job: JobKind, left_bytes: u64) -> Progress {
        self.left_bytes_max = self.left_bytes_max.max(left_bytes);
        job.at(self.left_bytes_max - left_bytes, self.left_bytes_max)
    }
}

/// A running job, as `disk status` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    #[serde(flatten)]
    pub progress: Progress,
    /// The node whose copy a resync writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The file in the folder of the volume, for a job that runs once for each file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The recent rate, without holes. `None` at first, and if the job does not count its data.
    pub bytes_per_second: Option<u64>,
    /// The time to the end at that rate. `None` while the job stands still, and if the data ahead is not known.
    pub seconds_left: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

/// Measures the rate of a job from its progress.
#[derive(Debug, Default)]
pub struct JobMeter {
    latest: Option<Progress>,
    /// Earlier progress, the oldest first.
    samples: VecDeque<Sample>,
    last_error: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    moved_bytes: u64,
}

impl JobMeter {
    /// Notes the progress at the time `now`. Another kind of job begins a new measurement.
    pub fn note(&mut self, progress: Progress, now: Instant) {
        if self.latest.is_some_and(|latest| latest.job != progress.job) {
            *self = JobMeter::default();
        }
        self.latest = Some(progress);
        let Some(DataProgress { moved_bytes, .. }) = progress.data else { return };
        // The job has begun anew, or has got more to do.
        self.samples.retain(|sample| sample.moved_bytes <= moved_bytes);
        if self.samples.back().is_none_or(|last| now - last.at >= SAMPLE_INTERVAL) {
            self.samples.push_back(Sample { at: now, moved_bytes });
        }
        while self.samples.get(1).is_some_and(|second| now - second.at >= WINDOW) {
            self.samples.pop_front();
        }
    }

    pub fn note_error(&mut self, reason: &str) {
        self.last_error = Some(reason.to_owned());
    }

    /// The job at the time `now`. `None` before its first progress, and while it has neither work nor an error.
    pub fn status(&self, now: Instant) -> Option<JobStatus> {
        let progress = self.latest?;
        if progress.total_bytes == Some(0) && self.last_error.is_none() {
            return None;
        }
        let bytes_per_second = self.rate(progress, now);
        let left_bytes = progress.data.and_then(|data| data.ahead_bytes);
        let seconds_left = left_bytes.zip(bytes_per_second).and_then(|(left, rate)| left.checked_div(rate));
        Some(JobStatus {
            progress,
            node: None,
            file: None,
            bytes_per_second,
            seconds_left,
            last_error: self.last_error.clone(),
        })
    }

    fn rate(&self, progress: Progress, now: Instant) -> Option<u64> {
        let moved_bytes = progress.data?.moved_bytes;
        if now - self.samples.back()?.at > WINDOW {
            return Some(0);
        }
        let first = self.samples.front().filter(|first| now - first.at >= SAMPLE_INTERVAL)?;
        Some(((moved_bytes - first.moved_bytes) as f64 / (now - first.at).as_secs_f64()) as u64)
    }
}

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The time over which a rate is measured.
const WINDOW: Duration = Duration::from_secs(20);
