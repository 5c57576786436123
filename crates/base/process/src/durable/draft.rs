//! Replaces a small file, so that a crash at any moment leaves the old one or the new one, and never a part of either.
//!
//! The order is: write the content under a temporary name, fsync it, rename it, fsync the folder. A failure before the
//! rename leaves the old file in force. After a failure from the rename on, either file may be there after a crash, and
//! the error says so.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::{Access, rename};

/// Puts `content` into the file `name` of a folder, durably, whether the file exists or not. Only its owner may read
/// it. Only one caller at a time may do this for one file.
///
/// # Errors
///
/// [`ReplaceError`], which tells whether the old file is certainly still in force.
pub fn replace(dir: &Path, name: &str, content: &[u8]) -> Result<(), ReplaceError> {
    replace_with(dir, name, Access::PRIVATE, |file| file.write_all(content))
}

/// As [`replace`], with this `access`, and with the content that `fill` writes.
pub fn replace_with(
    dir: &Path,
    name: &str,
    access: Access,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<(), ReplaceError> {
    let mut draft = Draft::write(dir, name, access, fill)?;
    draft.sync()?;
    draft.install()
}

/// As [`replace_with`], without a sync: for a file that means nothing after a reboot.
pub fn replace_unsynced(
    dir: &Path,
    name: &str,
    access: Access,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<(), ReplaceError> {
    Draft::write(dir, name, access, fill)?.install()
}

/// A new file under its temporary name, which is the final name plus `.new`. Dropping a draft that was not installed
/// removes the file.
#[derive(Debug)]
pub struct Draft {
    folder: File,
    file: File,
    path: PathBuf,
    new_path: PathBuf,
    is_installed: bool,
    is_durable: bool,
}

impl Draft {
    /// Creates the temporary file with this `access`, and calls `fill` to write the content. A failure leaves the
    /// old file untouched.
    pub fn write(
        dir: &Path,
        name: &str,
        access: Access,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> Result<Draft, ReplaceError> {
        let path = dir.join(name);
        let new_path = dir.join(format!("{name}{NEW_SUFFIX}"));
        let open = || {
            let folder = File::open(dir)?;
            // A link on a data drive must not lead to another file of the host.
            if new_path.is_symlink() {
                fs::remove_file(&new_path)?;
            }
            let file = access.options().create(true).truncate(true).custom_flags(libc::O_NOFOLLOW).open(&new_path)?;
            Ok((folder, file))
        };
        let (folder, file) = open().map_err(ReplaceError::untouched(&new_path))?;
        let mut draft = Draft { folder, file, path, new_path, is_installed: false, is_durable: false };
        access.give_to(&draft.file).map_err(ReplaceError::untouched(&draft.new_path))?;
        fill(&mut draft.file).map_err(ReplaceError::untouched(&draft.new_path))?;
        Ok(draft)
    }

    /// Makes the content durable, and makes [`install`](Self::install) sync the rename, too. Not needed for a file that
    /// means nothing after a reboot. A failure leaves the old file untouched.
    pub fn sync(&mut self) -> Result<(), ReplaceError> {
        self.file.sync_all().map_err(ReplaceError::untouched(&self.new_path))?;
        self.is_durable = true;
        Ok(())
    }

    /// The temporary path.
    pub fn new_path(&self) -> &Path {
        &self.new_path
    }

    /// Renames the draft over the old file.
    ///
    /// # Errors
    ///
    /// [`ReplaceError::Uncertain`]: either the old or the new file may be in force.
    pub fn install(&mut self) -> Result<(), ReplaceError> {
        let renamed = rename(&self.new_path, &self.path);
        self.is_installed = renamed.is_ok();
        let synced = renamed.and_then(|renamed| if self.is_durable { renamed.sync(&self.folder) } else { Ok(()) });
        synced.map_err(|source| ReplaceError::Uncertain { path: self.path.clone(), source })
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_installed {
            // The next draft would replace it anyway.
            let _ = fs::remove_file(&self.new_path);
        }
    }
}

/// A failure to replace a file. The variant says whether the old file is certainly still in force.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// The old file is in force.
    #[error("cannot write {}: {source}: check the space on the disk, and its health", .path.display())]
    Untouched {
        /// The file under its temporary name.
        path: PathBuf,
        source: io::Error,
    },
    /// The old or the new file is in force, and a crash may bring back the other.
    #[error("cannot sync the new {} to disk: {source}: check the disk", .path.display())]
    Uncertain { path: PathBuf, source: io::Error },
}

impl ReplaceError {
    /// Returns the file's path and the operating system's error.
    pub fn into_parts(self) -> (PathBuf, io::Error) {
        match self {
            ReplaceError::Untouched { path, source } | ReplaceError::Uncertain { path, source } => (path, source),
        }
    }

    /// Returns the operating system's error.
    pub fn into_source(self) -> io::Error {
        self.into_parts().1
    }

    fn untouched(path: &Path) -> impl FnOnce(io::Error) -> ReplaceError {
        let path = path.to_owned();
        move |source| ReplaceError::Untouched { path, source }
    }
}

const NEW_SUFFIX: &str = ".new";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::durable::{OWNER_ONLY, Ownership};

    #[test]
    fn exact_permissions_and_ownership_do_not_depend_on_the_umask_or_an_old_draft() {
        let dir = tempfile::tempdir().unwrap();
        let ownership = || Ownership::of(&dir.path().join("report").metadata().unwrap());
        fs::write(dir.path().join("report.new"), b"left over").unwrap();
        replace_unsynced(dir.path(), "report", Access::Exactly(0o666), |_| Ok(())).unwrap();
        assert_eq!(ownership().mode, 0o666);

        let wanted = Ownership { mode: 0o662, ..ownership() };
        replace_with(dir.path(), "report", Access::Owned(wanted), |_| Ok(())).unwrap();
        assert_eq!(ownership(), wanted);
    }

    #[test]
    fn link_in_the_place_of_the_draft_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let other = dir.path().join("other");
        fs::write(&other, b"other").unwrap();
        std::os::unix::fs::symlink(&other, dir.path().join("record.new")).unwrap();
        replace(dir.path(), "record", b"record").unwrap();
        assert_eq!(fs::read(other).unwrap(), b"other");
        assert_eq!(fs::read(dir.path().join("record")).unwrap(), b"record");
    }

    #[test]
    fn a_file_is_made_and_replaced_and_no_draft_is_left() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("record.new"), b"left over by a crash, and longer").unwrap();
        for content in [b"first".as_slice(), b"2nd", b""] {
            replace(dir.path(), "record", content).unwrap();
            assert_eq!(fs::read(dir.path().join("record")).unwrap(), content);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn the_error_tells_whether_the_old_file_still_stands() {
        let dir = tempfile::tempdir().unwrap();
        let error = replace(&dir.path().join("absent"), "record", b"").unwrap_err();
        assert!(matches!(error, ReplaceError::Untouched { .. }), "{error}");

        // A file cannot be renamed over a folder.
        fs::create_dir(dir.path().join("record")).unwrap();
        let error = replace(dir.path(), "record", b"").unwrap_err();
        assert!(matches!(error, ReplaceError::Uncertain { .. }), "{error}");
        assert!(error.to_string().contains("record"));
    }

    #[test]
    fn a_draft_has_its_permissions_from_the_start_and_goes_when_it_is_not_installed() {
        let dir = tempfile::tempdir().unwrap();
        let new_path = dir.path().join("key.new");
        let draft = Draft::write(dir.path(), "key", Access::PRIVATE, |file| {
            assert_eq!(file.metadata()?.permissions().mode() & 0o777, OWNER_ONLY);
            file.write_all(b"secret")
        });
        assert!(new_path.exists());
        drop(draft);
        let failed = Draft::write(dir.path(), "key", Access::PRIVATE, |_| Err(io::ErrorKind::StorageFull.into()));
        assert!(matches!(failed, Err(ReplaceError::Untouched { .. })));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
