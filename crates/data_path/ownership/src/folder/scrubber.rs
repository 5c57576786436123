//! The thread that scrubs a volume in one folder on schedule, and looks into the reads that have failed.
//!
//! It sleeps until a scrub is due, so an idle disk takes no processor time.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::scrub::{FolderScrub, ScrubError, examine, keep, pace};
use admin::snapshots::now_s;
use block_io::disk::OnUnreadable;
use block_io::extent::Extent;
use block_io::pass::board::ListedJob;
use block_io::pass::{JobKind, Pass, Stopped};
use block_io::size::rounded;
use disk_format::{LockHolder, ScrubFile};
use model::{LOST_RANGES_MAX, LostRanges};
use process::backoff::Backoff;
use process::wait;
use replication_io::writer::ScrubSchedule;
use volume::Volume;

/// Owns the thread, which ends after its present step when this and all reporters are dropped.
pub(super) struct Scrubber {
    failed_reads: SyncSender<Extent>,
}

struct Work {
    dir: PathBuf,
    /// The thread must not keep the volume's lock.
    volume: Weak<Volume>,
    schedule: Option<ScrubSchedule>,
    failed_reads: Receiver<Extent>,
    /// No scheduled scrub begins before this time.
    not_before: Instant,
    recheck_at: Instant,
    rechecks: Backoff,
}

impl Scrubber {
    pub(super) fn start(volume: &Arc<Volume>, dir: &Path, schedule: Option<ScrubSchedule>) -> io::Result<Scrubber> {
        let (sender, failed_reads) = sync_channel(FAILED_READS_MAX);
        let delay = schedule.map_or(Duration::ZERO, |schedule| schedule.delay_of(volume.id()));
        let work = Work {
            dir: dir.to_owned(),
            volume: Arc::downgrade(volume),
            schedule,
            failed_reads,
            not_before: Instant::now() + delay,
            recheck_at: Instant::now() + RECHECK_PAUSE_MIN,
            rechecks: Backoff::new(2 * RECHECK_PAUSE_MIN, RECHECK_PAUSE_MAX),
        };
        thread::Builder::new().name("scrub".to_owned()).spawn(move || work.run())?;
        Ok(Scrubber { failed_reads: sender })
    }

    /// Has the thread read lost blocks again. A process that writes the files then keeps their damage through a crash.
    pub(super) fn recheck(&self, lost: &LostRanges) {
        for range in lost.iter() {
            let _ = self.failed_reads.try_send(Extent { offset: range.offset, len: range.len.min(RECHECK_BYTES_MAX) });
        }
    }

    /// A function that has the thread look at the list of lost blocks, to which merges and other processes add.
    pub(super) fn waker(&self) -> Box<dyn Fn() + Send + Sync> {
        let failed_reads = self.failed_reads.clone();
        Box::new(move || _ = failed_reads.try_send(Extent { offset: 0, len: 0 }))
    }

    /// A function that tells the thread of a read that has failed.
    pub(super) fn reporter(&self) -> Box<OnUnreadable> {
        let failed_reads = self.failed_reads.clone();
        // While the queue is full, the thread has enough to look into.
        Box::new(move |extent| _ = failed_reads.try_send(extent))
    }
}

impl Work {
    fn run(mut self) -> Stopped {
        let began_s = now_s();
        loop {
            let file = ScrubFile::read(&self.dir).unwrap_or(ScrubFile { ended_s: began_s, ..ScrubFile::default() });
            if !file.lost.is_empty() && Instant::now() >= self.recheck_at {
                // The guest may have written the blocks anew.
                for range in file.lost.iter() {
                    examine(&self.dir, range.offset..range.end().min(range.offset + RECHECK_BYTES_MAX));
                }
                self.recheck_at = Instant::now() + self.rechecks.pause();
            }
            let mut sleep = self.time_to_scrub(&file);
            if let Some(schedule) = self.schedule.filter(|_| sleep.is_zero()) {
                match self.scrub(file.position, schedule.rate) {
                    Ok(()) | Err(ScrubError::Stopped(_)) => {}
                    Err(error) => log::warn!("{}: the scrub has stopped: {error}", self.dir.display()),
                }
                if let Err(stopped) = self.sleep(Duration::ZERO) {
                    return stopped;
                }
                // A scrub that could not be recorded is not repeated at once.
                self.not_before = Instant::now() + schedule.every.min(RETRY);
                continue;
            }
            if !file.lost.is_empty() {
                sleep = sleep.min(self.recheck_at.saturating_duration_since(Instant::now()));
            }
            if let Err(stopped) = self.sleep(sleep) {
                return stopped;
            }
        }
    }

    fn time_to_scrub(&self, file: &ScrubFile) -> Duration {
        let Some(schedule) = self.schedule else { return SLEEP_MAX };
        let until_due = Duration::from_secs(schedule.clock().seconds_left(file.record()));
        until_due.max(self.not_before.saturating_duration_since(Instant::now())).min(SLEEP_MAX)
    }

    /// Scrubs from `from` to the end. Gives way to another process that has the volume, and scrubs it by itself.
    fn scrub(&mut self, from: u64, rate: u64) -> Result<(), ScrubError> {
        let dir = &self.dir.clone();
        let volume = self.volume.clone();
        let requests = || volume.upgrade().map_or(0, |volume| volume.requests());
        let is_taken = || matches!(LockHolder::read(dir), Ok(Some(holder)) if !holder.is_self() && holder.is_alive());
        let mut job =
            ListedJob::on(dir, || self.sleep(Duration::ZERO).is_ok() && volume.strong_count() > 0 && !is_taken());
        let mut scrub = FolderScrub::open(dir)?;
        let mut pass = Pass::new(JobKind::Scrub, Some(scrub.size_bytes()), &mut job)
            .over_holes(scrub.allocated_bytes())
            .from(from)
            .at_pace(pace(rate, &requests));
        pass.check()?;
        scrub.read_to(scrub.size_bytes(), &mut pass, |pass, _| {
            if let Some(position) = pass.position_to_store(KEEP_EVERY) {
                keep(dir, |file| file.position = position);
            }
        })?;
        scrub.end()?;
        let dir = dir.display();
        match scrub.lost_bytes {
            0 if scrub.unverified_bytes() > 0 => {
                let unverified = rounded(scrub.unverified_bytes());
                log::info!("{dir}: every block can be read, but no checksum confirms up to {unverified}")
            }
            0 => log::info!("{dir}: the scrub has found no damage"),
            lost_bytes => log::error!("{dir}: {} cannot be read: see `sealblk disk status`", rounded(lost_bytes)),
        }
        Ok(())
    }

    /// Sleeps for `time`, or until it has looked into a failed read.
    fn sleep(&mut self, time: Duration) -> Result<(), Stopped> {
        match self.failed_reads.recv_timeout(time) {
            Ok(Extent { len: 0, .. }) => Ok(()),
            Ok(Extent { offset, len }) => {
                examine(&self.dir, offset..offset + len);
                self.rechecks.succeeded();
                self.recheck_at = Instant::now() + RECHECK_PAUSE_MIN;
                // A guest may repeat the read as fast as it fails.
                wait::pause(EXAMINE_PAUSE);
                Ok(())
            }
            Err(RecvTimeoutError::Timeout) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => Err(Stopped),
        }
    }
}

const FAILED_READS_MAX: usize = LOST_RANGES_MAX;
const EXAMINE_PAUSE: Duration = Duration::from_millis(50);
/// A drive may take many seconds to fail a read, so lost blocks are tried less and less often.
const RECHECK_PAUSE_MIN: Duration = Duration::from_secs(2);
const RECHECK_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How much of each lost range is tried then.
const RECHECK_BYTES_MAX: u64 = 1 << 20;
const KEEP_EVERY: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(3600);
/// The longest sleep, as the clock may be set meanwhile.
const SLEEP_MAX: Duration = Duration::from_secs(6 * 3600);
