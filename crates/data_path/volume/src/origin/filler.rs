//! The background thread that fills a clone while a machine uses it.
//!
//! The fill starts after a delay, so that fifty machines that boot from one image do not start fifty copies at once,
//! and a clone that lives for a few seconds copies nothing. The fill stops when the machine does, so a migration finds
//! the volume idle, as it would without a fill.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use super::{FillError, OriginError, OriginReader, fill};
use crate::attachment::Attachment;
use block_io::pass::{JobMeter, JobStatus, Progress, Watcher};
use process::locks::lock;
use replication::writer::ResyncRate;

/// When a background fill starts, and how fast it runs.
#[derive(Clone, Copy, Debug)]
pub struct FillSettings {
    /// The time from a machine's first use of the clone in this process to the start of the fill.
    pub delay: Duration,
    pub rate: ResyncRate,
}

impl Default for FillSettings {
    fn default() -> FillSettings {
        FillSettings { delay: Duration::from_secs(60), rate: ResyncRate { min: 16 << 20, max: 1 << 30 } }
    }
}

/// A handle of the thread that fills a clone. Dropping it stops the thread.
pub struct Filler {
    reader: Arc<OriginReader>,
    /// Dropped to tell the thread to stop. Nothing is ever sent.
    stop: Option<Sender<()>>,
    /// Disconnects when the thread has ended, and has let go of the attachment.
    ended: Receiver<()>,
    has_copies: bool,
}

impl Filler {
    /// Starts the thread. Returns `None` unless the volume is a clone that this process may write.
    pub fn start(attachment: &Arc<Attachment>, settings: FillSettings) -> Option<Filler> {
        let reader = attachment.volume().origin()?;
        if attachment.read_only() || attachment.origin().is_none() {
            return None;
        }
        let (stop, stopped) = channel();
        let (end, ended) = channel();
        let theirs = attachment.clone();
        let their_reader = reader.clone();
        let work = move || {
            run(&theirs, &their_reader, settings, &stopped);
            drop((theirs, end));
        };
        if let Err(error) = thread::Builder::new().name("fill".to_owned()).spawn(work) {
            log::error!("cannot start a thread to fill the clone: {error}");
            return None;
        }
        lock(&reader.state).fillers += 1;
        Some(Filler { reader, stop: Some(stop), ended, has_copies: attachment.copies().is_some() })
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        lock(&self.reader.state).fillers -= 1;
        self.stop = None;
        if self.has_copies {
            // The thread's write may be stuck on unreachable copies. It is safe to leave, because the next writer
            // fences it.
            let _ = self.ended.recv_timeout(STOP_PATIENCE);
        } else {
            let _ = self.ended.recv();
        }
    }
}

/// The body of the thread: waits for the delay, and then fills, retrying after failures, until it is done or stopped.
fn run(attachment: &Attachment, reader: &OriginReader, settings: FillSettings, stopped: &Receiver<()>) {
    let goes_on_after = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
    let first_use = *lock(&reader.state).first_use.get_or_insert_with(Instant::now);
    let is_at_end = attachment.origin().is_some_and(|origin| origin.is_filled());
    while !is_at_end && first_use.elapsed() < settings.delay && !lock(&reader.state).is_asked {
        if !goes_on_after(ASKED_LOOK.min(settings.delay.saturating_sub(first_use.elapsed()))) {
            return;
        }
    }
    let volume = attachment.volume().location();
    log::info!("{volume}: filling from {}", reader.source);
    lock(&reader.state).is_filling = true;
    loop {
        let start = match attachment.origin() {
            Some(origin) => origin.filled_bytes,
            None => 0,
        };
        let filled = fill(attachment, settings.rate, &mut Background { reader, start, stopped });
        if let Err(error) = &filled {
            lock(&reader.state).meter.note_error(&error.to_string());
        }
        let pause = match filled {
            Ok(()) => {
                log::info!("{volume}: filled, and needs {} no more", reader.source);
                break;
            }
            Err(FillError::Stopped) => break,
            // The origin's reader has already logged these two.
            Err(FillError::Origin(OriginError::Away(_))) => AWAY_PAUSE,
            Err(FillError::Origin(OriginError::Lost(_))) => FAILURE_PAUSE,
            Err(error) => {
                if lock(&reader.state).obstacle.replace(error.to_string()).is_none() {
                    log::warn!("{volume}: {error}");
                }
                FAILURE_PAUSE
            }
        };
        if !goes_on_after(pause) {
            break;
        }
    }
    let record = attachment.origin();
    lock(&reader.state).is_filling = false;
    lock(&reader.state).meter = JobMeter::default();
    reader.follow(record.as_ref());
}

/// The watcher of one attempt of the thread.
struct Background<'a> {
    reader: &'a OriginReader,
    /// The position at which the attempt began.
    start: u64,
    stopped: &'a Receiver<()>,
}

impl Watcher for Background<'_> {
    fn advanced(&mut self, progress: Progress) {
        let mut state = lock(&self.reader.state);
        state.meter.note(progress, Instant::now());
        if progress.done_bytes > self.start {
            state.obstacle = None;
        }
    }

    fn goes_on(&mut self) -> bool {
        self.stopped.try_recv() == Err(TryRecvError::Empty)
    }
}

impl OriginReader {
    /// The fill that runs in the background.
    pub(crate) fn job(&self) -> Option<JobStatus> {
        lock(&self.state).meter.status(Instant::now())
    }
}

/// How often the thread checks during the delay whether a user has asked for the fill.
const ASKED_LOOK: Duration = Duration::from_millis(250);
const AWAY_PAUSE: Duration = Duration::from_secs(1);
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
const STOP_PATIENCE: Duration = Duration::from_secs(1);
