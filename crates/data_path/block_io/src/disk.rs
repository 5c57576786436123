//! State shared by the queues of one disk: how the disk zeroes ranges, whether it has lost writes, whether it is full.
//!
//! **A failed sync is final.** The kernel may drop pages that it could not write, and reports that once: a second sync
//! would succeed although data is gone. So from the first failure on every write and sync fails, and reads go on, until
//! the file is opened again. A full disk is the exception where nothing is cached: there the sync can be repeated.

use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::Errno;
use super::extent::Extent;
use super::file::BlockFile;
use super::full_disk::{FullDisk, OnFull, is_no_room, unreported_loss};
use super::zeroing::{KnownZeroing, Zeroing};

/// The state that all queues of one disk share.
pub struct DiskState {
    /// The disk's path, for log lines.
    path: PathBuf,
    file: Option<Arc<BlockFile>>,
    read_only: bool,
    zeroing: KnownZeroing,
    is_written: AtomicBool,
    has_lost_writes: AtomicBool,
    failures: AtomicU64,
    on_full: OnFull,
    full_disk: FullDisk,
    on_unreadable: OnceLock<Box<OnUnreadable>>,
}

/// A function that learns of each read that has failed. It must not block.
pub type OnUnreadable = dyn Fn(Extent) + Send + Sync;

impl DiskState {
    /// Creates the state for the file at `path`. `file` is None for a replicated volume, whose writer handles the
    /// failures of the copies.
    pub fn new(path: PathBuf, file: Option<Arc<BlockFile>>, read_only: bool) -> Self {
        Self {
            path,
            file,
            read_only,
            zeroing: KnownZeroing::default(),
            is_written: AtomicBool::new(false),
            has_lost_writes: AtomicBool::new(false),
            failures: AtomicU64::new(0),
            on_full: OnFull::default(),
            full_disk: FullDisk::default(),
            on_unreadable: OnceLock::new(),
        }
    }

    /// Sets how writes behave while the disk is full.
    pub fn on_full(self, on_full: OnFull) -> Self {
        Self { on_full, ..self }
    }

    /// Sets the function that learns of failed reads. Only the first call counts.
    pub fn on_unreadable(&self, report: Box<OnUnreadable>) {
        let _ = self.on_unreadable.set(report);
    }

    pub(super) fn note_unreadable(&self, extent: Extent) {
        if let Some(report) = self.on_unreadable.get() {
            report(extent);
        }
    }

    /// The file that holds the bytes; none if they are on several copies.
    pub fn file(&self) -> Option<&BlockFile> {
        self.file.as_deref()
    }

    /// Whether every write is refused.
    pub fn read_only(&self) -> bool {
        self.read_only
    }

    /// Whether a write, a zeroing or a discard has begun. Operations on a single layer, such as a fill, do not count.
    pub fn is_written(&self) -> bool {
        self.is_written.load(Ordering::Relaxed)
    }

    pub(super) fn note_written(&self) {
        // A store for each request would move the cache line between the queues.
        if !self.is_written() {
            self.is_written.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a sync has failed, so that no write can be called durable any more.
    pub fn has_lost_writes(&self) -> bool {
        self.has_lost_writes.load(Ordering::Acquire)
    }

    /// Makes everything that was written durable and closes the zones, at the end of service. Waits for the disk.
    ///
    /// # Errors
    ///
    /// The kernel's error. Also fails if an earlier sync has failed.
    pub fn sync(&self) -> io::Result<()> {
        let Some(file) = self.file().filter(|_| !self.read_only) else { return Ok(()) };
        if self.has_lost_writes() {
            return Err(io::Error::other("an earlier flush has failed"));
        }
        // SAFETY: no memory is involved.
        if unsafe { libc::fdatasync(file.as_raw_fd()) } == 0 {
            file.close_zones();
            return Ok(());
        }
        let error = Errno::last();
        self.note_failed_sync(error);
        Err(io::Error::from_raw_os_error(error.0))
    }

    pub(super) fn zeroing(&self) -> Zeroing {
        self.zeroing.best()
    }

    /// The unit of ranges that the disk can zero by itself, in bytes.
    pub(super) fn zeroing_align(&self) -> u64 {
        self.file().map_or(1, BlockFile::zeroing_align)
    }

    /// Notes that the disk cannot zero ranges in this way.
    pub fn rule_out(&self, zeroing: Zeroing) {
        self.zeroing.rule_out(zeroing, &self.path);
    }

    /// Logs a failed operation. Only the 1st, 2nd, 4th, 8th failure and so on reach the log.
    pub(super) fn log_failure(&self, what: &str, offset: u64, error: Errno) {
        let count = self.failures.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() {
            let path = self.path.display();
            log::error!("{path}: {what} at byte {offset} failed: {error} (failed requests so far: {count})");
        }
    }

    pub(super) fn note_failed_sync(&self, error: Errno) {
        if !self.can_sync_again(error) {
            self.note_loss(error);
        }
    }

    /// Records a failed durable write. Such a write includes a sync, so its error may report the loss of other writes.
    /// Errors that mean that nothing was written do not count as a loss.
    pub(super) fn note_failed_durable_write(&self, error: Errno) {
        if !matches!(error.0, libc::EFAULT | libc::EINVAL) && !is_no_room(error) {
            self.note_loss(error);
        }
    }

    /// Whether a sync that failed with this error has lost nothing, and can be repeated when there is room.
    pub(super) fn can_sync_again(&self, error: Errno) -> bool {
        self.file().is_some_and(|file| file.can_sync_again(error))
    }

    /// Whether a write that failed with this error is to wait for room.
    pub(super) fn should_wait_for_room(&self, error: Errno) -> bool {
        if !is_no_room(error) {
            return false;
        }
        if let Some(error) = self.file().and_then(unreported_loss) {
            self.note_loss(error);
        }
        self.on_full == OnFull::Suspend && !self.has_lost_writes()
    }

    /// Records that a request has begun to wait for room.
    pub(super) fn begin_waiting(&self, error: Errno) {
        self.full_disk.begin_waiting(&self.path, self.file(), error);
    }

    /// Records that a request that waited for room has succeeded.
    pub(super) fn end_waiting(&self) {
        self.full_disk.end_waiting(&self.path, self.file());
    }

    /// Records that a request that waited for room has failed or was withdrawn.
    pub(super) fn give_up_waiting(&self) {
        self.full_disk.give_up_waiting();
    }

    /// Records that completed writes may be lost. Does nothing for a replicated volume, whose writer tracks which
    /// copies have lost data.
    pub fn note_loss(&self, error: Errno) {
        let Some(file) = self.file() else { return };
        file.note_failed_sync();
        if !self.has_lost_writes.swap(true, Ordering::AcqRel) {
            log::error!(
                "{}: a flush failed ({error}): writes since the last flush may be lost, and from now on every write and \
                 flush fails. Check the disk, then stop `sealblk serve` and start it again",
                self.path.display(),
            );
        }
    }
}
