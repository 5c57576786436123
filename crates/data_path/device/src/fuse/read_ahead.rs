//! Read-ahead for small sequential reads: `tar` reads a sparse file 512 bytes at a time.
//!
//! These bytes are dropped as soon as a program writes, or all programs have closed the file. Bytes that are read while
//! a write is in flight are not kept, as they may be from before it.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use process::locks::lock;

#[derive(Default)]
pub struct ReadAhead(Mutex<State>);

#[derive(Default)]
struct State {
    at: u64,
    bytes: Vec<u8>,
    /// Where the last small read has ended.
    end: Option<u64>,
    /// Counts invalidations of the cached bytes.
    changes: u64,
    /// The number of writes in flight.
    writes: usize,
}

/// How to serve a small read.
#[derive(Debug, PartialEq, Eq)]
pub enum Read {
    /// The bytes were cached.
    Known(Vec<u8>),
    /// The read is sequential. The caller reads ahead, and [keeps](ReadAhead::keep) the bytes under this number.
    Ahead(u64),
    /// The read is not sequential, so nothing is read ahead.
    Alone,
}

/// A guard that counts one write as in flight until it is dropped.
pub struct Writing(Arc<ReadAhead>);

impl ReadAhead {
    /// Records a small read, and decides how to serve it.
    pub fn read(&self, range: Range<u64>) -> Read {
        let mut state = lock(&self.0);
        let follows = state.end.replace(range.end) == Some(range.start);
        let start = range.start.checked_sub(state.at).map(|start| start as usize);
        let len = (range.end - range.start) as usize;
        match start.and_then(|start| state.bytes.get(start..start + len)) {
            Some(bytes) => Read::Known(bytes.to_vec()),
            None if follows => Read::Ahead(state.changes),
            None => Read::Alone,
        }
    }

    /// Keeps bytes for the next reads, unless they may have changed.
    pub fn keep(&self, number: u64, at: u64, bytes: &[u8]) {
        let mut state = lock(&self.0);
        if state.changes == number && state.writes == 0 {
            state.at = at;
            state.bytes.clear();
            state.bytes.extend_from_slice(bytes);
        }
    }

    pub fn forget(&self) {
        lock(&self.0).forget();
    }

    /// Drops the cached bytes, and counts a write as in flight until the guard is dropped.
    pub fn begin_write(self: &Arc<Self>) -> Writing {
        let mut state = lock(&self.0);
        state.forget();
        // Under the same lock: otherwise bytes from before the write could be kept in between.
        state.writes += 1;
        drop(state);
        Writing(self.clone())
    }
}

impl State {
    fn forget(&mut self) {
        self.changes += 1;
        self.bytes = Vec::new();
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        let mut state = lock(&self.0.0);
        state.changes += 1;
        state.writes -= 1;
    }
}

/// How much is read ahead.
pub const BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    /// Two reads, of which the second one reads ahead.
    fn begin(ahead: &ReadAhead) -> u64 {
        assert_eq!(ahead.read(0..1), Read::Alone);
        let Read::Ahead(number) = ahead.read(1..2) else { panic!("it does not read ahead") };
        number
    }

    #[test]
    fn reads_that_follow_each_other_are_known() {
        let ahead = ReadAhead::default();
        ahead.keep(begin(&ahead), 1, &[1, 2, 3]);
        assert_eq!(ahead.read(2..4), Read::Known(vec![2, 3]));
        assert!(matches!(ahead.read(4..5), Read::Ahead(_)));
        assert_eq!(ahead.read(0..2), Read::Alone);
        ahead.forget();
        assert_eq!(ahead.read(1..2), Read::Alone);
    }

    #[test]
    fn nothing_is_kept_from_before_a_write() {
        let ahead = Arc::new(ReadAhead::default());
        let before = begin(&ahead);
        let write = ahead.begin_write();
        ahead.keep(before, 1, &[1]);
        let during = begin(&ahead);
        ahead.keep(during, 1, &[1]);
        assert_eq!(ahead.read(1..2), Read::Alone);
        drop(write);
        ahead.keep(during, 1, &[1]);
        assert_eq!(ahead.read(1..2), Read::Alone);
        ahead.keep(begin(&ahead), 1, &[1]);
        assert_eq!(ahead.read(1..2), Read::Known(vec![1]));
    }
}
