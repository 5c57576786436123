//! Lets the CSI driver keep the listener of a disk, and pass it on to the next process.
//!
//! A front end that connects while no process accepts waits in the listener's queue. It sees neither a refusal nor a
//! reset. `docs/decisions/0051-the-listener-outlives-the-process.md` has the reasons.

use std::env;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::AddressFamily;
use rustix::net::sockopt::{socket_acceptconn, socket_domain};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// Duplicates a listening Unix socket of another process: the one whose file `is_wanted` accepts. Needs root's
/// privileges.
///
/// # Errors
///
/// `NotFound` if the process has no such listener.
pub fn of_process(process: Pid, is_wanted: impl Fn(&Path) -> bool) -> io::Result<UnixListener> {
    let handle = pidfd_open(process, PidfdFlags::empty())?;
    for entry in fs::read_dir(format!("/proc/{}/fd", process.as_raw_nonzero()))?.flatten() {
        let is_socket = fs::read_link(entry.path()).is_ok_and(|link| link.to_string_lossy().starts_with("socket:"));
        let Ok(number) = entry.file_name().to_string_lossy().parse() else { continue };
        if !is_socket {
            continue;
        }
        let socket = match pidfd_getfd(&handle, number, PidfdGetfdFlags::empty()) {
            // The process has closed it meanwhile.
            Err(Errno::BADF) => continue,
            socket => socket?,
        };
        if !is_unix_listener(socket.as_fd()) {
            continue;
        }
        let file = match file_of(&socket) {
            // It has an abstract address.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        if is_wanted(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd()))) {
            return Ok(socket.into());
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// Has the process that `command` starts inherit a listener, which it finds with [`take_passed`].
pub fn pass(listener: UnixListener, command: &mut Command) {
    command.env(VARIABLE, listener.as_raw_fd().to_string());
    let inherit = move || Ok(fcntl_setfd(&listener, FdFlags::empty())?);
    // SAFETY: between fork and exec the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(inherit) };
}

/// The listener that the parent has [passed](pass) to this process.
///
/// # Safety
///
/// To be called once, before this process opens sockets of its own.
pub unsafe fn take_passed() -> Option<UnixListener> {
    let number: RawFd = env::var(VARIABLE).ok()?.parse().ok()?;
    // SAFETY: the caller upholds the same contract.
    unsafe { take_inherited(number) }
}

/// An inherited descriptor, if it is a listening Unix socket. Children of this process do not inherit it.
///
/// # Safety
///
/// To be called once for each number, before this process opens sockets of its own.
pub unsafe fn take_inherited(number: RawFd) -> Option<UnixListener> {
    // SAFETY: the call uses no memory, and fails for a descriptor that is not open.
    if unsafe { libc::fcntl(number, libc::F_GETFD) } < 0 {
        return None;
    }
    // SAFETY: the descriptor is open.
    let descriptor = unsafe { BorrowedFd::borrow_raw(number) };
    if !is_unix_listener(descriptor) {
        return None;
    }
    fcntl_setfd(descriptor, FdFlags::CLOEXEC).ok()?;
    // SAFETY: this process has made no listener yet, so nothing else in it owns this one.
    let listener = unsafe { UnixListener::from_raw_fd(number) };
    listener.set_nonblocking(true).ok()?;
    Some(listener)
}

fn is_unix_listener(socket: BorrowedFd<'_>) -> bool {
    socket_domain(socket) == Ok(AddressFamily::UNIX) && socket_acceptconn(socket) == Ok(true)
}

/// Opens the file that a socket is bound to, with `O_PATH`. The socket's address would not do: it keeps the name that
/// the file had before any rename.
fn file_of(socket: &OwnedFd) -> io::Result<OwnedFd> {
    // SAFETY: the request has no argument.
    match unsafe { libc::ioctl(socket.as_raw_fd(), SIOCUNIXFILE) } {
        ..0 => Err(io::Error::last_os_error()),
        // SAFETY: the kernel has just made this descriptor.
        file => Ok(unsafe { OwnedFd::from_raw_fd(file) }),
    }
}

/// The environment variable with the number of the passed descriptor. An earlier release would refuse a command-line
/// argument.
const VARIABLE: &str = "SEALBLK_LISTENER";
/// From `linux/un.h`.
const SIOCUNIXFILE: libc::Ioctl = 0x89e0;
