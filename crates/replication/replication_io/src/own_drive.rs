//! The drive under a copy on this node, for a process that can go on with other copies if that drive hangs.
//!
//! The replica bars a hung drive only after some time, never bars its root, and cannot close the files of other processes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::drive_reads::{await_read, await_records};
use crate::errands::{self, Outcome};
use disk_format::SUPERBLOCK_FILE;
use disk_format::node_root::drive_of;
use model::DriveId;
use process::locks::lock;
use process::wait::{FOREVER, poll_until};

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
        poll_until(OVERDUE_LOOK, FOREVER, || !self.has_overdue_work());
    }

    /// Whether some work of this process still waits for the drive.
    pub(crate) fn has_overdue_work(&self) -> bool {
        let mut overdue = lock(&OVERDUE);
        overdue.retain(|work| !work.thread.is_finished());
        overdue.iter().any(|work| work.place == *self)
    }
}

/// Whether the drive of the copy in `dir` leaves a read unanswered for too long.
pub fn does_drive_hang(dir: &Path) -> bool {
    OwnDrive::of(dir).check().is_err()
}

/// Whether a read of the records of the copy in `dir` would hang. Records that the kernel has cached need no drive.
pub fn do_records_hang(dir: &Path) -> bool {
    OwnDrive::of(dir).run(await_records).is_err()
}

/// Waits while the file system of the copy in `dir` is frozen. It writes no byte.
pub(crate) fn await_thaw(dir: &Path) {
    if let Ok(file) = File::options().write(true).open(dir.join(SUPERBLOCK_FILE)) {
        let _ = file.write_at(&[], 0);
    }
}

static OVERDUE: Mutex<Vec<Overdue>> = Mutex::new(Vec::new());
const OVERDUE_LOOK: Duration = Duration::from_millis(100);
