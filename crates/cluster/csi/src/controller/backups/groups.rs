//! Finds the PVCs whose backups have one instant: those of one VM or pod, or with the same label.

use std::fmt;

use kube::ResourceExt;
use uuid::Uuid;

use super::create::is_exempt;
use super::{PvcBackupError, PvcBackups, PvcName};
use crate::controller::parameters::object_name;
use keys::{Namespace, ObjectName};
use manager::{ManagerError, in_cluster};
use model::NodeName;
use view_store::kubernetes::{Found, Mark, VolumeName};

/// The label that puts the PVCs of a namespace with the same value into one group, whoever uses them.
pub const GROUP_LABEL: &str = "sealblk.io/backup-group";

/// What uses a volume, in the namespace of its PVC. A VM sorts before a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum User {
    /// A VirtualMachineInstance of KubeVirt.
    Machine(String),
    Pod(String),
}

/// PVCs of one namespace that get their snapshots together.
pub struct PvcGroup {
    pub(super) namespace: Namespace,
    /// `None` for a PVC by itself.
    tie: Option<Tie>,
    pub(super) members: Vec<GroupMember>,
    /// The VMs that have one of the PVCs.
    pub(super) machines: Vec<ObjectName>,
}

pub(super) struct GroupMember {
    pub pvc: PvcName,
    /// `None` if the PVC has no volume that can get a backup.
    pub volume: Option<Uuid>,
}

/// What the PVCs of a group have in common.
#[derive(PartialEq, Eq)]
enum Tie {
    Label(String),
    User(User),
}

/// What is read of one PVC.
#[derive(Default)]
struct Belonging {
    volume: Option<Uuid>,
    user: Option<User>,
    label: Option<String>,
    /// The node that may be serving the volume.
    node: Option<NodeName>,
}

/// A PVC of this run.
struct Known {
    pvc: PvcName,
    belonging: Belonging,
}

impl Known {
    /// A PVC without a label follows the label of another PVC of its user.
    fn tie(&self, all: &[Known]) -> Option<Tie> {
        let Belonging { label, user, .. } = &self.belonging;
        let mut of_user = self.others_in_namespace(all).filter(|other| user.is_some() && other.user == *user);
        let label = label.clone().or_else(|| of_user.find_map(|other| other.label.clone()));
        label.map(Tie::Label).or_else(|| user.clone().map(Tie::User))
    }

    /// Whether another PVC of the namespace may be in use on the same node.
    fn has_neighbour(&self, all: &[Known]) -> bool {
        let node = &self.belonging.node;
        node.is_some() && self.others_in_namespace(all).any(|other| other.node == *node)
    }

    fn others_in_namespace<'a>(&self, all: &'a [Known]) -> impl Iterator<Item = &'a Belonging> {
        let is_other = |other: &&Known| other.pvc.namespace == self.pvc.namespace && other.pvc != self.pvc;
        all.iter().filter(is_other).map(|other| &other.belonging)
    }
}

impl User {
    fn parse(note: &str) -> Option<User> {
        match note.split_once('/')? {
            ("vm", name) => Some(User::Machine(name.to_owned())),
            ("pod", name) => Some(User::Pod(name.to_owned())),
            _ => None,
        }
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            User::Machine(name) => write!(f, "vm/{name}"),
            User::Pod(name) => write!(f, "pod/{name}"),
        }
    }
}

impl PvcBackups {
    /// Divides PVCs into groups.
    pub fn group(&self, pvcs: Vec<PvcName>) -> Vec<PvcGroup> {
        let _runtime = self.runtime.enter();
        let read = |pvc: PvcName| {
            let belonging = self.read_belonging(&pvc).unwrap_or_else(|error| {
                log::warn!("{pvc} gets its backup without any other PVC of its VM or pod: {error}");
                Belonging::default()
            });
            Known { pvc, belonging }
        };
        let all: Vec<Known> = pvcs.into_iter().map(read).collect();
        let mut groups: Vec<PvcGroup> = Vec::new();
        for known in &all {
            let Known { pvc, belonging: Belonging { volume, user, .. } } = known;
            let volume = *volume;
            let machine = if let Some(User::Machine(name)) = user { name.parse().ok() } else { None };
            let tie = known.tie(&all);
            if tie.is_none() && known.has_neighbour(&all) {
                log::warn!(
                    "{pvc} is backed up by itself, as the driver's controller has not noted what uses it. If its VM or pod has other \
                     PVCs, check that a controller of this release runs"
                );
            }
            // Two PVCs of one volume get their backups one after the other.
            let takes_it = |group: &PvcGroup| {
                let is_new = group.members.iter().all(|member| member.volume != volume);
                tie.is_some() && group.tie == tie && group.namespace == pvc.namespace && is_new
            };
            let position = groups.iter().position(takes_it).unwrap_or(groups.len());
            if position == groups.len() {
                let namespace = pvc.namespace.clone();
                groups.push(PvcGroup { namespace, tie, members: Vec::new(), machines: Vec::new() });
            }
            let group = &mut groups[position];
            group.members.push(GroupMember { pvc: pvc.clone(), volume });
            group.machines.extend(machine.filter(|machine| !group.machines.contains(machine)));
        }
        groups
    }

    fn read_belonging(&self, name: &PvcName) -> Result<Belonging, PvcBackupError> {
        let Some(pvc) = self.objects.pvc(name)?.filter(|pvc| !is_exempt(pvc)) else { return Ok(Belonging::default()) };
        let object = match self.volume_name_of(&pvc) {
            Ok(Some(object)) => object,
            Err(error @ PvcBackupError::Request { .. }) => return Err(error),
            // The driver gives a `Volume` the name of its PersistentVolume. The group is incomplete without that volume.
            Err(PvcBackupError::NoPersistentVolume(name)) => {
                VolumeName::from((self.service.namespace.clone(), object_name(&name)))
            }
            // The backup says what the PVC lacks.
            Ok(None) | Err(_) => return Ok(Belonging::default()),
        };
        match in_cluster(&object, &self.service.cluster).find().map_err(ManagerError::from)? {
            Some(Found { view: Some(view), spec, marks, .. }) if spec.encrypted => Ok(Belonging {
                volume: Some(view.volume),
                user: marks.get(Mark::User).and_then(User::parse),
                node: view.serving_node().filter(|_| !view.history.is_handed_back()).cloned(),
                label: pvc.labels().get(GROUP_LABEL).cloned(),
            }),
            _ => Ok(Belonging::default()),
        }
    }
}
