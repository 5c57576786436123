//! Requests for changes that need the volume at rest: resizing, snapshots and sums.
//!
//! They arrive on the admin socket. The thread that serves the VMM carries them out, and stops the virtqueues for that.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use vmm_sys_util::eventfd::EventFd;

use super::contract::{ChangeError, ClaimError};
use admin::snapshots::SnapshotEdit;
use process::locks::lock;

/// A change for which the guest's virtqueues must be stopped.
#[derive(Clone, Debug)]
pub enum Change {
    /// Grow the volume to this many bytes.
    Resize(u64),
    /// Take or delete a snapshot.
    Snapshots(SnapshotEdit),
    /// Give a volume in one folder sums, or take them away.
    Sums(bool),
    /// Claim a replicated volume again, after a command has had it or has used up its claim.
    ClaimBack,
    /// Only stop and start the virtqueues. Their start takes up a copy that has come to this node.
    RestartRings,
}

/// The queue of requested changes. Its file descriptor is readable while a request waits.
pub struct ChangeRequests {
    asked: Mutex<VecDeque<ChangeRequest>>,
    event: EventFd,
}

/// A request that waits for its answer.
pub struct ChangeRequest {
    change: Change,
    /// The change is not begun after this time. A snapshot must not be taken after its caller has given up, and has
    /// thawed the guest.
    deadline: Instant,
    answer: SyncSender<Result<Duration, ChangeError>>,
}

impl ChangeRequests {
    /// Creates an empty queue. Fails if no file descriptor is left.
    pub fn new() -> io::Result<ChangeRequests> {
        let event = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC | libc::EFD_SEMAPHORE)?;
        Ok(ChangeRequests { asked: Mutex::default(), event })
    }

    /// Requests a change and waits for it. Returns how long the virtqueues were stopped.
    ///
    /// After a timeout the change may still be completed.
    pub fn ask(&self, change: Change) -> Result<Duration, ChangeError> {
        let (answer, answered) = sync_channel(1);
        lock(&self.asked).push_back(ChangeRequest { change, deadline: Instant::now() + TIME_MAX, answer });
        // This fails only when the counter is full, and then the descriptor is readable.
        let _ = self.event.write(1);
        answered.recv_timeout(TIME_MAX).unwrap_or_else(|_| {
            let reason = "the process that serves the volume is busy or stopping: look at its log, and try again";
            Err(ClaimError::Failed(reason.into()).into())
        })
    }

    /// Takes the next request, after the descriptor has become readable. Returns `None` if its deadline has passed.
    pub fn take(&self) -> Option<ChangeRequest> {
        let _ = self.event.read();
        let request = lock(&self.asked).pop_front()?;
        if Instant::now() >= request.deadline {
            return None;
        }
        Some(request)
    }
}

impl AsFd for ChangeRequests {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor lives as long as `self`.
        unsafe { BorrowedFd::borrow_raw(self.event.as_raw_fd()) }
    }
}

impl ChangeRequest {
    /// Passes the change to `make`, and answers with the result.
    pub fn carry_out(self, make: impl FnOnce(&Change) -> Result<(), ChangeError>) {
        let began = Instant::now();
        let made = make(&self.change);
        // The client may have given up.
        let _ = self.answer.send(made.map(|()| began.elapsed()));
    }
}

const TIME_MAX: Duration = Duration::from_secs(60);
