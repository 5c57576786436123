//! Errors of a volume's folder.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{GeometryError, SuperblockError, is_interrupted, superblock_file};
use block_io::size;
use process::durable::ReplaceError;

/// The reason why a volume's folder could not be created, opened, changed or measured.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// No folder, or no `volume.json` in it.
    #[error("{} is not a volume: {}", .dir.display(), what_to_check(.dir, .empty.as_deref()))]
    NotAVolume {
        dir: PathBuf,
        /// The folder or its parent, if that is empty, which suggests that a disk is not mounted there.
        empty: Option<PathBuf>,
    },
    /// The replica has barred the way to the drive with this copy.
    #[error("{} is on drive {drive}, which is not mounted or hangs: see `sealblk drive list`", .dir.display())]
    DriveAway { dir: PathBuf, drive: model::DriveName },
    /// The folder already contains a `volume.json`.
    #[error("{} is already a volume: choose another directory", .dir.display())]
    Exists { dir: PathBuf },
    /// The folder contains another file of a volume, which may be all that is left of that volume.
    #[error(
        "{} looks like a file of a volume, but there is no volume.json beside it: restore that, or move this file away",
        .path.display()
    )]
    Occupied { path: PathBuf },
    /// Another process has the lock.
    #[error("{} is in use by another sealblk process: stop that one first", .path.display())]
    InUse {
        /// The folder, or its data, if another volume uses that as well.
        path: PathBuf,
    },
    /// Another process has the volume open, though perhaps no virtual machine uses it.
    #[error("{} is in use by process {pid}: stop that first", .dir.display())]
    Open { dir: PathBuf, pid: u32 },
    /// The volume was not deleted.
    #[error("clones need the snapshots of {}: see `sealblk disk snapshots`", .dir.display())]
    Held { dir: PathBuf },
    /// The folder was restored or made anew while a process had it open.
    #[error("{} was replaced while sealblk had it open: start `sealblk serve` again", .path.display())]
    Replaced { path: PathBuf },
    /// A process without the lock has the data open for writing.
    #[error(
        "{} is still being written, by another program or by the kernel for a process that has ended: check the disk, \
         and find the program with lsof",
        .path.display()
    )]
    Written { path: PathBuf },
    /// `volume.json` is damaged, or of another version.
    #[error("{} cannot be used: {reason}: {}", .path.display(), remedy(.path, .reason))]
    Superblock { path: PathBuf, reason: SuperblockError },
    /// `data` is a link that the host's list does not name.
    #[error("{} is a link that this host does not know. If you have made it, add this line to {}: {line}", .path.display(), crate::links::LIST)]
    UnnamedLink { path: PathBuf, line: String },
    /// Another file of the volume is a link.
    #[error("{} is a link, which could lead to any file of this host: put the file itself there", .path.display())]
    StrayLink { path: PathBuf },
    /// There is no `data`, or it is a link to nothing.
    #[error("{} does not exist: restore it, or the device that it links to", .path.display())]
    NoData { path: PathBuf },
    /// `data`, or the device asked for, is neither a file nor a block device.
    #[error("{} is neither a file nor a block device: name one that is", .path.display())]
    NotADisk { path: PathBuf },
    /// The identifiers of the volume's device cannot be read.
    #[error(
        "cannot tell whether {} is the device of the volume, as {} cannot be read: {source}: let this process see /sys",
        .device.display(), .folder.display()
    )]
    UnidentifiedDevice {
        device: PathBuf,
        /// The device's folder in sysfs.
        folder: PathBuf,
        source: io::Error,
    },
    /// The name of the volume's device now refers to another device.
    #[error(
        "{} is another device now ({found}) than that of the volume ({recorded}): name the device that has the volume's \
         sectors with `sealblk disk set {} --device DEVICE`",
        .device.display(), .dir.display()
    )]
    OtherDevice {
        device: PathBuf,
        /// The identity of the device that is there.
        found: String,
        /// The identity of the volume's device.
        recorded: String,
        dir: PathBuf,
    },
    /// The volume's sectors are in its own folder.
    #[error("{} is not on a device: to move it to one, make a disk with --device, and import an export", .dir.display())]
    NotOnDevice { dir: PathBuf },
    /// `data`, or the device asked for, is shorter than the volume.
    #[error(
        "{} has {}, and the volume has {}: restore the missing part, or use a larger device",
        .path.display(), size::exact(*.length_bytes), size::exact(*.size_bytes)
    )]
    DataTooShort { path: PathBuf, length_bytes: u64, size_bytes: u64 },
    /// A file that `volume.json` names in `layers` is missing.
    #[error("{} does not exist, and has a part of the volume: restore it", .path.display())]
    NoLayer { path: PathBuf },
    /// A file in `layers` is too short.
    #[error("{} is shorter than {}: restore it", .path.display(), size::exact(*.wanted_bytes))]
    LayerTooShort { path: PathBuf, wanted_bytes: u64 },
    /// A file in `layers` contains data, but `volume.json` does not list it, and so is older than the other files.
    #[error(
        "{} has a part of the volume, but volume.json does not name it: restore all files from one backup, or move this one away",
        .path.display()
    )]
    UnlistedLayer { path: PathBuf },
    /// The volume cannot have that size.
    #[error(transparent)]
    Geometry(#[from] GeometryError),
    /// A call to the operating system failed.
    #[error("cannot {action} {}: {source}", .path.display())]
    Io {
        /// The action that failed, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl StoreError {
    /// Whether a copy has failed to open because of its files or its drive, and not because of a lock or a lack of rights.
    pub fn is_fault_of_copy(&self) -> bool {
        match self {
            Self::InUse { .. } => false,
            Self::Io { source, .. } => source.kind() != io::ErrorKind::PermissionDenied,
            _ => true,
        }
    }

    /// Whether this process may not use a file.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }

    /// Whether a path leads to no file.
    pub fn is_missing_file(&self) -> bool {
        match self {
            Self::NoLayer { .. } => true,
            Self::Io { source, .. } => source.kind() == io::ErrorKind::NotFound,
            _ => false,
        }
    }

    /// Whether the disk is full.
    pub fn is_no_room(&self) -> bool {
        let StoreError::Io { source, .. } = self else { return false };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    pub fn not_a_volume(dir: &Path) -> StoreError {
        let empty = [Some(dir), dir.parent()].into_iter().flatten().find(|dir| is_empty_folder(dir));
        StoreError::NotAVolume { dir: dir.to_owned(), empty: empty.map(Path::to_owned) }
    }

    /// Returns a function for `map_err` that adds the path and the failed action to an I/O error.
    pub(super) fn io(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> StoreError {
        let path = path.to_owned();
        move |source| StoreError::Io { action, path, source }
    }
}

impl From<ReplaceError> for StoreError {
    fn from(error: ReplaceError) -> StoreError {
        let action = match error {
            ReplaceError::Untouched { .. } => "write",
            ReplaceError::Uncertain { .. } => "replace",
        };
        let (path, source) = error.into_parts();
        StoreError::Io { action, path, source }
    }
}

fn what_to_check(dir: &Path, empty: Option<&Path>) -> String {
    match empty {
        Some(empty) => format!(
            "{} is empty: check that its drive is mounted, or create a volume with `sealblk volume create`",
            empty.display()
        ),
        None if has_spare(dir) && !is_interrupted(dir) => format!("its volume.json is missing: {RESTORE_SPARE}"),
        None => "check the path, see `sealblk disk list`, or create one with `sealblk volume create`".to_owned(),
    }
}

/// Whether a folder exists and is empty, like one on which no disk is mounted. The `lost+found` of `mkfs` does not
/// count.
fn is_empty_folder(dir: &Path) -> bool {
    let Ok(mut entries) = fs::read_dir(dir) else { return false };
    entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
}

fn remedy(path: &Path, reason: &SuperblockError) -> &'static str {
    match reason {
        SuperblockError::Damaged(_) if path.parent().is_some_and(has_spare) => RESTORE_SPARE,
        SuperblockError::Damaged(_) => "restore it from a backup",
        SuperblockError::UnknownFormat { .. } | SuperblockError::UnknownFeatures(_) => {
            "use the version of sealblk that has served the volume, or a newer one"
        }
    }
}

/// Whether the volume in `dir` has an intact spare of its `volume.json`.
fn has_spare(dir: &Path) -> bool {
    superblock_file(dir).read_spare().is_some()
}

const RESTORE_SPARE: &str =
    "restore it from volume.json.spare, or from a backup if sealblk 0.8.0 or earlier has used the volume last";
