//! Joins small sequential writes: `tar` writes a sparse file 512 bytes at a time, and each write would take as long as
//! the slowest copy.
//!
//! From the second sequential write on, each write is acknowledged at once. A worker of the volume collects these
//! writes in a batch and writes them together. Every other request for the file waits for the batch first, so programs
//! see no difference. After a failure, each small write, `fsync` and `close` fails until all programs have closed the
//! file, so that no program consumes an error that another needs to see.
//!
//! This cannot deadlock: only workers wait here, and only for a batch that was sent to the workers earlier.

use std::io;
use std::mem;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use fuser::Errno;

use process::locks::{lock, unpoisoned};

#[derive(Default)]
pub struct SmallWrites {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// Where the last small write has ended.
    end: Option<u64>,
    /// The number of the latest batch.
    number: u64,
    /// The error of a failed batch, kept until all programs have closed the file.
    failure: Option<Errno>,
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    Collecting {
        at: u64,
        bytes: Vec<u8>,
        /// True once the batch has been sent to a worker. None of its writes is acknowledged before that.
        is_sent: bool,
        /// True once the batch accepts no more writes.
        is_complete: bool,
    },
    Writing,
}

/// What became of a write.
pub enum Added {
    /// The write has joined the present batch.
    Taken,
    /// The write begins a batch, which the caller has to send to a worker.
    Begun(WriteBatch),
    /// The caller has to do the write itself, after the present batch.
    Refused,
}

/// Small writes that are not on the volume yet. If this is dropped before [`finish`](Self::finish), they have failed.
pub struct WriteBatch {
    writes: Arc<SmallWrites>,
    pub number: u64,
    result: io::Result<()>,
}

impl SmallWrites {
    /// Adds a write to a batch if it is sequential. Fails with the error of an earlier batch, if there is one.
    pub fn add(self: &Arc<Self>, at: u64, data: &[u8]) -> Result<Added, Errno> {
        let mut state = lock(&self.state);
        if let Some(failure) = state.failure {
            return Err(failure);
        }
        let follows = state.end.replace(at + data.len() as u64) == Some(at);
        match &mut state.phase {
            Phase::Collecting { at: start, bytes, is_sent: true, is_complete: is_complete @ false }
                if *start + bytes.len() as u64 == at =>
            {
                bytes.extend_from_slice(data);
                if bytes.len() >= BATCH_BYTES {
                    *is_complete = true;
                    self.changed.notify_all();
                }
                Ok(Added::Taken)
            }
            Phase::Idle if follows => {
                state.phase = Phase::Collecting { at, bytes: data.to_vec(), is_sent: false, is_complete: false };
                state.number += 1;
                let result = Err(io::Error::other("no worker took it"));
                Ok(Added::Begun(WriteBatch { writes: self.clone(), number: state.number, result }))
            }
            Phase::Idle | Phase::Collecting { .. } | Phase::Writing => Ok(Added::Refused),
        }
    }

    /// Records that batch `number` has been sent to a worker.
    pub fn note_sent(&self, number: u64) {
        let mut state = lock(&self.state);
        if state.number == number
            && let Phase::Collecting { is_sent, .. } = &mut state.phase
        {
            *is_sent = true;
        }
    }

    /// The batch that a later request has to [wait for](Self::wait).
    pub fn pending(&self) -> Option<u64> {
        let state = lock(&self.state);
        let is_pending = matches!(state.phase, Phase::Collecting { is_sent: true, .. } | Phase::Writing);
        is_pending.then_some(state.number)
    }

    /// Waits for the end of a batch.
    pub fn wait(&self, number: u64) {
        let mut state = lock(&self.state);
        while state.number == number && !matches!(state.phase, Phase::Idle) {
            if let Phase::Collecting { is_complete, .. } = &mut state.phase {
                *is_complete = true;
                self.changed.notify_all();
            }
            state = unpoisoned(self.changed.wait(state));
        }
    }

    /// The error of a failed batch, if there is one.
    pub fn result(&self) -> Result<(), Errno> {
        lock(&self.state).failure.map_or(Ok(()), Err)
    }

    /// Clears the error of a failed batch. Called when all programs have closed the file.
    pub fn forget_failure(&self) {
        lock(&self.state).failure = None;
    }
}

impl WriteBatch {
    /// Waits as long as more writes follow. Returns the batch's offset and its bytes.
    pub fn collect(&self) -> (u64, Vec<u8>) {
        let mut state = lock(&self.writes.state);
        let mut known = 0;
        while let Phase::Collecting { bytes, is_complete: false, .. } = &state.phase
            && bytes.len() > known
        {
            known = bytes.len();
            state = unpoisoned(self.writes.changed.wait_timeout(state, PAUSE)).0;
        }
        match mem::replace(&mut state.phase, Phase::Writing) {
            Phase::Collecting { at, bytes, .. } => (at, bytes),
            Phase::Idle | Phase::Writing => unreachable!("a batch is collected once"),
        }
    }

    /// Ends the batch with the result of writing it.
    pub fn finish(mut self, result: io::Result<()>) {
        self.result = result;
    }
}

impl Drop for WriteBatch {
    fn drop(&mut self) {
        let mut state = lock(&self.writes.state);
        state.phase = Phase::Idle;
        if let Err(error) = mem::replace(&mut self.result, Ok(())) {
            state.failure = Some(error.into());
        }
        self.writes.changed.notify_all();
    }
}

/// A batch is written when it reaches this size, which equals the largest write request of FUSE.
const BATCH_BYTES: usize = 1 << 20;
/// A batch is written if nothing follows for this long.
const PAUSE: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// The second of two writes.
    fn begin(writes: &Arc<SmallWrites>, at: u64, data: &[u8]) -> WriteBatch {
        assert!(matches!(writes.add(at - 1, &[0]), Ok(Added::Refused)));
        let Ok(Added::Begun(batch)) = writes.add(at, data) else { panic!("no new batch at {at}") };
        writes.note_sent(batch.number);
        batch
    }

    #[test]
    fn writes_that_follow_each_other_are_one() {
        let writes = Arc::new(SmallWrites::default());
        let batch = begin(&writes, 4096, &[0; 512]);
        let mut count = 1;
        while let Added::Taken = writes.add(4096 + count * 512, &[count as u8; 512]).unwrap() {
            count += 1;
        }
        assert_eq!(count as usize * 512, BATCH_BYTES);
        let (at, bytes) = batch.collect();
        batch.finish(Ok(()));
        assert_eq!((at, bytes.len()), (4096, BATCH_BYTES));
        assert!(bytes.chunks(512).zip(0..count).all(|(chunk, number)| chunk == [number as u8; 512]));
        assert_eq!(writes.pending(), None);
    }

    #[test]
    fn later_request_ends_the_batch_and_waits_for_it() {
        let writes = Arc::new(SmallWrites::default());
        let batch = begin(&writes, 1, &[1]);
        assert!(matches!(writes.add(1, &[2]), Ok(Added::Refused)));
        let pending = writes.pending().expect("the batch");
        let later = thread::spawn({
            let writes = writes.clone();
            move || writes.wait(pending)
        });
        assert_eq!(batch.collect(), (1, vec![1]));
        assert!(matches!(writes.add(2, &[2]), Ok(Added::Refused)));
        assert!(!later.is_finished());
        batch.finish(Ok(()));
        later.join().unwrap();
        // An older batch is over, whatever the present one does.
        let _present = begin(&writes, 1, &[1]);
        writes.wait(pending);
    }

    #[test]
    fn nobody_waits_for_a_batch_that_no_worker_has() {
        let writes = Arc::new(SmallWrites::default());
        assert!(matches!(writes.add(0, &[1]), Ok(Added::Refused)));
        let Ok(Added::Begun(batch)) = writes.add(1, &[1]) else { panic!("no batch") };
        assert_eq!(writes.pending(), None);
        assert!(matches!(writes.add(2, &[2]), Ok(Added::Refused)), "it would have its answer too early");
        drop(batch);
        assert!(writes.result().is_err());
    }

    #[test]
    fn failure_is_told_until_it_is_forgotten() {
        let writes = Arc::new(SmallWrites::default());
        let batch = begin(&writes, 1, &[1]);
        batch.collect();
        batch.finish(Err(io::Error::from_raw_os_error(libc::ENOSPC)));
        assert_eq!(writes.add(2, &[1]).err().map(i32::from), Some(libc::ENOSPC));
        assert_eq!(writes.result().err().map(i32::from), Some(libc::ENOSPC));
        writes.forget_failure();
        writes.result().unwrap();
    }
}
