//! Waits until the writes of a volume's last holder have ended.
//!
//! When a process ends, its locks are released at once, but the disk may still be working on writes that it gave to
//! io_uring. The kernel keeps the file open until then. So the next holder waits until nothing has the file open for
//! writing, not even the kernel.
//!
//! A block device needs no such wait, because it is opened exclusively. On NFS the wait is neither possible nor needed:
//! there the kernel ends the writes of a process before it releases its locks.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use super::is_on_server;
use process::wait::poll_until;

/// Waits until the file is not open for writing any more. Returns false if that takes longer than `timeout`.
///
/// The kernel grants a read lease on a regular file under exactly this condition.
pub fn await_writes(data: &Path, timeout: Duration) -> bool {
    let Ok(file) = File::open(data) else { return true };
    if !file.metadata().is_ok_and(|metadata| metadata.is_file()) || is_on_server(&file) {
        return true;
    }
    // The kernel has no event for the last close.
    poll_until(STEP, timeout, || {
        // If another process opens the file now, the kernel breaks the lease and sends a signal. SIGURG is ignored by
        // default.
        // SAFETY: no memory is involved. The lease ends with `file`.
        let leased = unsafe {
            libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG) == 0
                && libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) == 0
        };
        if leased {
            return true;
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::WouldBlock {
            log::warn!("{}: cannot check whether another program still writes to it: {error}", data.display());
            return true;
        }
        false
    })
}

const STEP: Duration = Duration::from_millis(1);
/// From Linux's fcntl.h; the libc crate lacks it.
const F_SETSIG: i32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_free_when_it_is_closed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(!await_writes(file.path(), Duration::ZERO));
        let path = file.into_temp_path();
        // A process that another test has just started has our descriptors until it runs its own program.
        assert!(await_writes(&path, Duration::from_secs(30)));
        // Opening the file breaks the lease, and the signal does not end this process.
        assert!(File::options().write(true).open(&path).is_ok());
    }
}
