//! The service Node: gives volumes to the pods of this node.
//!
//! 1. Stage starts `sealblk serve` for the volume, on standby. It does so long before a virtual machine that moves here is
//!    running.
//! 2. Publish shows a pod the folder with the disk's socket `blk`, and the volume as the file `disk.img`.
//! 3. The virtual machine connects, and the first queue that it starts claims the volume.
//!
//! A volume that is ReadWriteOnce is claimed at the first step already, which fails while another node has it.
//!
//! Each `serve` is a process that outlives this one: see [`disks`].

pub mod changes;
pub mod disks;
mod mounts;
pub mod snapshots;
mod usage;

use std::fs;
use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Api;
use tokio::runtime::Handle;
use tonic::{Code, Status};

use super::identity::topology;
use super::messages::{
    CapabilityKind, Empty, GET_VOLUME_STATS, GetCapabilitiesResponse, NODE_EXPAND_VOLUME, NODE_VOLUME_CONDITION,
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnstageVolumeRequest, SINGLE_NODE_WRITER, STAGE_UNSTAGE_VOLUME, ServiceCapability, VolumeCapability,
};
use super::request::{
    BusyVolumes, check_capability, key, no_volume, of_store, read_claim, required, size_bytes, volume_name,
};
use admin::client;
use admin::messages::ChangeResult;
use block_io::statistics::ClaimRef;
use device::fuse::directory::FILE_ONLY;
use disks::{Disks, NodeDisk};
use keys::Cluster;
use manager::in_cluster;
use model::NodeName;
use mounts::{is_same, is_within, unmount_all};
use tls::Reloading;
use view_store::kubernetes::VolumeName;

pub struct NodeService {
    pub name: NodeName,
    pub tls: Reloading,
    pub disks: Disks,
    pub cluster: Cluster<'static>,
    pub pending: BusyVolumes,
}

impl NodeService {
    pub fn capabilities(_: Empty) -> Result<GetCapabilitiesResponse, Status> {
        let capability = |kind| ServiceCapability { rpc: Some(CapabilityKind { kind }) };
        let kinds = [STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, NODE_EXPAND_VOLUME, NODE_VOLUME_CONDITION];
        Ok(GetCapabilitiesResponse { capabilities: kinds.map(capability).into() })
    }

    pub fn info(&self, _: Empty) -> Result<NodeGetInfoResponse, Status> {
        Ok(NodeGetInfoResponse { node_id: self.name.to_string(), accessible_topology: Some(topology()) })
    }

    pub fn stage_volume(&self, request: NodeStageVolumeRequest) -> Result<Empty, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        required("staging_target_path", &request.staging_target_path)?;
        check_capability(request.volume_capability.as_ref(), Code::FailedPrecondition)?;
        let _turn = self.pending.enter(id)?;
        let disk = self.disks.disk(id);
        if !disk.is_served() {
            let name = name.ok_or_else(|| no_volume(id))?;
            let (_, key) = key(&request.secrets, "csi.storage.k8s.io/node-stage-secret-name")?;
            let (spec, _) = in_cluster(&name, &self.cluster).read().map_err(of_store)?;
            disk.serve(&key, self.is_for_one_node(request.volume_capability.as_ref(), &name, spec.claim_of(&name))?)?;
        }
        match disk.await_socket() {
            Err(error) if error.code() == Code::Internal => {
                disk.end()?;
                Err(error)
            }
            ready => ready.map(|()| Empty {}),
        }
    }

    /// Whether a volume is ReadWriteOnce. The kubelet names only the first mode of a PersistentVolume, which may have others.
    fn is_for_one_node(
        &self,
        capability: Option<&VolumeCapability>,
        name: &VolumeName,
        claim: Option<ClaimRef>,
    ) -> Result<bool, Status> {
        if capability.and_then(|capability| capability.access_mode).is_none_or(|mode| mode.mode != SINGLE_NODE_WRITER) {
            return Ok(false);
        }
        let volume = Handle::current().block_on(async {
            let client = kubernetes::connect(&self.cluster.access)
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            match Api::<PersistentVolume>::all(client).get_opt(name.name()).await {
                // A person may have given it another name.
                Err(kube::Error::Api(status)) if status.is_forbidden() => Ok(None),
                found => found.map_err(|error| {
                    Status::unavailable(format!("cannot read PersistentVolume {}: {error}", name.name()))
                }),
            }
        })?;
        let spec = volume.and_then(|volume| volume.spec);
        let spec = spec.filter(|spec| spec.csi.as_ref().is_some_and(|csi| csi.volume_handle == name.to_string()));
        let modes = match (spec, claim) {
            (Some(spec), _) => spec.access_modes,
            (None, Some(claim)) => read_claim(&self.cluster.access, &claim)?.and_then(|claim| claim.spec?.access_modes),
            (None, None) => None,
        };
        Ok(!modes.unwrap_or_default().iter().any(|mode| mode == "ReadWriteMany"))
    }

    pub fn unstage_volume(&self, request: NodeUnstageVolumeRequest) -> Result<Empty, Status> {
        let id = required("volume_id", &request.volume_id)?;
        required("staging_target_path", &request.staging_target_path)?;
        let _turn = self.pending.enter(id)?;
        self.disks.disk(id).end()?;
        Ok(Empty {})
    }

    pub fn publish_volume(&self, request: NodePublishVolumeRequest) -> Result<Empty, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let target = Path::new(required("target_path", &request.target_path)?);
        check_capability(request.volume_capability.as_ref(), Code::FailedPrecondition)?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("the request lacks staging_target_path: stage the volume first"));
        }
        let disk = self.disks.disk(id);
        let failed = |source| failed("publish", target, source);
        let turn = self.pending.enter(id)?;
        let name = volume_name(id)?.ok_or_else(|| no_volume(id))?;
        if !disk.is_staged() {
            in_cluster(&name, &self.cluster).read().map_err(of_store)?;
            return Err(Status::failed_precondition(format!("volume {id} is not staged on this node")));
        }
        if !is_within(&disk.published(), target) {
            self.unfence(&disk, &name)?;
        } else if is_same(&disk.published(), target) == request.readonly {
            let what = format!("volume {id} is at {} already, with another `readOnly`", target.display());
            return Err(Status::already_exists(what));
        }
        if !request.readonly {
            return mounts::bind(&disk.published(), target).map(|()| Empty {}).map_err(failed);
        }
        // `serve` answers this, and may have to be started again first.
        drop(turn);
        let folder = mounts::open(&disk.published().join(FILE_ONLY)).map_err(failed)?;
        let _turn = self.pending.enter(id)?;
        mounts::bind_read_only(&folder, target).map(|()| Empty {}).map_err(failed)
    }

    /// Gets a ReadWriteOnce volume back that has been on another node, if the kubelet has a new pod for it before it has unstaged it.
    fn unfence(&self, disk: &NodeDisk<'_>, name: &VolumeName) -> Result<(), Status> {
        if !disk.is_for_one_node() {
            return Ok(());
        }
        if !disk.is_awaited() {
            let status =
                client::volume_status(&disk.admin_socket()).map_err(|error| Status::unavailable(error.to_string()))?;
            // Without a process, the stored view tells.
            let writer = match status {
                Some(status) => status.copies.and_then(|copies| copies.writer),
                None => {
                    let view = in_cluster(name, &self.cluster).read().map_err(of_store)?.1;
                    view.and_then(|view| view.writer).map(|writer| writer.node.to_string())
                }
            };
            if writer.is_none_or(|writer| writer == self.name.as_str()) {
                return Ok(());
            }
        }
        if !disk.is_awaited() || !disk.is_served() {
            disk.take_again()?;
        }
        match disk.await_socket() {
            // The next process must not take the volume for a pod that may be gone by then.
            Err(refused) if refused.code() == Code::Internal => disk.keep().and(Err(refused)),
            ready => ready,
        }
    }

    pub fn unpublish_volume(&self, request: NodeUnpublishVolumeRequest) -> Result<Empty, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let target = Path::new(required("target_path", &request.target_path)?);
        let _turn = self.pending.enter(id)?;
        let removed = unmount_all(target).and_then(|()| match fs::remove_dir(target) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        });
        removed.map_err(|source| failed("unpublish", target, source))?;
        Ok(Empty {})
    }

    /// Makes the disk larger: to the size that the controller has stored, if the request has none.
    pub fn expand_volume(&self, request: NodeExpandVolumeRequest) -> Result<NodeExpandVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        required("volume_path", &request.volume_path)?;
        let name = name.ok_or_else(|| no_volume(id))?;
        let _turn = self.pending.enter(id)?;
        let disk = self.disks.disk(id);
        let socket = disk.admin_socket();
        let failed = |what: String| Status::unavailable(format!("volume {id} has not grown: {what}"));
        let status = client::volume_status(&socket).map_err(|error| failed(error.to_string()))?;
        let away = || if disk.is_staged() { failed("its process is being started".to_owned()) } else { no_volume(id) };
        let present = status.ok_or_else(away)?.device.size_bytes;
        let wanted = match request.capacity_range {
            Some(range) => size_bytes(Some(range), present)?,
            None => in_cluster(&name, &self.cluster).read().map_err(of_store)?.0.size.0,
        };
        if wanted > present {
            match client::resize(&socket, wanted).map_err(|error| failed(error.to_string()))? {
                Some(ChangeResult::Done) => {}
                Some(ChangeResult::Failed { reason }) => return Err(failed(reason)),
                None => return Err(away()),
            }
        }
        Ok(NodeExpandVolumeResponse { capacity_bytes: wanted.max(present) as i64 })
    }

    pub fn volume_stats(&self, request: NodeGetVolumeStatsRequest) -> Result<NodeGetVolumeStatsResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let path = required("volume_path", &request.volume_path)?;
        let disk = self.disks.disk(id);
        let is_there = path == request.staging_target_path || is_within(&disk.published(), Path::new(path));
        if !disk.is_staged() || !is_there {
            return Err(Status::not_found(format!("volume {id} is not at {path}")));
        }
        let failed = |what: String| Status::unavailable(format!("the state of volume {id} is not known: {what}"));
        let status = client::volume_status(&disk.admin_socket()).map_err(|error| failed(error.to_string()))?;
        let status = status.ok_or_else(|| failed("its process is being started".to_owned()))?;
        Ok(NodeGetVolumeStatsResponse {
            usage: vec![usage::usage(&status, &self.tls.current())],
            volume_condition: Some(usage::condition(status.copies.as_ref())),
        })
    }
}

fn failed(action: &str, target: &Path, source: io::Error) -> Status {
    Status::internal(format!("cannot {action} {}: {source}", target.display()))
}
