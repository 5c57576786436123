//! One pass over a volume: what all jobs outside of the replication protocol have in common.
//!
//! | part | what it does |
//! | --- | --- |
//! | [`Pieces`] | cuts the extents that have data into pieces, so that a job costs its data and not its size |
//! | [`Flight`] | works on several pieces at once, and returns them in their order |
//! | [`Pace`] | yields to the guest |
//! | [`Pass`] | takes pieces from a flight at that pace, keeps the position, and tells a [`Watcher`] |
//!
//! A job takes **steps**. In each, it takes the pieces that are ready, finishes them, and advances the pass.
//!
//! Invariant: everything before the position is done. So a job that stores the position can go on from there.

pub mod board;
mod flight;
mod memory;
mod pace;
mod pieces;
mod progress;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use process::wait;

pub use flight::Flight;
pub use memory::{PieceBuffer, PieceBuffers};
pub use pace::Pace;
pub use pieces::{PIECE_BYTES, Pieces};
pub use progress::{Countdown, DataProgress, JobKind, JobMeter, JobStatus, Progress, Unwatched, Watcher};

/// A job on its way over a volume.
pub struct Pass<'a> {
    progress: Progress,
    scale: Scale,
    /// The data of all steps so far.
    moved_bytes: u64,
    watcher: &'a mut dyn Watcher,
    pace: Pace<'a>,
    step_began: Instant,
    /// How many pieces the next step may take.
    step_pieces: usize,
    position_stored: Instant,
}

/// What the position of a pass counts.
#[derive(Clone, Copy)]
enum Scale {
    Data,
    DataAndHoles { allocated_bytes: Option<u64> },
}

/// The error of a pass whose watcher has told it to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it was interrupted")]
pub struct Stopped;

impl<'a> Pass<'a> {
    /// Begins a pass at position 0 and at full speed. `total_bytes` is its last position, if that is known.
    ///
    /// A position counts bytes of data, unless the pass goes [over holes](Self::over_holes).
    pub fn new(job: JobKind, total_bytes: Option<u64>, watcher: &'a mut dyn Watcher) -> Pass<'a> {
        let now = Instant::now();
        let progress = Progress::of_data(job, 0, total_bytes);
        Pass {
            progress,
            scale: Scale::Data,
            moved_bytes: 0,
            watcher,
            pace: Pace::full_speed(),
            step_began: now,
            step_pieces: 1,
            position_stored: now,
        }
    }

    /// Lets the position count holes, too, as an offset in the volume does. Without the `allocated_bytes` of the volume, the
    /// job has no time left to show.
    pub fn over_holes(self, allocated_bytes: Option<u64>) -> Pass<'a> {
        Pass { scale: Scale::DataAndHoles { allocated_bytes }, ..self }
    }

    /// Goes on where an earlier pass has ended.
    pub fn from(mut self, position: u64) -> Pass<'a> {
        self.progress.done_bytes = position;
        self.watcher.advanced(self.progress());
        self
    }

    pub fn at_pace(self, pace: Pace<'a>) -> Pass<'a> {
        Pass { pace, ..self }
    }

    pub fn progress(&self) -> Progress {
        let Progress { job, done_bytes, total_bytes, .. } = self.progress;
        match self.scale {
            Scale::Data => Progress::of_data(job, done_bytes, total_bytes),
            Scale::DataAndHoles { allocated_bytes } => self.progress.over_holes(self.moved_bytes, allocated_bytes),
        }
    }

    pub fn position(&self) -> u64 {
        self.progress.done_bytes
    }

    /// The position, once in each `interval`.
    pub fn position_to_store(&mut self, interval: Duration) -> Option<u64> {
        if self.position_stored.elapsed() < interval {
            return None;
        }
        self.position_stored = Instant::now();
        Some(self.position())
    }

    /// How many pieces the next step may take. They share one round trip to the copies, and a slow copy gets so few that it
    /// answers in time.
    pub fn step_pieces(&self) -> usize {
        self.step_pieces.min(self.pace.step_pieces())
    }

    /// Lets the next step move at most `bytes`, or one piece.
    pub fn limit_step(&mut self, bytes: u64) {
        self.step_pieces = self.step_pieces.min((bytes / PIECE_BYTES).max(1) as usize);
    }

    /// Waits for the next piece of a flight. Returns `None` after the last one.
    pub fn next_piece<T, E: From<Stopped>>(&mut self, flight: &Flight<T, E>) -> Result<Option<T>, E> {
        Ok(self.take(flight, 1)?.pop())
    }

    /// Waits for the next piece of a flight, and returns it with those behind it that are ready. Returns `None` after the
    /// last one.
    pub fn next_pieces<T, E: From<Stopped>>(&mut self, flight: &Flight<T, E>) -> Result<Option<Vec<T>>, E> {
        let pieces = self.take(flight, self.step_pieces())?;
        Ok(Some(pieces).filter(|pieces| !pieces.is_empty()))
    }

    fn take<T, E: From<Stopped>>(&mut self, flight: &Flight<T, E>, count_max: usize) -> Result<Vec<T>, E> {
        // A pass that pauses begins nothing ahead, so that the drive is the guest's during the pause.
        let works_ahead = self.pace.step_pieces() >= STEP_PIECES_MAX;
        flight.allow(if works_ahead { usize::MAX } else { count_max });
        loop {
            if let Some(pieces) = flight.take(count_max, LOOK) {
                if works_ahead {
                    flight.allow(usize::MAX);
                }
                return pieces;
            }
            self.check()?;
        }
    }

    /// Ends a step that has moved `moved_bytes` and has reached `position`. Then pauses as long as the pace demands.
    pub fn advance_to(&mut self, position: u64, moved_bytes: u64) -> Result<(), Stopped> {
        let took = self.step_began.elapsed();
        if took > STEP_TIME * 2 {
            self.step_pieces = (self.step_pieces / 2).max(1);
        } else if took < STEP_TIME && moved_bytes > self.step_pieces as u64 * PIECE_BYTES / 2 {
            self.step_pieces = (self.step_pieces * 2).min(STEP_PIECES_MAX);
        }
        self.progress.done_bytes = position;
        self.moved_bytes += moved_bytes;
        self.progress.total_bytes = self.progress.total_bytes.map(|total| total.max(position));
        self.watcher.advanced(self.progress());
        let pause = self.pace.pause_after(moved_bytes, took, Instant::now());
        self.pause(pause)
    }

    /// Ends a step of a job that counts its bytes.
    pub fn advance_by(&mut self, moved_bytes: u64) -> Result<(), Stopped> {
        self.advance_to(self.position() + moved_bytes, moved_bytes)
    }

    /// Ends a step of a job that only knows how much is left.
    pub fn count_down_to(&mut self, left_bytes: u64, moved_bytes: u64) -> Result<(), Stopped> {
        let total_bytes = self.progress.total_bytes.unwrap_or(0).max(left_bytes);
        self.progress.total_bytes = Some(total_bytes);
        self.advance_to(total_bytes - left_bytes, moved_bytes)
    }

    /// Sleeps between two steps, and asks the watcher meanwhile whether to go on.
    pub fn pause(&mut self, time: Duration) -> Result<(), Stopped> {
        let began = Instant::now();
        loop {
            self.check()?;
            let left = time.saturating_sub(began.elapsed());
            if left.is_zero() {
                self.step_began = Instant::now();
                return Ok(());
            }
            wait::pause(left.min(LOOK));
        }
    }

    /// Fails if the watcher wants the pass to stop.
    pub fn check(&mut self) -> Result<(), Stopped> {
        if self.watcher.goes_on() { Ok(()) } else { Err(Stopped) }
    }

    /// Tells the watcher why the job does not get on.
    pub fn trouble(&mut self, reason: &str) {
        self.watcher.trouble(reason);
    }
}

const STEP_PIECES_MAX: usize = 16;
/// Steps grow while they take less than this time, and shrink if they take twice as long.
const STEP_TIME: Duration = Duration::from_millis(50);
/// How often a waiting pass asks whether it is to stop. A migration may wait this long for it.
const LOOK: Duration = Duration::from_millis(10);
