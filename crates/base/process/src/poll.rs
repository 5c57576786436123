//! Waits for one of several file descriptors.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};

/// Waits until one of `fds` is readable or closed, and returns the index of the first one. None after the time limit.
///
/// A descriptor may be listed again in place of one that does not exist. It is always reported by its first index.
pub fn first_ready(fds: &[BorrowedFd<'_>], limit: Option<Duration>) -> io::Result<Option<usize>> {
    let until = limit.map(|limit| Instant::now() + limit);
    let mut polled: Vec<PollFd<'_>> = fds.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
    loop {
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        let left = left.and_then(|left| Timespec::try_from(left).ok());
        match rustix::event::poll(&mut polled, left.as_ref()) {
            Ok(1..) => {
                // The descriptor may have become ready between the kernel's looks at its two entries.
                let ready = polled.iter().find(|fd| !fd.revents().is_empty()).map(|fd| fd.as_fd().as_raw_fd());
                return Ok(fds.iter().position(|fd| Some(fd.as_raw_fd()) == ready));
            }
            Ok(_) if until.is_some_and(|until| Instant::now() >= until) => return Ok(None),
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
