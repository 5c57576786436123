//! Why a command for a disk has failed.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::attach::AttachRefusal;
use crate::choose_nodes::PlacementRefusal;
use crate::hidden::Obstacle;
use crate::journal::CommandLine;
use crate::libvirt::VmRefusal;
use crate::lock::LockError;
use crate::rekey::RekeyRefusal;
use crate::relocate::RelocateRefusal;
use crate::remove::RemoveRefusal;
use crate::rename::RenameRefusal;
use crate::systemd::{NoServices, ServiceError};
use crate::wrapping::WrappingError;
use keys::{KeyError, SourceError};
use manager::{ManagerError, defaults};
use model::DiskName;
use view_store::ViewStoreError;

/// Why a command for a disk has failed. Its text is the line that the user sees.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error(transparent)]
    Usage(#[from] UsageError),
    #[error(transparent)]
    Manager(#[from] ManagerError),
    /// A step of the [`Caller`](crate::Caller) has failed, with an error of the caller's own.
    #[error(transparent)]
    Caller(Box<dyn Error + Send + Sync>),
    #[error("cannot manage the services of disks: {0}")]
    NoServices(#[from] NoServices),
    #[error(transparent)]
    Wrapping(#[from] WrappingError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    KeyPlace(#[from] crate::key_place::BadPlace),
    #[error("the disk was not erased, as {0}")]
    NotErased(#[from] crate::erase::EraseRefusal),
    #[error(transparent)]
    Service(#[from] ServiceError),

    #[error("this host has no disk {name}, as there is no {}: see `sealblk disk list`", .file.display())]
    NoDisk { name: DiskName, file: PathBuf },
    #[error("another command is changing disk {name}: wait for its end")]
    Busy { name: DiskName },
    /// A command has met the record of a `disk rename` or `disk rekey` that has not ended.
    #[error("`{command}` has not ended: give that command again first")]
    Unfinished { command: CommandLine },
    /// A step of `disk rename` or `disk rekey` has failed, and the command's record stays.
    #[error("{source}. `{command}` goes on from here")]
    Interrupted { source: Box<DiskError>, command: CommandLine },

    #[error("disk {name} was not added, as {} exists: {remedy}", .path.display())]
    NameTaken { name: DiskName, path: PathBuf, remedy: Remedy },
    #[error("disk {name} was not added, as {reason}")]
    NotPlaced { name: DiskName, reason: PlacementRefusal },
    /// A step of `disk add` has failed, and the earlier ones were not undone.
    #[error("{source}. `sealblk disk remove {name}` takes away what was made")]
    HalfAdded { name: DiskName, source: Box<DiskError> },
    #[error("disk {name} was not attached, as {reason}")]
    NotAttached { name: DiskName, reason: AttachRefusal },
    #[error("disk {volume} was not attached, as its volume has no name: give one with --name")]
    Nameless { volume: Uuid },
    #[error("disk {name} was not removed, as {reason}")]
    NotRemoved { name: DiskName, reason: RemoveRefusal },
    #[error("disk {name} was not renamed: {reason}")]
    NotRenamed { name: DiskName, reason: RenameRefusal },
    #[error("the process of the clone in {} could not open its origin again: run `sealblk disk fill` for that disk, or stop it", .0.display())]
    OriginOnlyOpen(PathBuf),
    #[error("{name} stays on its drive: {reason}")]
    NotRelocated { name: DiskName, reason: RelocateRefusal },
    #[error("{name} keeps its key: {reason}")]
    NotRekeyed { name: DiskName, reason: RekeyRefusal },
    #[error("the VM cannot get the disk {}: {reason}", .socket.display())]
    NotForVm { socket: PathBuf, reason: VmRefusal },
    #[error("the name {name} is taken: {namesake}. A VM could mistake one for the other, so choose another name")]
    NameInSite { name: DiskName, namesake: crate::namesakes::Namesake },
    #[error("{0}. sealblk starts the VM when its disks can be had")]
    VmStartsLater(#[source] Box<DiskError>),
    #[error("disk {name} cannot return to its old key, as its old volume is deleted")]
    PastReturn { name: DiskName },

    #[error("cannot change {}: {source}", .path.display())]
    Change { path: PathBuf, source: io::Error },
    #[error("cannot remove {}: {source}", .path.display())]
    Remove { path: PathBuf, source: io::Error },
    #[error(
        "cannot write the key to {}: {source}: name a new file, as an existing one may hold the key of another volume",
        .path.display()
    )]
    KeyFile { path: PathBuf, source: io::Error },
}

/// A mistake in the arguments of a command.
#[derive(Debug, thiserror::Error)]
pub enum UsageError {
    #[error("the other sockets of disks end in .writer and .replace: choose another name")]
    SocketName,
    #[error("a volume of a cluster has its clones there: see `sealblk volume clone`")]
    ParentInCluster,
    #[error(
        "a clone is made from a snapshot: run `sealblk disk snapshot {parent}@NAME`, and give --from {parent}@NAME"
    )]
    ParentWithoutSnapshot { parent: DiskName },
    #[error("a clone has the sectors of its parent: leave --sector-size out")]
    SectorSizeOfClone,
    #[error("an image has no key: leave --source-key out")]
    KeyOfImage,
    #[error(transparent)]
    HiddenImage(Obstacle),
    #[error("a disk with copies needs `view` and this node's certificate in {}", .file.display())]
    NoDefaults { file: PathBuf },
    #[error(
        "a disk with copies needs `view` and this node's certificate in {}, which its service reads: unset {}",
        .file.display(),
        defaults::VARIABLE
    )]
    OtherDefaults { file: PathBuf },
    #[error("the service takes --view and --root from the host's settings: leave them out, or give --no-service")]
    PlaceOfRestore,
    #[error(
        "the disk's service needs a file with the key itself, not a pipe or a wrapped key: give --dir or --no-service"
    )]
    KeyOfRestore,
}

/// What the user can do about a path that a new disk needs, and that is taken.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Remedy {
    #[error("choose another name")]
    OtherName,
    #[error("choose another name, or use that key with --key file:PATH")]
    OtherNameOrThatKey,
    #[error("a restore overwrites nothing, so choose another name with --name")]
    OtherNameForRestore,
}

impl From<KeyError> for DiskError {
    fn from(error: KeyError) -> DiskError {
        DiskError::Manager(error.into())
    }
}

impl From<SourceError> for DiskError {
    fn from(error: SourceError) -> DiskError {
        DiskError::Manager(error.into())
    }
}

impl From<ViewStoreError> for DiskError {
    fn from(error: ViewStoreError) -> DiskError {
        DiskError::Manager(error.into())
    }
}

/// Makes the error for a failed change of a file.
pub(crate) fn not_changed(path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| DiskError::Change { path, source }
}

/// Makes the error for a file that cannot be opened.
pub(crate) fn not_opened(path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| ManagerError::Open { path, source }.into()
}
