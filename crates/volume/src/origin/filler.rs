//! Fills a clone while a machine uses it.
//!
//! The fill begins after a delay: fifty machines from one image are not fifty copies while they boot, and a clone that lives for
//! some seconds copies nothing. It ends when the machine stops. A migration finds the volume at rest, as it would without a fill.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use super::{FillError, OriginError, OriginReader, fill};
use crate::attachment::Attachment;
use process::locks::lock;
use replication::writer::ResyncRate;

#[derive(Clone, Copy, Debug)]
pub struct FillSettings {
    /// From a machine's first use of the clone in this process.
    pub delay: Duration,
    pub rate: ResyncRate,
}

impl Default for FillSettings {
    fn default() -> FillSettings {
        FillSettings { delay: Duration::from_secs(60), rate: ResyncRate { min: 16 << 20, max: 1 << 30 } }
    }
}

/// The thread. Dropping this stops it.
pub struct Filler {
    reader: Arc<OriginReader>,
    /// Nothing is sent: the other end sees that it is dropped.
    stop: Option<Sender<()>>,
    ended: Receiver<()>,
    has_copies: bool,
}

impl Filler {
    /// None unless the volume is a clone that this process may write.
    pub fn start(attachment: &Arc<Attachment>, settings: FillSettings) -> Option<Filler> {
        let reader =
            attachment.volume().origin().filter(|_| !attachment.read_only() && attachment.origin().is_some())?;
        let (stop, stopped) = channel();
        let (end, ended) = channel();
        let theirs = attachment.clone();
        let their_reader = reader.clone();
        let work = move || {
            run(&theirs, &their_reader, settings, &stopped);
            drop((theirs, end));
        };
        let started = thread::Builder::new().name("fill".to_owned()).spawn(work);
        started.inspect_err(|error| log::error!("cannot start a thread to fill the clone: {error}")).ok()?;
        lock(&reader.state).fillers += 1;
        Some(Filler { reader, stop: Some(stop), ended, has_copies: attachment.copies().is_some() })
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        lock(&self.reader.state).fillers -= 1;
        self.stop = None;
        if self.has_copies {
            // A write may wait for copies that are away. The next writer fences it.
            let _ = self.ended.recv_timeout(STOP_PATIENCE);
        } else {
            let _ = self.ended.recv();
        }
    }
}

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
        let start = attachment.origin().map_or(0, |origin| origin.filled_bytes);
        let filled = fill(attachment, settings.rate, &mut |reached| {
            if reached > start {
                lock(&reader.state).obstacle = None;
            }
            stopped.try_recv() == Err(TryRecvError::Empty)
        });
        let pause = match filled {
            Ok(()) => break log::info!("{volume}: filled, and needs {} no more", reader.source),
            Err(FillError::Stopped) => break,
            // The reader has logged these.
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
    reader.follow(record.as_ref());
}

const ASKED_LOOK: Duration = Duration::from_millis(250);
const AWAY_PAUSE: Duration = Duration::from_secs(1);
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
const STOP_PATIENCE: Duration = Duration::from_secs(1);
