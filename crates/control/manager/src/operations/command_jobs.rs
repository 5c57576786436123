//! The jobs that commands run on this host, such as a backup or the repair of an idle disk, for `disk status`.
//!
//! A command answers on an abstract Unix socket whose name contains the volume's id. The socket needs no space on a full disk,
//! and vanishes with a command that is killed. Only root and the command's own user are told.

use std::io::{self, Read};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType};
use uuid::Uuid;

use crate::orders::turn::is_trusted;
use block_io::pass::{JobMeter, JobStatus, Progress, Watcher};
use process::locks::lock;

/// A watcher that passes everything on to another one, and shows the job to [`jobs_of_commands`] until it is dropped.
pub struct CommandJob<'a> {
    watcher: &'a mut dyn Watcher,
    meter: Arc<Mutex<JobMeter>>,
    _socket: JobSocket,
}

impl CommandJob<'_> {
    pub fn on(volume: Uuid, watcher: &mut dyn Watcher) -> CommandJob<'_> {
        let meter = Arc::<Mutex<JobMeter>>::default();
        let theirs = meter.clone();
        let socket = JobSocket::open(volume, move || Vec::from_iter(lock(&theirs).status(Instant::now())));
        CommandJob { watcher, meter, _socket: socket }
    }
}

impl Watcher for CommandJob<'_> {
    fn advanced(&mut self, progress: Progress) {
        lock(&self.meter).note(progress, Instant::now());
        self.watcher.advanced(progress);
    }

    fn goes_on(&mut self) -> bool {
        self.watcher.goes_on()
    }

    fn trouble(&mut self, reason: &str) {
        lock(&self.meter).note_error(reason);
        self.watcher.trouble(reason);
    }
}

/// Answers [`jobs_of_commands`] until it is dropped.
pub struct JobSocket {
    /// `None` if the jobs cannot be shown. They run all the same.
    listener: Option<Arc<UnixListener>>,
}

impl JobSocket {
    pub fn open(volume: Uuid, jobs: impl Fn() -> Vec<JobStatus> + Send + 'static) -> JobSocket {
        JobSocket {
            listener: listen(volume, jobs).inspect_err(|error| log::debug!("the job is not listed: {error}")).ok(),
        }
    }
}

impl Drop for JobSocket {
    fn drop(&mut self) {
        if let Some(listener) = &self.listener {
            // This ends the thread.
            let _ = rustix::net::shutdown(listener, Shutdown::Both);
        }
    }
}

/// The jobs that commands run on a volume. A command that is suspended does not answer, and is left out.
pub fn jobs_of_commands(volume: Uuid) -> Vec<JobStatus> {
    names(volume).flat_map(|name| ask(&name).unwrap_or_default()).collect()
}

fn listen(volume: Uuid, jobs: impl Fn() -> Vec<JobStatus> + Send + 'static) -> io::Result<Arc<UnixListener>> {
    let bind = |name| UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?);
    let listener = Arc::new(names(volume).find_map(|name| bind(name).ok()).ok_or(io::ErrorKind::AddrInUse)?);
    let theirs = listener.clone();
    thread::Builder::new().name("job".to_owned()).spawn(move || {
        for client in theirs.incoming().map_while(Result::ok).filter(is_trusted) {
            // A client that has left needs no answer.
            let _ = serde_json::to_writer(io::BufWriter::new(client), &jobs());
        }
    })?;
    Ok(listener)
}

fn ask(name: &str) -> io::Result<Vec<JobStatus>> {
    // Any user may have bound the name, and a listener with a full queue would keep a blocking socket waiting.
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let command = UnixStream::from(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?);
    rustix::net::connect(&command, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    if !is_trusted(&command) {
        return Ok(Vec::new());
    }
    command.set_nonblocking(false)?;
    command.set_read_timeout(Some(ANSWER_TIME))?;
    Ok(serde_json::from_reader(io::BufReader::new(command.take(ANSWER_BYTES_MAX)))?)
}

fn names(volume: Uuid) -> impl Iterator<Item = String> {
    (0..COMMANDS_MAX).map(move |slot| format!("sealblk/jobs/{volume}/{slot}"))
}

/// How many commands on one volume are listed.
const COMMANDS_MAX: usize = 16;
const ANSWER_TIME: Duration = Duration::from_millis(500);
const ANSWER_BYTES_MAX: u64 = 64 << 10;
