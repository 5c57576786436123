//! Changes to the names of files that survive a power cut.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

mod draft;

pub use draft::{Draft, OWNER_ONLY, ReplaceError, replace};

/// Renames a file or folder, and flushes the folders of both names.
pub fn move_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_folder_of(to)?;
    sync_folder_of(from)
}

/// Removes a file or link if it exists, and flushes its folder.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => sync_folder_of(path),
    }
}

/// Flushes the folder that contains `path`.
pub fn sync_folder_of(path: &Path) -> io::Result<()> {
    let absolute = std::path::absolute(path)?;
    let folder = absolute.parent().unwrap_or(&absolute);
    File::open(folder)?.sync_all()
}

/// Removes a file with a key, as [`remove_durably`] does, and then overwrites its blocks unless it has another name. A
/// file system that copies on write, and an SSD, may keep them all the same.
pub fn shred(path: &Path) -> io::Result<()> {
    let is_file = path.symlink_metadata().is_ok_and(|status| status.is_file());
    let opened = if is_file { File::options().write(true).open(path).ok() } else { None };
    remove_durably(path)?;
    let Some(mut file) = opened else { return Ok(()) };
    let status = file.metadata()?;
    if status.nlink() == 0 {
        // This fails on a full file system that copies on write, where it has no use.
        let _ = io::copy(&mut io::repeat(0).take(status.len()), &mut file).and_then(|_| file.sync_data());
    }
    Ok(())
}
