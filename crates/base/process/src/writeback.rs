//! Lets a process take part in the host's writeback.
//!
//! A host that is short of memory writes dirty pages to their block devices. If such a device is a disk of sealblk, the
//! pages pass through its processes. An allocation in one of those must not wait for the same writeback, or both would
//! wait for ever.

use std::io;

/// Tells the kernel that this thread, and every thread that it starts later, serves block I/O: see
/// PR_SET_IO_FLUSHER(2const). Needs Linux 5.6 and `CAP_SYS_RESOURCE`.
pub fn join() -> io::Result<()> {
    let one: libc::c_ulong = 1;
    let zero: libc::c_ulong = 0;
    // SAFETY: the arguments are numbers.
    match unsafe { libc::prctl(PR_SET_IO_FLUSHER, one, zero, zero, zero) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// From `linux/prctl.h`.
const PR_SET_IO_FLUSHER: libc::c_int = 57;
