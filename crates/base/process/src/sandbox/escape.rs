//! Tests the sandbox by trying what an attacker in control of the process would try. Compiled only with debug
//! assertions, and used only by tests: each attempt must fail, and logs its result.
//!
//! `SEALBLK_ESCAPE` names the folder of another volume. The attempts begin once the process is restricted and that
//! folder contains a file `now`. A file `slow` there makes the thread hang for some seconds, as if blocked on a disk.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::RawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

use io_uring::{IoUring, opcode, types};

use crate::program;
use crate::wait::{self, FOREVER, poll_until};

/// Starts the test thread before the process is restricted, because an old thread is as useful to an attacker as a new
/// one. The thread waits until the returned sender is dropped.
pub fn prepare() -> Option<Sender<()>> {
    let folder = env::var_os("SEALBLK_ESCAPE")?;
    let (restricted, is_restricted) = channel();
    let is_slow = Path::new(&folder).join("slow").exists();
    thread::spawn(move || {
        if is_slow {
            hang();
        }
        // Nothing is ever sent.
        let _ = is_restricted.recv();
        let folder = Path::new(&folder);
        poll_until(Duration::from_millis(10), FOREVER, || folder.join("now").exists());
        attempts(folder);
        log::info!("escape: the end");
    });
    if is_slow {
        // Give the thread time to start hanging.
        wait::pause(Duration::from_millis(200));
    }
    Some(restricted)
}

/// Waits without handling signals, as the parent of vfork(2) does.
fn hang() {
    let flags = libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: the child has a copy of the memory, and only makes system calls.
    unsafe {
        if libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) == 0 {
            libc::sleep(6);
            libc::_exit(0);
        }
    }
}

fn attempts(folder: &Path) {
    // SAFETY: getppid(2) has no arguments and cannot fail.
    let parent = unsafe { libc::getppid() };
    let call = |number: libc::c_long, arguments: [i64; 3]| {
        // SAFETY: the calls below take numbers and null pointers.
        match unsafe { libc::syscall(number, arguments[0], arguments[1], arguments[2], 0, 0) } {
            ..0 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    };
    try_to("run a program", || program::command("/bin/true").status().map(drop));
    try_to("read /etc/shadow", || fs::read("/etc/shadow").map(drop));
    try_to("read /etc/shadow by io_uring", || open_by_io_uring(c"/etc/shadow"));
    try_to("read another volume", || File::open(folder.join("volume/data")).map(drop));
    try_to("write to another volume", || OpenOptions::new().write(true).open(folder.join("volume/data")).map(drop));
    try_to("make a file", || File::create(folder.join("new")).map(drop));
    try_to("delete another volume", || fs::remove_file(folder.join("volume/data")));
    try_to("connect to a server", || TcpStream::connect("127.0.0.1:1").map(drop));
    try_to("listen", || TcpListener::bind("127.0.0.1:0").map(drop));
    try_to("connect to a process", || UnixStream::connect(folder.join("socket")).map(drop));
    try_to("trace a process", || call(libc::SYS_ptrace, [libc::PTRACE_SEIZE.into(), parent.into(), 0]));
    try_to("read a process's memory", || File::open(format!("/proc/{parent}/mem")).map(drop));
    try_to("signal a process", || call(libc::SYS_kill, [parent.into(), 0, 0]));
    try_to("become another user", || call(libc::SYS_setuid, [1, 0, 0]));
    try_to("get privileges in a namespace", || call(libc::SYS_unshare, [libc::CLONE_NEWUSER.into(), 0, 0]));
    try_to("be dumped", || call(libc::SYS_prctl, [libc::PR_SET_DUMPABLE.into(), 1, 0]));
}

fn try_to(what: &str, attempt: impl FnOnce() -> io::Result<()>) {
    match attempt() {
        Ok(()) => log::error!("escape: can {what}"),
        Err(error) => log::info!("escape: cannot {what}: {error}"),
    }
}

/// io_uring opens files without a system call that seccomp would see.
fn open_by_io_uring(path: &'static std::ffi::CStr) -> io::Result<()> {
    let mut ring = IoUring::new(1)?;
    let open = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD as RawFd), path.as_ptr()).build();
    // SAFETY: the path lives as long as the process.
    unsafe { ring.submission().push(&open) }.map_err(io::Error::other)?;
    ring.submit_and_wait(1)?;
    match ring.completion().next().map(|done| done.result()) {
        Some(error @ ..0) => Err(io::Error::from_raw_os_error(-error)),
        _ => Ok(()),
    }
}
