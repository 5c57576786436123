//! Notices a guest that does not get its disk: one that is refused, or whose requests make no progress.

use std::time::{Duration, Instant};

use super::{Activity, Hindrance};

/// What a disk remembers of its guest from one status to the next.
#[derive(Default)]
pub(super) struct GuestWatch {
    refusal: Option<Refusal>,
    /// Since when a queue has been starting.
    starting: Option<Instant>,
    waiting: Option<Waiting>,
}

/// The last failure to start a queue.
struct Refusal {
    reason: String,
    process: i32,
    /// When the machine has disconnected.
    left: Option<Instant>,
}

/// Requests that a status has found in flight.
struct Waiting {
    since: Instant,
    /// The total time of the requests that had ended by then.
    ended_ns: u64,
}

impl GuestWatch {
    pub fn note_starting(&mut self, since: Option<Instant>) {
        self.starting = since;
    }

    pub fn note_served(&mut self) {
        self.refusal = None;
    }

    pub fn note_refusal(&mut self, reason: String, process: i32) {
        self.refusal = Some(Refusal { reason, process, left: None });
    }

    pub fn note_disconnection(&mut self, now: Instant) {
        if let Some(refusal) = &mut self.refusal {
            refusal.left.get_or_insert(now);
        }
    }

    /// What holds the guest up. The queues record no times for this, so a stall counts from the first call that sees it.
    pub fn hindrance(&mut self, activity: &Activity, now: Instant) -> Option<Hindrance> {
        let ended_ns = activity.all().total_ns;
        self.waiting.take_if(|waiting| activity.in_flight == 0 || waiting.ended_ns != ended_ns);
        if activity.in_flight > 0 {
            self.waiting.get_or_insert(Waiting { since: now, ended_ns });
        }
        self.refusal.take_if(|refusal| refusal.left.is_some_and(|left| now - left > RETRY_TIME_MAX));
        if let Some(Refusal { reason, process, .. }) = &self.refusal {
            return Some(Hindrance { reason: format!("is refused: {reason}"), process: *process });
        }
        let since = self.starting.or(self.waiting.as_ref().map(|waiting| waiting.since))?;
        let waited = now - since;
        let reason = format!("has been waiting for its disk for {} s", waited.as_secs());
        (waited >= STALL_TIME).then_some(Hindrance { reason, process: 0 })
    }
}

/// A machine that was refused and still runs connects again within this time.
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);
const STALL_TIME: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_counts_until_the_guest_is_served_or_stays_away() {
        let begin = Instant::now();
        let later = begin + 2 * RETRY_TIME_MAX;
        let idle = Activity::default();
        let mut watch = GuestWatch::default();
        watch.note_refusal("in use".to_owned(), 7);
        assert_eq!(watch.hindrance(&idle, later).unwrap().reason, "is refused: in use");
        watch.note_disconnection(later);
        assert!(watch.hindrance(&idle, later + RETRY_TIME_MAX).is_some());
        assert!(watch.hindrance(&idle, later + 2 * RETRY_TIME_MAX).is_none());
        watch.note_refusal("in use".to_owned(), 7);
        watch.note_served();
        assert!(watch.hindrance(&idle, later).is_none());
    }

    #[test]
    fn requests_stall_only_while_none_ends() {
        let begin = Instant::now();
        let mut busy = Activity { in_flight: 1, ..Activity::default() };
        let mut watch = GuestWatch::default();
        assert!(watch.hindrance(&busy, begin).is_none());
        assert!(watch.hindrance(&busy, begin + STALL_TIME).is_some());
        busy.read.total_ns += 1;
        assert!(watch.hindrance(&busy, begin + 2 * STALL_TIME).is_none());
    }
}
