//! The file `NAME.partial`, which an export writes and then renames to `NAME`.
//!
//! A rename replaces the file itself, not only its content. So a draft is used only if it can fully take the earlier
//! file's place: that file has no other name, and the draft can get the same owner, permissions and attributes on the
//! same file system.
//!
//! An export holds a lock on its draft. An unlocked draft was left by an export that was killed, and the next export
//! removes it.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FlockOperation, IFlags, Mode, OFlags, ResolveFlags, XattrFlags};
use rustix::io::Errno;

use super::export::is_unfinished;
use process::durable::OWNER_ONLY;

/// The temporary file of an export. Dropping it removes the file, unless it was installed.
#[derive(Debug)]
pub struct Draft {
    file: File,
    path: PathBuf,
    /// The path that the draft is renamed to, with symbolic links resolved.
    target: PathBuf,
    is_installed: bool,
}

/// The reason why an export cannot use a draft.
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
    /// Creates and locks the draft for the file `name`.
    ///
    /// `earlier` is the existing regular file of that name, if any. There must then be room for `needed_bytes` beside
    /// it.
    pub fn create(name: &Path, earlier: Option<&File>, needed_bytes: u64) -> Result<Draft, NoDraft> {
        let target = match earlier {
            Some(_) if is_descriptor(name) => return Err(NoDraft::Shared),
            Some(_) => name.canonicalize().map_err(|_| NoDraft::Shared)?,
            // A dangling link: the export has to create the file that it points to.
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

    /// Returns another handle of the draft's file.
    pub fn file(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Durably renames the draft to its final name. Its content must already be durable.
    #[expect(clippy::disallowed_methods, reason = "a user's folder may not allow a sync")]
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

    /// Checks that the draft can replace `earlier`, and that both fit on the file system.
    fn check_place(&self, earlier: &File, needed_bytes: u64) -> Result<(), NoDraft> {
        match (earlier.metadata(), self.file.metadata()) {
            (Ok(earlier), Ok(new)) if earlier.nlink() == 1 && earlier.dev() == new.dev() => {}
            _ => return Err(NoDraft::Shared),
        }
        let Ok(space) = rustix::fs::fstatvfs(&self.file) else { return Ok(()) };
        // Some file systems report no size.
        if space.f_blocks == 0 {
            return Ok(());
        }
        // Disks on the same file system would stall if the draft filled it.
        let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        if free_bytes < needed_bytes.saturating_add(needed_bytes / 16) {
            return Err(NoDraft::Room);
        }
        Ok(())
    }

    fn copy_attributes(&self, earlier: &File) -> io::Result<()> {
        let old = earlier.metadata()?;
        let new = self.file.metadata()?;
        if (old.uid(), old.gid()) != (new.uid(), new.gid()) {
            fchown(&self.file, Some(old.uid()), Some(old.gid()))?;
        }
        // Extended attributes include the ACL and the SELinux label, which the draft may have inherited from the
        // folder.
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
        // The flags of chattr(1).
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
            // If this fails, the next export removes the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns true if `name` stands for an open descriptor, as /dev/stdout does. Its owner would still see the earlier
/// file after a rename.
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
    let mut attributes = BTreeMap::new();
    for name in names[..length].split(|&byte| byte == 0).filter(|name| !name.is_empty()) {
        let length = rustix::fs::fgetxattr(file, name, &mut value[..])?;
        attributes.insert(name.to_vec(), value[..length].to_vec());
    }
    Ok(attributes)
}

const SUFFIX: &str = ".partial";
/// Linux's limit for the value of an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
