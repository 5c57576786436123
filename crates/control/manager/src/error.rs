//! Why a volume was not created, opened, claimed or deleted.

use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::catalog::Obstacle;
use crate::copies::create::Abandoned;
use crate::copies::lookup::LookupError;
use crate::copies::replicate::Unfit;
use crate::drive_class::ClassRefusal;
use crate::orders::{Refusal, Refused};
use admin::snapshots::SnapshotFailure;
use block_io::size;
use crypto::LockedError;
use disk_format::{StoreError, TooManyWriters};
use keys::{KeyError, SourceError};
use model::{DiskName, NodeName, SnapshotName, ViewError, ViewNumber};
use ownership::contract::ClaimError;
use replication_io::copy::CopyError;
use replication_io::growth_check::GrowthObstacle;
use replication_io::snapshot::ReadError;
use replication_io::transport::OpenError;
use replication_io::writer::AttachError;
use tls::FilesError;
use view_store::ViewStoreError;
use view_store::kubernetes::VolumeName;
use volume::image::ImageError;
use volume::{Location, VolumeError};

#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    /// A task of upkeep has failed, for this reason.
    #[error("{0}")]
    Upkeep(String),
    /// The arguments are wrong, or an option is missing.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Class(#[from] ClassRefusal),
    /// A settings file cannot be used.
    #[error("{}{}: {what}", .file.display(), .line.map_or(String::new(), |line| format!(", line {line}")))]
    SettingsFile { file: PathBuf, line: Option<u64>, what: String },
    #[error("cannot open {}: {source}: check its path and permissions", .path.display())]
    Open { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The text of `--key` or `--namespace-key` is not a source.
    #[error(transparent)]
    KeySource(#[from] SourceError),
    #[error("`wrapping-key` of the defaults cannot be used: {0}")]
    WrappingKey(#[source] KeyError),
    #[error(
        "the wrapped key of volume {volume} does not open with {}: {source}. Compare that file with the other hosts', or give `sealblk disk attach` the volume's key with --key",
        .file.display()
    )]
    WrappedKey { volume: Uuid, file: PathBuf, source: keys::wrapped::UnwrapError },
    #[error(transparent)]
    Certificate(#[from] FilesError),
    /// The folder of a volume cannot be read or changed.
    #[error(transparent)]
    Store(#[from] StoreError),

    #[error("{} is neither a volume directory nor the socket of a running `sealblk serve`, and no disk has this name: see `sealblk disk list`", .place.display())]
    NotAVolume { place: PathBuf },
    #[error(
        "{} is neither a volume directory nor the socket of a running `sealblk serve`, and was not found as a PVC either: {source}",
        .place.display()
    )]
    NoPvc { place: PathBuf, source: Box<ManagerError> },
    #[error("no process serves a volume on {}", .socket.display())]
    NoneServed { socket: PathBuf },
    #[error("the process that serves {} does not answer: {source}: check its log", .place.display())]
    Silent { place: PathBuf, source: io::Error },
    #[error(
        "the process on {} serves {name}, which this command does not find there: name the volume's directory or id",
        .socket.display()
    )]
    ServedElsewhere { socket: PathBuf, name: String },
    /// The copy on this node knows a name that its volume has no longer.
    #[error("the volume with the id {volume} is no longer named {name}: see `sealblk disk list`")]
    Renamed { volume: Uuid, name: DiskName },
    #[error(
        "{} is one copy of a replicated volume: give --view, for the volume itself with all its copies; `sealblk replica clean` deletes copies that no volume needs, and `rm -r` a backup",
        .dir.display()
    )]
    OneCopy { dir: PathBuf },
    #[error("{} is not a replicated volume: see `sealblk disk info`", .dir.display())]
    NotReplicated { dir: PathBuf },
    /// The data file of a volume cannot be opened.
    #[error(transparent)]
    Content(ImageError),
    /// Another process has changed the view during a recovery.
    #[error(
        "nothing was changed, as another process has just stored view {number} of volume {volume}: stop the process that serves the volume, and try again"
    )]
    ViewReplaced { volume: Uuid, number: ViewNumber },
    /// The copy from which a recovery would go on cannot reach the size of the volume.
    #[error("the volume has grown to {} without this copy, and {obstacle}. Nothing was changed", size::exact(*.size_bytes))]
    MissedGrowth { size_bytes: u64, obstacle: GrowthObstacle },
    /// The spec of a `Volume` object does not fit.
    #[error("volume {volume} of the cluster cannot be used: {what}")]
    Spec { volume: VolumeName, what: String },
    #[error(
        "volume {volume} of the cluster has no list of copies. If it has had data, run `sealblk site recover`. For a Volume of your own that is new, see docs/kubernetes/outside-hosts.md"
    )]
    NotMade { volume: VolumeName },

    /// The key is wrong, or the volume cannot have this size.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Locked(#[from] LockedError),
    /// The view, or the object of a cluster, cannot be read or changed.
    #[error(transparent)]
    Views(#[from] ViewStoreError),

    #[error(transparent)]
    Writers(#[from] TooManyWriters),
    /// The members of a new volume, or other properties, are impossible.
    #[error(transparent)]
    Impossible(#[from] ViewError),
    /// A member has not made its copy. The new volume does not exist.
    #[error("{source}{abandoned}")]
    Copy { abandoned: Abandoned, source: Box<OpenError> },
    /// The first view could not be stored. Only after [`ViewStoreError::Unknown`] the new volume may exist.
    #[error("{source}{abandoned}")]
    FirstView { abandoned: Abandoned, source: Box<ViewStoreError> },
    /// A member of a new volume cannot be asked for a copy.
    #[error("nothing was changed: {}", reasons(.0))]
    Members(Vec<OpenError>),
    #[error("{} cannot get copies: {why}", .dir.display())]
    Unfit { dir: PathBuf, why: Unfit },
    /// The folder of a volume cannot be made a copy.
    #[error(transparent)]
    Folder(#[from] CopyError),

    /// The folder of a member's copy has no copy in it.
    #[error(
        "node {node} should have a copy of volume {volume} in {}, and there is none: check --root, and that its drive is mounted; if the copy is lost, serve the volume on another node",
        .dir.display()
    )]
    NoCopy { volume: Uuid, node: NodeName, dir: PathBuf },
    /// No member answers what the volume is.
    #[error(transparent)]
    Description(#[from] LookupError),
    /// Without a key only nodes that are named can write a volume.
    #[error(
        "node {node} may not serve volume {volume}: a volume without encryption can be served by its members ({members}) and by the nodes that were given as --writer when it was created. To give this node a further copy, run `sealblk disk add-member {volume} {node}` on a member"
    )]
    OnlyMembers { volume: Uuid, node: NodeName, members: String },
    /// This node cannot use the volume.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// [`ClaimError::InUse`] if a virtual machine uses the volume.
    #[error("cannot use volume {volume}: {source}")]
    Claim { volume: Location, source: ClaimError },

    #[error("volume {volume} has no snapshot {name}: see `sealblk disk snapshots`")]
    NoSnapshot { volume: Uuid, name: SnapshotName },
    /// No copy serves the snapshot now, or it has just been deleted.
    #[error(transparent)]
    Snapshot(#[from] ReadError),

    #[error("{place}: {source}")]
    Snapshots { place: String, source: SnapshotFailure },
    /// An image cannot be the origin of a new volume.
    #[error(transparent)]
    Image(ImageError),
    #[error("volume {volume} of the cluster has its copies already: use it with `sealblk serve --volume`")]
    VolumeExists { volume: VolumeName },
    #[error("{place} is not filled: {reason}")]
    NotFilled { place: String, reason: String },
    #[error(
        "the deleted snapshots of {place} keep their space, because {obstacle}: see `sealblk disk status`. The merge goes on \
         by itself once that is repaired"
    )]
    NotMerged { place: String, obstacle: String },
    /// A new clone had to be filled at once, and that has failed.
    #[error("the clone was made, but {source}. Run `sealblk disk fill` for it")]
    Unfilled { source: Box<ManagerError> },
    /// An order was not carried out.
    #[error(transparent)]
    Refused(Box<Refused>),
    #[error("this host takes no orders from others, as it cannot listen on {ip}: {source}")]
    Listen { ip: IpAddr, source: io::Error },
    #[error("{place} was not renamed: {reason}")]
    NotRenamed { place: String, reason: String },
    /// A folder has moved, and its relatives still find it through a link.
    #[error("{place} has its new name, but {reason}. Then give the same command again")]
    HalfRenamed { place: String, reason: String },
    #[error("{place} keeps its key: {reason}")]
    NotRekeyed { place: String, reason: String },
    #[error("{place} cannot get a new key while it is in use: {reason}")]
    UnreadyForKey { place: String, reason: Box<crate::operations::rekey::Unready> },
    #[error(transparent)]
    Backup(#[from] backup::BackupError),
    #[error("{target} has no backup of {wanted}: see `sealblk backup list`")]
    NoBackup { target: String, wanted: String },
    #[error("{place} was not backed up: {reason}")]
    NotBackedUp { place: String, reason: String },
    #[error("the disks have not got their snapshots at one instant, as {0}")]
    NoInstant(crate::orders::instant::Flaw),
    /// The drive of a target is not mounted. `evidence` says why one is expected, and what to do if none is.
    #[error("nothing is mounted on {}, and no backup goes to the drive below it: {evidence}", .mount_point.display())]
    Unmounted { mount_point: PathBuf, evidence: String },
    #[error("{place} was not restored: {reason}")]
    NotRestored { place: String, reason: String },
    /// The CSI driver's order for a snapshot has failed.
    #[error(transparent)]
    Order(Box<dyn std::error::Error + Send + Sync>),
    /// A change of a catalog is left to another process.
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    #[error("the hold of clone {clone} was not dropped: {reason}")]
    HoldKept { clone: Uuid, reason: String },

    #[error("volume {volume} is served on {node}: stop `sealblk serve` there first, or the service of that disk")]
    Served { volume: Uuid, node: String },
    /// Without them it cannot be known whether a virtual machine uses the volume.
    #[error(
        "volume {volume} was not deleted, as no copy in sync answers: start their replicas, see `sealblk disk status`"
    )]
    NoCopyAnswers { volume: Uuid },
    #[error("the list of copies of volume {volume} is outdated, so nothing was deleted: see `sealblk disk recover`")]
    StaleView { volume: Uuid },
    /// The view of a volume has a name that its deed lacks.
    #[error(
        "the site lists the id {volume} as {name}, but its key has signed {}, so a host without keys may have changed that. If you are sure, run `sealblk volume rename {volume} {name}`",
        .signed.as_ref().map_or_else(|| "no name".to_owned(), |signed| format!("the name {signed}"))
    )]
    UnsignedName { volume: Uuid, name: model::DiskName, signed: Option<model::DiskName> },
    /// The view of a volume deletes it, and its deed does not.
    #[error("volume {volume} is listed as deleted, which its key has not signed: see `sealblk status`")]
    UnsignedDeletion { volume: Uuid },
    /// Another process has changed the view, perhaps to serve the volume.
    #[error("volume {volume} was not deleted, as another process uses it: see `sealblk disk status`")]
    Changed { volume: Uuid },
    /// The volume is deleted, and these nodes may still have a copy.
    #[error(
        "volume {volume} is deleted, but not all its copies: {}. Give the command again when these nodes can be reached, or run `sealblk replica clean` there",
        reasons(.left)
    )]
    CopiesLeft { volume: Uuid, done: Vec<NodeName>, left: Vec<OpenError> },
}

impl ManagerError {
    /// The error for wrong arguments.
    pub fn usage(what: impl Into<String>) -> ManagerError {
        ManagerError::Usage(what.into())
    }

    /// The error for a path that is no folder, and at which no process answers.
    pub fn not_served_at(place: &Path) -> ManagerError {
        match std::fs::metadata(place) {
            Ok(file) if file.file_type().is_socket() => ManagerError::NoneServed { socket: place.to_owned() },
            _ => ManagerError::NotAVolume { place: place.to_owned() },
        }
    }

    /// The kind of the refusal, if an order was refused.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            ManagerError::Refused(refused) => Some(&refused.refusal),
            _ => None,
        }
    }

    /// Whether there may be a new volume although its creation has failed.
    pub fn may_have_created(&self) -> bool {
        match self {
            ManagerError::FirstView { source, .. } => matches!(**source, ViewStoreError::Unknown { .. }),
            ManagerError::Unfilled { .. } => true,
            _ => false,
        }
    }
}

/// The errors of several nodes in one line.
pub fn reasons(errors: &[OpenError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
