//! Files whose lock shows that a process lives.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Opens or creates a file, and locks it until all its descriptors are closed. `None` if it is locked already.
pub fn lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Runs `work` unless a process has [locked](lock) the file. No process can lock the file meanwhile.
pub fn while_unlocked<T>(path: &Path, work: impl FnOnce() -> T) -> Option<T> {
    let file = File::open(path).ok()?;
    file.try_lock_shared().ok()?;
    let result = work();
    let _ = file.unlock();
    Some(result)
}

/// Whether a process has [locked](lock) the file.
pub fn is_locked(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let is_locked = file.try_lock_shared().is_err();
    // Closing the file may not unlock it: another thread may have copied the descriptor into a new process.
    let _ = file.unlock();
    is_locked
}
