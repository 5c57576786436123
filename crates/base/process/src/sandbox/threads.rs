//! Restricts every thread of the process.
//!
//! Capabilities and Landlock's rules belong to a thread, and only new threads inherit them. So each thread gets a
//! signal, and restricts itself in the handler, as for setuid(3) of the C library.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::mem;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process;
use std::ptr;
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::wait;

/// The capability to use files whatever their permissions.
pub const CAP_DAC_OVERRIDE: u32 = 1 << 1;
/// The capability to read files whatever their permissions.
pub const CAP_DAC_READ_SEARCH: u32 = 1 << 2;
/// The capability to end processes of other users.
pub const CAP_KILL: u32 = 1 << 5;
/// The capability to ask the kernel whether a file of another user is open.
pub const CAP_LEASE: u32 = 1 << 28;
/// The capability to lock more memory than the limit.
pub const CAP_IPC_LOCK: u32 = 1 << 14;

/// Restricts every thread: sets `no_new_privs`, applies the Landlock ruleset, and drops all capabilities but `kept`.
/// Returns when the last thread is restricted, however long that takes.
///
/// # Errors
///
/// After an error, only some of the threads may be restricted.
pub fn restrict_all(ruleset: Option<OwnedFd>, kept: u32) -> io::Result<()> {
    RULESET.store(ruleset.as_ref().map_or(NONE, AsRawFd::as_raw_fd), Ordering::Relaxed);
    KEPT.store(kept, Ordering::Relaxed);
    install()?;
    // SAFETY: gettid(2) has no arguments and cannot fail.
    let own = unsafe { libc::gettid() };
    // An unrestricted thread may have started more threads, so repeat until no new thread appears. The calling thread
    // comes last, because the ruleset may forbid it to signal other threads.
    let mut restricted = HashSet::from([own]);
    loop {
        let is_new = |thread: &i32| restricted.insert(*thread) && !is_worker_of_io_uring(*thread);
        let new: Vec<i32> = threads()?.into_iter().filter(is_new).collect();
        if new.is_empty() {
            break;
        }
        for &thread in &new {
            signal(thread, libc::SIGRTMIN())?;
        }
        await_all(new);
    }
    restrict_this();
    match ERROR.load(Ordering::Acquire) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Runs `look` in a thread that has only the capabilities `kept`, and returns the result.
///
/// # Errors
///
/// Fails if the thread cannot be started or restricted, or if it panics.
pub fn with_capabilities<T: Send>(kept: u32, look: impl FnOnce() -> T + Send) -> io::Result<T> {
    let look = move || if keep_only(kept) == 0 { Ok(look()) } else { Err(io::Error::last_os_error()) };
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, look)?;
        thread.join().map_err(|_| io::Error::other("the thread has panicked"))?
    })
}

fn threads() -> io::Result<Vec<i32>> {
    let threads = fs::read_dir("/proc/self/task")?.flatten();
    Ok(threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok()).collect())
}

/// Whether a thread is one of the kernel's io_uring workers. Workers never handle signals, and need no restriction:
/// each request runs with the privileges of the thread that submitted it.
fn is_worker_of_io_uring(thread: i32) -> bool {
    // Field 9 of proc(5)'s stat, counted from the end of the name, and PF_IO_WORKER of Linux's sched.h.
    let stat = fs::read_to_string(format!("/proc/self/task/{thread}/stat")).unwrap_or_default();
    let flags = stat.rsplit_once(')').and_then(|(_, fields)| fields.split_ascii_whitespace().nth(9 - 3)?.parse().ok());
    flags.is_some_and(|flags: u32| flags & 0x10 != 0)
}

/// Sends a signal to a thread of this process. Returns false if the thread has exited.
fn signal(thread: i32, signal: i32) -> io::Result<bool> {
    // SAFETY: no memory is involved.
    match unsafe { libc::syscall(libc::SYS_tgkill, process::id(), thread, signal) } {
        0 => Ok(true),
        _ => match io::Error::last_os_error() {
            ended if ended.raw_os_error() == Some(libc::ESRCH) => Ok(false),
            error => Err(error),
        },
    }
}

/// Waits until these threads have restricted themselves or exited. A thread that is blocked on a disk cannot handle its
/// signal until the disk responds.
fn await_all(mut threads: Vec<i32>) {
    let begun = Instant::now();
    let mut is_said = false;
    loop {
        threads.retain(|&thread| !has_answered(thread) && signal(thread, 0).unwrap_or(false));
        if threads.is_empty() {
            return;
        }
        if !is_said && begun.elapsed() >= PATIENCE {
            let name = |thread: &i32| fs::read_to_string(format!("/proc/self/task/{thread}/comm")).unwrap_or_default();
            let names: Vec<String> = threads.iter().map(|thread| name(thread).trim_end().to_owned()).collect();
            log::warn!(
                "nothing is served yet: this process still has privileges, as a disk does not answer its threads {}",
                names.join(", ")
            );
            is_said = true;
        }
        wait::pause(if is_said { LATE_LOOK } else { LOOK });
    }
}

fn has_answered(thread: i32) -> bool {
    let count = DONE.load(Ordering::Acquire).min(ANSWERS_MAX);
    ANSWERS[..count].iter().any(|answer| answer.load(Ordering::Acquire) == thread)
}

/// Installs the signal handler. It is never removed, because a thread that is blocked on a disk may get its signal
/// late.
fn install() -> io::Result<()> {
    // SAFETY: an all-zero sigaction is a valid one to fill in. The handler makes system calls and uses atomics, no
    // more.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        action.sa_sigaction = handle as *const () as usize;
        action.sa_flags = libc::SA_RESTART;
        match libc::sigaction(libc::SIGRTMIN(), &action, ptr::null_mut()) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

extern "C" fn handle(_: libc::c_int) {
    // SAFETY: the pointer to this thread's errno is valid. errno is restored because the interrupted code may be about
    // to read it.
    unsafe {
        let errno = *libc::__errno_location();
        restrict_this();
        *libc::__errno_location() = errno;
    }
    // SAFETY: gettid(2) has no arguments and cannot fail.
    let own = unsafe { libc::gettid() };
    if let Some(answer) = ANSWERS.get(DONE.fetch_add(1, Ordering::AcqRel)) {
        answer.store(own, Ordering::Release);
    }
}

/// Restricts the calling thread as far as possible. Can be called by a signal handler.
fn restrict_this() {
    let note = |result: libc::c_long| {
        if result != 0 {
            // SAFETY: the place of this thread's errno is valid.
            ERROR.store(unsafe { *libc::__errno_location() }, Ordering::Release);
        }
    };
    let ruleset = RULESET.load(Ordering::Relaxed);
    // SAFETY: the arguments are numbers, as the manual pages of these calls describe them.
    unsafe {
        note(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0).into());
        if ruleset != NONE {
            note(libc::syscall(libc::SYS_landlock_restrict_self, ruleset, 0));
        }
    }
    note(keep_only(KEPT.load(Ordering::Relaxed)));
}

/// Drops all capabilities but `kept` from the calling thread. Returns 0 on success. Safe to call in a signal handler.
fn keep_only(kept: u32) -> libc::c_long {
    // `struct __user_cap_header_struct` for this thread, and two of `struct __user_cap_data_struct`: see capget(2).
    let header = [0x2008_0522u32, 0];
    let mut sets = [[0u32; 3]; 2];
    // SAFETY: the arguments are as the manual page describes them, and live during the calls.
    unsafe {
        match libc::syscall(libc::SYS_capget, &raw const header, &raw mut sets) {
            0 => {
                let [_, permitted, _] = sets[0];
                sets = [[kept & permitted, kept & permitted, 0], [0; 3]];
                libc::syscall(libc::SYS_capset, &raw const header, &raw const sets)
            }
            failed => failed,
        }
    }
}

/// The descriptor of the Landlock ruleset.
static RULESET: AtomicI32 = AtomicI32::new(NONE);
static KEPT: AtomicU32 = AtomicU32::new(0);
/// How many threads have handled the signal.
static DONE: AtomicUsize = AtomicUsize::new(0);
/// The ids of the threads that have handled the signal.
static ANSWERS: [AtomicI32; ANSWERS_MAX] = [const { AtomicI32::new(0) }; ANSWERS_MAX];
/// The last error of any thread.
static ERROR: AtomicI32 = AtomicI32::new(0);

const NONE: i32 = -1;
/// The capacity of `ANSWERS`: more threads than a process has after startup.
const ANSWERS_MAX: usize = 4096;
/// After this time the log names the threads that have not answered.
const PATIENCE: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_micros(50);
const LATE_LOOK: Duration = Duration::from_millis(10);
