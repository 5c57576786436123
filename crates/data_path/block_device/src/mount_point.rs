//! The folder under a mount. While the file system is not mounted, files that are meant for it would land in that
//! folder, unencrypted. An immutable folder refuses them, also from root, and can still be mounted on.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{CWD, Dir, IFlags, Mode, OFlags, ioctl_getflags, ioctl_setflags, openat};
use rustix::mount::{OpenTreeFlags, open_tree};

/// The folder at a mount point itself, whether something is mounted there or not.
pub struct MountPoint(OwnedFd);

impl MountPoint {
    pub fn open(path: &Path) -> io::Result<MountPoint> {
        let path = path.canonicalize()?;
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        // This copy of the parent has none of the mounts below it.
        let bare = open_tree(CWD, parent, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
        Ok(MountPoint(openat(bare, name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?))
    }

    /// The name of some entry of the folder. The flag of the folder protects none of them.
    pub fn some_entry(&self) -> io::Result<Option<String>> {
        for entry in Dir::read_from(&self.0)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != "." && name != ".." {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    pub fn is_immutable(&self) -> io::Result<bool> {
        Ok(ioctl_getflags(&self.0)?.contains(IFlags::IMMUTABLE))
    }

    pub fn set_immutable(&self, is_immutable: bool) -> io::Result<()> {
        let mut flags = ioctl_getflags(&self.0)?;
        flags.set(IFlags::IMMUTABLE, is_immutable);
        Ok(ioctl_setflags(&self.0, flags)?)
    }
}
