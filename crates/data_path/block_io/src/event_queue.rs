//! A queue through which any thread sends events to one receiving thread.
//!
//! The receiving thread sleeps in a poll, an epoll set or an engine, together with its sockets and disk. So the queue
//! has an eventfd, which is readable from the first event until the thread takes what has come.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use vmm_sys_util::eventfd::EventFd;

/// Events of type `T`, in the order in which they were pushed.
#[derive(Debug)]
pub struct EventQueue<T> {
    state: Mutex<State<T>>,
    /// Whether events or a wake-up are pending. Changed under the lock, and read without it to skip an empty queue.
    is_pending: AtomicBool,
    /// Created when the receiving thread first asks for its waker.
    eventfd: OnceLock<EventFd>,
}

#[derive(Debug)]
struct State<T> {
    events: Vec<T>,
    /// True while the eventfd is readable.
    is_signaled: bool,
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        let state = State { events: Vec::new(), is_signaled: false };
        Self { state: Mutex::new(state), is_pending: AtomicBool::new(false), eventfd: OnceLock::new() }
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
            let mut state = self.lock();
            // If another thread was quicker, its eventfd stays.
            let _ = self.eventfd.set(EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?);
            if self.has_events() {
                self.signal(&mut state);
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
        if !self.has_events() {
            return;
        }
        let mut state = self.lock();
        self.is_pending.store(false, Ordering::Release);
        if std::mem::take(&mut state.is_signaled) {
            let _ = self.eventfd.get().map(EventFd::read);
        }
        events.append(&mut state.events);
    }

    /// Whether there may be something to [`take`](Self::take).
    pub fn has_events(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Removes the events for which `keep` is false.
    pub fn retain(&self, keep: impl FnMut(&T) -> bool) {
        self.lock().events.retain(keep);
    }

    /// Ends the sleep of the receiving thread without an event.
    pub fn wake(&self) {
        let mut state = self.lock();
        self.is_pending.store(true, Ordering::Release);
        self.signal(&mut state);
    }

    fn add(&self, event: T, wake: bool) {
        let mut state = self.lock();
        state.events.push(event);
        // If something was pending, the thread has been woken for it or is about to look.
        if !self.is_pending.swap(true, Ordering::AcqRel) && wake {
            self.signal(&mut state);
        }
    }

    fn signal(&self, state: &mut State<T>) {
        if !state.is_signaled
            && let Some(eventfd) = self.eventfd.get()
        {
            // The write fails only if the counter is full, and then the eventfd is readable anyway.
            let _ = eventfd.write(1);
            state.is_signaled = true;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
