//! Why a block device or its file system cannot be used.

use std::io;
use std::path::{Path, PathBuf};

use crate::users::Obstacle;

/// The error of every operation in this crate.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("cannot {action} {}: {source}", .path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot make a block device: {0}: that needs root, Linux 5.8 or newer, /dev/fuse and /dev/loop-control")]
    Kernel(#[source] io::Error),
    #[error("no disk answers at {}: {source}", .socket.display())]
    NoDisk { socket: PathBuf, source: io::Error },
    #[error("the disk at {} has refused the block device, as when a VM uses it ({source}): see its log", .socket.display())]
    Refused { socket: PathBuf, source: vhost::Error },
    #[error("another host, VM or command has had the disk")]
    Lost,
    #[error("the disk has stayed away after the signal to end")]
    GivenUp,
    #[error("the disk's process has broken the rules of its queue")]
    Queue,
    #[error("{} belongs to another block device, or is another file: choose another path", .link.display())]
    Taken { link: PathBuf },
    #[error("{} is in use: {obstacle}", .device.display())]
    InUse { device: PathBuf, obstacle: Obstacle },
    #[error("{} has {present_bytes} bytes, and its disk has {disk_bytes}", .device.display())]
    NotGrown { device: PathBuf, present_bytes: u64, disk_bytes: u64 },
    #[error("an earlier program still works on {}: try again", .device.display())]
    Busy { device: PathBuf },
    #[error("cannot run {program}: {source}: install the package {package} on this host")]
    NoTool { program: &'static str, package: &'static str, source: io::Error },
    #[error("{program} has failed: {reason}")]
    Tool { program: &'static str, reason: String },
    #[error(
        "the volume has data and no file system, so it is not formatted: restore a snapshot, or repair {} with fsck",
        .device.display()
    )]
    Unformatted { device: PathBuf },
    #[error("the volume has {found} and not {expected}, so it is not mounted")]
    OtherContent { found: String, expected: &'static str },
    #[error("the file system has errors that need a person: run `e2fsck {}` on this host: {reason}", .device.display())]
    Damaged { device: PathBuf, reason: String },
    #[error("the file system needs a check, and this host's e2fsck is too old for it: upgrade the package e2fsprogs")]
    OldTools,
    #[error("the file system on {} was not frozen: {reason}", .device.display())]
    NotFrozen { device: PathBuf, reason: String },
}

impl DeviceError {
    /// Makes the error for a failed action on a file.
    pub(crate) fn of<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl FnOnce(E) -> DeviceError {
        let path = path.to_owned();
        move |source| DeviceError::Io { action, path, source: source.into() }
    }

    /// Makes the error for a call by which a block device is set up.
    pub(crate) fn of_kernel(source: impl Into<io::Error>) -> DeviceError {
        DeviceError::Kernel(source.into())
    }
}
