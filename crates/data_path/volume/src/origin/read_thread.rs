//! Runs the [direct reads](super::direct_reads) of one queue in a second thread, for a parent that has other copies.
//!
//! Any call that touches the parent's drive may hang with it. When a read is overdue, the queue leaves that thread behind, and
//! hands all its reads back to the blocking reader, which goes on with another copy.
//!
//! Invariant: the second thread never has memory of the guest.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

use super::direct_reads::{DirectReads, DirectResult, Shortcut};
use super::parent::ParentFiles;
use block_io::event_queue::EventQueue;

/// A queue's end of the thread that reads the parent's files.
pub(super) struct ReadThread {
    /// The jobs of the present thread. `None` until a read needs a thread.
    jobs: Option<Arc<EventQueue<Job>>>,
    answers: Arc<EventQueue<Answer>>,
    /// The reads in flight by their numbers, and so oldest first.
    reads: BTreeMap<u64, PendingRead>,
    next_number: u64,
    /// Wakes the queue when its oldest read may be overdue.
    timer: OwnedFd,
    /// When the timer expires, if it is set.
    alarm: Option<Instant>,
}

struct PendingRead {
    token: u64,
    files: Arc<ParentFiles>,
    start: u64,
    deadline: Instant,
}

enum Job {
    Read { number: u64, files: Arc<ParentFiles>, range: Range<u64> },
    End,
}

struct Answer {
    number: u64,
    /// `None` if the read is handed back.
    plain: Option<Vec<u8>>,
}

impl ReadThread {
    /// Fails if the kernel refuses a ring, or if no file descriptors are left.
    pub(super) fn new() -> io::Result<ReadThread> {
        block_io::uring::probe()?;
        let answers = Arc::new(EventQueue::default());
        answers.waker()?;
        let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        Ok(ReadThread { jobs: None, answers, reads: BTreeMap::new(), next_number: 0, timer, alarm: None })
    }

    fn start_thread(&self) -> io::Result<Arc<EventQueue<Job>>> {
        let jobs = Arc::new(EventQueue::default());
        jobs.waker()?;
        let theirs = jobs.clone();
        let answers = self.answers.clone();
        thread::Builder::new().name("parent".to_owned()).spawn(move || {
            if let Err(error) = run(&theirs, &answers) {
                log::warn!("the thread that reads the parent has failed: {error}");
            }
        })?;
        Ok(jobs)
    }

    /// Tells the thread to end, and does not wait for that.
    fn leave_thread(&mut self) {
        if let Some(jobs) = self.jobs.take() {
            jobs.push(Job::End);
        }
    }

    fn first_deadline(&self) -> Option<Instant> {
        self.reads.values().next().map(|read| read.deadline)
    }

    /// Sets the timer for the oldest read, unless an earlier alarm is still to come.
    fn renew_alarm(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let next = self.first_deadline();
        let is_right = match self.alarm {
            Some(alarm) => now < alarm,
            None => next.is_none(),
        };
        if is_right {
            return Ok(());
        }
        // A time of zero stops the timer.
        let left = next.map_or(Duration::ZERO, |deadline| deadline.duration_since(now) + Duration::from_millis(1));
        let it_value = Timespec::try_from(left).map_err(io::Error::other)?;
        let setting = Itimerspec { it_interval: Timespec::default(), it_value };
        rustix::time::timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &setting)?;
        self.alarm = next;
        Ok(())
    }
}

impl Shortcut for ReadThread {
    fn begin(&mut self, token: u64, files: Arc<ParentFiles>, range: Range<u64>) -> bool {
        if self.jobs.is_none() {
            self.jobs = self.start_thread().ok();
        }
        let Some(jobs) = &self.jobs else { return false };
        let number = self.next_number;
        self.next_number += 1;
        let deadline = Instant::now() + READ_TIME_MAX;
        self.reads.insert(number, PendingRead { token, files: files.clone(), start: range.start, deadline });
        jobs.push(Job::Read { number, files, range });
        true
    }

    fn drive(&mut self, end: &mut dyn FnMut(u64, DirectResult<'_>)) -> io::Result<()> {
        let mut answers = Vec::new();
        self.answers.take(&mut answers);
        for Answer { number, plain } in answers {
            let Some(read) = self.reads.remove(&number) else { continue };
            match &plain {
                Some(plain) => end(read.token, DirectResult::Read { start: read.start, plain }),
                None => end(read.token, DirectResult::HandedBack),
            }
        }
        if self.first_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
            self.leave_thread();
            for read in std::mem::take(&mut self.reads).into_values() {
                read.files.give_up();
                end(read.token, DirectResult::HandedBack);
            }
        }
        Ok(())
    }

    fn prepare_sleep<'a>(&'a mut self, watched: &mut Vec<BorrowedFd<'a>>) -> io::Result<()> {
        self.renew_alarm()?;
        watched.extend([self.answers.waker()?, self.timer.as_fd()]);
        Ok(())
    }
}

impl Drop for ReadThread {
    fn drop(&mut self) {
        self.leave_thread();
    }
}

/// The body of the thread. Without a ring, it hands every read back.
fn run(jobs: &EventQueue<Job>, answers: &EventQueue<Answer>) -> io::Result<()> {
    let mut direct = DirectReads::new().ok();
    let mut taken = Vec::new();
    loop {
        jobs.take(&mut taken);
        for job in taken.drain(..) {
            let Job::Read { number, files, range } = job else { return Ok(()) };
            if !direct.as_mut().is_some_and(|direct| direct.begin(number, files, range)) {
                answers.push(Answer { number, plain: None });
            }
        }
        let mut watched = vec![jobs.waker()?];
        if let Some(direct) = &mut direct {
            direct.drive(&mut |number, result| match result {
                DirectResult::Read { plain, .. } => answers.push(Answer { number, plain: Some(plain.to_vec()) }),
                DirectResult::HandedBack => answers.push(Answer { number, plain: None }),
            })?;
            direct.prepare_sleep(&mut watched)?;
        }
        let mut polled: Vec<PollFd<'_>> = watched.iter().map(|waker| PollFd::new(waker, PollFlags::IN)).collect();
        match rustix::event::poll(&mut polled, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// How long a queue waits for the thread.
const READ_TIME_MAX: Duration = Duration::from_secs(2);
