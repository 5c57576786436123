//! Makes the objects of a cluster's volumes again from their copies, for `sealblk site recover`.
//!
//! A volume gets only what it lacks, and no object is replaced. So a recovery can be repeated after an interruption.
//!
//! | file | contents |
//! | --- | --- |
//! | `survey` | reads the cluster and the nodes, and plans each volume |
//! | `pairing` | finds the `Volume` and the key of copies that have no view |
//! | `steps` | makes the objects of one volume |
//! | `unrecovered` | keeps CreateVolume from taking the name of a volume that waits for a recovery |

mod pairing;
mod steps;
mod survey;
mod unrecovered;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::records::{Description, PvcRecord};
use super::requests::SiteError;
use keys::ring::KeyId;
use keys::{Cluster, KeyError};
use manager::recovery::{Findings, ParentState, Plan, parent_state};
use manager::site::Site;
use manager::{ManagerError, Views, in_cluster};
use model::{ClaimKind, NodeName, View, ViewNumber};
use process::wait;
use replication_io::each;
use replication_io::recovery::{NodeAnswer, RecoveryError, newest_view};
use replication_io::transport::{self, OpenError};
use tls::Configs;
pub(super) use unrecovered::{RESTORE_TIME_MIN, Trace, UnrecoveredVolumes};
use view_store::kubernetes::VolumeName;

/// What a recovery would do. Making it changes nothing.
pub struct Recovery {
    cluster: Cluster<'static>,
    /// The volumes that lack something. Parents come before their clones.
    pub volumes: Vec<RecoveredVolume>,
    pub left_out: Vec<LeftOut>,
    /// The nodes that do not answer, and may have further volumes.
    pub silent_nodes: Vec<NodeName>,
}

/// A volume, and what it gets.
pub struct RecoveredVolume {
    pub id: Uuid,
    pub object: VolumeName,
    description: Description,
    size_bytes: u64,
    /// True if the copies have the key in wrapped form.
    was_wrapped: bool,
    pub lacks_object: bool,
    /// `None` if the volume has its view.
    pub view: Option<Plan>,
    pub lacks_secret: bool,
    /// True for a volume without a PVC that no Secret and no record opens.
    pub has_no_key: bool,
    pub lacks_persistent_volume: bool,
    /// `None` if the volume is to have no PVC.
    pub pvc: Option<PlannedPvc>,
}

/// The PVC that a volume is to have.
pub struct PlannedPvc {
    record: PvcRecord,
    pub is_new: bool,
    /// The name that the PVC has had, if another PVC has that name now.
    pub taken_name: Option<String>,
}

/// A volume that cannot be recovered now.
pub struct LeftOut {
    pub id: Uuid,
    /// The volume's PVC, or else its id.
    pub label: String,
    pub obstacle: Obstacle,
    /// True if the volume has no view, and a node of its members answers without a copy.
    pub may_be_deleted: bool,
}

/// What keeps a volume from being recovered.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("it needs the file with the wrapping key {0}: give that to `sealblk key load`")]
    NeedsFile(KeyId),
    #[error(
        "its copies have no wrapped key: restore the Secret {0}, or that of its PVC. If its StorageClass names the key, copy that Secret to this name"
    )]
    NeedsSecret(VolumeName),
    #[error("the Secret {0} has another key than its copies: replace it from a backup")]
    WrongSecret(VolumeName),
    #[error(
        "its copies have no record, and no Volume without a list of copies has their key: unless it was shredded, restore its Volume and its Secret"
    )]
    Undescribed,
    #[error("its copies have no record, and their key is that of several volumes: see `sealblk disk recover --help`")]
    SharedKey,
    #[error(
        "the Volume {0} has other copies, which are newer. Copy out what you need of them, delete their PVC, and repeat this command"
    )]
    ObjectTaken(VolumeName),
    #[error("the PersistentVolume {0} is that of another volume")]
    PersistentVolumeTaken(String),
    #[error("the PVCs {0} and {0}-recovered have other volumes: delete one of them")]
    PvcTaken(String),
    #[error(
        "it waits for its copy on {0}, which may be the newest: bring that back, or give the node up by deleting its Node"
    )]
    AwaitsNode(NodeName),
    #[error(
        "it had the PVC {later} after the backup of etcd: delete the PVC {earlier} again, which now retains it, and repeat this command"
    )]
    Moved { earlier: String, later: String },
    #[error(
        "it had the PVC {0} by another PersistentVolume: give it to that PVC as docs/kubernetes/pvcs.md says for a retained volume"
    )]
    OtherPersistentVolume(String),
    #[error(
        "it may have been shredded by release 0.9.0, or by hand. Decide by `kubectl -n {} annotate volumes.sealblk.io {} sealblk.io/shredded=true`, or `=false`",
        .0.namespace(), .0.name()
    )]
    MayBeShredded(VolumeName),
    #[error("no node has a copy: see `sealblk backup restore-pvcs`")]
    NoCopy,
    #[error("{0}: apply its Volume, and see `sealblk disk recover --help`")]
    Undecided(#[from] RecoveryError),
    #[error(transparent)]
    Node(#[from] OpenError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Manager(#[from] Box<ManagerError>),
}

impl RecoveredVolume {
    /// What people call the volume: its PVC, or else its `Volume`.
    pub fn label(&self) -> String {
        match &self.pvc {
            Some(PlannedPvc { record, .. }) => format!("PVC {}/{}", record.namespace, record.name),
            None => format!("volume {}", self.object),
        }
    }

    /// Whether release 0.9.0 has served the volume last. That release keeps no description up to date.
    pub fn may_have_old_description(&self) -> bool {
        // Nothing signs the first view, or that of a repair.
        let is_of_key = |view: &View| {
            view.number > ViewNumber(1) && view.claim_kind().is_some_and(|kind| kind != ClaimKind::Repair)
        };
        let has_old_writer = |view: &View| is_of_key(view) && view.signature.is_absent();
        self.description.pvc().is_some() && self.view.as_ref().is_some_and(|plan| has_old_writer(&plan.before))
    }

    pub fn is_shredded(&self) -> bool {
        self.description.is_shredded
    }
}

impl Recovery {
    /// Reads the cluster, and asks all nodes.
    pub fn prepare(cluster: Cluster<'static>, configs: Arc<Configs>) -> Result<Recovery, SiteError> {
        survey::Survey::take(cluster, configs)?.plan()
    }

    /// Whether a volume is an unfilled clone whose parent has no view, and gets none now.
    pub fn lacks_parent(&self, volume: &RecoveredVolume) -> bool {
        let parent = volume.view.as_ref().and_then(|plan| plan.next.parent());
        parent.is_some_and(|parent| self.left_out.iter().any(|one| one.id == parent.volume))
    }

    /// Whether a volume is an unfilled clone whose parent has dropped its snapshot.
    pub fn has_lost_origin(&self, volume: &RecoveredVolume) -> bool {
        let views = views_of(&volume.object, volume.id, &self.cluster);
        let state = volume.view.as_ref().map(|plan| parent_state(&views, &plan.next));
        matches!(state, Some(Ok(ParentState::WithoutSnapshot(_))))
    }

    /// Makes the objects of one volume that a command may make, and asks the controller for the others.
    pub fn begin(&self, volume: &RecoveredVolume) -> Result<(), SiteError> {
        steps::carry_out(volume, &self.cluster)
    }

    /// Waits while the controller and Kubernetes do their parts for these volumes. Returns those that are not finished.
    pub fn await_end<'a>(&self, mut volumes: Vec<&'a RecoveredVolume>) -> Result<Vec<&'a RecoveredVolume>, SiteError> {
        let mut progressed = Instant::now();
        while !volumes.is_empty() && progressed.elapsed() < PATIENCE {
            wait::pause(LOOK_INTERVAL);
            let mut unfinished = Vec::new();
            for volume in volumes {
                if steps::is_finished(volume, &self.cluster)? {
                    progressed = Instant::now();
                } else {
                    unfinished.push(volume);
                }
            }
            volumes = unfinished;
        }
        Ok(volumes)
    }
}

/// Asks the nodes of a surveyed site for their copies of a volume. They are asked at their present addresses, whatever views say.
pub(super) fn examine_copies(volume: Uuid, stored: Option<View>, site: &Arc<Site>, configs: &Configs) -> Findings {
    let ask = |nodes: BTreeSet<&NodeName>| {
        let deadline = Instant::now() + ANSWER_TIME;
        let examine = |node: &NodeName| {
            let examined = transport::examine(&site.nodes[node].address, node, configs, volume, deadline);
            NodeAnswer { node: node.clone(), result: examined.map(|(examination, _)| examination) }
        };
        each(nodes.into_iter().collect(), examine)
    };
    let mut answers = ask(site.nodes.keys().filter(|node| site.listed(node, volume).is_some()).collect());
    if let Some(newest) = newest_view(stored.as_ref(), &answers).cloned() {
        answers.retain(|answer| newest.member_on(&answer.node).is_some());
        let others = newest.present().map(|member| &member.node).filter(|node| site.listed(node, volume).is_none());
        answers.extend(ask(others.filter(|node| site.nodes.get(node).is_some_and(|node| !node.is_silent())).collect()));
    }
    let mut findings = Findings { volume, stored, answers, site: site.clone() };
    findings.discount_damaged_copies();
    findings
}

/// The store of a volume's view in this object.
pub(super) fn views_of(object: &VolumeName, volume: Uuid, cluster: &Cluster<'_>) -> Views {
    let object = in_cluster(object, cluster);
    Arc::new(move || object.views(volume))
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
/// The time for a round of upkeep, and for two rounds of Kubernetes' binder.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
