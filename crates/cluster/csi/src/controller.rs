//! The service Controller: makes, enlarges and deletes volumes and their snapshots.
//!
//! Kubernetes may repeat each call after it was interrupted at any point. The [`manager`] does the work on volumes.
//! This service adds what is particular to CSI: parameters, status codes, turns, and orders to the nodes.
//!
//! | file | contents |
//! | --- | --- |
//! | `create`, `clones` | the call CreateVolume, and what it adds for a clone |
//! | `kinds` | chooses whether pods get a disk, a block device or a file system |
//! | `delete` | deletes volumes and snapshots |
//! | `modify` | applies a VolumeAttributesClass |
//! | `volumes` | the other calls on volumes |
//! | `snapshots` | the calls on snapshots |
//! | `orders` | gets a volume's writer to take or delete a snapshot |
//! | `fills` | the threads that fill the few clones that must not wait for a machine |
//! | `parents` | frees, at intervals, what no clone needs any more |
//! | `lead` | decides which of a cluster's controllers works |
//! | `upkeep` | has lost copies replaced, keeps the status of volumes true, holds drains up, and moves pods off lost nodes |
//! | [`backups`] | backs PVCs up and restores them, in a process of its own that orders snapshots as the controller does |
//! | `records` | the record on each copy from which a volume's objects can be made again |
//! | [`recovery`] | does that, in the process of a command |
//! | [`wrapping`] | saves, loads and rotates the cluster's wrapping key, in the process of a command |
//! | `requests` | the requests of such commands to the API server |
//! | `parameters`, `redundancy` | what classes and PVCs ask for |
//! | `placement`, `addresses` | which nodes get copies, and where their replicas listen |

mod addresses;
pub mod backups;
mod clones;
mod create;
mod delete;
mod fills;
mod kinds;
mod lead;
mod modify;
mod orders;
mod parameters;
mod parents;
mod placement;
mod records;
pub mod recovery;
mod redundancy;
mod requests;
mod snapshots;
mod upkeep;
mod volumes;
pub mod wrapping;

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use uuid::Uuid;

use crate::error::ServerError;
use crate::identity::topology;
use crate::messages::controller_service_capability::{self, Rpc, rpc};
use crate::messages::{
    self, ControllerGetCapabilitiesRequest, ControllerGetCapabilitiesResponse, ControllerServiceCapability,
};
use crate::notices::Notices;
use crate::request::{BusyVolume, BusyVolumes, of_store};
use crypto::xts::XtsKey;
use fills::Fills;
use keys::{Cluster, Namespace};
use kubernetes::own_namespace;
pub use lead::{Candidate, Lead};
use manager::copies::create::Maker;
use manager::copies::origin::Host;
use manager::{Handle, ManagerError, in_cluster, reasons};
use model::{NodeName, View};
pub(crate) use placement::replica_address;
pub use requests::SiteError;
use tls::{Configs, Reloading};
pub use upkeep::{ClusterSite, FencedPods};
use view_store::kubernetes::{Found, Spec, VolumeName};
use volume::VolumeError;

/// The service Controller, of which one process in a cluster [leads](Lead).
pub struct ControllerService {
    pub lead: Lead,
    /// The namespace for the `Volume` objects of new volumes, and for their keys.
    namespace: Namespace,
    /// The name in the certificate of this process.
    name: NodeName,
    tls: Arc<Reloading>,
    cluster: Cluster<'static>,
    /// The folder for the admin sockets of the volumes that this process opens.
    sockets: PathBuf,
    /// The volumes on which a call is working.
    pending: BusyVolumes,
    fills: Fills,
    upkeep: upkeep::Upkeep,
    unrecovered: recovery::UnrecoveredVolumes,
}

impl ControllerService {
    /// The process makes a socket in the folder `sockets` for each volume that it opens.
    pub fn new(
        name: NodeName,
        tls: Reloading,
        cluster: Cluster<'static>,
        sockets: PathBuf,
    ) -> Result<ControllerService, ServerError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let namespace = runtime.map_err(ServerError::Prepare)?.block_on(own_namespace(&cluster.access))?;
        Ok(ControllerService::in_namespace(namespace, name, tls, cluster, sockets))
    }

    fn in_namespace(
        namespace: Namespace,
        name: NodeName,
        tls: Reloading,
        cluster: Cluster<'static>,
        sockets: PathBuf,
    ) -> ControllerService {
        ControllerService {
            lead: Lead::default(),
            namespace,
            name,
            tls: Arc::new(tls),
            cluster,
            sockets,
            pending: BusyVolumes::default(),
            fills: Fills::default(),
            upkeep: upkeep::Upkeep::default(),
            unrecovered: recovery::UnrecoveredVolumes::new(),
        }
    }

    /// Tells the nodes where the replicas of other nodes listen, until the caller drops the future.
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

    /// Waits for the earlier calls on this volume, such as those that make its clones.
    fn await_turn(&self, volume: &VolumeName) -> Result<BusyVolume<'_>, Status> {
        self.pending.enter_within(&volume.to_string(), TURN_TIME)
    }

    /// Takes the turn to read and replace the recovery records of a volume. A call on the volume may run meanwhile.
    fn record_turn(&self, volume: &VolumeName) -> Result<BusyVolume<'_>, Status> {
        self.pending.enter(&format!("{volume} (its records)"))
    }

    /// Reads the spec and the view of a volume that has copies, also if the copies stay only for snapshots or clones.
    fn with_copies(&self, name: &VolumeName) -> Result<Option<(Spec, View)>, Status> {
        let found = in_cluster(name, &self.cluster).find().map_err(of_store)?;
        let Some(Found { spec, view: Some(view), .. }) = found else { return Ok(None) };
        if view.is_deleted() {
            return Ok(None);
        }
        let view = view.sized(spec.size.0);
        Ok(Some((spec, view)))
    }

    /// The handle by which the manager's operations open a volume in this process.
    fn handle(&self, name: &VolumeName, view: &View, key: XtsKey) -> Handle {
        Handle::of_object(&in_cluster(name, &self.cluster), view.volume, self.host()).with_key(Some(key))
    }

    /// This process as a node without copies. Each call returns another name for an admin socket.
    fn host(&self) -> Host {
        let socket = self.sockets.join(Uuid::new_v4().simple().to_string());
        Host { node: self.name.clone(), tls: self.tls.clone(), root: self.sockets.clone(), socket }
    }

    /// This process as the maker of new copies.
    fn maker<'a>(&'a self, configs: &'a Configs) -> Maker<'a> {
        Maker { name: Some(&self.name), configs, time_each: TIME_EACH }
    }

    /// Connects to the API server, and lets `send` post a notice for the nodes within this time.
    fn notify(
        &self,
        time: Duration,
        send: impl AsyncFnOnce(Notices) -> Result<(), kube::Error>,
    ) -> Result<(), Box<dyn Error>> {
        tokio::runtime::Handle::current().block_on(async {
            let client = kubernetes::connect(&self.cluster.access).await?;
            let notices = Notices::new(client, &self.namespace);
            tokio::time::timeout(time, send(notices)).await??;
            Ok(())
        })
    }
}

/// Whether a volume exists for Kubernetes: it is complete, and was not deleted.
fn is_offered(spec: &Spec) -> bool {
    !spec.is_half_copied() && !spec.kept_for_snapshots
}

/// A volume as answers describe it.
fn message(name: &VolumeName, size_bytes: u64) -> messages::Volume {
    messages::Volume {
        capacity_bytes: size_bytes as i64,
        volume_id: name.to_string(),
        volume_context: Default::default(),
        content_source: None,
        accessible_topology: vec![topology()],
    }
}

/// The error for a volume that was not made or deleted. `has_key` says whether the call knew the volume's key.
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
        ManagerError::CopiesLeft { left, .. } => {
            let mut message = format!("copies of volume {name} are left: {}", reasons(&left));
            // Replicas delete copies only for a process that proves the volume's key.
            if !has_key {
                message += &format!(
                    ". The key is lost: run `sealblk replica clean --view kubernetes:{name}` on these nodes, and the \
                     rest follows by itself"
                );
            }
            Status::unavailable(message)
        }
        // The snapshot was deleted meanwhile, or the volume has grown. The next call tells which.
        ManagerError::Volume(VolumeError::Unfit { .. }) => Status::aborted(message),
        // The request has the key of another volume.
        ManagerError::Volume(
            VolumeError::WrongKey { .. } | VolumeError::KeyNeeded { .. } | VolumeError::NotEncrypted { .. },
        ) => Status::invalid_argument(message),
        _ => Status::internal(message),
    }
}

/// How long a call waits for its turn. The sidecars give a call one minute.
const TURN_TIME: Duration = Duration::from_secs(40);
/// The most volumes in one list from the API server, whose answers are limited to 4 MiB. An object takes some 2 KiB,
/// and 12 KiB with 64 snapshots.
const PAGE_ENTRIES_MAX: usize = 250;
/// How long a node may take to make or delete a copy.
const TIME_EACH: Duration = Duration::from_secs(10);
