//! Views in a folder, for volumes whose processes all run on one machine.
//!
//! | file | what it is |
//! | --- | --- |
//! | `UUID.json` | the view of a volume, replaced by a rename |
//! | `UUID.lock` | an empty file; a process that changes the view holds a `flock` on it |
//! | `UUID.holds` | a folder with the holds of its clones, while there are some |
//! | `UUID.json.new` | a view that is about to replace the other one; only a crash leaves it behind |
//!
//! A process holds the lock from reading the view to replacing it, so no other process changes it in between. The lock
//! file is never removed: one process could still wait for the old file while another locks a new one.
//!
//! Reading needs no lock, because a rename is atomic. But the new name may not be durable yet, so a reader syncs the
//! folder first.
//!
//! The folder must be on a local file system. On one that machines share, locks and renames may not work like this.

mod site;

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;
use rustix::io::Errno;
use uuid::Uuid;

use super::record::{self, RECORD_BYTES_MAX};
use super::{Swap, ViewStore, ViewStoreError, check_next, check_storable};
use disk_format::holds::{Hold, HoldFolder};
use model::{NodeName, View, ViewNumber};
use process::backoff::Backoff;
use process::durable::{ReplaceError, replace};
use process::wait;
pub use site::FileSite;

/// The view of one volume, in a folder on this machine.
#[derive(Clone, Debug)]
pub struct FileViews {
    dir: PathBuf,
    volume: Uuid,
    lock_wait: Duration,
}

impl FileViews {
    /// The view of `volume` in the existing folder `dir`. A change waits at most `lock_wait` for other processes that
    /// change the same view.
    pub fn new(dir: &Path, volume: Uuid, lock_wait: Duration) -> FileViews {
        FileViews { dir: dir.to_owned(), volume, lock_wait }
    }

    fn store(&self, view: &View) -> Result<(), ViewStoreError> {
        replace(&self.dir, &self.file_name(), &record::render(view)).map_err(|error| match error {
            ReplaceError::Untouched { .. } => self.unavailable(error),
            ReplaceError::Uncertain { .. } => ViewStoreError::Unknown { place: self.place(), source: error.into() },
        })
    }

    /// Waits for the lock. Dropping the file releases it.
    fn lock(&self) -> Result<File, ViewStoreError> {
        let path = self.dir.join(format!("{}.lock", self.volume.hyphenated()));
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = file.map_err(|error| self.unopened(error))?;
        let start = Instant::now();
        let mut backoff = Backoff::new(LOCK_PAUSE_MIN, LOCK_PAUSE_MAX);
        loop {
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(file),
                Err(Errno::WOULDBLOCK | Errno::INTR) => {}
                Err(errno) => return Err(self.unavailable(io::Error::from(errno))),
            }
            let left = self.lock_wait.saturating_sub(start.elapsed());
            if left.is_zero() {
                let message = format!("{} has been locked for {:?}", path.display(), self.lock_wait);
                return Err(self.unavailable(io::Error::new(io::ErrorKind::TimedOut, message)));
            }
            wait::pause(backoff.pause().min(left));
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.join(self.file_name())
    }

    fn hold_folder(&self) -> HoldFolder {
        HoldFolder(self.dir.join(format!("{}.holds", self.volume.hyphenated())))
    }

    fn file_name(&self) -> String {
        format!("{}.json", self.volume.hyphenated())
    }

    fn place(&self) -> String {
        self.path().display().to_string()
    }

    /// The error for a failure to open the folder, or to create a file in it.
    fn unopened(&self, error: io::Error) -> ViewStoreError {
        match error.kind() {
            io::ErrorKind::NotFound => ViewStoreError::NoFolder { dir: self.dir.clone() },
            _ => self.unavailable(error),
        }
    }

    fn unavailable(&self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ViewStoreError {
        ViewStoreError::Unavailable { place: self.place(), source: source.into() }
    }
}

impl ViewStore for FileViews {
    fn create(&mut self, first: &View) -> Result<(), ViewStoreError> {
        check_storable(self.volume, first)?;
        let _lock = self.lock()?;
        match self.path().symlink_metadata() {
            Ok(_) => Err(ViewStoreError::Exists { place: self.place() }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.store(first),
            Err(error) => Err(self.unavailable(error)),
        }
    }

    fn read(&mut self) -> Result<View, ViewStoreError> {
        // The folder is opened first, to distinguish a missing folder from a missing file.
        let folder = File::open(&self.dir).map_err(|error| self.unopened(error))?;
        let mut content = Vec::new();
        let limit = RECORD_BYTES_MAX as u64;
        match File::open(self.path()).and_then(|file| file.take(limit).read_to_end(&mut content)) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(ViewStoreError::NotFound { place: self.place() });
            }
            Err(error) => return Err(self.unavailable(error)),
        }
        // The process that replaced the file may have been killed before the new name was durable.
        folder.sync_all().map_err(|error| self.unavailable(error))?;
        let parsed = record::parse(&content, self.volume);
        parsed.map_err(|reason| ViewStoreError::of_record(self.place(), reason))
    }

    fn read_before_swap(&mut self) -> Result<View, ViewStoreError> {
        let _lock = self.lock()?;
        self.read()
    }

    fn swap(&mut self, current: ViewNumber, next: &View) -> Result<Swap, ViewStoreError> {
        check_next(self.volume, current, next)?;
        let _lock = self.lock()?;
        let stored = self.read()?;
        if stored.number != current {
            return Ok(Swap::Conflict(stored));
        }
        self.store(next)?;
        Ok(Swap::Stored)
    }

    fn relative(&self, volume: Uuid, _: Option<&str>) -> Result<Box<dyn ViewStore>, ViewStoreError> {
        Ok(Box::new(FileViews { volume, ..self.clone() }))
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ViewStoreError> {
        let holds = self.hold_folder().list().map_err(|error| self.unavailable(error))?;
        // The empty mount point of the folder has no holds either.
        self.read().map(|_| holds)
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ViewStoreError> {
        self.hold_folder().add(hold).map_err(|error| self.unavailable(error))
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<bool, ViewStoreError> {
        self.hold_folder().remove(clone).map(|()| true).map_err(|error| self.unavailable(error))
    }

    fn is_gone(&mut self, node: &NodeName) -> bool {
        crate::site::is_removed(&mut FileSite::new(&self.dir), node)
    }
}

const LOCK_PAUSE_MIN: Duration = Duration::from_millis(1);
const LOCK_PAUSE_MAX: Duration = Duration::from_millis(16);

#[cfg(test)]
mod tests;
