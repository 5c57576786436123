//! Changes of a served volume for which it has to be at rest. They come by the admin socket, and the thread that serves the front
//! end carries them out: it stops the rings for that.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use vmm_sys_util::eventfd::EventFd;

use super::service::{ChangeError, ClaimError};
use admin::snapshots::SnapshotEdit;
use process::locks::lock;

#[derive(Clone, Debug)]
pub enum Change {
    /// Make the volume this large.
    Resize(u64),
    Snapshots(SnapshotEdit),
}

/// The requests, and the event that announces them.
pub struct ChangeRequests {
    asked: Mutex<VecDeque<ChangeRequest>>,
    event: EventFd,
}

/// A request that waits for its answer.
pub struct ChangeRequest {
    change: Change,
    /// It is not begun after this. A snapshot must not come when its caller has given up, and thawed the guest.
    deadline: Instant,
    answer: SyncSender<Result<Duration, ChangeError>>,
}

impl ChangeRequests {
    /// # Errors
    ///
    /// The process has no descriptors left.
    pub fn new() -> io::Result<ChangeRequests> {
        let event = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC | libc::EFD_SEMAPHORE)?;
        Ok(ChangeRequests { asked: Mutex::default(), event })
    }

    /// Has the change made, and returns how long the rings stood still for it.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]. After a timeout it may still be done.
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

    /// The request whose event was seen, unless it is too late for that.
    pub fn take(&self) -> Option<ChangeRequest> {
        let _ = self.event.read();
        lock(&self.asked).pop_front().filter(|request| Instant::now() < request.deadline)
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
        // The client may have given up.
        let _ = self.answer.send(make(&self.change).map(|()| began.elapsed()));
    }
}

const TIME_MAX: Duration = Duration::from_secs(60);
