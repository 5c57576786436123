//! The file `NAME.partial`, which an export writes and then renames to `NAME`.
//!
//! A rename replaces the file, and not only its content. So there is a draft only where it can be all that the earlier file
//! was: its only name, with the same owner, permissions and attributes, on the same file system.
//!
//! An export holds a lock on its draft. A draft without one was left by an export that was killed, and the next one removes it.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FlockOperation, IFlags, Mode, OFlags, ResolveFlags, XattrFlags};
use rustix::io::Errno;

use super::export::is_unfinished;
use block_io::replace::OWNER_ONLY;

/// A draft. It is removed when it is dropped without being installed.
#[derive(Debug)]
pub struct Draft {
    file: File,
    path: PathBuf,
    /// The file that it becomes, behind all symbolic links.
    target: PathBuf,
    is_installed: bool,
}

/// Why there is no draft.
#[derive(Debug, thiserror::Error)]
pub enum NoDraft {
    #[error("another export is writing it")]
    Busy,
    #[error("it has other names, or is a mounted file or an open descriptor")]
    Shared,
    #[error("there is no room for two exports")]
    Room,
    #[error("{} cannot be created: {source}", .path.display())]
    Create { path: PathBuf, source: io::Error },
    #[error("a new file cannot get its owner and attributes: {0}")]
    Attributes(io::Error),
}

impl Draft {
    /// Creates the draft for `name`. `earlier` is the regular file of that name, if there is one; beside it there has to be
    /// room for `needed_bytes`.
    ///
    /// # Errors
    ///
    /// [`NoDraft`].
    pub fn create(name: &Path, earlier: Option<&File>, needed_bytes: u64) -> Result<Draft, NoDraft> {
        let target = match earlier {
            Some(_) if is_descriptor(name) => return Err(NoDraft::Shared),
            Some(_) => name.canonicalize().map_err(|_| NoDraft::Shared)?,
            // The export has to create the file to which it points.
            None if name.is_symlink() => return Err(NoDraft::Shared),
            None => name.to_owned(),
        };
        let mut path = target.clone();
        path.as_mut_os_string().push(SUFFIX);
        remove_leftover(&path)?;
        // An image is as secret as the volume.
        let created = OpenOptions::new().write(true).create_new(true).mode(OWNER_ONLY).open(&path);
        let file = created.map_err(|source| NoDraft::Create { path: path.clone(), source })?;
        // Not every file system has locks.
        let _ = rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive);
        let draft = Draft { file, path, target, is_installed: false };
        if let Some(earlier) = earlier {
            draft.check_place(earlier, needed_bytes)?;
            draft.copy_attributes(earlier).map_err(NoDraft::Attributes)?;
        }
        Ok(draft)
    }

    /// Another handle of the file.
    pub fn file(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Gives the file its name, durably. Its content is durable already.
    pub fn install(&mut self) -> io::Result<()> {
        fs::rename(&self.path, &self.target)?;
        self.is_installed = true;
        let dir = self.target.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        // A folder may be writable and not readable, and not every file system can sync one.
        let Ok(dir) = File::open(dir) else { return Ok(()) };
        match rustix::fs::fsync(dir) {
            Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
            synced => Ok(synced?),
        }
    }

    pub fn is_installed(&self) -> bool {
        self.is_installed
    }

    fn check_place(&self, earlier: &File, needed_bytes: u64) -> Result<(), NoDraft> {
        match (earlier.metadata(), self.file.metadata()) {
            (Ok(earlier), Ok(new)) if earlier.nlink() == 1 && earlier.dev() == new.dev() => {}
            _ => return Err(NoDraft::Shared),
        }
        // Disks on the same file system would stand still if the draft filled it. Some file systems report no size.
        let space = rustix::fs::fstatvfs(&self.file).ok().filter(|space| space.f_blocks > 0);
        let free_bytes = space.map_or(u64::MAX, |space| space.f_bavail.saturating_mul(space.f_frsize));
        if free_bytes < needed_bytes.saturating_add(needed_bytes / 16) { Err(NoDraft::Room) } else { Ok(()) }
    }

    fn copy_attributes(&self, earlier: &File) -> io::Result<()> {
        let old = earlier.metadata()?;
        let new = self.file.metadata()?;
        if (old.uid(), old.gid()) != (new.uid(), new.gid()) {
            fchown(&self.file, Some(old.uid()), Some(old.gid()))?;
        }
        // Among them are the ACL and the SELinux label, which the draft may have inherited from the folder.
        let wanted = extended_attributes(earlier)?;
        let present = extended_attributes(&self.file)?;
        for name in present.keys().filter(|name| !wanted.contains_key(*name)) {
            rustix::fs::fremovexattr(&self.file, name.as_slice())?;
        }
        for (name, value) in wanted.iter().filter(|(name, value)| present.get(*name) != Some(value)) {
            rustix::fs::fsetxattr(&self.file, name.as_slice(), value, XattrFlags::empty())?;
        }
        if old.mode() != self.file.metadata()?.mode() {
            self.file.set_permissions(old.permissions())?;
        }
        // Those of chattr(1).
        if let (Ok(old), Ok(new)) = (rustix::fs::ioctl_getflags(earlier), rustix::fs::ioctl_getflags(&self.file)) {
            let wanted = new.difference(IFlags::all()).union(old.intersection(IFlags::all()));
            if wanted != new {
                rustix::fs::ioctl_setflags(&self.file, wanted)?;
            }
        }
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_installed {
            // Otherwise the next export removes it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Whether a name such as /dev/stdout stands for a descriptor. Its holder would keep the earlier file after a rename.
fn is_descriptor(name: &Path) -> bool {
    let opened =
        rustix::fs::openat2(CWD, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_MAGICLINKS);
    match opened {
        Ok(_) => false,
        Err(Errno::LOOP) => true,
        // The kernel is too old, or a sandbox forbids the call.
        Err(_) => name.starts_with("/dev") || name.starts_with("/proc"),
    }
}

/// Removes the draft of an export that was killed. Any other file of that name stays.
fn remove_leftover(path: &Path) -> Result<(), NoDraft> {
    // NFS gives an exclusive lock only to writers.
    let opened = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    let Ok(file) = opened else { return Ok(()) };
    if rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
        return Err(NoDraft::Busy);
    }
    if file.metadata().is_ok_and(|found| found.is_file() && (found.len() == 0 || is_unfinished(&file))) {
        // If it stays, the new draft cannot be created, and that is reported.
        let _ = fs::remove_file(path);
    }
    Ok(())
}

fn extended_attributes(file: &File) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
    let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = match rustix::fs::flistxattr(file, &mut names[..]) {
        Err(Errno::OPNOTSUPP) => 0,
        listed => listed?,
    };
    let names = names[..length].split(|&byte| byte == 0).filter(|name| !name.is_empty());
    let read = |name: &[u8]| {
        let length = rustix::fs::fgetxattr(file, name, &mut value[..])?;
        Ok((name.to_vec(), value[..length].to_vec()))
    };
    names.map(read).collect()
}

const SUFFIX: &str = ".partial";
/// Linux's limit for the value of an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
