//! A pool of threads that read and write a volume for callers that have no queue of their own.
//!
//! Each worker has its own queue of the volume, and runs one job after another, so a job may simply block on the disk.
//! An idle worker drives its queue now and then, because with copies the queue has connections to close and late
//! answers to read.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::attachment::Attachment;
use super::image::content::Served;
use block_io::buffer::Scratch;
use process::locks::lock;

/// A job for a worker. It gets the worker's access to the volume, and its scratch memory.
pub type Task = Box<dyn FnOnce(&mut Served, &mut Scratch) + Send>;

/// The pool of worker threads.
pub struct Workers {
    jobs: SyncSender<Task>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    /// Starts the workers. Fails if a thread cannot be created.
    pub fn start(attachment: &Arc<Attachment>) -> io::Result<Workers> {
        let (jobs, received) = sync_channel(WAITING_MAX);
        let received = Arc::new(Inbox { receiver: Mutex::new(Some(received)), returned: Condvar::new() });
        let mut threads = Vec::new();
        for number in 0..THREADS {
            let attachment = attachment.clone();
            let received = received.clone();
            let builder = thread::Builder::new().name(format!("file-{number}"));
            threads.push(builder.spawn(move || work(attachment, &received))?);
        }
        Ok(Workers { jobs, threads })
    }

    /// Returns a sender for jobs. Sending blocks while too many jobs wait, and fails if no worker could get a queue.
    pub fn jobs(&self) -> SyncSender<Task> {
        self.jobs.clone()
    }

    /// Finishes all jobs, and ends the workers. It waits until every sender from [`jobs`](Self::jobs) is dropped.
    pub fn finish(self) {
        let Workers { jobs, threads } = self;
        drop(jobs);
        for thread in threads {
            // An error means that a job has panicked, and ended its thread early.
            let _ = thread.join();
        }
    }
}

fn work(attachment: Arc<Attachment>, inbox: &Inbox) {
    let pauses = attachment.volume().pauses().clone();
    let mut served = match Served::new(attachment) {
        Ok(served) => served,
        // `--queues` may leave no queue for this worker. One worker is enough.
        Err(error) => return log::debug!("a thread that reads and writes for programs gets no queue: {error}"),
    };
    let mut scratch = Scratch::default();
    loop {
        match inbox.next_job(IDLE_INTERVAL) {
            Ok(job) => {
                pauses.await_end();
                job(&mut served, &mut scratch);
            }
            Err(RecvTimeoutError::Timeout) => served.drive_idle(),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// The jobs that wait for a worker. One worker at a time takes the receiver out, and waits on it.
struct Inbox {
    receiver: Mutex<Option<Receiver<Task>>>,
    returned: Condvar,
}

impl Inbox {
    /// Waits for a job: up to `timeout` for its turn at the receiver, and up to `timeout` again for a job.
    fn next_job(&self, timeout: Duration) -> Result<Task, RecvTimeoutError> {
        let waited = self.returned.wait_timeout_while(lock(&self.receiver), timeout, |receiver| receiver.is_none());
        let (mut slot, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let receiver = slot.take().ok_or(RecvTimeoutError::Timeout)?;
        drop(slot);
        let job = receiver.recv_timeout(timeout);
        *lock(&self.receiver) = Some(receiver);
        self.returned.notify_one();
        job
    }
}

/// How often a worker without a job drives its queue.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
const THREADS: usize = 4;
/// The most jobs that may wait. It equals the requests that QEMU has in flight, so the FUSE folder still answers while
/// they all wait for the disk. Each job may hold one write of up to 1 MiB.
const WAITING_MAX: usize = 64;
