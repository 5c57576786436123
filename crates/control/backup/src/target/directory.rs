//! A target that is a directory.
//!
//! All paths begin at the open directory. So a drive that is unmounted during a backup never lets the rest of the backup
//! land on the drive below the mount point.

use std::ffi::CStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{Advice, AtFlags, Dir, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::objects::{Listed, Visitor};
use crate::{BackupError, BackupId, Objects, Spool, SpoolWriter};

/// An open directory, in which each object is a file.
pub struct Directory {
    path: PathBuf,
    top: OwnedFd,
}

impl Directory {
    pub fn open(path: &Path) -> io::Result<Directory> {
        let top = open_directory(rustix::fs::CWD, path)?;
        Ok(Directory { path: path.to_owned(), top })
    }

    /// Opens a directory below the top. Makes the directory and its parents, durably, if they are missing.
    fn provide_directory(&self, name: &str) -> io::Result<OwnedFd> {
        match open_directory(self.top.as_fd(), name) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            opened => return opened,
        }
        let mut parent = self.top.try_clone()?;
        for (depth, part) in name.split('/').enumerate() {
            match rustix::fs::mkdirat(&parent, part, Mode::from_raw_mode(0o777)) {
                Ok(()) if depth > 0 => give_to_owner(&parent, part),
                Ok(()) | Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
            sync_directory(&parent)?;
            parent = open_directory(parent.as_fd(), part)?;
        }
        Ok(parent)
    }

    #[expect(clippy::disallowed_methods, reason = "no path may lead out of the open directory")]
    fn write_file(&self, name: &str, content: &Spool) -> io::Result<()> {
        let (directory, file_name) = name.rsplit_once('/').expect("each object is in the directory of a volume");
        let directory = self.provide_directory(directory)?;
        let draft = format!("{file_name}{DRAFT_MARK}{}", getrandom::u32().map_err(io::Error::other)?);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::openat(&directory, &draft, flags, Mode::from_raw_mode(0o666))?);
        let mut written = write_durably(file, content);
        if written.is_ok() {
            written = rustix::fs::renameat(&directory, &draft, &directory, file_name).map_err(io::Error::from);
        }
        if written.is_err() {
            let _ = rustix::fs::unlinkat(&directory, &draft, AtFlags::empty());
        }
        written?;
        sync_directory(&directory)
    }

    fn read_file(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        let unreadable = |error: io::Error| BackupError::Unreadable { object: name.to_owned(), source: error.into() };
        // A named pipe must not stop the command.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut file = match rustix::fs::openat(&self.top, name, flags, Mode::empty()).map_err(io::Error::from) {
            Ok(file) => File::from(file),
            Err(error) if is_absence(&error) => return Err(BackupError::Missing { object: name.to_owned() }),
            Err(error) => return Err(unreadable(error)),
        };
        let status = file.metadata().map_err(unreadable)?;
        if !status.is_file() {
            return Err(BackupError::damaged(name, "it is not a file"));
        }
        if status.len() > bytes_max {
            return Err(BackupError::oversized(name, bytes_max));
        }
        forget_cached(&file, &status);
        let mut read_part = |length_bytes: u64| {
            let mut part = Vec::with_capacity(length_bytes as usize);
            (&mut file).take(length_bytes).read_to_end(&mut part).map_err(unreadable)?;
            Ok::<_, BackupError>(part)
        };
        if status.len() <= PART_BYTES as u64 {
            return Ok(read_part(status.len())?.into());
        }
        let mut content = SpoolWriter::default();
        for start in (0..status.len()).step_by(PART_BYTES) {
            content.append(&read_part((status.len() - start).min(PART_BYTES as u64))?)?;
        }
        content.finish()
    }

    /// Lists a directory, and the directories in it that are named after a backup.
    fn list_two_levels(&self, name: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        for owner in self.list_files(name, visit)? {
            match self.list_files(&format!("{name}{owner}/"), visit) {
                Ok(_) => {}
                // Its pieces count as missing, so that a new backup stores them again.
                Err(error @ BackupError::Target { .. }) => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Lists the files in a directory. Returns its directories that are named after a backup.
    fn list_files(&self, name: &str, visit: &mut Visitor<'_>) -> Result<Vec<BackupId>, BackupError> {
        let failed = |error: io::Error| self.failed(&format!("cannot list {name}"), error);
        let directory = match open_directory(self.top.as_fd(), name) {
            Ok(directory) => directory,
            Err(error) if is_absence(&error) => return Ok(Vec::new()),
            Err(error) => return Err(failed(error)),
        };
        let mut owners = Vec::new();
        for entry in Dir::read_from(&directory).map_err(|errno| failed(errno.into()))? {
            let entry = match entry {
                Ok(entry) => entry,
                // A prune has removed the empty directory.
                Err(Errno::NOENT) => break,
                Err(errno) => return Err(failed(errno.into())),
            };
            let Some(file_name) = object_name(entry.file_name()) else { continue };
            let status = rustix::fs::statat(&directory, file_name, AtFlags::empty());
            let file_type = status.map_or(entry.file_type(), |status| FileType::from_raw_mode(status.st_mode));
            if file_type == FileType::Directory {
                owners.extend(file_name.parse::<BackupId>().ok());
            } else {
                // An entry whose status cannot be read is there all the same.
                let length_bytes = status.ok().map(|status| status.st_size.unsigned_abs());
                visit(Listed { name: &format!("{name}{file_name}"), length_bytes })?;
            }
        }
        Ok(owners)
    }

    /// The names in a directory, as far as they can be read.
    fn names_in(&self, directory: &str) -> Vec<String> {
        let Ok(opened) = open_directory(self.top.as_fd(), directory) else { return Vec::new() };
        let entries = Dir::new(opened).into_iter().flatten().map_while(Result::ok);
        let names = entries.filter_map(|entry| entry.file_name().to_str().ok().map(str::to_owned));
        names.filter(|name| !name.starts_with('.')).collect()
    }

    fn remove_drafts_in(&self, directory: &str) {
        let Ok(opened) = open_directory(self.top.as_fd(), directory) else { return };
        for entry in Dir::read_from(&opened).into_iter().flatten().map_while(Result::ok) {
            if entry.file_name().to_string_lossy().contains(DRAFT_MARK) {
                let _ = rustix::fs::unlinkat(&opened, entry.file_name(), AtFlags::empty());
            }
        }
    }

    fn failed(&self, action: &str, error: io::Error) -> BackupError {
        let target = self.path.display().to_string();
        if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return BackupError::Full { target };
        }
        BackupError::Target { target, source: format!("{action}: {error}").into() }
    }
}

impl Objects for Directory {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        self.write_file(name, content).map_err(|error| self.failed(&format!("cannot write {name}"), error))
    }

    /// Tries once more after an error, as a soft mount of NFS gives one for a lost packet.
    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        match self.read_file(name, bytes_max) {
            Err(BackupError::Unreadable { .. }) => self.read_file(name, bytes_max),
            result => result,
        }
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.list_two_levels(directory, visit)
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        let failed = |errno: Errno| self.failed("cannot list it", errno.into());
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.top).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if entry.file_type() != FileType::RegularFile {
                names.extend(object_name(entry.file_name()).map(str::to_owned));
            }
        }
        Ok(names)
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        let failed = |error: io::Error| self.failed(&format!("cannot delete {name}"), error);
        if let Err(error) = rustix::fs::unlinkat(&self.top, name, AtFlags::empty()).map_err(io::Error::from)
            && !is_absence(&error)
        {
            return Err(failed(error));
        }
        // After a power cut, a deleted backup must not come back without its pieces, and neither must a retired key. A command
        // that was killed may have deleted the file.
        let Some((directory, _)) = name.rsplit_once('/') else { return Ok(()) };
        if !directory.ends_with("/backups") && !directory.ends_with("/keys") {
            return Ok(());
        }
        match open_directory(self.top.as_fd(), directory) {
            Err(error) if is_absence(&error) => Ok(()),
            opened => opened.and_then(|opened| sync_directory(&opened)).map_err(failed),
        }
    }

    fn tidy(&self, directory: &str, end: &str) {
        for name in self.names_in(directory).iter().filter(|name| name.as_str() < end) {
            let path = format!("{directory}/{name}");
            if name.contains(DRAFT_MARK) {
                let _ = rustix::fs::unlinkat(&self.top, &path, AtFlags::empty());
            }
            self.remove_drafts_in(&path);
            // This fails for a file, and for a directory with pieces.
            let _ = rustix::fs::unlinkat(&self.top, &path, AtFlags::REMOVEDIR);
        }
    }

    fn concurrency(&self) -> usize {
        CONCURRENCY
    }
}

fn open_directory(parent: BorrowedFd<'_>, name: impl AsRef<Path>) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name.as_ref(), flags, Mode::empty())?)
}

/// Gives a new directory in an archive to the archive's owner, if this process may do that. Otherwise one check by root
/// would keep the owner from recording any further check.
fn give_to_owner(parent: &OwnedFd, name: &str) {
    if let Ok(status) = rustix::fs::fstat(parent) {
        let owner = rustix::fs::Uid::from_raw(status.st_uid);
        let _ = rustix::fs::chownat(parent, name, Some(owner), None, AtFlags::SYMLINK_NOFOLLOW);
    }
}

/// Drops a file from the page cache, so that a read shows what the drive has. Pages that are yet to be written would stay.
fn forget_cached(file: &File, status: &Metadata) {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if now_s.abs_diff(status.ctime().unsigned_abs()) < WRITEBACK_S_MAX {
        let _ = file.sync_data();
    }
    let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
}

fn write_durably(mut file: File, content: &Spool) -> io::Result<()> {
    for part in content.parts(PART_BYTES) {
        file.write_all(&part.map_err(io::Error::other)?)?;
    }
    file.sync_all()
}

fn sync_directory(directory: &OwnedFd) -> io::Result<()> {
    match rustix::fs::fsync(directory) {
        // Some network file systems have no such call, because each change of a directory is durable.
        Ok(()) | Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// The name of an entry, unless the entry cannot be an object.
fn object_name(entry: &CStr) -> Option<&str> {
    entry.to_str().ok().filter(|name| !name.starts_with('.') && !name.contains(DRAFT_MARK))
}

fn is_absence(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// An object is written under the name `NAME#NUMBER` first. No release lists such files.
const DRAFT_MARK: char = '#';
/// A pack fits.
const PART_BYTES: usize = 9 << 20;
const CONCURRENCY: usize = 8;
/// The kernel writes a changed page back well within this time.
const WRITEBACK_S_MAX: u64 = 300;
