//! The file or block device that holds the bytes, opened for direct I/O where it can serve the
//! volume's sectors, for buffered I/O where it cannot.
//!
//! Direct I/O moves whole blocks of the file system or device. A volume whose sectors are smaller
//! than those blocks (512-byte sectors on a file system that wants 4096) could be served directly
//! only by reading, patching and writing back blocks under a lock; the page cache does exactly that
//! already and does it right, so such a volume is served through it as a whole. Mixing direct and
//! buffered writes in one block is never done: the write-back of a stale page could undo a newer
//! direct write.
//!
//! The page cache may hold what the drive lacks: stale data of a block device that another host can write to, too, or
//! pages whose write-back has failed. So the cached pages are dropped when a device is opened, which is after the volume
//! was claimed, and when a file is opened for writing.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags};

use super::buffer::{BUFFER_ALIGN, BUFFER_BYTES_MAX, BufferPool};
use super::full_disk::is_no_room;
use super::sums::SharedChecks;
use process::wait::poll_while;

/// An open file with what is known about its alignment.
#[derive(Debug)]
pub struct BlockFile {
    // Dropped before the file is closed: the next holder waits for that, and must find the zones closed.
    checks: Arc<SharedChecks>,
    file: File,
    path: PathBuf,
    caching: Caching,
    memory_align: usize,
    offset_align: usize,
    zeroing_align: u64,
    /// The original file, if this one was reopened [for another queue](Self::for_a_queue).
    first: Option<Arc<BlockFile>>,
    knows_holes: bool,
}

/// Whether bytes pass through the host's page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    /// Bytes bypass the page cache (`O_DIRECT`).
    Direct,
    /// Bytes pass through the page cache.
    Buffered,
}

impl fmt::Display for Caching {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Direct => "direct",
            Self::Buffered => "buffered",
        })
    }
}

impl BlockFile {
    /// Opens `path` so that every multiple of `unit` bytes (a power of two) can be transferred.
    pub fn open(path: &Path, read_only: bool, unit: usize) -> io::Result<Self> {
        if is_in_memory(path) {
            return Self::open_buffered(path, read_only);
        }
        match Self::open_direct(path, read_only) {
            Ok(direct) if direct.offset_align <= unit => Ok(direct),
            Ok(Self { file, offset_align, .. }) => {
                log::info!(
                    "{}: using the page cache, as direct I/O needs blocks of {offset_align} bytes here and the volume \
                     has sectors of {unit}",
                    path.display(),
                );
                drop(file);
                Self::open_buffered(path, read_only)
            }
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                log::info!("{}: using the page cache, as this file system has no direct I/O", path.display());
                Self::open_buffered(path, read_only)
            }
            Err(error) => Err(error),
        }
    }

    /// Opens `path` through the page cache, even if it supports direct I/O.
    pub fn open_buffered(path: &Path, read_only: bool) -> io::Result<Self> {
        let file = open(path, read_only, 0)?;
        if is_block_device(&file) || !read_only {
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        Ok(Self::buffered(file, path))
    }

    fn buffered(file: File, path: &Path) -> Self {
        Self {
            checks: Arc::default(),
            path: path.to_owned(),
            caching: Caching::Buffered,
            memory_align: 1,
            offset_align: 1,
            zeroing_align: zeroing_align(&file),
            first: None,
            knows_holes: knows_holes(&file),
            file,
        }
    }

    /// Returns a handle of the same file for another queue. A buffered file is reopened, because the kernel reports
    /// lost cached writes once for each open file description: if two queues shared a description, the second queue's
    /// flush would succeed although data is lost. With direct I/O nothing is cached, and one description is enough.
    pub fn for_a_queue(self: &Arc<Self>) -> io::Result<Arc<Self>> {
        if self.caching == Caching::Direct {
            return Ok(self.clone());
        }
        let is_read_only = !rustix::fs::fcntl_getfl(&self.file)?.intersects(OFlags::RDWR | OFlags::WRONLY);
        let file = self.reopen(is_read_only)?;
        let checks = self.checks.clone();
        Ok(Arc::new(Self { checks, file, path: self.path.clone(), first: Some(self.clone()), ..**self }))
    }

    /// Opens the same file once more, read-only and without its sums.
    pub(crate) fn for_reading(&self) -> io::Result<Self> {
        Ok(Self { checks: Arc::default(), file: self.reopen(true)?, path: self.path.clone(), first: None, ..*self })
    }

    fn reopen(&self, read_only: bool) -> io::Result<File> {
        let itself = PathBuf::from(format!("/proc/self/fd/{}", self.as_raw_fd()));
        let flags = if self.caching == Caching::Direct { libc::O_DIRECT } else { 0 };
        let opened = OpenOptions::new().read(true).write(!read_only).custom_flags(flags).open(&itself);
        opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", itself.display())))
    }

    pub(crate) fn shared_checks(&self) -> &SharedChecks {
        &self.checks
    }

    /// Whether the file system can be trusted when it reports a hole.
    pub fn knows_holes(&self) -> bool {
        self.knows_holes
    }

    /// Whether a sync that failed with this error has lost nothing, and can be repeated when there is room.
    pub fn can_sync_again(&self, error: crate::Errno) -> bool {
        is_no_room(error) && self.caching == Caching::Direct
    }

    /// The file itself, for a caller that needs no sums. The caller takes care of alignment.
    pub fn into_file(self) -> File {
        self.file
    }

    /// The path it was opened by.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Direct or buffered.
    pub fn caching(&self) -> Caching {
        self.caching
    }

    /// What addresses in memory must be a multiple of, in bytes.
    pub fn memory_align(&self) -> usize {
        self.memory_align
    }

    /// What offsets and lengths must be a multiple of, in bytes.
    pub fn offset_align(&self) -> usize {
        self.offset_align
    }

    /// The descriptor for `fallocate`. On a block device with cached writes, `fallocate` works only on the descriptor
    /// that was opened exclusively.
    pub fn zeroing_descriptor(&self) -> RawFd {
        self.first.as_ref().map_or(&self.file, |first| &first.file).as_raw_fd()
    }

    /// What offsets and lengths of `fallocate` must be a multiple of, in bytes.
    pub fn zeroing_align(&self) -> u64 {
        self.zeroing_align
    }

    /// Opens `path` for direct I/O. Fails with `EINVAL` if its file system has none.
    pub fn open_direct(path: &Path, read_only: bool) -> io::Result<Self> {
        let file = open(path, read_only, libc::O_DIRECT)?;
        let (memory_align, offset_align) = match reported_alignment(&file)? {
            Some(alignment) => alignment,
            None => probed_alignment(&file)?,
        };
        Ok(Self { caching: Caching::Direct, memory_align, offset_align, ..Self::buffered(file, path) })
    }
}

/// Opens a file. A block device is opened with `O_EXCL` for writing, as `mount` does. This retries for a while, since
/// the kernel may still finish writes of a process that has ended.
pub fn open(path: &Path, read_only: bool, flags: i32) -> io::Result<File> {
    let is_device = std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device());
    let exclusive = if is_device && !read_only { libc::O_EXCL } else { 0 };
    let open = || OpenOptions::new().read(true).write(!read_only).custom_flags(flags | exclusive).open(path);
    let is_busy = |error: &io::Error| error.kind() == io::ErrorKind::ResourceBusy && exclusive != 0;
    match poll_while(BUSY_STEP, BUSY_TIMEOUT, open, |opened| opened.as_ref().is_err_and(is_busy)) {
        Err(error) if is_busy(&error) => {
            let what =
                format!("{error}: it is mounted, or in use by another program or the kernel: see lsblk and lsof");
            Err(io::Error::new(error.kind(), what))
        }
        opened => opened,
    }
}

impl AsRawFd for BlockFile {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

impl AsFd for BlockFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Whether QEMU has a disk image open for writing. QEMU then holds a lock on byte 101 of the file.
pub fn is_written_by_qemu(file: &File) -> io::Result<bool> {
    let l_type = libc::F_WRLCK as _;
    let l_whence = libc::SEEK_SET as _;
    let mut lock = libc::flock { l_type, l_whence, l_start: 101, l_len: 1, l_pid: 0 };
    // SAFETY: the descriptor and the record are live during the call.
    let asked = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_GETLK, &mut lock) };
    if asked < 0 { Err(io::Error::last_os_error()) } else { Ok(i32::from(lock.l_type) != libc::F_UNLCK) }
}

/// Whether the file is on tmpfs or ramfs, where it needs no direct I/O and nothing waits for a device. False for a
/// block device, although /dev itself is in memory.
pub fn is_in_memory(path: &Path) -> bool {
    path.is_file()
        && rustix::fs::statfs(path).is_ok_and(|status| matches!(status.f_type as u32, TMPFS_MAGIC | RAMFS_MAGIC))
}

fn is_block_device(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device())
}

fn knows_holes(file: &File) -> bool {
    // A device has no holes, although /dev is a tmpfs.
    !is_block_device(file)
        && rustix::fs::fstatfs(file).is_ok_and(|status| KNOWING_HOLES.contains(&(status.f_type as u32)))
}

/// The alignment for `fallocate`: a block device zeroes only whole blocks, a file system any range of bytes.
fn zeroing_align(file: &File) -> u64 {
    if is_block_device(file) { rustix::fs::ioctl_blksszget(file).map_or(1, u64::from) } else { 1 }
}

/// The alignment that statx(2) reports, memory first; `None` where the kernel or the file system
/// does not say, an `EINVAL` error where it says that there is no direct I/O.
fn reported_alignment(file: &File) -> io::Result<Option<(usize, usize)>> {
    let status = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)?;
    if status.stx_mask & StatxFlags::DIOALIGN.bits() == 0 {
        return Ok(None);
    }
    match (status.stx_dio_mem_align as usize, status.stx_dio_offset_align as usize) {
        (0, _) | (_, 0) => Err(io::Error::from_raw_os_error(libc::EINVAL)),
        (memory, offset) if memory.is_power_of_two() && offset.is_power_of_two() && memory <= BUFFER_ALIGN => {
            Ok(Some((memory, offset)))
        }
        _ => Err(io::Error::from_raw_os_error(libc::EINVAL)),
    }
}

/// The smallest block that a direct read accepts. Memory is then aligned as much as the block.
fn probed_alignment(file: &File) -> io::Result<(usize, usize)> {
    let mut pool = BufferPool::new(BUFFER_BYTES_MAX);
    let mut buffer = pool.take(2 * BUFFER_ALIGN).expect("the pool has room for one buffer");
    for align in [512, BUFFER_ALIGN] {
        // An address and an offset that are multiples of `align` and of nothing more.
        let base = buffer.as_mut_ptr().wrapping_add(align);
        // SAFETY: the buffer has room for `align` bytes from `base` on.
        let read = unsafe { libc::pread(file.as_raw_fd(), base.cast(), align, align as i64) };
        if read >= 0 {
            return Ok((align, align));
        }
    }
    Err(io::Error::from_raw_os_error(libc::EINVAL))
}

/// How long to wait while a block device is in use.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
const BUSY_STEP: Duration = Duration::from_millis(5);
/// `f_type` of statfs(2).
const TMPFS_MAGIC: u32 = 0x0102_1994;
const RAMFS_MAGIC: u32 = 0x8584_58f6;
/// The file systems whose holes are trusted: ext4, XFS, Btrfs and tmpfs. ZFS has reported holes where data was
/// (openzfs/zfs#15526).
const KNOWING_HOLES: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, TMPFS_MAGIC];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sectors_below_direct_io_block_use_page_cache() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = folder.path().join("data");
        std::fs::write(&path, vec![7u8; 8192]).unwrap();
        let file = BlockFile::open(&path, false, 4096).unwrap();
        if file.caching() == Caching::Direct {
            assert!(file.offset_align() <= 4096);
            assert_eq!(BlockFile::open(&path, false, 1).unwrap().caching(), Caching::Buffered);
        }
        let buffered = BlockFile::open_buffered(&path, true).unwrap();
        assert_eq!((buffered.memory_align(), buffered.offset_align()), (1, 1));
    }

    #[test]
    fn probed_alignment_allows_direct_reads() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = folder.path().join("data");
        std::fs::write(&path, vec![7u8; 16384]).unwrap();
        let file = File::open(&path).unwrap();
        assert_eq!(probed_alignment(&file).unwrap(), (512, 512));
    }

    #[test]
    fn file_in_memory_uses_page_cache_and_inline_engine() {
        let file = rustix::fs::memfd_create("data", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        rustix::fs::ftruncate(&file, 8192).unwrap();
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        assert_eq!(BlockFile::open(&path, false, 512).unwrap().caching(), Caching::Buffered);
        assert_eq!(crate::EngineKind::detect(&path).0, crate::EngineKind::Inline);
        assert!(!is_in_memory(Path::new("/proc/self/status")));
    }

    #[test]
    fn missing_file_is_an_error() {
        let error = BlockFile::open(Path::new("/nonexistent/data"), false, 512).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
