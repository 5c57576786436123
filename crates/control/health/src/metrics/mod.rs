//! The disks, replicas and free space of a host, as metrics in the OpenMetrics format.
//!
//! One process answers for all disks of a host. At each scrape it asks the processes that serve them, by their admin
//! sockets. So no process with a key listens on the network. Counters begin anew with each serving process, as
//! Prometheus expects.

mod backups;
pub mod controller;
mod devices;
mod duties;
mod etcd;
mod family;
mod findings;
mod replicas;
mod snapshots;
mod upkeep;
mod volumes;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fmt, io};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::{Registry, Unit};
use uuid::Uuid;

use ::upkeep::Summary;
use admin::failed_devices::FailedDevice;
use admin::replica_status::ReplicaStatus;
use admin::volume_status::VolumeStatus;
use block_io::statistics::{DeviceStatus, PvcRef};
pub use duties::{Duties, Duty, UnitState, UnreachedDisk};
pub use etcd::{EtcdMemberState, EtcdState};
pub use family::path_label;
use family::{Families, Labels, Value};
pub use findings::{Finding, StatusSummary};
use manager::operations::backup::ScheduledDisk;
pub use snapshots::StoredSnapshots;

/// The type of [`text()`]'s output.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Formats all metrics of a host.
pub fn text(host: Host) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("sealblk");
    registry.register_collector(Box::new(host));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

/// The state of a host at one scrape.
#[derive(Debug, Default)]
pub struct Host {
    pub disks: Vec<Disk>,
    pub replicas: Vec<Replica>,
    pub snapshots: Vec<StoredSnapshots>,
    /// The file systems with volumes, by their mount points.
    pub file_systems: BTreeMap<PathBuf, FileSystem>,
    /// Folders and settings files that may hide disks.
    pub unread: BTreeMap<PathBuf, Obstacle>,
    /// The last round of this host's upkeep, if the host belongs to a site.
    pub upkeep: Option<Summary>,
    /// The etcd of that site, if it has one.
    pub etcd: Option<EtcdState>,
    /// The duties of this host, as its upkeep has seen them. `None` if the host has none.
    pub duties: Option<Duties>,
    /// What `sealblk status --record` has last found on this host.
    pub status: StatusSummary,
    /// The disks with nightly backups.
    pub backups: Vec<ScheduledDisk>,
    pub failed_devices: Vec<FailedDevice>,
}

/// A disk of the host, served or not.
#[derive(Debug)]
pub struct Disk {
    pub name: DiskName,
    /// Whether a process on this host should serve it.
    pub is_expected: bool,
    /// The socket for its virtual machine.
    pub socket: Option<PathBuf>,
    pub answer: Answer<VolumeStatus>,
}

/// The labels of a disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiskName {
    /// The volume's id; empty if it is not known.
    pub volume: String,
    pub name: String,
    /// The namespace and the name of its PVC.
    pub pvc: Option<(String, String)>,
}

/// A replica that should run.
#[derive(Debug)]
pub struct Replica {
    /// The folder of its copies.
    pub root: PathBuf,
    /// The names of the copies in that folder.
    pub names: BTreeMap<Uuid, String>,
    pub answer: Answer<ReplicaStatus>,
}

/// The result of asking an admin socket for its status.
#[derive(Debug)]
pub enum Answer<T> {
    Status(T),
    NoProcess,
    Unknown(Obstacle),
}

/// Why a process could not be asked, or a file could not be read.
#[derive(Clone, Copy, Debug)]
pub enum Obstacle {
    Timeout,
    Permission,
    Error,
}

/// The size and the free space of a file system.
#[derive(Clone, Copy, Debug)]
pub struct FileSystem {
    pub size_bytes: u64,
    /// The space that users other than root can still fill.
    pub free_bytes: u64,
}

impl Collector for Host {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut families = Families(encoder);
        volumes::encode(&self.disks, &mut families)?;
        replicas::encode(&self.replicas, &mut families)?;
        snapshots::encode(&self.snapshots, &mut families)?;
        backups::encode(&self.backups, &mut families)?;
        devices::encode(&self.failed_devices, &mut families)?;
        findings::encode(&self.status, &mut families)?;
        if let Some(summary) = &self.upkeep {
            upkeep::encode(summary, &mut families)?;
        }
        if let Some(state) = &self.etcd {
            etcd::encode(state, &mut families)?;
        }
        if let Some(duties) = &self.duties {
            duties::encode(duties, &mut families)?;
        }
        let of_file_systems = |bytes: fn(&FileSystem) -> u64| {
            let all = self.file_systems.iter();
            all.map(move |(path, one)| (vec![("mountpoint", path_label(path))], Value::Gauge(bytes(one))))
        };
        let sizes = of_file_systems(|one| one.size_bytes);
        let free = of_file_systems(|one| one.free_bytes);
        families.gauge("filesystem_size", "Size of a file system with volumes", Some(Unit::Bytes), sizes)?;
        families.gauge("filesystem_free", "Free space of a file system with volumes", Some(Unit::Bytes), free)?;
        let unread = self.unread.iter().map(|(path, why)| why.sample(vec![("path", path_label(path))]));
        families.gauge(
            "path_unreadable",
            "A directory or settings file that cannot be read or has a mistake, and why",
            None,
            unread,
        )
    }
}

impl DiskName {
    pub fn of(device: &DeviceStatus) -> DiskName {
        let pvc = device.pvc.clone().map(|PvcRef { namespace, name }| (namespace, name));
        DiskName { volume: device.volume.clone(), name: device.name.clone(), pvc }
    }

    fn labels(&self) -> Labels {
        let mut labels = vec![("volume", self.volume.clone()), ("name", self.name.clone())];
        if let Some((namespace, name)) = self.pvc.clone() {
            // The names that the kubelet's metrics of volumes have.
            labels.extend([("namespace", namespace), ("persistentvolumeclaim", name)]);
        }
        labels
    }
}

impl<T> Answer<T> {
    pub fn status(&self) -> Option<&T> {
        if let Answer::Status(status) = self { Some(status) } else { None }
    }

    /// The sample that says whether a process runs. `None` if that is not known.
    fn runs(&self, labels: Labels) -> Option<(Labels, Value)> {
        match self {
            Answer::Status(_) => Some((labels, Value::Gauge(1))),
            Answer::NoProcess => Some((labels, Value::Gauge(0))),
            Answer::Unknown(_) => None,
        }
    }

    /// The sample that says why a process has given no status. `None` if it has given one, or does not run.
    fn unanswered(&self, labels: Labels) -> Option<(Labels, Value)> {
        if let Answer::Unknown(obstacle) = self { Some(obstacle.sample(labels)) } else { None }
    }
}

impl Obstacle {
    pub fn of(error: &io::Error) -> Obstacle {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Obstacle::Timeout,
            io::ErrorKind::PermissionDenied => Obstacle::Permission,
            _ => Obstacle::Error,
        }
    }

    fn sample(self, mut labels: Labels) -> (Labels, Value) {
        let reason = match self {
            Obstacle::Timeout => "timeout",
            Obstacle::Permission => "permission",
            Obstacle::Error => "error",
        };
        labels.push(("reason", reason.to_owned()));
        (labels, Value::Gauge(1))
    }
}
