//! Makes a volume larger. The process that serves the volume does that while its virtual machine runs.

use std::io;

use crate::{Handle, Kind, ManagerError};
use admin::client;
use admin::messages::ChangeResult;
use disk_format::{LockMode, Store};
use ownership::service::Ownership;

/// Gives a volume a new size, which must not be smaller than its present size.
pub fn resize(volume: &Handle, size_bytes: u64) -> Result<(), ManagerError> {
    let failed = |reason: String| ManagerError::NotResized { place: volume.to_string(), reason };
    if let Some(process) = volume.named_process() {
        match client::resize(&process, size_bytes) {
            Ok(Some(ChangeResult::Done)) => return Ok(()),
            Ok(Some(ChangeResult::Failed { reason })) => return Err(failed(reason)),
            // The process has just ended.
            Ok(None) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error.to_string())),
        }
    }
    match volume.kind()? {
        Kind::Folder(dir) if !dir.is_dir() => Err(ManagerError::not_served_at(dir)),
        Kind::Folder(dir) => {
            Store::open(dir, LockMode::Exclusive)?.grow(size_bytes)?;
            Ok(())
        }
        Kind::OneCopy(dir) => Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => {
            let copies = replicated.open(volume.key()?)?.copies;
            let resized = copies.resize(size_bytes);
            let closed = copies.close();
            resized.map_err(|error| failed(error.to_string()))?;
            closed.map_err(|error| failed(error.to_string()))
        }
    }
}
