//! The helper of a replica, or of upkeep: a second process, which stays outside of the sandbox.
//!
//! A sandbox cannot be widened later, so the helper does what the sandbox forbids:
//!
//! - It opens the certificate files ([`open`]). A renewal may put new files into another folder and repoint a symlink.
//! - It starts programs whose command lines were fixed at its start ([`spawn`]).
//! - It makes symbolic links of a fixed form ([`link`]). By other links a replica could mislead the processes that have keys.
//! - It starts a new replica when a disk was mounted over the folder of the copies ([`start_anew`]). The first replica
//!   then only waits for the new one, because service managers and shells know the first replica's process id.
//!
//! The helper starts before the replica has any connection. It accepts only these requests from the replica, and
//! exits when the replica does. All that is said of a replica here holds for upkeep, too.

use std::env;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getppid, kill_process, set_parent_process_death_signal, waitpid};
use vmm_sys_util::sock_ctrl_msg::ScmSocket;

use super::SandboxError;
use crate::locks::lock;

/// The helper of this process.
struct Helper {
    socket: Mutex<UnixStream>,
    grants: Grants,
}

/// All that a process may ask of its helper.
#[derive(Default)]
pub struct Grants {
    /// The files that the process reloads when they change.
    pub files: Vec<PathBuf>,
    pub programs: Vec<Command>,
    pub linker: Option<Linker>,
}

/// A function that checks the description of a link, and makes that link.
pub type Linker = Box<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

/// Forks the helper, if possible. The process must still be single-threaded. The call also returns in each replica that
/// the helper forks later.
pub fn start(mut grants: Grants) {
    let Ok((replica, helper)) = UnixStream::pair() else { return };
    let socket = match fork() {
        Ok(Some(_)) => replica,
        Ok(None) => {
            drop(replica);
            attend(&helper, &mut Attendant { grants: &mut grants, children: Vec::new() })
        }
        Err(_) => return,
    };
    let _ = HELPER.set(Helper { socket: Mutex::new(socket), grants });
}

/// Whether this process has a helper.
pub fn has_started() -> bool {
    HELPER.get().is_some()
}

/// Asks the helper to open a file for this process.
///
/// # Errors
///
/// `PermissionDenied` if there is no helper, or the file was not passed to `start`. `BrokenPipe` if the helper has
/// exited. Otherwise the operating system's error.
pub fn open(path: &Path) -> io::Result<File> {
    let helper = HELPER.get().ok_or(Errno::ACCESS)?;
    let index = helper.grants.files.iter().position(|file| file == path).ok_or(Errno::ACCESS)?;
    helper.ask_for_descriptor(index)
}

/// Asks the helper to start a program, and returns the socket that is its standard input and output. `None` unless the
/// helper was started with the same command line.
pub fn spawn(command: &Command) -> Option<io::Result<UnixStream>> {
    let helper = HELPER.get()?;
    let is_same =
        |other: &Command| other.get_program() == command.get_program() && other.get_args().eq(command.get_args());
    let index = helper.grants.files.len() + helper.grants.programs.iter().position(is_same)?;
    Some(helper.ask_for_descriptor(index).map(|socket| OwnedFd::from(socket).into()))
}

/// Asks the helper to make a link. `None` unless the helper was started with a [`Linker`].
pub fn link(description: &[u8]) -> Option<io::Result<()>> {
    let helper = HELPER.get().filter(|helper| helper.grants.linker.is_some())?;
    Some(helper.ask_for_link(description))
}

impl Helper {
    fn ask_for_link(&self, description: &[u8]) -> io::Result<()> {
        let len = u8::try_from(description.len()).map_err(|_| Errno::NAMETOOLONG)?;
        let mut socket = lock(&self.socket);
        socket.write_all(&[&[LINK, len], description].concat())?;
        let mut error = [0; 4];
        socket.read_exact(&mut error)?;
        match i32::from_ne_bytes(error) {
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    fn ask_for_descriptor(&self, index: usize) -> io::Result<File> {
        let mut socket = lock(&self.socket);
        socket.write_all(&[index as u8])?;
        let mut error = [0; 4];
        match socket.recv_with_fd(&mut error)? {
            (_, Some(file)) => Ok(file),
            (0, None) => Err(io::Error::new(ErrorKind::BrokenPipe, SandboxError::HelperEnded)),
            (_, None) => Err(io::Error::from_raw_os_error(i32::from_ne_bytes(error))),
        }
    }
}

/// Tells the helper that this replica has started successfully. If a replica forked by the helper fails before this
/// call, the helper forks another after a short pause.
pub fn note_start() {
    if let Some(helper) = HELPER.get() {
        // If the helper has exited, the next request reports that.
        let _ = lock(&helper.socket).write_all(&[STARTED]);
    }
}

/// Asks the helper to start a replica in place of this one, which must have released all its resources. Waits for the
/// new replica to exit and returns its exit status. Stops the new replica when `stop` becomes readable.
///
/// # Errors
///
/// [`SandboxError::HelperEnded`] if the helper is gone.
pub fn start_anew(stop: BorrowedFd<'_>) -> Result<u8, SandboxError> {
    let wait = |mut socket: &UnixStream| {
        socket.write_all(&[START_ANEW]).ok()?;
        if first_ready(&[socket.as_fd(), stop], None).ok()? == Some(1) {
            socket.write_all(&[STOP]).ok()?;
        }
        receive(socket)
    };
    HELPER.get().and_then(|helper| wait(&lock(&helper.socket))).ok_or(SandboxError::HelperEnded)
}

/// The helper's main loop. Returns only in a newly forked replica, with that replica's socket to the helper.
fn attend(mut first: &UnixStream, attendant: &mut Attendant<'_>) -> UnixStream {
    let signals = block_signals();
    for program in &mut attendant.grants.programs {
        let unblock = move || {
            // SAFETY: the set is live.
            unsafe { libc::sigprocmask(libc::SIG_SETMASK, &signals, std::ptr::null_mut()) };
            Ok(())
        };
        // SAFETY: sigprocmask(2) may be called after a fork.
        unsafe { program.pre_exec(unblock) };
    }
    set_name(c"sealblk-helper");
    loop {
        match receive(first) {
            None => process::exit(0),
            // The first replica is not restarted: if it fails to start, the service fails to start.
            Some(STARTED) => {}
            Some(START_ANEW) => break,
            Some(request) => attendant.answer(first, request),
        }
    }
    let helper = rustix::process::getpid();
    loop {
        let Ok((theirs, ours)) = UnixStream::pair() else { process::exit(1) };
        match fork() {
            Ok(Some(replica)) => {
                drop(theirs);
                if let Some(status) = accompany(replica, &ours, first, attendant) {
                    let _ = first.write_all(&[status]);
                    process::exit(0);
                }
            }
            Ok(None) => {
                become_replica(helper, &signals);
                return theirs;
            }
            Err(_) => process::exit(1),
        }
    }
}

/// Serves a forked replica until it exits. Returns its exit status, or `None` if another replica must be started.
fn accompany(pid: Pid, mut replica: &UnixStream, first: &UnixStream, attendant: &mut Attendant<'_>) -> Option<u8> {
    let mut has_started = false;
    let mut is_anew = false;
    let mut is_stopping = false;
    loop {
        match first_ready(&[first.as_fd(), replica.as_fd()], None) {
            Ok(Some(0)) => {
                // When the helper exits, the kernel kills the forked replica.
                let Some(_stop) = receive(first) else { process::exit(0) };
                is_stopping = true;
                let _ = kill_process(pid, Signal::TERM);
            }
            Ok(_) => match receive(replica) {
                None => break,
                Some(STARTED) => has_started = true,
                Some(START_ANEW) => {
                    is_anew = true;
                    // This replica need not wait for its successor, because no service manager knows its process id.
                    let _ = replica.write_all(&[0]);
                }
                Some(request) => attendant.answer(replica, request),
            },
            Err(_) => process::exit(1),
        }
    }
    let Ok(Some((_, ended))) = waitpid(Some(pid), WaitOptions::empty()) else { process::exit(1) };
    let status = match (ended.exit_status(), ended.terminating_signal()) {
        (Some(status), _) => status as u8,
        (_, Some(libc::SIGTERM)) if is_stopping => 0,
        (_, signal) => 128 + signal.unwrap_or_default() as u8,
    };
    if is_stopping {
        return Some(status);
    }
    if is_anew {
        return None;
    }
    if status != 0 && !has_started {
        // The folder may be one over which a disk is about to be mounted. `first` may end or ask to stop before.
        let _ = first_ready(&[first.as_fd()], Some(RETRY));
        return None;
    }
    Some(status)
}

/// The state of the helper's process.
struct Attendant<'a> {
    grants: &'a mut Grants,
    /// The programs whose end the helper has not seen yet.
    children: Vec<Child>,
}

impl Attendant<'_> {
    /// Opens a file, starts a program, or makes a link, for a replica.
    fn answer(&mut self, replica: &UnixStream, request: u8) {
        let index = usize::from(request);
        let opened = match self.grants.files.get(index) {
            Some(path) => File::open(path).map(|file| Some(OwnedFd::from(file))),
            None if request == LINK => self.link(replica).map(|()| None),
            None => self.spawn(index - self.grants.files.len()).map(Some),
        };
        let error = opened.as_ref().err().map_or(0, |error| error.raw_os_error().unwrap_or(libc::EINVAL));
        let descriptors: Vec<_> = opened.iter().flatten().map(OwnedFd::as_raw_fd).collect();
        // Sending fails only if the replica has exited.
        let _ = replica.send_with_fds(&[&error.to_ne_bytes()[..]], &descriptors);
    }

    fn link(&self, mut replica: &UnixStream) -> io::Result<()> {
        let len = receive(replica).ok_or(ErrorKind::UnexpectedEof)?;
        let mut description = vec![0; len.into()];
        replica.read_exact(&mut description)?;
        let linker = self.grants.linker.as_ref().ok_or(Errno::ACCESS)?;
        linker(&description)
    }

    fn spawn(&mut self, index: usize) -> io::Result<OwnedFd> {
        self.children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        let program = self.grants.programs.get_mut(index).ok_or(ErrorKind::InvalidInput)?;
        let (ours, theirs) = UnixStream::pair()?;
        program.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
        let spawned = program.spawn();
        // The command would keep the program's end of the socket open.
        program.stdin(Stdio::null()).stdout(Stdio::null());
        self.children.push(spawned?);
        Ok(ours.into())
    }
}

/// Reads one byte. Returns `None` if the other process has exited.
fn receive(mut socket: &UnixStream) -> Option<u8> {
    let mut byte = [0];
    socket.read_exact(&mut byte).ok().map(|()| byte[0])
}

/// Waits until a descriptor is readable, and returns its index. Returns `None` if `time` elapses first.
fn first_ready(descriptors: &[BorrowedFd<'_>], time: Option<Duration>) -> io::Result<Option<usize>> {
    let time = time.map(|time| Timespec { tv_sec: time.as_secs() as i64, tv_nsec: time.subsec_nanos().into() });
    let mut polled: Vec<_> = descriptors.iter().map(|one| PollFd::new(one, PollFlags::IN)).collect();
    loop {
        match rustix::event::poll(&mut polled, time.as_ref()) {
            Ok(_) => return Ok(polled.iter().position(|one| !one.revents().is_empty())),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Forks this process, which must be single-threaded. Returns the child's id in the parent, and `None` in the child.
fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: no other thread can hold a lock that the new process needs.
    match unsafe { libc::fork() } {
        ..0 => Err(io::Error::last_os_error()),
        process => Ok(Pid::from_raw(process)),
    }
}

/// Blocks all signals, because a signal to all processes of a terminal or a service is meant for the replica. Returns
/// the previous signal mask.
fn block_signals() -> libc::sigset_t {
    // SAFETY: all-zero sets are valid ones to fill in, and live during the calls.
    unsafe {
        let mut all = mem::zeroed();
        let mut before = mem::zeroed();
        libc::sigfillset(&mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &all, &mut before);
        before
    }
}

/// Gives a newly forked child the name and signal mask of the first replica, and makes it die with the helper.
fn become_replica(helper: Pid, signals: &libc::sigset_t) {
    if set_parent_process_death_signal(Some(Signal::KILL)).is_err() || getppid() != Some(helper) {
        process::exit(1);
    }
    set_name(c"sealblk");
    // SAFETY: this process has one thread. The set is live.
    unsafe {
        // The service manager accepts notifications only from the process that it started.
        env::remove_var("NOTIFY_SOCKET");
        libc::pthread_sigmask(libc::SIG_SETMASK, signals, std::ptr::null_mut());
    }
}

/// Sets the name that ps(1) shows for this process.
fn set_name(name: &std::ffi::CStr) {
    // SAFETY: the name is live.
    unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
}

static HELPER: OnceLock<Helper> = OnceLock::new();

// Request codes. A smaller number is the index of a file to open, or else of a program after the files.
const LINK: u8 = 252;
const STARTED: u8 = 253;
const START_ANEW: u8 = 254;
const STOP: u8 = 255;

/// How long after a failed start a replica is started again.
const RETRY: Duration = Duration::from_secs(1);
