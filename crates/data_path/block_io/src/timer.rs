//! Ends the sleep of a thread in an [`Engine`](super::Engine) at some time.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

/// A timerfd, created on first use.
#[derive(Default)]
pub struct Timer {
    descriptor: Option<OwnedFd>,
    /// The time for which the timer is armed.
    time: Option<Instant>,
}

impl Timer {
    /// Arms the timer and returns its descriptor, which is readable from `time` until another time is set.
    ///
    /// # Errors
    ///
    /// When the process has no descriptors left.
    pub fn set(&mut self, time: Instant) -> io::Result<BorrowedFd<'_>> {
        let timer = match self.descriptor.take() {
            Some(timer) if self.time == Some(time) => return Ok(OwnedFd::as_fd(self.descriptor.insert(timer))),
            Some(timer) => timer,
            None => rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
        };
        // Zero would stop the timer.
        let left = time.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
        let it_value = Timespec::try_from(left).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        rustix::time::timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
        self.time = Some(time);
        let timer: &OwnedFd = self.descriptor.insert(timer);
        Ok(timer.as_fd())
    }
}
