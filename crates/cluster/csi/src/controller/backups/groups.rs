//! Finds the PVCs whose backups have one instant: those of one VM or pod, or with the same label.

use std::collections::BTreeMap;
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

/// What PVCs have in common that one VM or pod may be using.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Neighbours {
    namespace: String,
    node: NodeName,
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
        let mut groups: Vec<PvcGroup> = Vec::new();
        let mut unnoted: BTreeMap<Neighbours, Vec<String>> = BTreeMap::new();
        for pvc in pvcs {
            let Belonging { volume, user, label, node } = self.read_belonging(&pvc).unwrap_or_else(|error| {
                log::warn!("{pvc} gets its backup without any other PVC of its VM or pod: {error}");
                Belonging::default()
            });
            let machine = if let Some(User::Machine(name)) = &user { name.parse().ok() } else { None };
            let tie = label.map(Tie::Label).or(user.map(Tie::User));
            if let Some(node) = node.filter(|_| tie.is_none()) {
                let neighbours = Neighbours { namespace: pvc.namespace.to_string(), node };
                unnoted.entry(neighbours).or_default().push(pvc.to_string());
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
            group.members.push(GroupMember { pvc, volume });
            group.machines.extend(machine.filter(|machine| !group.machines.contains(machine)));
        }
        for names in unnoted.values().filter(|names| names.len() > 1) {
            log::warn!(
                "{} are backed up apart, as the driver's controller has not noted what uses them. If that is one VM or pod, check \
                 that a controller of this release runs",
                names.join(", ")
            );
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
