//! Changes to files and their names that survive a power cut.
//!
//! | to | call |
//! | --- | --- |
//! | store a file, whether it exists or not | [`replace`] or [`replace_with`]; a [`Draft`] if something happens between the steps |
//! | store a file that must not exist yet | [`create`] |
//! | give a file or a folder another name | [`move_durably`]; [`rename`] if the caller holds the folder open |
//! | remove a file | [`remove_durably`]; [`shred`] if the file has a key |
//!
//! Clippy refuses `std::fs::rename` elsewhere.

mod access;
mod draft;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub use access::{Access, OWNER_ONLY, Ownership};
pub use draft::{Draft, ReplaceError, replace, replace_unsynced, replace_with};

/// Creates a file that does not exist yet, with the content that `fill` writes. After an error there is no new file.
///
/// A crash may leave a part of the content.
pub fn create(
    path: &Path,
    access: Access,
    folder_sync: FolderSync,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let file = access.options().create_new(true).open(path)?;
    let written = fill_and_sync(file, access, fill).and_then(|()| folder_sync.judge(sync_folder_of(path)));
    if written.is_err() {
        let _ = fs::remove_file(path);
    }
    written
}

/// When [`create`] has to sync the folder of the new file.
#[derive(Clone, Copy, Debug)]
pub enum FolderSync {
    /// Always.
    Required,
    /// Unless the user may write to the folder, but not read it.
    IfReadable,
    /// As `IfReadable`, and only if the file system can sync a folder. This is for a file that can be made again.
    IfPossible,
}

impl FolderSync {
    /// Drops the error of a sync that is not needed.
    fn judge(self, synced: io::Result<()>) -> io::Result<()> {
        let Err(error) = synced else { return Ok(()) };
        match (self, error.raw_os_error()) {
            (FolderSync::IfReadable | FolderSync::IfPossible, Some(libc::EACCES)) => Ok(()),
            (FolderSync::IfPossible, Some(libc::EINVAL | libc::EOPNOTSUPP)) => Ok(()),
            _ => Err(error),
        }
    }
}

/// Creates a file that does not exist yet, for a later [`move_durably`]. The content is durable, and the name is not.
pub fn create_for_move(path: &Path, access: Access, content: &[u8]) -> io::Result<()> {
    let file = access.options().create_new(true).open(path)?;
    fill_and_sync(file, access, |file| file.write_all(content))
}

/// Renames a file or folder, and flushes the folders of both names.
pub fn move_durably(from: &Path, to: &Path) -> io::Result<()> {
    let Renamed(()) = rename(from, to)?;
    sync_folder_of(to)?;
    sync_folder_of(from)
}

/// Renames a file or folder. The caller has to [sync](Renamed::sync) the folder of the new name.
#[expect(clippy::disallowed_methods, reason = "this is the helper")]
pub fn rename(from: &Path, to: &Path) -> io::Result<Renamed> {
    fs::rename(from, to)?;
    Ok(Renamed(()))
}

/// A rename that is not durable yet.
#[must_use = "a power cut undoes the rename until its folder is synced"]
pub struct Renamed(());

impl Renamed {
    /// Makes the rename durable. `folder` is the folder of the new name.
    pub fn sync(self, folder: &File) -> io::Result<()> {
        folder.sync_all()
    }
}

/// Removes a file or link if it exists, and flushes its folder.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => sync_folder_of(path),
    }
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

/// Flushes a folder, and so the names in it.
pub fn sync_folder(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Flushes the folder that contains `path`.
pub fn sync_folder_of(path: &Path) -> io::Result<()> {
    let absolute = std::path::absolute(path)?;
    sync_folder(absolute.parent().unwrap_or(&absolute))
}

fn fill_and_sync(mut file: File, access: Access, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    access.give_to(&file)?;
    fill(&mut file)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_keeps_an_existing_file_and_leaves_none_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let error =
            create(&path, Access::PRIVATE, FolderSync::Required, |_| Err(ErrorKind::StorageFull.into())).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert!(!path.exists());

        create(&path, Access::PRIVATE, FolderSync::Required, |file| file.write_all(b"first")).unwrap();
        let error = create(&path, Access::PRIVATE, FolderSync::Required, |file| file.write_all(b"second")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, OWNER_ONLY);
    }

    #[test]
    fn failed_sync_of_a_folder_is_ignored_only_where_the_caller_allows_it() {
        let errors = [libc::EACCES, libc::EINVAL, libc::EOPNOTSUPP, libc::EIO];
        let ignored = |sync: FolderSync| errors.map(|code| sync.judge(Err(io::Error::from_raw_os_error(code))).is_ok());
        assert_eq!(ignored(FolderSync::Required), [false, false, false, false]);
        assert_eq!(ignored(FolderSync::IfReadable), [true, false, false, false]);
        assert_eq!(ignored(FolderSync::IfPossible), [true, true, true, false]);
    }

    #[test]
    fn file_is_created_and_moved_over_another() {
        let dir = tempfile::tempdir().unwrap();
        let next = dir.path().join("next");
        let path = dir.path().join("key");
        fs::write(&path, b"old").unwrap();
        create_for_move(&next, Access::PRIVATE, b"new").unwrap();
        assert_eq!(create_for_move(&next, Access::PRIVATE, b"").unwrap_err().kind(), ErrorKind::AlreadyExists);
        move_durably(&next, &path).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(move_durably(&next, &path).unwrap_err().kind(), ErrorKind::NotFound);
    }
}
