//! Tells the next process whether the guest has acknowledged writes that no flush has covered.
//!
//! All queues share one word of the in-flight memory. The word changes only at a flush, and at the first write after one.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use model::GuestWrites;

/// The shared word: [`FLUSHED`], [`UNFLUSHED`], or the number of the flush that covers all writes.
#[derive(Clone, Copy)]
pub struct FlushRecord<'a>(pub &'a AtomicU64);

/// What the success of a request changes in the record.
#[derive(Clone, Copy)]
pub enum Effect {
    /// A write that is not durable by itself.
    Write,
    Flush(u64),
}

impl FlushRecord<'_> {
    pub fn writes(self) -> GuestWrites {
        match self.0.load(SeqCst) {
            FLUSHED => GuestWrites::Flushed,
            UNFLUSHED => GuestWrites::Unflushed,
            _ => GuestWrites::Flushing,
        }
    }

    /// Notes a flush, before the volume gets it.
    pub fn begin_flush(self) -> Option<Effect> {
        static NEXT: AtomicU64 = AtomicU64::new(UNFLUSHED + 1);
        if self.writes() == GuestWrites::Flushed {
            return None;
        }
        let number = NEXT.fetch_add(1, Relaxed);
        self.0.store(number, SeqCst);
        Some(Effect::Flush(number))
    }

    /// Notes the success of a request, before the guest learns of it.
    pub fn apply(self, effect: Effect) {
        match effect {
            Effect::Write if self.writes() == GuestWrites::Unflushed => {}
            Effect::Write => self.0.store(UNFLUSHED, SeqCst),
            Effect::Flush(number) => _ = self.0.compare_exchange(number, FLUSHED, SeqCst, SeqCst),
        }
    }

    /// Notes that all writes are durable, while no queue runs.
    pub fn clear(self) {
        self.0.store(FLUSHED, SeqCst);
    }
}

/// New memory is zero.
const FLUSHED: u64 = 0;
const UNFLUSHED: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_covers_only_the_writes_that_ended_before_it_began() {
        let word = AtomicU64::default();
        let record = FlushRecord(&word);
        record.apply(Effect::Write);
        let first = record.begin_flush().unwrap();
        record.apply(Effect::Write);
        assert_eq!(record.writes(), GuestWrites::Unflushed);
        let second = record.begin_flush().unwrap();
        record.apply(first);
        assert_eq!(record.writes(), GuestWrites::Flushing);
        record.apply(second);
        assert_eq!(record.writes(), GuestWrites::Flushed);
    }
}
