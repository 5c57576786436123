//! What the API server says of a cluster beside its nodes and views. Times are in seconds since 1970.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{BackupKey, KeyFacts, KeyWrapping, RecordFacts};
use crate::status::ReadError;
use crate::status::acceptance::Accepted;
use crate::status::disks::data::Scrubs;
use block_io::statistics::PvcRef;
use manager::operations::backup::NightlyJob;
use model::NodeName;
use upkeep::Waiting;

/// All that a status needs of a cluster.
pub struct ClusterFacts {
    pub disks: DiskFacts,
    pub viewless: Vec<ViewlessVolume>,
    /// The bound PVCs of the driver that have no `Volume`, as `NAMESPACE/NAME`. `None` if the PVCs cannot be read.
    pub pvcs_without_volume: Option<Vec<String>>,
    /// The PVCs that wait for the driver to make their volumes.
    pub pending_pvcs: Vec<PvcRef>,
    pub accepted: Accepted,
    pub waiting: Result<Waiting, ReadError>,
    /// `None` if the driver's controller has never run.
    pub controller: Result<Option<ControllerFacts>, ReadError>,
    /// True if no pod `sealblk-controller` is available.
    pub is_operator_down: bool,
}

/// What the proofs of the volumes rest on, for both the status and the controller.
pub struct DiskFacts {
    pub nightly_job: Result<Option<NightlyJob>, ReadError>,
    /// All Nodes by their names, also those without a replica.
    pub nodes: BTreeMap<String, NodeFacts>,
    pub volumes: HashMap<Uuid, VolumeFacts>,
    /// How often the controller has idle volumes scrubbed.
    pub idle_scrubs: Scrubs,
    pub keys: KeyFacts,
}

/// What the Lease of the driver's controllers says.
pub struct ControllerFacts {
    /// `None` while no controller has the Lease.
    pub renewed_s: Option<u64>,
    /// `None` from a controller of release 0.9.0.
    pub upkeep: Option<UpkeepFacts>,
}

/// What the leading controller says of its upkeep.
#[derive(Clone, Serialize, Deserialize)]
pub struct UpkeepFacts {
    /// When the last round ended, or else when upkeep began.
    pub round_s: u64,
    /// Since when each round has failed to write the conditions of some volume.
    pub unwritten_s: Option<u64>,
    pub idle_scrubs: Scrubs,
    /// `None` before the first round, and while the wrapping key cannot be read.
    pub records: Option<RecordFacts>,
    /// The storage nodes that have not answered since the controller's start.
    pub unheard: BTreeSet<NodeName>,
    /// Those among them that answer without drives that they had before, each with the number of those drives.
    #[serde(default)]
    pub without_drive: BTreeMap<NodeName, usize>,
}

/// A Node of the cluster.
pub struct NodeFacts {
    pub readiness: Readiness,
    pub is_for_storage: bool,
    /// The last heartbeat of the node's driver. `None` if that has never sent one.
    pub heartbeat: Option<Heartbeat>,
}

/// What the driver of a node has said.
#[derive(Clone, PartialEq)]
pub struct Heartbeat {
    pub time_s: u64,
    /// What keeps each failing volume from its pod, by `NAMESPACE/NAME`.
    pub troubles: BTreeMap<String, String>,
}

/// Whether Kubernetes has lost a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// The node is lost, and pods with volumes may wait there.
    Lost,
    /// The node is lost, and the controller has found no such pod.
    Vacated,
}

/// A `Volume`, with its Secret and its PVC.
pub struct VolumeFacts {
    pub namespace: String,
    pub name: String,
    /// Another `Volume` with a view of the same volume, as `NAMESPACE/NAME`.
    pub twin: Option<String>,
    pub is_of_driver: bool,
    pub is_encrypted: bool,
    /// True if the volume is deleted, and stays for its snapshots.
    pub is_retired: bool,
    /// True if the volume's PVC is gone, and the end of that PVC's Secret may have shredded the volume.
    pub is_given_up: bool,
    /// True if the volume is a clone that has neither a PVC nor a PersistentVolume.
    pub is_stray_clone: bool,
    /// The clones without a `Volume` that have holds on this deleted volume, or on its deleted snapshots.
    pub lost_clones: Vec<Uuid>,
    /// True if the controller or a person has marked the volume as shredded.
    pub is_shredded: bool,
    /// True if the volume's PVC is in the phase `Lost`.
    pub is_pvc_lost: bool,
    /// True if the volume's PVC is in the phase `Bound`, and is not being deleted.
    pub is_bound: bool,
    /// A further such PVC, with a PersistentVolume of its own, as `NAMESPACE/NAME`.
    pub second_pvc: Option<String>,
    /// The Secret that the volume's PersistentVolume should name, as `NAMESPACE/NAME`. `None` if the driver has made none.
    pub own_secret: Option<String>,
    pub pod_secret: PodSecret,
    pub key: KeyState,
    pub wrapping: KeyWrapping,
    /// `None` until a job of this release has backed the volume up.
    pub backup_key: Option<BackupKey>,
    /// The PVC that the copies know from a later time than the objects are of.
    pub moved_to: Option<String>,
    pub coverage: Coverage,
    /// When a job has last backed the volume up. Jobs of release 0.9.0 do not note that.
    pub backed_up_s: Option<u64>,
    /// True if the target was last seen with no backup of the volume, or with a damaged one.
    pub is_backup_lost: bool,
    /// When the newest snapshot for a backup was taken, if that was later. That backup need not have ended.
    pub backup_begun_s: Option<u64>,
}

impl VolumeFacts {
    /// The `Volume`, as `NAMESPACE/NAME`.
    pub(super) fn object(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// What a remedy calls the Secret that the volume's PersistentVolume should name.
    pub(super) fn secret_for_pods(&self) -> String {
        self.own_secret.clone().unwrap_or_else(|| format!("that it has had, in the namespace {}", self.namespace))
    }
}

/// A `Volume` that has no readable view, and is not being deleted.
#[derive(Clone)]
pub struct ViewlessVolume {
    /// The object, as `NAMESPACE/NAME`.
    pub object: String,
    /// What shows that the volume has had a view. `None` if it may be new.
    pub loss: Option<String>,
}

/// The Secret from which a volume's PersistentVolume takes the key.
#[derive(Clone)]
pub enum PodSecret {
    /// The volume's own, as far as is known.
    Own,
    Absent,
    /// The Secret with this `NAMESPACE/NAME`.
    Other(String),
}

/// The result of trying the key in a volume's Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyState {
    /// The key has the check value that a copy in sync has.
    Fits,
    /// The key was not tried just now, and the controller's condition says that it fits.
    FitsForController,
    Missing,
    /// The Secret has another key, or a damaged one.
    Wrong,
    /// The key is where sealblk's accounts are not meant to find it, for this reason.
    OutOfReach(&'static str),
    /// The trial has had no result, for this reason.
    Unseen(String),
    Untried,
}

/// Whether the nightly job is meant to back a volume up.
#[derive(Clone, Debug)]
pub enum Coverage {
    /// It is, and the PVC was made at this time.
    Since(u64),
    /// The job passes over this namespace, which is that of the PVC.
    NamespaceLeftOut(String),
    /// The label of the PVC or of its namespace, or the job's arguments, leave it out.
    Exempt,
    NoPvc,
    /// The PVCs or the namespaces cannot be read.
    Unseen,
}
