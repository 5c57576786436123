//! The service Node: gives volumes to the pods of this node.
//!
//! 1. Stage starts `sealblk serve` for the volume, on standby. It does so long before a virtual machine that moves here
//!    is running.
//! 2. Publish shows a pod the folder with the disk's socket `blk`, and the volume as the file `disk.img`.
//! 3. The virtual machine connects, and the first queue that it starts claims the volume.
//!
//! A ReadWriteOnce volume is claimed in the first step already, which fails while another node serves the volume.
//!
//! Pods may also get a block device or a file system. Stage then makes these, too: see `devices`.
//!
//! Each `serve` is a process that outlives the driver: see [`disks`].

pub mod changes;
pub mod desk;
mod devices;
pub mod disks;
pub mod failures;
pub mod heartbeat;
pub mod linger;
mod mounts;
pub mod snapshots;
pub mod upkeep;
mod usage;

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Api;
use tokio::runtime::Handle;
use tonic::{Code, Status};

use crate::growth;
use crate::identity::topology;
use crate::messages::node_service_capability::{self, Rpc, rpc};
use crate::messages::{
    CapacityRange, NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetCapabilitiesRequest,
    NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodePublishVolumeResponse, NodeServiceCapability,
    NodeStageVolumeRequest, NodeStageVolumeResponse, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse,
    NodeUnstageVolumeRequest, NodeUnstageVolumeResponse,
};
use crate::request::{
    BusyVolumes, Capability, key, leads_to, no_volume, of_store, read_pvc, required, size_bytes, unavailable,
    volume_name,
};
use admin::client;
use block_device::mapping::MappingState;
use device::fuse::directory::FILE_ONLY;
use disks::{Disks, NodeDisk};
use keys::Cluster;
use manager::in_cluster;
use manager::orders::{Addressee, Device, Order, Refusal, Terms, execute};
use model::{ClaimKind, NodeName, View, ViewNumber};
use mounts::{is_same, is_within};
use replication_io::growth_check::GrowthObstacle;
use tls::Reloading;
use view_store::kubernetes::{Mark, Spec, VolumeName};

/// The service Node, which runs once on each node.
pub struct NodeService {
    /// The name in this node's certificate.
    pub name: NodeName,
    pub tls: Arc<Reloading>,
    /// The folder in which this node's replica keeps its copies.
    pub root: PathBuf,
    pub disks: Disks,
    pub cluster: Cluster<'static>,
    /// The volumes on which a call or a background thread is working.
    pub pending: BusyVolumes,
    /// True once a shutdown is announced. The kubelet may delay that to end its pods first.
    pub is_shutting_down: AtomicBool,
}

impl NodeService {
    pub fn node_get_capabilities(&self, _: NodeGetCapabilitiesRequest) -> Result<NodeGetCapabilitiesResponse, Status> {
        use rpc::Type::{ExpandVolume, GetVolumeStats, StageUnstageVolume, VolumeCondition};
        let mut capabilities = Vec::new();
        for call in [StageUnstageVolume, GetVolumeStats, ExpandVolume, VolumeCondition] {
            let kind = node_service_capability::Type::Rpc(Rpc { r#type: call.into() });
            capabilities.push(NodeServiceCapability { r#type: Some(kind) });
        }
        Ok(NodeGetCapabilitiesResponse { capabilities })
    }

    pub fn node_get_info(&self, _: NodeGetInfoRequest) -> Result<NodeGetInfoResponse, Status> {
        Ok(NodeGetInfoResponse {
            node_id: self.name.to_string(),
            // No limit.
            max_volumes_per_node: 0,
            accessible_topology: Some(topology()),
        })
    }

    /// Starts `serve` for a volume, and waits until a virtual machine can connect.
    pub fn node_stage_volume(&self, request: NodeStageVolumeRequest) -> Result<NodeStageVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        let staging = Path::new(required("staging_target_path", &request.staging_target_path)?);
        let capability = Capability::parse(request.volume_capability.as_ref(), Code::FailedPrecondition)?;
        let name = name.ok_or_else(|| no_volume(id))?;
        let disk = self.disks.disk(id);
        self.serve(&disk, &name, &capability, &request.secrets)?;
        if !disk.kind().is_disk() {
            self.device(&name)?.stage(staging, &capability)?;
        }
        Ok(NodeStageVolumeResponse {})
    }

    fn serve(
        &self,
        disk: &NodeDisk<'_>,
        name: &VolumeName,
        capability: &Capability,
        secrets: &HashMap<String, String>,
    ) -> Result<(), Status> {
        let _turn = self.pending.enter(&name.to_string())?;
        disk.cancel_unstaging()?;
        if disk.is_served() {
            capability.check(disk.kind())?;
        } else {
            let (_, key_manifest) = key(secrets, "csi.storage.k8s.io/node-stage-secret-name")?;
            let (spec, _) = self.read(name)?;
            self.check_has_not_moved(name)?;
            capability.check(spec.kind)?;
            // The kubelet names only the first access mode of a PersistentVolume, which may have others.
            let is_shared = spec.kind.is_disk() && (capability.is_shared || self.is_read_write_many(name, &spec)?);
            disk.serve(&key_manifest, spec.kind, !is_shared)?;
        }
        let ready = disk.await_socket();
        // The requests to a device wait for the next attempt.
        let has_ended = matches!(&ready, Err(error) if error.code() == Code::Internal);
        if has_ended && disk.mapping().state() == MappingState::Absent {
            disk.end()?;
        }
        ready
    }

    /// Fails if the volume has the data of a later PVC than etcd knows. A disk that runs needs no API server, so this does not either.
    fn check_has_not_moved(&self, name: &VolumeName) -> Result<(), Status> {
        let cluster = Cluster { patience: MARK_PATIENCE, ..self.cluster.clone() };
        match in_cluster(name, &cluster).find() {
            Ok(Some(found)) if found.marks.get(Mark::MovedTo).is_some() => Err(Status::failed_precondition(format!(
                "volume {name} has had another PVC since the backup of etcd: see `sealblk site recover`"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether the volume's PersistentVolume, or else its PVC, has the access mode ReadWriteMany.
    fn is_read_write_many(&self, name: &VolumeName, spec: &Spec) -> Result<bool, Status> {
        let modes = if let Some(volume) = self.persistent_volume(name)? {
            volume.spec.unwrap_or_default().access_modes
        } else if let Some(pvc) = spec.pvc_of(name)
            && let Some(pvc) = read_pvc(&self.cluster.access, &pvc)?
        {
            pvc.spec.unwrap_or_default().access_modes
        } else {
            None
        };
        Ok(modes.unwrap_or_default().iter().any(|mode| mode == "ReadWriteMany"))
    }

    /// Reads a volume's PersistentVolume. `None` if a person has given it another name than the volume's.
    fn persistent_volume(&self, name: &VolumeName) -> Result<Option<PersistentVolume>, Status> {
        Handle::current().block_on(async {
            let client = kubernetes::connect(&self.cluster.access).await.map_err(unavailable)?;
            match Api::<PersistentVolume>::all(client).get_opt(name.name()).await {
                Ok(Some(found)) if leads_to(&found, name) => Ok(Some(found)),
                Ok(_) => Ok(None),
                // A node may read only the PersistentVolumes of its own pods.
                Err(kube::Error::Api(status)) if status.is_forbidden() => Ok(None),
                Err(error) => Err(unavailable(format!("cannot read PersistentVolume {}: {error}", name.name()))),
            }
        })
    }

    pub fn node_unstage_volume(&self, request: NodeUnstageVolumeRequest) -> Result<NodeUnstageVolumeResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let staging = Path::new(required("staging_target_path", &request.staging_target_path)?);
        let device = self.staged_device(id)?;
        if let Some(device) = &device {
            device.unstage(staging)?;
        }
        let _turn = self.pending.enter(id)?;
        self.disks.disk(id).unstage()?;
        Ok(NodeUnstageVolumeResponse {})
    }

    /// Mounts the disk's folder, its block device or its file system where a pod sees it.
    pub fn node_publish_volume(&self, request: NodePublishVolumeRequest) -> Result<NodePublishVolumeResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let target = Path::new(required("target_path", &request.target_path)?);
        let capability = Capability::parse(request.volume_capability.as_ref(), Code::FailedPrecondition)?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("the request lacks staging_target_path: stage the volume first"));
        }
        // The pod of the later PVC may have the volume staged on this node.
        volume_name(id)?.map_or(Ok(()), |name| self.check_has_not_moved(&name))?;
        if let Some(device) = self.staged_device(id)? {
            device.publish(Path::new(&request.staging_target_path), target, &capability, request.readonly)?;
            return Ok(NodePublishVolumeResponse {});
        }
        let turn = self.pending.enter(id)?;
        let name = volume_name(id)?.ok_or_else(|| no_volume(id))?;
        let disk = self.disks.disk(id);
        if !disk.is_staged() {
            // A volume that does not exist gets NOT_FOUND instead.
            self.read(&name)?;
            return Err(Status::failed_precondition(format!("volume {id} is not staged on this node")));
        }
        capability.check(disk.kind())?;
        disk.cancel_unstaging()?;

        let folder = disk.published();
        if is_within(&folder, target) {
            // A read-only mount shows a folder inside the disk's folder.
            let is_read_only = !is_same(&folder, target);
            if is_read_only != request.readonly {
                let reason = format!("volume {id} is at {} already, with another `readOnly`", target.display());
                return Err(Status::already_exists(reason));
            }
        } else if disk.is_for_one_node() {
            self.bring_back(&disk, &name)?;
        }

        let failed = |source| failed("publish", target, source);
        if request.readonly {
            // `serve` answers this look into its folder, and another thread may have to start `serve` again first.
            drop(turn);
            let inner_folder = mounts::open(&folder.join(FILE_ONLY)).map_err(failed)?;
            let _turn = self.pending.enter(id)?;
            mounts::bind_read_only(&inner_folder, target).map_err(failed)?;
        } else {
            mounts::bind(&folder, target).map_err(failed)?;
        }
        Ok(NodePublishVolumeResponse {})
    }

    /// Claims a ReadWriteOnce volume again if another node has served it since it was staged here. That happens when
    /// the kubelet gets a new pod for the volume before it has unstaged the volume.
    fn bring_back(&self, disk: &NodeDisk<'_>, name: &VolumeName) -> Result<(), Status> {
        if !disk.is_awaited() && !self.is_written_elsewhere(disk, name)? {
            return Ok(());
        }
        let is_on_its_way = disk.is_awaited() && disk.is_served();
        if !is_on_its_way {
            disk.take_again()?;
        }
        match disk.await_socket() {
            Err(refused) if refused.code() == Code::Internal => {
                // The next process must not take the volume for a pod that may be gone by then.
                disk.keep()?;
                Err(refused)
            }
            ready => ready,
        }
    }

    /// Whether another node is the volume's writer.
    fn is_written_elsewhere(&self, disk: &NodeDisk<'_>, name: &VolumeName) -> Result<bool, Status> {
        let writer = match client::volume_status(&disk.admin_socket()).map_err(unavailable)? {
            Some(status) => match status.copies {
                Some(copies) if self.is_claimed_elsewhere_after(name, ViewNumber(copies.view)) => return Ok(true),
                Some(copies) => copies.writer,
                None => None,
            },
            // No process serves the disk, so only the stored view can tell.
            None => {
                let (_, view) = self.read(name)?;
                view.and_then(|view| Some(view.holder()?.node.to_string()))
            }
        };
        Ok(writer.is_some_and(|writer| writer != self.name.as_str()))
    }

    /// Whether the store shows another node's claim after the view `known`. A writer may not have heard of its successor yet.
    /// False if the store cannot be read, so that pods start while the API server is away.
    fn is_claimed_elsewhere_after(&self, name: &VolumeName, known: ViewNumber) -> bool {
        let Ok((_, Some(view))) = self.read(name) else { return false };
        let owner = view.holder().filter(|holder| !ClaimKind::of(holder.attachment).is_borrowed());
        view.number > known && owner.is_some_and(|owner| owner.node.as_str() != self.name.as_str())
    }

    pub fn node_unpublish_volume(
        &self,
        request: NodeUnpublishVolumeRequest,
    ) -> Result<NodeUnpublishVolumeResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let target = Path::new(required("target_path", &request.target_path)?);
        // The unmount of a file system may wait for `serve`, and so must not have the disk's turn.
        let device = self.staged_device(id)?;
        let _turn = if device.is_none() { Some(self.pending.enter(id)?) } else { None };
        mounts::remove(target).map_err(|source| failed("unpublish", target, source))?;
        Ok(NodeUnpublishVolumeResponse {})
    }

    /// Enlarges the disk to the size in the request, or else to the size that the controller has stored.
    pub fn node_expand_volume(&self, request: NodeExpandVolumeRequest) -> Result<NodeExpandVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        required("volume_path", &request.volume_path)?;
        let name = name.ok_or_else(|| no_volume(id))?;
        let size_bytes = self.enlarge_disk(&name, request.capacity_range)?;
        if let Some(device) = self.staged_device(id)? {
            device.grow(size_bytes)?;
        }
        Ok(NodeExpandVolumeResponse { capacity_bytes: size_bytes as i64 })
    }

    /// Returns the size that the disk has afterwards.
    fn enlarge_disk(&self, name: &VolumeName, range: Option<CapacityRange>) -> Result<u64, Status> {
        let id = &name.to_string();
        let _turn = self.pending.enter(id)?;
        let disk = self.disks.disk(id);
        let socket = disk.admin_socket();
        let not_grown = |reason: &dyn Display| unavailable(format!("volume {id} has not grown: {reason}"));
        let not_served = || if disk.is_staged() { not_grown(&STARTING) } else { no_volume(id) };

        let status = client::volume_status(&socket).map_err(|error| not_grown(&error))?;
        let present_bytes = status.ok_or_else(not_served)?.device.size_bytes;
        let wanted_bytes = match range {
            Some(range) => size_bytes(Some(range), present_bytes)?,
            None => {
                let (spec, _) = self.read(name)?;
                spec.size.0
            }
        };
        if wanted_bytes <= present_bytes {
            return Ok(present_bytes);
        }
        // The caller follows the block device by itself.
        let terms = Terms { device: Device::None, ..Terms::default() };
        match execute(Addressee::Process(&socket), &Order::Resize { size_bytes: wanted_bytes }, terms) {
            Ok(_) => Ok(wanted_bytes),
            Err(error) => {
                self.check_growth(name, wanted_bytes)?;
                Err(match error.refusal() {
                    Some(Refusal::NotServed) => not_served(),
                    Some(refusal) => not_grown(refusal),
                    None => not_grown(&error),
                })
            }
        }
    }

    /// Fails if a copy cannot have this size. With this code the kubelet starts the pod, and tries again at the next mount.
    fn check_growth(&self, name: &VolumeName, size_bytes: u64) -> Result<(), Status> {
        let (spec, Some(view)) = self.read(name)? else { return Ok(()) };
        match growth::check(&view.sized(spec.size.0), size_bytes, &self.tls.current()) {
            Ok(()) | Err(GrowthObstacle::Silent { .. }) => Ok(()),
            Err(obstacle) => Err(Status::failed_precondition(format!("volume {name} has not grown: {obstacle}"))),
        }
    }

    pub fn node_get_volume_stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<NodeGetVolumeStatsResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let path = required("volume_path", &request.volume_path)?;
        let disk = self.disks.disk(id);
        if !disk.kind().is_disk() {
            return usage::of_device(&disk, Path::new(path), &self.tls.current());
        }
        let is_there = path == request.staging_target_path || is_within(&disk.published(), Path::new(path));
        if !disk.is_staged() || !is_there {
            return Err(Status::not_found(format!("volume {id} is not at {path}")));
        }
        let unknown = |reason: &dyn Display| unavailable(format!("the state of volume {id} is not known: {reason}"));
        let status = client::volume_status(&disk.admin_socket()).map_err(|error| unknown(&error))?;
        let status = status.ok_or_else(|| unknown(&STARTING))?;
        Ok(NodeGetVolumeStatsResponse {
            usage: vec![usage::usage(&status, &self.tls.current())],
            volume_condition: Some(usage::condition(status.copies.as_ref())),
        })
    }

    /// Reads a volume's spec, and its view if it has one.
    fn read(&self, name: &VolumeName) -> Result<(Spec, Option<View>), Status> {
        in_cluster(name, &self.cluster).read().map_err(of_store)
    }
}

fn failed(action: &str, target: &Path, source: io::Error) -> Status {
    Status::internal(format!("cannot {action} {}: {source}", target.display()))
}

/// Why a staged disk does not answer.
const STARTING: &str = "its process is being started";
const MARK_PATIENCE: Duration = Duration::from_secs(1);
