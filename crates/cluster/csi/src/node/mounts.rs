//! Mounts a folder or a device where a pod sees it. Only [`open`] asks the process that answers for the folder.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dev, Mode, OFlags, StatVfsMountFlags, StatxFlags, makedev};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};

/// Mounts a folder at `target`, unless it is mounted there already.
pub fn bind(folder: &Path, target: &Path) -> io::Result<()> {
    if is_same(folder, target) {
        return Ok(());
    }
    // An earlier disk of this volume may be mounted there, and its folder may not answer any more.
    unmount_all(target)?;
    fs::create_dir_all(target)?;
    Ok(mount_bind(folder, target)?)
}

/// Mounts a device file at `target`, which becomes a file.
pub fn bind_device(device: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target.parent().unwrap_or(target))?;
    File::options().append(true).create(true).open(target)?;
    Ok(mount_bind(device, target)?)
}

/// Mounts the file system at `root` at `target`, too. A read-only mount keeps the other restrictions of `root`.
pub fn bind_file_system(root: &Path, target: &Path, is_read_only: bool) -> io::Result<()> {
    fs::create_dir_all(target)?;
    let kept = StatVfsMountFlags::NOSUID | StatVfsMountFlags::NODEV | StatVfsMountFlags::NOEXEC;
    // These three flags have the same values in both sets.
    let kept = MountFlags::from_bits_retain((rustix::fs::statvfs(root)?.f_flag & kept).bits() as u32);
    mount_bind(root, target)?;
    if is_read_only && let Err(error) = mount_remount(target, MountFlags::BIND | MountFlags::RDONLY | kept, "") {
        unmount_all(target)?;
        return Err(error.into());
    }
    Ok(())
}

/// Removes the mounts at `target`, and then that folder or file. Does nothing if there is no such path.
pub fn remove(target: &Path) -> io::Result<()> {
    unmount_all(target)?;
    let removed = if target.is_dir() { fs::remove_dir(target) } else { fs::remove_file(target) };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Opens a folder inside a disk's folder, as a path only.
pub fn open(folder: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(folder, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Mounts a folder that was [opened](open), so that nothing in it can be changed.
pub fn bind_read_only(folder: &OwnedFd, target: &Path) -> io::Result<()> {
    bind(&PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd())), target)?;
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    Ok(mount_remount(target, flags, "")?)
}

/// Removes every mount from a path. Does nothing if there is none, or no such path.
pub fn unmount_all(target: &Path) -> io::Result<()> {
    loop {
        match unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Whether both paths lead to the same file or folder.
pub fn is_same(one: &Path, other: &Path) -> bool {
    let one = FileId::of(one);
    one.is_some() && one == FileId::of(other)
}

/// Whether `path` leads into the file system that is mounted at `mounted`.
pub fn is_within(mounted: &Path, path: &Path) -> bool {
    match (FileId::of(mounted), FileId::of(path)) {
        (Some(mounted), Some(file)) => mounted.device == file.device,
        _ => false,
    }
}

/// What distinguishes a file from all others.
#[derive(PartialEq, Eq)]
struct FileId {
    device: Dev,
    inode: u64,
}

impl FileId {
    /// Asks only the kernel, and so does not wait for a `serve` that is down.
    fn of(path: &Path) -> Option<FileId> {
        let found = rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some(FileId { device: makedev(found.stx_dev_major, found.stx_dev_minor), inode: found.stx_ino })
    }
}
