//! Requests that found the host's disk full.
//!
//! Such a request is parked as soon as none of its pieces is in flight. It keeps no buffer, so that others go on, and
//! is repeated from its beginning: its data is sealed again. Every second the queue repeats the request that has been
//! parked longest. When one succeeds, there is room, and the queue repeats all others.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{EngineCall, Kind, RequestQueue, Target};
use crate::Errno;
use crate::segments::Cursor;

/// Whether a request has found the disk full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    /// The request has not found the disk full.
    Enough,
    /// The disk was full. The request is parked once none of its pieces is in flight.
    Lacking,
    /// It was parked, and is being repeated.
    TriedAgain,
}

/// Requests that wait for room.
#[derive(Default)]
pub(super) struct Parked {
    /// The key of each parked request, and when it was parked.
    requests: VecDeque<(usize, Instant)>,
    /// Total waiting time of the requests that are no longer parked.
    pub(super) time: Duration,
    /// When the oldest parked request is retried.
    next: Option<Instant>,
}

impl Parked {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// When the next request is due. None if there is none.
    pub(super) fn next(&self) -> Option<Instant> {
        self.next.filter(|_| !self.is_empty())
    }

    fn push(&mut self, key: usize) {
        let now = Instant::now();
        self.next = Some(now + PAUSE);
        self.requests.push_back((key, now));
    }
}

impl<D: Target, T> RequestQueue<D, T> {
    /// Forgets the parked requests and returns their tokens. They have no completion.
    pub fn withdraw_parked(&mut self) -> Vec<T> {
        let keys = std::mem::take(&mut self.parked.requests);
        let withdraw = |(key, _)| {
            self.target.disk().give_up_waiting();
            self.requests.remove(key).token
        };
        keys.into_iter().map(withdraw).collect()
    }

    /// Whether a piece that failed with this error makes its request wait.
    pub(super) fn lacks_room(&self, key: usize, action: &EngineCall, error: Errno) -> bool {
        let disk = self.target.disk();
        let may_wait = match action {
            EngineCall::Read { .. } | EngineCall::ReadInPlace | EngineCall::Layer => false,
            EngineCall::Sync => disk.can_sync_again(error),
            EngineCall::Write { .. }
            | EngineCall::WriteInPlace
            | EngineCall::Zero { .. }
            | EngineCall::WriteZeros { .. } => true,
        };
        may_wait && self.requests[key].error.is_none() && disk.should_wait_for_room(error)
    }

    /// Takes a failed piece back, so that it is repeated with its request.
    pub(super) fn undo(&mut self, key: usize, action: &EngineCall, error: Errno) {
        let request = &mut self.requests[key];
        match *action {
            EngineCall::Zero { extent, .. } | EngineCall::WriteZeros { extent } => request.extents.push_front(extent),
            EngineCall::Sync => request.durable = request.kind != Kind::Flush,
            _ => {}
        }
        if request.room == Room::Enough {
            self.target.disk().begin_waiting(error);
        }
        request.room = Room::Lacking;
    }

    /// Parks a request that has nothing in flight.
    pub(super) fn park(&mut self, key: usize) {
        self.waiting.retain(|&waiting| waiting != key);
        self.measurement.parked(key);
        let request = &mut self.requests[key];
        request.issued = 0;
        request.cursor = Cursor::default();
        self.parked.push(key);
    }

    /// Repeats the request that has been parked longest, if it is due.
    pub(super) fn look_for_room(&mut self) {
        let now = Instant::now();
        if self.parked.next.is_some_and(|next| now >= next)
            && let Some((key, since)) = self.parked.requests.pop_front()
        {
            self.parked.next = Some(now + PAUSE);
            self.try_again(key, since);
        }
    }

    /// A repeated request has succeeded, so there is room: repeats all others.
    pub(super) fn resume_parked(&mut self) {
        self.target.disk().end_waiting();
        for (key, since) in std::mem::take(&mut self.parked.requests) {
            self.try_again(key, since);
        }
    }

    fn try_again(&mut self, key: usize, since: Instant) {
        self.parked.time += since.elapsed();
        self.requests[key].room = Room::TriedAgain;
        self.begin(key);
    }
}

/// Time between two attempts on a full disk.
pub const PAUSE: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 1000 });
