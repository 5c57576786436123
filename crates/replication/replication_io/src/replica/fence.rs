//! Fencing: ends the process of this node that still holds a copy after its writer was replaced.
//!
//! `sealblk serve` holds its copy by a lock that lasts as long as its process. When a writer asks for the copy in a
//! higher view than the accepted one, that process has been replaced and must neither read nor write any more. It may
//! hang, or be stopped anywhere. So the replica first asks it over its admin socket to give the copy up (see
//! `open_copies`). If it does not, the replica asks it to end (SIGTERM), and kills it if it does not do that either. A
//! process that has only just taken the copy gets time to claim the volume first: it may be about to replace the writer
//! that asks.
//!
//! Invariant: only the process that holds the lock is signalled. The note in the folder has its number and start time;
//! both must match, and the kernel must list the lock as that process's. All of this is checked after a descriptor of
//! the process was opened, and signals go through that descriptor. So nothing happens to a process that has got the
//! number since.
//!
//! Writes of a process may reach the disk a moment after its end. The new holder gets the copy only after the kernel
//! has finished them.
//!
//! How it can fail: the note is missing or wrong; the process may not be signalled; or it does not end even when it is
//! killed, because its disk does not answer. Then it keeps the copy.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use disk_format::{LockHolder, LockHolderError, Store};

/// Ends the process that holds a copy, within some seconds. Afterwards the lock is free, unless another process has
/// taken it.
///
/// After an error the process still has the copy.
pub fn end_holder(copy: &Store) -> Result<(), FenceError> {
    let dir = copy.dir();
    let folder = File::open(dir).map_err(FenceError::Folder)?;
    let holder = LockHolder::read(dir)?.ok_or(FenceError::NoNote)?;
    let pid = holder.pid();
    let process = open(pid).map_err(|source| FenceError::Signal { pid, source })?;
    let Some(process) = process else { return Err(FenceError::StaleNote { pid }) };
    if !holder.is_alive() || holder.is_self() {
        return Err(FenceError::StaleNote { pid });
    }
    if !has_lock(pid, &folder).map_err(FenceError::Folder)? {
        return Err(FenceError::NotTheHolder { pid });
    }
    let end = |signal, timeout| {
        let verb = if signal == Signal::KILL { "killing" } else { "stopping" };
        log::warn!("{}: {verb} process {pid}: another node now serves this volume", dir.display());
        end(&process, signal, timeout).map_err(|source| FenceError::Signal { pid, source })
    };
    if !end(Signal::TERM, TERM_TIMEOUT)? {
        // It may have closed the copy and go on with other work.
        let is_still_held = has_lock(pid, &folder).map_err(FenceError::Folder)?;
        if is_still_held && !end(Signal::KILL, KILL_TIMEOUT)? {
            return Err(FenceError::Unkillable { pid });
        }
    }
    if copy.await_writes(WRITES_TIMEOUT) { Ok(()) } else { Err(FenceError::Writing { pid }) }
}

/// The process that holds a copy could not be ended.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// The file `holder`, which names the process, is missing.
    #[error(
        "another process on this node has the copy open and did not record its process id: find it with lslocks and stop it"
    )]
    NoNote,
    /// The file `holder` cannot be read.
    #[error(transparent)]
    Note(#[from] LockHolderError),
    /// The recorded process has ended, and another one holds the lock.
    #[error(
        "another process on this node has the copy open, and it is not process {pid}, which is recorded: find it with lslocks and stop it"
    )]
    StaleNote {
        /// The process that has ended.
        pid: u32,
    },
    /// The process exists, but the kernel does not list the lock as its own.
    #[error(
        "process {pid} is recorded to have the copy open, but does not hold its lock: find the one that does with lslocks, also in other containers, and stop it"
    )]
    NotTheHolder {
        /// The process.
        pid: u32,
    },
    /// The locks of the folder cannot be read.
    #[error("cannot find the process that has the copy open: {0}: check the directory, and that /proc is mounted")]
    Folder(#[source] io::Error),
    /// The replica may not signal the process.
    #[error("cannot stop process {pid}, which has the copy open: {source}: run the replica as the same user")]
    Signal {
        /// The process.
        pid: u32,
        /// The reason.
        source: io::Error,
    },
    /// The process has ended or closed the copy, but its writes are still in flight.
    #[error(
        "process {pid} has closed the copy, but its data is still being written: check the disk, and find the program with lsof"
    )]
    Writing {
        /// The process.
        pid: u32,
    },
    /// The process was killed, and still exists.
    #[error("process {pid} was killed, but still has the copy open: check the disk")]
    Unkillable {
        /// The process.
        pid: u32,
    },
}

/// Opens a pidfd of the process `pid`. `None` if there is no such process.
fn open(pid: u32) -> io::Result<Option<OwnedFd>> {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return Ok(None) };
    match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// Whether the kernel lists an exclusive lock of that process on the folder.
fn has_lock(pid: u32, folder: &File) -> io::Result<bool> {
    let object = locked_object(folder)?;
    let mut locks = String::new();
    File::open("/proc/locks")?.take(LOCKS_BYTES_MAX).read_to_string(&mut locks)?;
    Ok(lists(&locks, pid, &object))
}

/// Whether `locks`, the text of /proc/locks, has an exclusive lock of that process on that object.
fn lists(locks: &str, pid: u32, object: &str) -> bool {
    let pid = pid.to_string();
    locks.lines().any(|line| {
        // A process that waits for a lock has an arrow in front of the lock's kind.
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        matches!(&fields[..], [_, "FLOCK", _, "WRITE", owner, of, ..] if *owner == pid && *of == object)
    })
}

/// Finds the device and inode by which /proc/locks names the folder.
///
/// On Btrfs and others they differ from what stat(2) says. So this briefly takes a lock of another kind, which
/// conflicts with none, and reads its entry.
fn locked_object(folder: &File) -> io::Result<String> {
    fcntl_lock(folder, FlockOperation::NonBlockingLockShared)?;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", folder.as_raw_fd()));
    fcntl_lock(folder, FlockOperation::NonBlockingUnlock)?;
    let info = info?;
    let lock = info.lines().find_map(|line| line.strip_prefix("lock:"));
    // Number, kind, strictness, access, process, object.
    let object = lock.and_then(|lock| lock.split_ascii_whitespace().nth(5));
    object.map(str::to_owned).ok_or_else(|| io::Error::other("the kernel does not list the locks of a file"))
}

/// Signals a process, and waits for it to end. Returns false if it is still there after `timeout`.
fn end(process: &OwnedFd, signal: Signal, timeout: Duration) -> io::Result<bool> {
    match pidfd_send_signal(process, signal) {
        Err(Errno::SRCH) => return Ok(true),
        sent => sent?,
    }
    let deadline = Instant::now() + timeout;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let time = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
        let process = process.as_fd();
        match rustix::event::poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&time)) {
            Err(Errno::INTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
}

/// Time for `sealblk serve` to finish its requests and flush.
const TERM_TIMEOUT: Duration = Duration::from_secs(3);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const WRITES_TIMEOUT: Duration = Duration::from_secs(5);
/// The most that is read of /proc/locks: enough for 50,000 locks.
const LOCKS_BYTES_MAX: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exclusive_locks_of_the_folder_count() {
        let locks = "1: FLOCK  ADVISORY  WRITE 41 fe:00:7 0 EOF\n\
                     1: -> FLOCK  ADVISORY  WRITE 42 fe:00:7 0 EOF\n\
                     2: FLOCK  ADVISORY  READ 43 fe:00:7 0 EOF\n\
                     3: POSIX  ADVISORY  WRITE 44 fe:00:7 0 EOF\n\
                     4: FLOCK  ADVISORY  WRITE 45 fe:00:77 0 EOF\n\
                     5: FLOCK\n";
        let owners: Vec<u32> = (40..50).filter(|pid| lists(locks, *pid, "fe:00:7")).collect();
        assert_eq!(owners, [41]);
    }

    #[test]
    fn own_lock_is_found_on_its_folder_only() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [locked, looked, elsewhere] = [&dir, &dir, &other].map(|dir| File::open(dir.path()).unwrap());
        rustix::fs::flock(&locked, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert!(has_lock(std::process::id(), &looked).unwrap());
        assert!(!has_lock(std::process::id(), &elsewhere).unwrap());
        assert!(!has_lock(1, &looked).unwrap());
        drop(locked);
        assert!(!has_lock(std::process::id(), &looked).unwrap());
    }
}
