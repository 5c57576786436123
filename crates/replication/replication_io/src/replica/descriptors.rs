//! Keeps file descriptors free for the copies that are in use.
//!
//! A copy opens a file for each view that it accepts, and fails if no descriptor is free. So a replica that comes near
//! its limit refuses new connections, and leaves the existing ones alone.
//!
//! The kernel gives a new descriptor the lowest free number. So that number is a lower bound on how many are in use,
//! and no counting is needed.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Resource, getrlimit};

use super::refusal_log::Denied;

/// Decides whether the process has enough file descriptors for another connection.
#[derive(Default)]
pub struct Descriptors {
    /// The number of connections that are just opening their descriptors.
    opening: AtomicU64,
}

/// A reservation of the descriptors that one connection opens. Drop it once they are open.
pub struct Reservation<'a>(&'a Descriptors);

impl Descriptors {
    /// Reserves descriptors for a connection, or fails with [`Denied::Descriptors`] if too few would remain.
    ///
    /// More must remain if the connection's copy is not in use yet.
    pub fn admit(&self, connection: &impl AsFd, is_in_use: bool) -> Result<Reservation<'_>, Denied> {
        let opening = Reservation(self);
        let others = self.opening.fetch_add(1, Ordering::Relaxed);
        let lowest = rustix::io::fcntl_dupfd_cloexec(connection, 0).map_err(std::io::Error::from)?;
        let limit = limit();
        let kept = if is_in_use { kept(limit) / 2 } else { kept(limit) };
        if lowest.as_raw_fd() as u64 + (others + 1) * OPENED_MAX + kept > limit {
            return Err(Denied::Descriptors { limit });
        }
        Ok(opening)
    }

    /// Returns true if a connection that was just accepted must be closed at once, so that the replica can still answer
    /// others.
    pub fn are_short(&self, accepted: &impl AsFd) -> bool {
        let limit = limit();
        accepted.as_fd().as_raw_fd() as u64 + kept(limit) / 4 > limit
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.opening.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How many connections may wait for their handshake.
pub fn waiting_max() -> usize {
    usize::try_from(limit() / 8).unwrap_or(usize::MAX)
}

fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

fn kept(limit: u64) -> u64 {
    (limit / 4).min(KEPT_MAX)
}

/// The most descriptors that a connection and its copy open.
const OPENED_MAX: u64 = 16;
const KEPT_MAX: u64 = 512;
