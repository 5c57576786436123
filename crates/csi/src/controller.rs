//! The service Controller: makes, enlarges and deletes volumes. Its calls can be made again after they were interrupted at any point.
//!
//! | file | |
//! | --- | --- |
//! | `create`, `delete` | make and delete volumes |
//! | `volumes` | the other calls on volumes |
//! | `parameters`, `redundancy` | what classes and PVCs ask for |
//! | `placement`, `addresses` | which nodes get copies, and where they listen |
//! | `snapshots` | the calls on snapshots |
//! | `orders` | has a volume's writer take or delete a snapshot |
//! | `clones` | makes a volume from a snapshot or another volume |
//! | `fills` | fills the few clones that must not wait for a machine |
//! | `parents` | frees what no clone needs any more |
//! | `opener` | opens volumes in this process |

mod addresses;
mod clones;
mod create;
mod delete;
mod fills;
mod opener;
mod orders;
mod parameters;
mod parents;
mod placement;
mod redundancy;
mod snapshots;
mod volumes;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;

use crate::error::ServerError;
use crate::identity::topology;
use crate::messages::controller_service_capability::{self, Rpc, rpc};
use crate::messages::{
    self, CapacityRange, ControllerGetCapabilitiesRequest, ControllerGetCapabilitiesResponse,
    ControllerServiceCapability,
};
use crate::request::{BusyVolume, BusyVolumes, of_store};
use fills::Fills;
use keys::{Cluster, Namespace};
use kubernetes::own_namespace;
use manager::copies::create::Maker;
use manager::{ManagerError, reasons};
use model::NodeName;
use opener::Opener;
use tls::{Configs, Reloading};
use view_store::kubernetes::{Spec, VolumeName};
use volume::VolumeError;

pub struct ControllerService {
    /// Has the `Volume` objects of new volumes, and their keys.
    namespace: Namespace,
    /// The name in the certificate of this process.
    name: NodeName,
    tls: Arc<Reloading>,
    cluster: Cluster<'static>,
    pending: BusyVolumes,
    opener: Opener,
    fills: Fills,
}

impl ControllerService {
    /// The process makes a socket in the folder `sockets` for each volume that it opens.
    ///
    /// # Errors
    ///
    /// [`ServerError`] if there is no way to the cluster.
    pub fn new(
        name: NodeName,
        tls: Reloading,
        cluster: Cluster<'static>,
        sockets: PathBuf,
    ) -> Result<ControllerService, ServerError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let namespace = runtime.map_err(ServerError::Prepare)?.block_on(own_namespace(&cluster.access))?;
        let tls = Arc::new(tls);
        let opener = Opener { name: name.clone(), tls: tls.clone(), cluster: cluster.clone(), sockets };
        Ok(ControllerService {
            namespace,
            name,
            tls,
            cluster,
            pending: BusyVolumes::default(),
            opener,
            fills: Fills::default(),
        })
    }

    /// Tells the nodes where the others' replicas listen, until the caller drops the future.
    pub async fn follow_nodes(&self) {
        addresses::follow(&self.cluster.access, &self.namespace).await;
    }

    pub fn controller_get_capabilities(
        &self,
        _: ControllerGetCapabilitiesRequest,
    ) -> Result<ControllerGetCapabilitiesResponse, Status> {
        let calls = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::ListVolumes,
            rpc::Type::GetVolume,
            rpc::Type::GetCapacity,
            rpc::Type::ExpandVolume,
            rpc::Type::ModifyVolume,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
            rpc::Type::GetSnapshot,
            rpc::Type::CloneVolume,
        ];
        let mut capabilities = Vec::new();
        for call in calls {
            let kind = controller_service_capability::Type::Rpc(Rpc { r#type: call.into() });
            capabilities.push(ControllerServiceCapability { r#type: Some(kind) });
        }
        Ok(ControllerGetCapabilitiesResponse { capabilities })
    }

    /// Waits for the calls on this volume that have come before, such as those for its clones.
    fn await_turn(&self, volume: &VolumeName) -> Result<BusyVolume<'_>, Status> {
        self.pending.enter_within(&volume.to_string(), TURN_TIME)
    }

    fn maker<'a>(&'a self, configs: &'a Configs) -> Maker<'a> {
        Maker { name: Some(&self.name), configs, time_each: TIME_EACH }
    }
}

/// Whether a volume exists for Kubernetes: it is complete, and was not deleted.
fn is_offered(spec: &Spec) -> bool {
    !spec.is_half_copied() && !spec.kept_for_snapshots
}

fn message(name: &VolumeName, size_bytes: u64) -> messages::Volume {
    messages::Volume {
        capacity_bytes: size_bytes as i64,
        volume_id: name.to_string(),
        volume_context: Default::default(),
        content_source: None,
        accessible_topology: vec![topology()],
    }
}

/// The error for a volume that was not made or deleted.
fn status(name: &VolumeName, error: ManagerError, has_key: bool) -> Status {
    let message = error.to_string();
    match error {
        ManagerError::Views(error) => of_store(error),
        // The next call finds the volume if the view is stored.
        ManagerError::FirstView { .. } => Status::unavailable(message),
        ManagerError::Impossible(_) | ManagerError::Copy { .. } => {
            Status::unavailable(format!("volume {name} was not made: {message}"))
        }
        ManagerError::NoCopyAnswers { .. } => Status::unavailable(format!("no copy in sync of volume {name} answers")),
        ManagerError::Served { .. } => Status::failed_precondition(format!("a node still serves volume {name}")),
        ManagerError::Changed { .. } => Status::aborted(message),
        // Replicas delete copies only for those who have the volume's key.
        ManagerError::CopiesLeft { left, .. } => {
            let advice = match has_key {
                true => String::new(),
                false => format!(
                    ". The key is lost: run `sealblk replica clean --view kubernetes:{name}` on these nodes, and the rest \
                     follows by itself"
                ),
            };
            Status::unavailable(format!("copies of volume {name} are left: {}{advice}", reasons(&left)))
        }
        // The snapshot was deleted meanwhile, or the volume has grown. The next call tells which.
        ManagerError::Volume(VolumeError::Unfit { .. }) => Status::aborted(message),
        // It is the key of another volume.
        ManagerError::Volume(error) if !matches!(error, VolumeError::Geometry(_)) => Status::invalid_argument(message),
        _ => Status::internal(message),
    }
}

/// Whether a size is in the range.
fn is_in_range(range: Option<CapacityRange>, size_bytes: u64) -> bool {
    let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
    let size = size_bytes as i64;
    required_bytes <= size && (limit_bytes == 0 || size <= limit_bytes)
}

/// How long a call waits for its turn. The sidecars give it a minute.
const TURN_TIME: Duration = Duration::from_secs(40);
/// An object has some 2 KiB, and 12 with 64 snapshots. An answer of the API server can have 4 MiB.
const PAGE_ENTRIES_MAX: usize = 250;
/// How long a node may take to make or delete a copy.
const TIME_EACH: Duration = Duration::from_secs(10);
