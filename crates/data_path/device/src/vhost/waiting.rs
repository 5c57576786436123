//! Front ends that have connected while another one is served.
//!
//! QEMU waits for an answer while it holds a lock that its guest needs, too. So no front end may wait for long: either
//! the served front end leaves in time, or the waiting one is disconnected.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};

use process::log_limit::LogLimit;

/// Front ends that wait, in the order in which they connected.
pub struct WaitingFrontends {
    /// How long each may wait.
    time: Duration,
    streams: Vec<(UnixStream, Instant)>,
    /// When a front end was last disconnected.
    refused: Option<Instant>,
    /// Until when no connection is accepted, because the process had no free file descriptor.
    full: Option<Instant>,
    log_limit: LogLimit,
}

impl WaitingFrontends {
    /// Each front end may wait for `time`.
    pub fn new(time: Duration) -> Self {
        Self { time, streams: Vec::new(), refused: None, full: None, log_limit: LogLimit::new(2, LOG_INTERVAL) }
    }

    /// The next front end to serve.
    pub fn next(&mut self) -> Option<UnixStream> {
        self.streams.retain(|(stream, _)| !has_left(stream));
        (!self.streams.is_empty()).then(|| self.streams.remove(0).0)
    }

    /// Whether to accept another front end. If not, the kernel keeps its connection pending.
    pub fn has_room(&self) -> bool {
        self.streams.len() < WAITING_MAX && self.full.is_none()
    }

    /// Adds a front end to the waiting list. QEMU retries at once after a disconnect, up to three times. So a front end
    /// that connects soon after a refusal gets no waiting time.
    pub fn admit(&mut self, accepted: io::Result<UnixStream>) {
        let now = Instant::now();
        match accepted {
            Ok(stream) => {
                let tries_again = self.refused.is_some_and(|refused| now < refused + self.time);
                self.streams.push((stream, if tries_again { now } else { now + self.time }));
            }
            // The process that takes over from this one was faster.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                self.full = Some(now + self.time);
                if let Some(held_back) = self.log_limit.allow() {
                    log::warn!("a second virtual machine has connected, and accepting it failed: {error}{held_back}");
                }
            }
        }
    }

    /// The time until [`hang_up`](Self::hang_up) has to be called.
    pub fn time_left(&self) -> Option<Duration> {
        let first = self.streams.iter().map(|(_, until)| *until).chain(self.full).min()?;
        Some(first.saturating_duration_since(Instant::now()))
    }

    /// Disconnects the front ends whose time is over.
    pub fn hang_up(&mut self) {
        let now = Instant::now();
        self.full = self.full.filter(|until| *until > now);
        for (stream, _) in self.streams.extract_if(.., |(_, until)| *until <= now) {
            if !has_left(&stream) {
                self.refused = Some(now);
                if let Some(held_back) = self.log_limit.allow() {
                    log::warn!(
                        "refused a second virtual machine, as another one is using this volume: give each its own \
                         volume{held_back}"
                    );
                }
            }
        }
    }
}

/// Whether a front end has closed its connection.
pub fn has_left(stream: &UnixStream) -> bool {
    let mut polled = [PollFd::new(stream, PollFlags::empty())];
    matches!(rustix::event::poll(&mut polled, Some(&Timespec::default())), Ok(1..))
}

/// The most front ends that wait: more than would ever connect at the same time by mistake.
const WAITING_MAX: usize = 16;
const LOG_INTERVAL: Duration = Duration::from_secs(600);
