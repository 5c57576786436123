//! Disk space that a copy sets aside, so that the operations which free space still work on a full disk.
//!
//! Small files get their blocks in advance, by [`allocate`]: the [records](crate::record_file), the region table and
//! the marks. So they can change without a new block. The **reserve** is the file `layers/reserve`. It is shortened
//! temporarily for operations that do need new blocks: a merge, a new layer, and blocks that the file system copies on
//! write, as XFS does after a reflink.
//!
//! A node has a reserve of its own, `.reserve` in the folder of its copies. It is for the sockets of processes that
//! start on a full disk.
//!
//! Invariant: space is lent to one operation, and is taken back afterwards as far as it is free then.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, FlockOperation};
use rustix::io::Errno;

use super::give_to_owner;
use super::layers::SnapshotError;
use super::layers::folder::{allocated_bytes, reserve_path};

/// The reserve of a copy. A copy without layers has none, and lends nothing.
#[derive(Clone, Debug)]
pub(crate) struct Reserve {
    /// The folder whose owner gets the file.
    dir: PathBuf,
    path: PathBuf,
}

/// How much of the reserve an operation may use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Share {
    /// The whole reserve: for a change of the view or of the list of layers.
    All,
    /// Half of the reserve: for sectors and marks, which could otherwise use it all up.
    Half,
}

/// An error that may mean that the disk is full.
pub(crate) trait RoomError {
    fn lacks_room(&self) -> bool;
}

impl Reserve {
    /// The reserve of the copy in `dir`.
    pub(crate) fn of(dir: &Path) -> Reserve {
        Reserve { dir: dir.to_owned(), path: reserve_path(dir) }
    }

    /// The reserve of the node that keeps its copies in `root`.
    fn of_node(root: &Path) -> Reserve {
        Reserve { dir: root.to_owned(), path: root.join(NODE_RESERVE_FILE) }
    }

    /// Runs `work`. As long as it fails for lack of space, frees a part of the reserve and runs it again.
    ///
    /// `work` must not call `lend` itself, because the reserve is locked.
    pub(crate) fn lend<T, E: RoomError>(&self, share: Share, mut work: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        let lacks_room = |result: &Result<T, E>| result.as_ref().is_err_and(E::lacks_room);
        let mut result = work();
        if !lacks_room(&result) {
            return result;
        }
        let Ok(file) = ReserveFile::lock(&self.path, FlockOperation::LockExclusive) else { return result };
        while lacks_room(&result) && file.release_part(share).is_ok() {
            result = work();
        }
        // What cannot be taken back now is taken back by a later renewal.
        let _ = file.fill();
        result
    }

    /// Creates the file of the reserve if it is missing, and renews it.
    pub(crate) fn keep(&self) {
        if let Ok(file) = File::options().write(true).create_new(true).mode(0o600).open(&self.path) {
            give_to_owner(&self.dir, &file);
        }
        self.renew();
    }

    /// Refills the reserve, as far as there is space. Does nothing while the reserve is lent.
    pub(crate) fn renew(&self) {
        if let Ok(file) = ReserveFile::lock(&self.path, FlockOperation::NonBlockingLockExclusive) {
            // Even a partial reserve helps, and no caller depends on the rest.
            let _ = file.fill();
        }
    }
}

/// The file of a reserve, locked against other threads and processes.
struct ReserveFile {
    file: File,
    wanted_bytes: u64,
}

impl ReserveFile {
    fn lock(path: &Path, operation: FlockOperation) -> io::Result<ReserveFile> {
        let file = File::options().write(true).custom_flags(libc::O_NOFOLLOW).open(path)?;
        let block_bytes = rustix::fs::fstatvfs(&file)?.f_frsize;
        let wanted_bytes = block_bytes.saturating_mul(RESERVE_BLOCKS).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
        rustix::fs::flock(&file, operation)?;
        Ok(ReserveFile { file, wanted_bytes })
    }

    /// Frees a part at the end of the file. Fails if nothing is left of the share.
    fn release_part(&self, share: Share) -> io::Result<()> {
        let kept_bytes = match share {
            Share::All => 0,
            Share::Half => self.wanted_bytes / 2,
        };
        let length_bytes = self.file.metadata()?.len();
        if length_bytes <= kept_bytes {
            return Err(Errno::NOSPC.into());
        }
        self.file.set_len(length_bytes.saturating_sub(self.wanted_bytes / RELEASED_PARTS).max(kept_bytes))?;
        // A file system may hand blocks out again only after its next commit.
        self.file.sync_all()
    }

    /// Extends the file in small steps, until it has its full size or the disk is full.
    fn fill(&self) -> io::Result<()> {
        // A folder that was restored from a backup has holes here.
        let mut length_bytes = self.file.metadata()?.len();
        allocate(&self.file, length_bytes)?;
        while length_bytes < self.wanted_bytes {
            let step_bytes = (self.wanted_bytes / FILLED_PARTS).min(self.wanted_bytes - length_bytes);
            if let Err(error) = self.append(length_bytes, step_bytes) {
                let _ = self.file.set_len(length_bytes);
                return Err(error);
            }
            length_bytes += step_bytes;
        }
        Ok(())
    }

    fn append(&self, offset: u64, bytes: u64) -> io::Result<()> {
        // Blocks that were never written are not shared by a reflink.
        match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), offset, bytes) {
            Ok(()) if allocated_bytes(&self.file.metadata()?) >= offset + bytes => Ok(()),
            // ZFS reports success, and allocates nothing.
            Ok(()) | Err(Errno::OPNOTSUPP) => self.file.write_all_at(&vec![0xff; bytes as usize], offset),
            Err(errno) => Err(errno.into()),
        }
    }
}

impl Drop for ReserveFile {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that another thread has just forked still has it.
        let _ = rustix::fs::flock(&self.file, FlockOperation::Unlock);
    }
}

/// Runs `work`, on a full disk with space from the reserve of the copy in `dir`, or else from that of its node.
///
/// This is for the small files without which a process cannot start, such as its socket. It needs no lock. The result
/// is that of the last attempt.
pub fn with_reserve<T>(dir: &Path, mut work: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let result = Reserve::of(dir).lend(Share::All, &mut work);
    match dir.parent() {
        Some(root) if result.as_ref().is_err_and(RoomError::lacks_room) => with_node_reserve(root, work),
        _ => result,
    }
}

/// Runs `work` as [`with_reserve`] does, with the reserve of the node that keeps its copies in `root`.
pub fn with_node_reserve<T>(root: &Path, work: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    Reserve::of_node(root).lend(Share::All, work)
}

/// Creates or refills the reserve of the node that keeps its copies in `root`, as far as there is space.
pub fn keep_node_reserve(root: &Path) {
    Reserve::of_node(root).keep();
}

/// Allocates the first `bytes` of a file, without changing its content or its length.
///
/// Does nothing if the file already has that many blocks, or if its file system cannot allocate in advance.
pub(crate) fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    if allocated_bytes(&file.metadata()?) >= bytes {
        return Ok(());
    }
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes) {
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Allocates all blocks of a sparse file, unless that would take much of the free space.
///
/// A failure is only logged, because the file still works while the disk has space.
pub(crate) fn allocate_whole(path: &Path) {
    let try_to_allocate = || {
        let file = File::options().write(true).open(path)?;
        let length_bytes = file.metadata()?.len();
        let room = rustix::fs::fstatvfs(&file)?;
        let is_affordable = length_bytes <= room.f_bavail.saturating_mul(room.f_frsize) / FREE_SHARE;
        if is_affordable { allocate(&file, length_bytes) } else { Ok(()) }
    };
    if let Err(error) = try_to_allocate() {
        log::debug!("{}: cannot allocate it in advance: {error}", path.display());
    }
}

impl RoomError for io::Error {
    fn lacks_room(&self) -> bool {
        self.raw_os_error().is_some_and(|errno| block_io::full_disk::is_no_room(block_io::Errno(errno)))
    }
}

impl RoomError for SnapshotError {
    fn lacks_room(&self) -> bool {
        matches!(self, SnapshotError::Store(error) if error.is_no_room())
    }
}

const NODE_RESERVE_FILE: &str = ".reserve";
/// The size of a reserve in blocks. XFS creates a file only while some 60 blocks are free, whatever their size.
const RESERVE_BLOCKS: u64 = 128;
/// The smallest reserve. Half of it is enough for one piece of a merge.
const RESERVE_BYTES_MIN: u64 = 1 << 20;
/// The largest reserve. Network file systems report very large blocks.
const RESERVE_BYTES_MAX: u64 = 8 << 20;
/// The number of steps in which a reserve is lent.
const RELEASED_PARTS: u64 = 4;
/// The number of steps in which a reserve is refilled.
const FILLED_PARTS: u64 = 16;
/// A file is allocated in advance if the free space is this many times as large.
const FREE_SHARE: u64 = 4;
