//! Keeps file descriptors for the copies that are in use.
//!
//! A copy opens a file for each view that it accepts, and fails if there is no descriptor for it. So a replica that comes
//! near its limit refuses new connections and leaves the others alone.
//!
//! The kernel gives a new descriptor the lowest free number. So that number says, without counting, how many
//! are in use at least.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Resource, getrlimit};

use super::refusal_log::Denied;

/// The descriptors of the process.
#[derive(Default)]
pub struct Descriptors {
    /// Connections that are opening theirs.
    opening: AtomicU64,
}

/// Reserves the descriptors that one connection opens.
pub struct Reservation<'a>(&'a Descriptors);

impl Descriptors {
    /// Reserves descriptors for a connection if enough remain for the copies in use. More have to remain if its own copy is
    /// not in use yet.
    ///
    /// # Errors
    ///
    /// [`Denied::Descriptors`].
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

    /// Whether a connection that was just accepted has to be closed at once, so that the replica can still answer others.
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
const OPENED_MAX: u64 = 12;
const KEPT_MAX: u64 = 512;
