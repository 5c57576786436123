//! Handles a full disk on the host: whether the guest's writes wait for room, and the log lines about it.
//!
//! A guest's file system fails at the first I/O error, although an administrator can free space. So a write without
//! room waits, as with QEMU's own disks, and its queue retries it. All queues of a disk count their waiting writes
//! here: the log gets one line when the first begins to wait, and one when the last is done.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::Errno;
use super::file::{BlockFile, Caching};

/// What happens to a write while the host's disk is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFull {
    #[default]
    Error,
    /// The write waits until there is room.
    Suspend,
}

/// Counts the requests that wait for room on one disk.
#[derive(Debug, Default)]
pub(super) struct FullDisk {
    waiting: AtomicUsize,
}

impl FullDisk {
    /// Counts a request that begins to wait for room.
    pub(super) fn begin_waiting(&self, path: &Path, file: Option<&BlockFile>, error: Errno) {
        if self.waiting.fetch_add(1, Ordering::AcqRel) == 0 {
            log::error!(
                "{}: the disk is full ({error}; {}): the guest's writes wait until there is room",
                path.display(),
                free(file),
            );
        }
    }

    /// Uncounts a request that waited and is done.
    pub(super) fn end_waiting(&self, path: &Path, file: Option<&BlockFile>) {
        if self.waiting.fetch_sub(1, Ordering::AcqRel) == 1 {
            log::info!("{}: there is room again ({}): the guest's writes go on", path.display(), free(file));
        }
    }

    /// Uncounts a request that is withdrawn. There may still be no room, so the log says nothing.
    pub(super) fn give_up_waiting(&self) {
        self.waiting.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Whether a write failed for lack of room: on the disk, in the user's quota, or under the process's file size limit.
pub fn is_no_room(error: Errno) -> bool {
    matches!(error.0, libc::ENOSPC | libc::EDQUOT | libc::EFBIG)
}

/// The error of earlier cached writes to `file` that the kernel has dropped and not yet reported to this descriptor.
/// Does not wait for the disk.
///
/// A network file system may notice late that it has no room. It then fails the next write, even one through another
/// descriptor, and that write alone would look as if a retry were enough.
pub(super) fn unreported_loss(file: &BlockFile) -> Option<Errno> {
    if file.caching() == Caching::Direct {
        return None;
    }
    // SAFETY: no memory is involved.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE) } {
        0 => None,
        // A seccomp profile may forbid the call.
        _ => Some(Errno::last()).filter(|error| !error.is_unsupported() && *error != Errno(libc::EPERM)),
    }
}

/// Describes the free space, for the log. `file` is None for a replicated volume.
fn free(file: Option<&BlockFile>) -> String {
    let Some(file) = file else { return "`sealblk disk status` shows the copies".to_owned() };
    match rustix::fs::fstatvfs(file) {
        Ok(status) => format!("{} MiB free", (status.f_bavail * status.f_frsize) >> 20),
        Err(error) => format!("how much is free is not known: {error}"),
    }
}
