//! The seal of an inode, which shows that the kernel has lost nothing of what it has cached for the file system.
//!
//! The seal is a write hint (see `F_SET_RW_HINT` in fcntl(2)), which the kernel keeps in memory alone. A reboot, a new mount
//! and a copy of the file all drop the seal. So may the kernel, while no process has the file open.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::{io, ptr};

/// Seals a file or a folder.
pub fn set(file: &File) -> io::Result<()> {
    let mut hint = SEAL;
    control_hint(file, F_SET_RW_HINT, &mut hint)
}

/// Takes the seal away.
pub fn clear(file: &File) -> io::Result<()> {
    control_hint(file, F_SET_RW_HINT, &mut 0)
}

/// Whether a file or a folder still has its seal.
pub fn is_set(file: &File) -> bool {
    let mut hint = 0;
    control_hint(file, F_GET_RW_HINT, &mut hint).is_ok() && hint == SEAL
}

fn control_hint(file: &File, command: i32, hint: &mut u64) -> io::Result<()> {
    // SAFETY: the descriptor and the hint are live during the call.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, ptr::from_mut(hint)) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

const F_GET_RW_HINT: i32 = 1035;
const F_SET_RW_HINT: i32 = 1036;
/// `RWH_WRITE_LIFE_SHORT`.
const SEAL: u64 = 2;
