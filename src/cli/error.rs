//! What a command fails with, and the exit status that follows.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use uuid::Uuid;

use super::drive::DriveRefusal;
use crate::cli::{cluster, service_manager};
use block_device::DeviceError;
use crypto::LockedError;
use crypto::benchmark::BenchmarkError;
use device::vhost::socket::SocketError;
use disk_format::StoreError;
use host_disks::DiskError;
use host_disks::systemd::ServiceError;
use keys::{KeyError, SourceError};
use manager::ManagerError;
use manager::words::counted;
use model::{DiskName, DriveName, NodeName};
use process::sandbox::SandboxError;
use replication::writer::StopReason;
use replication_io::copy::CopyError;
use replication_io::recovery::RecoveryError;
use replication_io::replica::ReplicaError;
use replication_io::writer::AttachError;
use site_setup::SiteError;
use site_setup::go_back::GoBackError;
use tls::FilesError;
use tls::bootstrap::BootstrapError;
use view_store::ViewStoreError;
use view_store::kubernetes::VolumeName;
use volume::image::{ExportError, ImageError, ImportError, Remains};
use volume::{Location, VolumeError};

/// Why a command has failed. Its text is the line that the user sees.
///
/// A field `place` is the folder or the socket at which the process that serves a volume was asked.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The arguments are wrong. The line ends with the help to read.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Backup(#[from] backup::BackupError),
    /// A command about backups has not done all of its work. The log has the details.
    #[error("{0}")]
    Backups(String),
    /// A restore has made all that it could, and something is left out.
    #[error("{0}")]
    PartlyRestored(String),
    /// A command has done its work, and its result has lost blocks.
    #[error("{0}")]
    LostBlocks(String),
    #[error("the old key of disk {name} still opens {remains}. `sealblk disk rekey {name}` then finishes the change")]
    OldKeyOpens { name: model::DiskName, remains: manager::operations::rekey::Remains },
    /// A settings file cannot be used.
    #[error("{}{}: {what}", .file.display(), .line.map_or(String::new(), |line| format!(", line {line}")))]
    Config { file: PathBuf, line: Option<u64>, what: String },
    /// `sealblk check-config` has found mistakes, and printed them.
    #[error("{problems} of {files} files cannot be used")]
    BadConfig { problems: usize, files: usize },
    /// `sealblk go-back` has found obstacles, and printed them.
    #[error("this host is not ready for {release}: see the lines above with FIRST or FAILED ({obstacles})")]
    CannotGoBack { release: String, obstacles: usize },
    /// `sealblk status` has found problems, and printed them.
    #[error("found {}", counted(*.problems, "problem"))]
    NotWell { problems: usize },
    #[error(transparent)]
    OnStatus(#[from] health::status::record::RecordError),
    #[error(transparent)]
    Acceptance(#[from] health::status::acceptance::AcceptanceError),
    #[error(transparent)]
    Site(#[from] SiteError),
    #[error("{places} of the places with keys could not be brought up to date")]
    NotWrapped { places: usize },
    #[error(transparent)]
    Passphrase(#[from] super::key::saved_file::PassphraseError),
    #[error("the rotation has not ended, so keep both files: {0}")]
    RotationWaits(String),
    #[error("the answer to the theft has not ended: {0}")]
    Unanswered(String),
    /// `site recover` has named them.
    #[error("{disks} of the site's disks are not back yet: see `sealblk status`")]
    NotAllRecovered { disks: usize },
    #[error(transparent)]
    Unrecovered(#[from] super::volume::recover::guided::Unrecovered),
    /// `node take-over` has logged why.
    #[error("{failed} of {vms} VMs were not taken over: mend the causes above, and give the command again")]
    NotAllTakenOver { failed: usize, vms: usize },
    /// `disk attach --from` has logged why.
    #[error("{failed} of {disks} disks were not attached")]
    NotAllAttached { failed: usize, disks: usize },
    #[error("only {fit} of the site's nodes can have a copy, and --copies asks for {wanted}: see `sealblk node list`")]
    TooFewNodes { fit: usize, wanted: usize },
    /// A command for a disk of this host has failed.
    #[error(transparent)]
    Disk(DiskError),
    #[error(transparent)]
    Domain(#[from] host_disks::libvirt::DomainError),
    #[error("libvirt has no VM {name} on this host: see `virsh list --all`, as root")]
    NoDomain { name: String },
    #[error("this host has no disk {name}: if its site has one, run `sealblk disk attach {name}`")]
    NotOfThisHost { name: DiskName },
    #[error("{} would need quotes: give the socket a path of letters, digits and ./_-", .socket.display())]
    OddSocket { socket: PathBuf },
    #[error("{name} is not a volume here, but the name of a disk: `sealblk disk remove {name}` deletes that")]
    IsDisk { name: String },
    #[error(
        "the volume has its copies, but {} was not changed: {source}: give the command again",
        .file.display()
    )]
    SettingsKept { file: PathBuf, source: io::Error },
    /// The user did not confirm a change.
    #[error("nothing was changed")]
    NotConfirmed,
    /// The text of `--key` or `--namespace-key` is not a source.
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("the recovery key was not handed out, so nothing was changed: {0}")]
    RecoveryNotPrinted(#[source] Box<CliError>),
    #[error(transparent)]
    ClusterCommand(#[from] cluster::CommandError),
    #[error(transparent)]
    BlockDevice(#[from] DeviceError),
    #[error(transparent)]
    LateMount(#[from] host_disks::mounts::late::LateMountError),
    #[error("{0}: all requests to the block device fail, so unmount it")]
    DeviceFailed(#[source] DeviceError),
    #[error("disk {name} is a block device of this host: run `sealblk disk unmap {name}` first")]
    Mapped { name: String },
    #[error("{volume} is in use: {user}")]
    InUse { volume: String, user: host_disks::users::InUse },
    #[error("disk {name} was not mapped, as {reason}")]
    NotMapped { name: DiskName, reason: String },
    #[error("{snapshot} was not mounted: {reason}")]
    NotMounted { snapshot: String, reason: String },
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error(transparent)]
    Export(#[from] ExportError),
    #[error("{volumes} of the volumes could not be examined: see the warnings above")]
    NotCollected { volumes: usize },
    #[error("the export was interrupted; {0}")]
    ExportInterrupted(Remains),
    /// A file named on the command line cannot be opened.
    #[error("cannot open {}: {source}: check its path and permissions", .path.display())]
    Open { path: PathBuf, source: io::Error },
    #[error("{} has {content}, which the guest can overwrite: choose another device, or use this one with --force", .device.display())]
    Occupied { device: PathBuf, content: String },
    #[error(transparent)]
    Benchmark(#[from] BenchmarkError),
    /// A volume cannot be served, or no longer.
    #[error("cannot serve volume {volume}: {source}: check the disk and the log")]
    Serve { volume: Location, source: io::Error },
    /// A replicated volume cannot be served, or no longer, or its last writes are not flushed.
    #[error("cannot serve volume {volume}: {source}: check the log, and `sealblk disk status` once it is served again")]
    ServeCopies { volume: Location, source: io::Error },
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The process was told to stop, and requests of the guest did not end in time.
    #[error(
        "volume {volume}: stopped with requests of the guest unfinished after {seconds} s: {why}. Writes that were acknowledged and flushed are safe"
    )]
    NotEnded {
        volume: Location,
        seconds: f32,
        /// What the requests wait for, as far as that is known.
        why: String,
    },
    #[error(transparent)]
    ReplicatedVolume(#[from] AttachError),
    /// The writer of a replicated volume has stopped.
    #[error("volume {volume} is no longer served here: {reason}")]
    Stopped { volume: Location, reason: StopReason },
    /// A replicated volume was not created, opened, claimed or deleted.
    #[error(transparent)]
    Manager(ManagerError),
    /// The `Volume` object of a cluster cannot be read or changed.
    #[error(transparent)]
    ClusterVolume(#[from] ViewStoreError),
    #[error(
        "{volume} is in use by {owner}: shut the virtual machine down first, or take a snapshot with `sealblk disk snapshot` and export DISK@NAME"
    )]
    ExportServed { volume: String, owner: String },
    #[error("{volume} is in use by another process: shut its virtual machine down first; nothing was written")]
    RevertServed { volume: String },
    #[error("{place} was not reverted, as its present state cannot be kept: {source}. With --discard it is not kept")]
    RevertUnkept { place: String, source: admin::snapshots::SnapshotFailure },
    #[error("the revert to {snapshot} has changed nothing: {reason}")]
    RevertRefused { snapshot: String, reason: String },
    #[error(
        "the revert to {snapshot} is not complete: {reason}. Give the command again before a virtual machine uses the disk{}",
        .kept.as_ref().map_or(String::new(), |kept| format!("; snapshot {kept} has the state from before"))
    )]
    RevertUnfinished { snapshot: String, reason: String, kept: Option<model::SnapshotName> },
    #[error("the last writes to {volume} may be lost: {source}: import the image again")]
    Unflushed { volume: String, source: io::Error },
    #[error("the copy of volume {volume} was not deleted: {reason}")]
    CopyKept { volume: Uuid, reason: Box<manager::copies::deletable::NotDeleted> },
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error("no virtual machine uses the volume {}: to ask a `sealblk serve` that waits for one, name its socket", .dir.display())]
    NotInUse { dir: PathBuf },
    #[error("the copies of {volume} may differ: {what}")]
    NotEqual { volume: String, what: String },
    #[error(
        "{lost} of {volume} cannot be read: restore the files there from a backup, or have the guest write them anew"
    )]
    Damaged { volume: String, lost: String },
    #[error(
        "up to {unverified} of {volume} could not be checked, because their checksums are damaged, missing, or outdated by a \
         crash: check the files in the guest. The disk gets new checksums when a VM uses it"
    )]
    Unverified { volume: String, unverified: String },
    #[error(
        "no process serves {}, so there is none to replace. A running disk keeps its socket: to move it, restart the service",
        .socket.display()
    )]
    NoneToReplace { socket: PathBuf },
    #[error("cannot take over from the process that serves {}, which goes on: {source}", .socket.display())]
    Replace { socket: PathBuf, source: io::Error },
    #[error(
        "cannot mount {} for the file disk.img: {source}: it has to be an empty directory. Users other than root need access to \
         /dev/fuse, and the package fuse3",
        .dir.display()
    )]
    Mount { dir: PathBuf, source: io::Error },
    /// A list is empty, and its command could not look everywhere.
    #[error("found nothing in {dirs}, but {unseen}")]
    NothingSeen { dirs: String, unseen: String },
    #[error("the copies of {volume} were not changed: {reason}")]
    Members { volume: String, reason: String },
    #[error(
        "node {to} has its copy, but {doubt}, and node {from} may have the only good data, so its copy stays. See `sealblk disk \
         scrub {disk}`, and then run `sealblk disk remove-member {disk} {from}`"
    )]
    HalfMoved { disk: String, from: NodeName, to: NodeName, doubt: String },
    #[error(
        "the copy on node {from} stays for now: {obstacle}. The move goes on once that is resolved. To call it off, run `sealblk \
         disk remove-member {disk} {to}`"
    )]
    MoveHeldUp { disk: String, from: NodeName, to: NodeName, obstacle: String },
    #[error("node {node}: {reason}")]
    NodeKept { node: NodeName, reason: String },
    #[error("drive {drive}: {reason}")]
    Drive { drive: DriveName, reason: DriveRefusal },
    #[error("no copy is moved, as node {node} {reason}")]
    NotRebalanced { node: NodeName, reason: &'static str },
    #[error("{moves} did not take place, as the site has changed or the rebalance was stopped")]
    MovesCalledOff { moves: String },
    #[error(
        "{} is not a copy of the disk, as {} on it differ from {reference}: nothing was changed",
        .device.display(), super::size::rounded(*.differing_bytes)
    )]
    OtherSectors { device: PathBuf, differing_bytes: u64, reference: &'static str },
    /// A command for the whole site has seen only a part of it.
    #[error("{views} of the volumes could not be examined: {source}")]
    ViewsUnread { views: usize, source: ViewStoreError },
    #[error(
        "the failure mode of volume {volume} was changed, but its spec was not: {source}: apply deploy/volume-rules.yaml again if you use it, and repeat the command"
    )]
    SpecMode { volume: VolumeName, source: ViewStoreError },
    /// Waiting does not bring a new copy in sync.
    #[error("node {node} has a copy of {volume}, but it cannot sync: {reason}. Once that is fixed, it syncs by itself")]
    NotSyncing { volume: String, node: NodeName, reason: String },
    /// The copies were changed, and the spec of the `Volume` object was not.
    #[error(
        "the copies of volume {volume} were changed, but its spec was not: {source}: set spec.members to the list in status.view.members"
    )]
    SpecMembers { volume: VolumeName, source: ViewStoreError },
    #[error(transparent)]
    Locked(#[from] LockedError),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error("cannot listen on {address}: {source}: use an address of this host and a free port")]
    Listen { address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error("the replica of {} does not answer: {source}: check its log", .root.display())]
    ReplicaStatus { root: PathBuf, source: io::Error },
    #[error("no replica is running for {}: start it, or name the directory that it was given as --root", .root.display())]
    NoReplica { root: PathBuf },
    #[error("the replica of {} is not ready: {what}", .root.display())]
    NotReady { root: PathBuf, what: String },
    #[error(transparent)]
    Certificate(#[from] FilesError),
    #[error("the certificate is for {names}, not for node {node}: check --tls-cert and --node")]
    OtherNode { node: NodeName, names: String },
    #[error("cannot handle signals: {0}: check the limit of open files")]
    Signals(#[source] io::Error),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error("cannot write to standard output: {0}")]
    Output(#[source] io::Error),
    #[error(
        "cannot write the key to {}: {source}: name a new file, as an existing one may hold the key of another volume",
        .path.display()
    )]
    KeyFile { path: PathBuf, source: io::Error },
    #[error("cannot start a thread for the log: {0}: check the limits of this process")]
    Log(#[source] io::Error),
    #[error("cannot keep this process out of core dumps: {0}: check the sandbox that it runs in")]
    Protect(#[source] io::Error),
}

impl From<ManagerError> for CliError {
    fn from(error: ManagerError) -> CliError {
        match error {
            ManagerError::Volume(error) => error.into(),
            ManagerError::Writers(error) => CliError::Usage(error.to_string()),
            ManagerError::Usage(what) => CliError::Usage(what),
            ManagerError::SettingsFile { file, line, what } => CliError::Config { file, line, what },
            ManagerError::Key(error) => error.into(),
            ManagerError::KeySource(error) => error.into(),
            ManagerError::Store(error) => error.into(),
            ManagerError::Views(error) => error.into(),
            error => CliError::Manager(error),
        }
    }
}

impl From<DiskError> for CliError {
    fn from(error: DiskError) -> CliError {
        match error {
            DiskError::Usage(error) => CliError::Usage(error.to_string()),
            DiskError::Manager(error) => error.into(),
            DiskError::Caller(error) => match error.downcast() {
                Ok(own) => *own,
                Err(other) => CliError::Disk(DiskError::Caller(other)),
            },
            error => CliError::Disk(error),
        }
    }
}

impl From<GoBackError> for CliError {
    fn from(error: GoBackError) -> CliError {
        match error {
            GoBackError::Manager(error) => error.into(),
            GoBackError::Site(error) => error.into(),
            GoBackError::Open { path, source } => CliError::Open { path, source },
        }
    }
}

impl From<ServiceError> for CliError {
    fn from(error: ServiceError) -> CliError {
        CliError::Disk(error.into())
    }
}

impl CliError {
    /// The error for wrong arguments.
    pub fn usage(what: impl Into<String>) -> CliError {
        CliError::Usage(what.into())
    }

    /// Whether a volume cannot be served until an operator, or another program, brings its key or its folder.
    fn is_lacking(&self) -> bool {
        match self {
            // The next start may find the API server, or the memory.
            CliError::Key(KeyError::Cluster(error)) if error.is_transient() => false,
            CliError::Key(KeyError::Thread(_) | KeyError::Memory(_)) => false,
            CliError::Key(_) | CliError::Manager(ManagerError::NoCopy { .. }) => true,
            CliError::ClusterVolume(ViewStoreError::Deleted { .. } | ViewStoreError::Kept { .. }) => true,
            CliError::Volume(
                VolumeError::WrongKey { .. }
                | VolumeError::KeyNeeded { .. }
                | VolumeError::NotEncrypted { .. }
                | VolumeError::Origin(_),
            ) => true,
            CliError::Volume(VolumeError::Store(error)) | CliError::Store(error) => is_missing(error),
            _ => false,
        }
    }

    /// The exit status: 2 if the command line alone is wrong, [`PARTLY_RESTORED`], [`LACKING`] for a service that lacks
    /// its key or its volume, and 1 for all else.
    pub fn exit_status(&self) -> u8 {
        match self {
            CliError::Usage(_)
            | CliError::Config { .. }
            | CliError::NotConfirmed
            | CliError::Source(_)
            | CliError::Volume(VolumeError::Geometry(_))
            | CliError::Bootstrap(BootstrapError::Name { .. }) => 2,
            CliError::PartlyRestored(_) | CliError::LostBlocks(_) => PARTLY_RESTORED,
            CliError::DeviceFailed(_) if service_manager::is_there() => LACKING,
            _ if self.is_lacking() && service_manager::is_there() => LACKING,
            _ => 1,
        }
    }

    /// Whether the program that read the output has ended, as `head` does.
    pub fn is_closed_pipe(&self) -> bool {
        let source = match self {
            CliError::Output(source) => source,
            CliError::Export(ExportError::Failed { source: ImageError::Write { source, .. }, .. }) => source,
            _ => return false,
        };
        source.kind() == io::ErrorKind::BrokenPipe
    }
}

/// Whether an error says that the files of a volume are not there, as when its disk is not mounted.
fn is_missing(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::NotAVolume { .. }
            | StoreError::NoData { .. }
            | StoreError::OtherDevice { .. }
            | StoreError::UnidentifiedDevice { .. }
            | StoreError::Superblock { .. }
    )
}

/// The status of a restore that has left something out. restic has the same one for an incomplete backup.
pub const PARTLY_RESTORED: u8 = 3;
/// `EX_CONFIG` of sysexits.h. After this status `sealblk@.timer` starts the disk again, less often than systemd would.
pub const LACKING: u8 = 78;
