//! A queue through which any thread sends events to one receiving thread.
//!
//! The receiving thread sleeps in a poll, an epoll set or an engine, together with its sockets and disk. So the queue
//! has an eventfd, which is readable from the first event until the thread takes what has come.
//!
//! A sender writes the eventfd after it has released the lock. The woken thread often takes the sender's core at once,
//! and would otherwise go back to sleep on that lock. So a signal may arrive after its event was taken, and the
//! receiving thread must call [`EventQueue::take`] after every sleep.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use vmm_sys_util::eventfd::EventFd;

/// Events of type `T`, in the order in which they were pushed.
#[derive(Debug)]
pub struct EventQueue<T> {
    events: Mutex<Vec<T>>,
    /// Whether events or a wake-up are pending. Changed under the lock, and read without it to skip an empty queue.
    is_pending: AtomicBool,
    /// How many signals are in the eventfd, or on their way there. Changed under the lock.
    unread_signals: AtomicU64,
    /// Created when the receiving thread first asks for its waker.
    eventfd: OnceLock<EventFd>,
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        Self {
            events: Mutex::default(),
            is_pending: AtomicBool::new(false),
            unread_signals: AtomicU64::new(0),
            eventfd: OnceLock::new(),
        }
    }
}

impl<T> EventQueue<T> {
    /// A descriptor that is readable while there are events to take.
    ///
    /// # Errors
    ///
    /// When the process has no descriptors left.
    pub fn waker(&self) -> io::Result<BorrowedFd<'_>> {
        if self.eventfd.get().is_none() {
            let queued = self.lock();
            // If another thread was quicker, its eventfd stays.
            let _ = self.eventfd.set(EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?);
            if self.has_events() {
                self.signal(queued);
            }
        }
        let eventfd = self.eventfd.get().expect("it was just made");
        // SAFETY: the descriptor lives as long as `self`.
        Ok(unsafe { BorrowedFd::borrow_raw(eventfd.as_raw_fd()) })
    }

    /// Adds an event and wakes the receiving thread.
    pub fn push(&self, event: T) {
        self.add(event, true);
    }

    /// Adds an event without a wake-up. For use by the receiving thread, which checks the queue before it sleeps.
    pub fn push_own(&self, event: T) {
        self.add(event, false);
    }

    /// Moves all events to the end of `events`. Costs no lock and no system call if there are none.
    pub fn take(&self, events: &mut Vec<T>) {
        if !self.has_events() && !self.has_unread_signals() {
            return;
        }
        let mut queued = self.lock();
        self.is_pending.store(false, Ordering::Release);
        if self.has_unread_signals()
            && let Some(Ok(signals)) = self.eventfd.get().map(EventFd::read)
        {
            self.unread_signals.fetch_sub(signals, Ordering::AcqRel);
        }
        events.append(&mut queued);
    }

    /// Whether there may be something to [`take`](Self::take).
    pub fn has_events(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Removes the events for which `keep` is false.
    pub fn retain(&self, keep: impl FnMut(&T) -> bool) {
        self.lock().retain(keep);
    }

    /// Ends the sleep of the receiving thread without an event.
    pub fn wake(&self) {
        let queued = self.lock();
        self.is_pending.store(true, Ordering::Release);
        self.signal(queued);
    }

    fn add(&self, event: T, wake: bool) {
        let mut queued = self.lock();
        queued.push(event);
        // If something was pending, the thread has been woken for it or is about to look.
        if !self.is_pending.swap(true, Ordering::AcqRel) && wake {
            self.signal(queued);
        }
    }

    /// Releases the lock, and makes the eventfd readable.
    fn signal(&self, queued: MutexGuard<'_, Vec<T>>) {
        let Some(eventfd) = self.eventfd.get() else { return };
        self.unread_signals.fetch_add(1, Ordering::AcqRel);
        drop(queued);
        // The write fails only if the counter is full, and then the eventfd is readable anyway.
        let _ = eventfd.write(1);
    }

    fn has_unread_signals(&self) -> bool {
        self.unread_signals.load(Ordering::Acquire) > 0
    }

    fn lock(&self) -> MutexGuard<'_, Vec<T>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use rustix::event::{PollFd, PollFlags, Timespec};

    use super::*;

    fn is_readable<T>(queue: &EventQueue<T>) -> bool {
        let waker = queue.waker().unwrap();
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        rustix::event::poll(&mut [PollFd::new(&waker, PollFlags::IN)], Some(&now)).unwrap() == 1
    }

    fn take<T>(queue: &EventQueue<T>) -> Vec<T> {
        let mut events = Vec::new();
        queue.take(&mut events);
        events
    }

    #[test]
    fn waker_is_readable_until_events_are_taken() {
        let queue = EventQueue::default();
        assert!(!is_readable(&queue));
        queue.push(1);
        queue.push(2);
        assert!(is_readable(&queue));
        assert_eq!(take(&queue), [1, 2]);
        assert!(!is_readable(&queue));
        queue.wake();
        assert!(queue.has_events() && is_readable(&queue));
        assert!(take(&queue).is_empty());
        assert!(!queue.has_events() && !is_readable(&queue));
    }

    #[test]
    fn waker_made_after_an_event_is_readable() {
        let queue = EventQueue::default();
        queue.push(1);
        assert!(is_readable(&queue));
    }

    #[test]
    fn signal_that_arrives_after_its_event_was_taken_is_cleared() {
        let queue = EventQueue::default();
        assert!(!is_readable(&queue));
        // A sender that loses its core before it writes the eventfd.
        queue.push_own(1);
        queue.unread_signals.fetch_add(1, Ordering::AcqRel);
        assert_eq!(take(&queue), [1]);
        queue.eventfd.get().unwrap().write(1).unwrap();
        assert!(take(&queue).is_empty());
        assert!(!is_readable(&queue) && !queue.has_unread_signals());
    }

    #[test]
    fn own_events_do_not_wake() {
        let queue = EventQueue::default();
        assert!(!is_readable(&queue));
        queue.push_own(1);
        assert!(queue.has_events() && !is_readable(&queue));
        assert_eq!(take(&queue), [1]);
    }

    #[test]
    fn removed_events_leave_the_thread_awake() {
        let queue = EventQueue::default();
        assert!(!is_readable(&queue));
        queue.push(1);
        queue.retain(|_| false);
        queue.push(2);
        assert!(is_readable(&queue));
        assert_eq!(take(&queue), [2]);
    }
}
