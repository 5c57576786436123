//! Locks the folder of the copies, and watches whether its path still leads there.
//!
//! A disk can be mounted over the folder after the start, or again after it was unmounted. The path then leads to
//! another folder, with other copies. The replica's lock and admin socket are still in the old one, so the replica
//! ends, and a new one starts in the folder that is there now.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::fs::FlockOperation;

use super::{ReplicaError, TICK};
use process::wait;

/// The folder, with the lock that keeps a second replica away.
pub struct Root {
    folder: File,
    is_elsewhere: Arc<AtomicBool>,
}

impl Root {
    /// Locks the folder at `path`. Fails if another replica uses it.
    pub fn hold(path: &Path) -> Result<Root, ReplicaError> {
        let failed = |action| move |source| ReplicaError::Root { action, root: path.to_owned(), source };
        let folder = File::open(path).map_err(failed("open"))?;
        let found = folder.metadata().map_err(failed("examine"))?;
        if !found.is_dir() {
            return Err(failed("use")(io::ErrorKind::NotADirectory.into()));
        }
        match rustix::fs::flock(&folder, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(ReplicaError::InUse { root: path.to_owned() }),
            Err(error) => return Err(failed("lock")(error.into())),
        }
        let is_elsewhere = watch(path.to_owned(), identity(&found)).map_err(failed("watch"))?;
        Ok(Root { folder, is_elsewhere })
    }

    /// A path that leads to this folder even after a mount.
    pub fn own_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.folder.as_raw_fd()).into()
    }

    /// Returns a flag that is set once the path leads to another folder.
    pub fn is_elsewhere(&self) -> Arc<AtomicBool> {
        self.is_elsewhere.clone()
    }
}

/// Starts a thread that watches the path, because a hanging disk would block the caller. It ends when the returned flag
/// is dropped.
fn watch(path: PathBuf, held: [u64; 2]) -> io::Result<Arc<AtomicBool>> {
    let is_elsewhere = Arc::new(AtomicBool::new(false));
    let noted = Arc::downgrade(&is_elsewhere);
    let look = move || {
        while let Some(noted) = noted.upgrade() {
            // While there is no folder, its disk may be about to be mounted.
            if path.metadata().is_ok_and(|found| identity(&found) != held) {
                noted.store(true, Ordering::Relaxed);
            }
            drop(noted);
            wait::pause(TICK);
        }
    };
    thread::Builder::new().name("root".to_owned()).spawn(look)?;
    Ok(is_elsewhere)
}

fn identity(found: &Metadata) -> [u64; 2] {
    [found.dev(), found.ino()]
}
