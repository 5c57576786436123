//! The engine of choice: one `io_uring` for each queue thread.
//!
//! The ring has one submitter and deferred task work, so that the kernel processes completions when this thread asks
//! for them and never interrupts it. The thread sleeps inside the ring. Poll requests in the same ring watch the other
//! descriptors that may wake it, such as the queue's kick, so that going to sleep is one system call.
//!
//! A second ring of the same thread defers nothing: see [`Sleep::Elsewhere`].

use std::fs::File;
use std::io;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;

use io_uring::{IoUring, opcode, squeue, types};
use slab::Slab;

use super::blocking::skip;
use super::buffer::{BUFFER_ALIGN, Scratch};
use super::file::BlockFile;
use super::segments::{Segment, total};
use super::{Completion, Engine, Errno, FileEngine, Operation, WATCHED_MAX};

/// Whether this process may make a ring that does what the engine needs.
pub fn probe() -> io::Result<()> {
    let ring = make(1, Sleep::Inside)?;
    let mut probe = io_uring::Probe::new();
    ring.submitter().register_probe(&mut probe)?;
    let needed = [opcode::Readv::CODE, opcode::Writev::CODE, opcode::Fsync::CODE, opcode::Fallocate::CODE];
    if needed.iter().all(|&code| probe.is_supported(code)) {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel's io_uring lacks an operation"))
    }
}

/// Reads one block of a file, and drops the result. The wait does not keep the thread from taking signals. Fails only if
/// the ring does.
pub fn await_block(file: &File, offset: u64) -> io::Result<()> {
    let mut scratch = Scratch::default();
    let block = Segment::new(scratch.bytes(BUFFER_ALIGN).as_mut_ptr(), BUFFER_ALIGN);
    let mut engine = UringEngine::with_ring(1, Sleep::Inside)?;
    engine.begin(Some(file.as_raw_fd()), Operation::Read { offset }, &[block], 0);
    // This waits for the read, which uses the block and the file.
    drop(engine);
    Ok(())
}

/// An engine on an `io_uring`. It ignores sums: see [`BlockFile::confirms_read`].
pub struct UringEngine {
    ring: IoUring,
    /// The engine's own file. Without one, only [`FileEngine::submit_to`] works.
    file: Option<Arc<BlockFile>>,
    flights: Slab<Flight>,
    spare: Vec<Vec<Segment>>,
    /// Operations to be submitted again: interrupted, or done in part.
    again: Vec<usize>,
    /// Entries in the submission queue.
    queued: usize,
    /// The bytes of the operations that have begun since the kernel was last entered.
    queued_bytes: usize,
    /// Which of the wakers a poll request is watching.
    watched: [bool; WATCHED_MAX],
}

/// An operation between submission and completion.
struct Flight {
    operation: Operation,
    token: u64,
    /// The file, unless it is the engine's own.
    other: Option<RawFd>,
    segments: Vec<Segment>,
    first: usize,
}

/// Where the thread of a ring sleeps while it waits for completions.
#[derive(Clone, Copy)]
enum Sleep {
    /// In the ring itself.
    Inside,
    /// In another call, which watches the ring's descriptor. Deferred task work would not wake the thread there: the
    /// kernel tells those who poll a ring only of posted completions, and posts deferred ones when the ring is entered.
    Elsewhere,
}

/// The completions that one call has reaped so far.
#[derive(Default)]
struct Reaped {
    operations: usize,
    bytes_read: usize,
}

impl UringEngine {
    /// A ring for at most `depth` operations at once.
    pub fn new(file: Arc<BlockFile>, depth: usize) -> io::Result<Self> {
        let mut engine = Self::with_ring(depth, Sleep::Inside)?;
        engine.ring.submitter().register_files(&[file.as_raw_fd(), file.zeroing_descriptor()])?;
        engine.file = Some(file);
        Ok(engine)
    }

    /// A ring that has no file of its own, for [`FileEngine::submit_to`]. Its thread may sleep in another engine.
    pub fn without_file(depth: usize) -> io::Result<Self> {
        Self::with_ring(depth, Sleep::Elsewhere)
    }

    fn with_ring(depth: usize, sleep: Sleep) -> io::Result<Self> {
        let entries = depth.next_power_of_two().clamp(8, ENTRIES_MAX);
        Ok(Self {
            ring: make(entries as u32, sleep)?,
            file: None,
            flights: Slab::new(),
            spare: Vec::new(),
            again: Vec::new(),
            queued: 0,
            queued_bytes: 0,
            watched: [false; WATCHED_MAX],
        })
    }

    /// A descriptor that is readable while operations have completed, for a thread that sleeps in another engine. The
    /// ring has to be one [without a file](Self::without_file).
    pub fn waker(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring is open for as long as `self` is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }
    }

    /// Passes the submitted operations to the kernel, before the thread sleeps in another engine.
    pub fn hand_over(&mut self) -> io::Result<()> {
        if self.queued > 0 { self.enter(0) } else { Ok(()) }
    }

    #[inline]
    fn begin(&mut self, other: Option<RawFd>, operation: Operation, segments: &[Segment], token: u64) {
        let mut copy = self.spare.pop().unwrap_or_default();
        copy.extend_from_slice(segments);
        let mut flight = Flight { operation, token, other, segments: copy, first: 0 };
        flight.advance(0);
        let key = self.flights.insert(flight);
        self.push(key);
        self.queued_bytes += total(segments);
        if self.queued >= QUEUED_MAX || self.queued_bytes >= BATCH_BYTES {
            self.pass_on();
        }
    }

    fn push(&mut self, key: usize) {
        let entry = entry(&self.flights[key]).user_data(key as u64);
        // SAFETY: the flight keeps the vector in place until its completion is reaped, and the caller of `submit` keeps
        // the memory that the vector points to.
        unsafe { self.push_entry(&entry) };
    }

    /// # Safety
    ///
    /// What the entry points to must stay valid until its completion.
    unsafe fn push_entry(&mut self, entry: &squeue::Entry) {
        // SAFETY: passed on to the caller.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            // The submission queue is full: the kernel empties it.
            self.pass_on();
        }
        self.queued += 1;
    }

    /// Passes the submission queue to the kernel, and logs an error. The next `wait` fails then.
    fn pass_on(&mut self) {
        if let Err(error) = self.enter(0) {
            match &self.file {
                Some(file) => log::error!("io_uring of {}: {error}", file.path().display()),
                None => log::error!("io_uring: {error}"),
            }
        }
    }

    /// Submits what is queued and runs deferred completions.
    fn enter(&mut self, min_complete: u32) -> io::Result<()> {
        let to_submit = self.ring.submission().len() as u32;
        // SAFETY: no argument beyond the flags is passed.
        let result = unsafe {
            self.ring.submitter().enter::<libc::sigset_t>(to_submit, min_complete, IORING_ENTER_GETEVENTS, None)
        };
        self.queued = self.ring.submission().len();
        self.queued_bytes = 0;
        match result {
            Ok(_) => Ok(()),
            // A signal, or completions to reap first: both are over by the next call.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::EBUSY | libc::EAGAIN)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Whether the kernel holds completions that it posts only when the ring is entered.
    fn has_work(&mut self) -> bool {
        let queue = self.ring.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    /// Takes entries off the completion queue until it is empty or `reaped` is a full batch.
    fn reap(&mut self, completions: &mut Vec<Completion>, reaped: &mut Reaped) {
        while reaped.operations < REAPED_MAX && reaped.bytes_read < BATCH_BYTES {
            let Some(entry) = self.ring.completion().next() else { return };
            if entry.user_data() >= WAKER_TOKEN {
                self.watched[(entry.user_data() - WAKER_TOKEN) as usize] = false;
            } else if let Some(completion) = self.settle(entry.user_data() as usize, entry.result(), reaped) {
                completions.push(completion);
                reaped.operations += 1;
            }
        }
    }

    /// Handles one entry of the completion queue. Returns the completion if the entry ends its operation.
    fn settle(&mut self, key: usize, result: i32, reaped: &mut Reaped) -> Option<Completion> {
        let flight = self.flights.get_mut(key)?;
        let result = match (result, flight.operation) {
            (error @ ..=-1, _) => match Errno(-error) {
                Errno(libc::EINTR | libc::EAGAIN) => {
                    self.again.push(key);
                    return None;
                }
                error => Err(error),
            },
            (moved, Operation::Read { .. } | Operation::Write { .. }) => {
                if matches!(flight.operation, Operation::Read { .. }) {
                    reaped.bytes_read += moved as usize;
                }
                flight.advance(moved as usize);
                if flight.remaining().is_empty() {
                    Ok(())
                } else if moved == 0 {
                    // End of file inside the volume: the file was truncated while in use.
                    Err(Errno(libc::EIO))
                } else {
                    self.again.push(key);
                    return None;
                }
            }
            (_, Operation::Layer { .. }) => Err(Errno(libc::EINVAL)),
            _ => Ok(()),
        };
        let mut flight = self.flights.remove(key);
        flight.segments.clear();
        self.spare.push(mem::take(&mut flight.segments));
        Some(Completion { token: flight.token, result })
    }
}

impl Engine for UringEngine {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        self.begin(None, operation, segments, token);
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        if self.flights.is_empty() {
            return Ok(());
        }
        let mut reaped = Reaped::default();
        self.reap(completions, &mut reaped);
        if self.queued > 0 || completions.is_empty() && self.has_work() {
            self.enter(0)?;
            self.reap(completions, &mut reaped);
        }
        if !self.again.is_empty() {
            for key in mem::take(&mut self.again) {
                self.push(key);
            }
        }
        Ok(())
    }

    fn in_flight(&self) -> usize {
        self.flights.len()
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        for (index, waker) in wakers.iter().enumerate() {
            if !mem::replace(&mut self.watched[index], true) {
                let poll = opcode::PollAdd::new(types::Fd(waker.as_raw_fd()), libc::POLLIN as u32).build();
                // SAFETY: a poll request points to no memory.
                unsafe { self.push_entry(&poll.user_data(WAKER_TOKEN + index as u64)) };
            }
        }
        self.enter(1)?;
        // With nothing in flight `drive` would not look at the ring: note here which polls fired.
        if self.flights.is_empty() {
            self.reap(&mut Vec::new(), &mut Reaped::default());
        }
        Ok(())
    }
}

impl FileEngine for UringEngine {
    unsafe fn submit_to(&mut self, file: &Arc<BlockFile>, operation: Operation, segments: &[Segment], token: u64) {
        self.begin(Some(file.as_raw_fd()), operation, segments, token);
    }
}

/// Readable while operations have completed.
impl AsRawFd for UringEngine {
    fn as_raw_fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }
}

impl Drop for UringEngine {
    /// Waits for the operations in flight, whose memory the kernel still uses. Then unregisters the file: the kernel
    /// frees a closed ring only some 30 ms later, and the next process would have to wait that long for the file.
    fn drop(&mut self) {
        let mut completions = Vec::new();
        while !self.flights.is_empty() {
            if self.enter(1).and_then(|()| self.drive(&mut completions)).is_err() {
                // The ring is unusable; closing it makes the kernel cancel and wait.
                return;
            }
        }
        // If this fails, the kernel releases the file when it frees the ring.
        let _ = self.ring.submitter().unregister_files();
    }
}

impl Flight {
    fn remaining(&self) -> &[Segment] {
        &self.segments[self.first..]
    }

    fn advance(&mut self, moved: usize) {
        match &mut self.operation {
            Operation::Read { offset } | Operation::Write { offset, .. } => *offset += moved as u64,
            Operation::Sync | Operation::Zero { .. } | Operation::Layer { .. } => return,
        }
        skip(&mut self.segments, &mut self.first, moved);
        while self.segments.get(self.first).is_some_and(|segment| segment.len == 0) {
            self.first += 1;
        }
    }
}

fn entry(flight: &Flight) -> squeue::Entry {
    if let Some(file) = flight.other {
        return entry_of_other(flight, types::Fd(file));
    }
    let file = types::Fixed(0);
    let segments = flight.remaining();
    match flight.operation {
        Operation::Read { offset } => match segments {
            [only] if only.len <= u32::MAX as usize => {
                opcode::Read::new(file, only.base, only.len as u32).offset(offset).build()
            }
            _ => opcode::Readv::new(file, segments.as_ptr().cast(), segments.len() as u32).offset(offset).build(),
        },
        Operation::Write { offset, durable } => {
            let flags = if durable { libc::RWF_DSYNC } else { 0 };
            match segments {
                [only] if only.len <= u32::MAX as usize => {
                    opcode::Write::new(file, only.base, only.len as u32).offset(offset).rw_flags(flags).build()
                }
                _ => opcode::Writev::new(file, segments.as_ptr().cast(), segments.len() as u32)
                    .offset(offset)
                    .rw_flags(flags)
                    .build(),
            }
        }
        Operation::Sync => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
        Operation::Zero { offset, len, method } => {
            opcode::Fallocate::new(types::Fixed(1), len).offset(offset).mode(method.fallocate_mode()).build()
        }
        Operation::Layer { .. } => opcode::Nop::new().build(),
    }
}

fn entry_of_other(flight: &Flight, file: types::Fd) -> squeue::Entry {
    let vector = flight.remaining().as_ptr().cast();
    let count = flight.remaining().len() as u32;
    match flight.operation {
        Operation::Read { offset } => match flight.remaining() {
            [only] if only.len <= u32::MAX as usize => {
                opcode::Read::new(file, only.base, only.len as u32).offset(offset).build()
            }
            _ => opcode::Readv::new(file, vector, count).offset(offset).build(),
        },
        Operation::Write { offset, durable } => {
            let flags = if durable { libc::RWF_DSYNC } else { 0 };
            opcode::Writev::new(file, vector, count).offset(offset).rw_flags(flags).build()
        }
        operation => unreachable!("{operation:?} is neither a read nor a write"),
    }
}

fn make(entries: u32, sleep: Sleep) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    match sleep {
        Sleep::Inside => builder.setup_defer_taskrun(),
        Sleep::Elsewhere => builder.setup_coop_taskrun(),
    };
    builder
        .setup_clamp()
        .setup_single_issuer()
        .setup_taskrun_flag()
        .setup_cqsize(entries.max(8) * 2)
        .build(entries)
        .or_else(|error| match error.raw_os_error() {
            // Kernels before 6.1 lack deferred task work.
            Some(libc::EINVAL) => IoUring::builder().setup_clamp().setup_cqsize(entries.max(8) * 2).build(entries),
            _ => Err(error),
        })
        .map_err(|error| match error.raw_os_error() {
            // A bare "out of memory" would send its reader looking for the wrong thing.
            Some(libc::ENOMEM) => io::Error::new(
                io::ErrorKind::OutOfMemory,
                "no memory for an io_uring: raise RLIMIT_MEMLOCK, against which the rings of all processes of this \
                 user count (`ulimit -l`, systemd LimitMEMLOCK=), grant CAP_IPC_LOCK, or serve with --engine threads",
            ),
            _ => error,
        })
}

/// Tokens from here on are those of poll requests; keys of flights are far below.
const WAKER_TOKEN: u64 = 1 << 32;
const ENTRIES_MAX: usize = 1024;
/// Queued entries are submitted once there are this many: enough to spread the cost of the system call, and few enough
/// that the disk has work while the rest are encrypted.
const QUEUED_MAX: usize = 8;
/// Completions that one `drive` returns. When many operations complete at once, the driver can work on the first while
/// the rest are decrypted, and the disk gets its next request sooner.
const REAPED_MAX: usize = 8;
/// A batch of either kind also ends at this many bytes, because the cipher takes its time by the byte.
const BATCH_BYTES: usize = 512 << 10;
const IORING_ENTER_GETEVENTS: u32 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_reads_are_passed_on_and_reaped_in_batches_of_bytes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(BATCH_BYTES as u64).unwrap();
        let file = Arc::new(BlockFile::open(file.path(), false, 512).unwrap());
        let mut memory = crate::buffer::Scratch::default();
        let mut engine = UringEngine::new(file, 8).unwrap();
        for half in memory.bytes(2 * BATCH_BYTES).chunks_mut(BATCH_BYTES / 2) {
            let segments = [Segment::new(half.as_mut_ptr(), half.len())];
            // SAFETY: the memory outlives the engine.
            unsafe { engine.submit(Operation::Read { offset: 0 }, &segments, 0) };
        }
        assert_eq!(engine.queued, 0);
        engine.enter(4).unwrap();
        let mut completions = Vec::new();
        for expected in [2, 4] {
            engine.drive(&mut completions).unwrap();
            assert_eq!(completions.len(), expected);
        }
    }

    /// A clone's queue sleeps in the ring of its own file, while a read of the parent is in a second ring. A pipe
    /// stands for a drive that answers only after the thread has gone to sleep.
    #[test]
    fn read_of_a_second_ring_wakes_the_thread_that_sleeps_in_the_first() {
        use std::io::Write;
        use std::os::fd::AsFd;
        use std::time::Duration;

        let (slow_drive, mut answer) = io::pipe().unwrap();
        let (alarm, mut ring_alarm) = io::pipe().unwrap();
        let mut memory = [0; 1];
        let mut first = UringEngine::with_ring(8, Sleep::Inside).unwrap();
        let mut second = UringEngine::without_file(8).unwrap();
        let segments = [Segment::new(memory.as_mut_ptr(), memory.len())];
        second.begin(Some(slow_drive.as_raw_fd()), Operation::Read { offset: 0 }, &segments, 7);
        second.hand_over().unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            answer.write_all(b"x").unwrap();
            std::thread::sleep(Duration::from_secs(20));
            let _ = ring_alarm.write_all(b"x");
        });
        let mut completions = Vec::new();
        while completions.is_empty() {
            first.wait(&[alarm.as_fd(), second.waker()]).unwrap();
            assert!(first.watched[0], "only the alarm woke the thread");
            second.drive(&mut completions).unwrap();
        }
        assert_eq!((completions[0].token, completions[0].result), (7, Ok(())));
    }

    /// Otherwise the next process that opens the volume waits until the kernel has freed the ring.
    #[test]
    fn file_is_free_before_its_ring_is() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let file = Arc::new(BlockFile::open(file.path(), false, 512).unwrap());
        let engine = UringEngine::new(file, 8).unwrap();
        // SAFETY: the ring is open.
        let ring = unsafe { BorrowedFd::borrow_raw(engine.ring.as_raw_fd()) }.try_clone_to_owned().unwrap();
        let files = || {
            let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", ring.as_raw_fd())).unwrap();
            info.lines().find_map(|line| line.strip_prefix("UserFiles:").map(|count| count.trim().to_owned()))
        };
        assert_eq!(files().as_deref(), Some("2"));
        drop(engine);
        assert_eq!(files().as_deref(), Some("0"), "the ring keeps the file open");
    }
}
