//! Threads that read and write a volume for callers without a queue of their own.
//!
//! Each has a queue of the volume, as one of a guest's has, and does one job after another. So a job may simply wait
//! for the disk. A worker without a job drives its queue now and then: with copies, the queue has connections to close, and late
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

/// What a worker does with the volume.
pub type Task = Box<dyn FnOnce(&mut Served, &mut Scratch) + Send>;

/// The threads.
pub struct Workers {
    jobs: SyncSender<Task>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    /// # Errors
    ///
    /// The operating system's, if there can be no thread.
    pub fn start(attachment: &Arc<Attachment>) -> io::Result<Workers> {
        let (jobs, received) = sync_channel(WAITING_MAX);
        let received = Arc::new(Inbox { receiver: Mutex::new(Some(received)), returned: Condvar::new() });
        let start = |number| {
            let attachment = attachment.clone();
            let received = received.clone();
            thread::Builder::new().name(format!("file-{number}")).spawn(move || work(attachment, &received))
        };
        let threads = (0..THREADS).map(start).collect::<io::Result<_>>()?;
        Ok(Workers { jobs, threads })
    }

    /// Where to send jobs. Sending waits while too many are waiting, and fails if no thread has got a queue of the
    /// volume.
    pub fn jobs(&self) -> SyncSender<Task> {
        self.jobs.clone()
    }

    /// Finishes all jobs. Waits for callers that are about to send one.
    pub fn finish(self) {
        let Workers { jobs, threads } = self;
        drop(jobs);
        // A job that has panicked has ended its thread.
        threads.into_iter().for_each(|thread| _ = thread.join());
    }
}

fn work(attachment: Arc<Attachment>, inbox: &Inbox) {
    let mut served = match Served::new(attachment) {
        Ok(served) => served,
        // A volume has few queues if --queues says so, and one is enough here.
        Err(error) => return log::debug!("a thread that reads and writes for programs gets no queue: {error}"),
    };
    let mut scratch = Scratch::default();
    loop {
        match inbox.next_job(IDLE_INTERVAL) {
            Ok(job) => job(&mut served, &mut scratch),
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
    /// Waits for a job: at most `timeout` for the receiver, and as long again on it.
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
/// As many as QEMU has in flight: while they wait for the disk, the folder still answers. Each may hold as many bytes as one
/// write of a program, 1 MiB.
const WAITING_MAX: usize = 64;
