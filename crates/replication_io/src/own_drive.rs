//! The drive under a copy on this node, for a process that can go on with other copies if that drive hangs.
//!
//! The replica bars a hung drive only after some time, never bars its root, and cannot close the files of other processes.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::errands::{self, Outcome};
use block_io::buffer::{BUFFER_ALIGN, Scratch};
use block_io::uring;
use disk_format::layers::is_unreadable;
use disk_format::node_root::drive_of;
use disk_format::{DATA_FILE, SUPERBLOCK_FILE, VIEW_RECORD_FILE};
use model::DriveId;
use process::locks::lock;

/// A copy's folder, and the drive that the copy was on when this value was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnDrive {
    dir: PathBuf,
    drive: DriveId,
}

/// The error for work that a drive has kept waiting for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the drive of the copy on this node does not answer")]
pub struct DriveHangs;

/// A thread that its caller has left behind.
struct Overdue {
    place: OwnDrive,
    thread: JoinHandle<()>,
}

impl OwnDrive {
    /// The present drive of the copy in `dir`.
    pub fn of(dir: &Path) -> OwnDrive {
        OwnDrive { dir: dir.to_owned(), drive: drive_of(dir) }
    }

    /// Runs `work` on the copy's folder in a thread of its own. Work that takes too long goes on, and until it has ended, all
    /// further work of this process on that copy fails at once.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce(&Path) -> T + Send + 'static) -> Result<T, DriveHangs> {
        if self.has_overdue_work() {
            return Err(DriveHangs);
        }
        let dir = self.dir.clone();
        match errands::run_within(errands::TIME_MAX, move || work(&dir)) {
            Outcome::Done(result) => Ok(result),
            Outcome::NotBegun => Err(DriveHangs),
            Outcome::Overdue(thread) => {
                lock(&OVERDUE).push(Overdue { place: self.clone(), thread });
                Err(DriveHangs)
            }
        }
    }

    /// Fails unless the drive answers a read in time, if only with an error.
    pub fn check(&self) -> Result<(), DriveHangs> {
        self.run(await_read)
    }

    /// Waits for the work that was left behind, which may have the copy's lock.
    pub(crate) fn await_overdue_work(&self) {
        while self.has_overdue_work() {
            std::thread::sleep(OVERDUE_LOOK);
        }
    }

    /// Whether some work of this process still waits for the drive.
    pub(crate) fn has_overdue_work(&self) -> bool {
        let mut overdue = lock(&OVERDUE);
        overdue.retain(|work| !work.thread.is_finished());
        overdue.iter().any(|work| work.place == *self)
    }
}

/// Waits until the drive of the copy in `dir` has answered a read, with whatever result.
///
/// Call it before anything else touches the drive. A thread that hangs in another call keeps its process from entering the
/// sandbox and from ending, and one that waits for an `io_uring` does not.
pub(crate) fn await_read(dir: &Path) {
    // The first block of the data may be a hole, and btrfs takes the superblock from its cache.
    for name in [SUPERBLOCK_FILE, DATA_FILE] {
        let opened = File::options().read(true).custom_flags(libc::O_DIRECT).open(dir.join(name));
        let Ok(file) = opened else { return };
        if uring::await_first_block(&file).is_err() {
            let _ = file.read_at(Scratch::default().bytes(BUFFER_ALIGN), 0);
        }
    }
}

/// Whether the drive of the copy in `dir` delivers the superblock, and the oldest sectors at `offset`, whatever their content.
pub(crate) fn can_read(dir: &Path, offset: u64) -> bool {
    let block = offset - offset % BUFFER_ALIGN as u64;
    read_block(&dir.join(SUPERBLOCK_FILE), 0).is_ok() && read_block(&dir.join(DATA_FILE), block).is_ok()
}

/// Whether the drive of the copy in `dir` fails to deliver a new block, or both of two records. One record may lie on a bad
/// sector, and btrfs takes small files from its cache.
pub(crate) fn reads_nothing(dir: &Path) -> bool {
    let fails = |read: io::Result<()>| read.is_err_and(|error| is_unreadable(&error));
    let record_fails = |name| fails(read_block(&dir.join(name), 0));
    (record_fails(SUPERBLOCK_FILE) && record_fails(VIEW_RECORD_FILE)) || fails(read_new_block(dir))
}

/// Writes one block to a file without a name, and reads it back past the kernel's cache.
fn read_new_block(dir: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_TMPFILE | libc::O_DIRECT).open(dir)?;
    let mut scratch = Scratch::default();
    let block = scratch.bytes(BUFFER_ALIGN);
    block.fill(1);
    // A drive that cannot write fails with the checkpoint, and a full one may answer with any error.
    if file.write_all_at(block, 0).is_err() {
        return Ok(());
    }
    file.read_exact_at(block, 0)
}

/// Reads one block past the kernel's cache, if the file system can do that.
fn read_block(path: &Path, offset: u64) -> io::Result<()> {
    let opened = File::options().read(true).custom_flags(libc::O_DIRECT).open(path);
    match opened.and_then(|file| file.read_at(Scratch::default().bytes(BUFFER_ALIGN), offset)) {
        Err(error) if error.raw_os_error() != Some(libc::EINVAL) => Err(error),
        _ => Ok(()),
    }
}

/// Waits while the file system of the copy in `dir` is frozen. It writes no byte.
pub(crate) fn await_thaw(dir: &Path) {
    if let Ok(file) = File::options().write(true).open(dir.join(SUPERBLOCK_FILE)) {
        let _ = file.write_at(&[], 0);
    }
}

static OVERDUE: Mutex<Vec<Overdue>> = Mutex::new(Vec::new());
const OVERDUE_LOOK: Duration = Duration::from_millis(100);
