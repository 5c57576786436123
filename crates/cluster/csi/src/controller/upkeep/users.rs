//! Notes on each `Volume` which VM or pod uses it, so that the backup job needs no right on pods.
//!
//! The pods of a node are read when a volume gets a new writer there. A note outlasts its pod, so the disks of a VM that is off stay together.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use kube::ResourceExt;
use uuid::Uuid;

use super::fencing::Workload;
use super::{Failure, Round, request};
use crate::controller::backups::User;
use crate::pods;
use manager::in_cluster;
use model::NodeName;
use view_store::kubernetes::{Mark, WatchedVolume};

/// For each node that serves volumes, the last look at its pods.
#[derive(Default)]
pub struct Users(HashMap<NodeName, Look>);

struct Look {
    /// The attachments of the volumes' writers.
    writers: BTreeSet<Uuid>,
    at: Instant,
}

/// The workloads of a node that are joined by their PVCs, and the volumes of those PVCs.
struct Sharing {
    users: BTreeSet<User>,
    volumes: BTreeSet<Uuid>,
}

impl Users {
    pub fn update(&mut self, round: &Round<'_>) -> Result<(), Failure> {
        let mut served: BTreeMap<&NodeName, Vec<&WatchedVolume>> = BTreeMap::new();
        for volume in round.volumes.values().filter(|volume| volume.spec.pvc.is_some()) {
            if let Some(node) = volume.view.serving_node() {
                served.entry(node).or_default().push(volume);
            }
        }
        self.0.retain(|node, _| served.contains_key(node));
        for (node, volumes) in served {
            let writers = volumes.iter().filter_map(|volume| Some(volume.view.holder()?.attachment)).collect();
            let is_fresh = |last: &Look| last.writers.is_superset(&writers) && last.at.elapsed() < LOOK_INTERVAL;
            if !self.0.get(node).is_some_and(is_fresh) {
                note_users(round, node, &volumes)?;
                self.0.insert(node.clone(), Look { writers, at: Instant::now() });
            }
        }
        Ok(())
    }
}

/// Corrects the notes of the `volumes` that a node serves, or has served last.
fn note_users(round: &Round<'_>, node: &NodeName, volumes: &[&WatchedVolume]) -> Result<(), Failure> {
    let pods = request(pods::of_node(round.client, node.as_str()))?;
    let mut sharings: Vec<Sharing> = Vec::new();
    for workload in Workload::group(&pods) {
        let namespace = workload.pod.namespace().unwrap_or_default();
        let pvcs = workload.pvcs();
        let is_used = |volume: &&&WatchedVolume| {
            volume.spec.pvc.as_ref().is_some_and(|pvc| pvc.namespace == namespace && pvcs.contains(&pvc.name))
        };
        let used: BTreeSet<Uuid> = volumes.iter().filter(is_used).map(|volume| volume.view.volume).collect();
        let mut joined = Sharing { users: BTreeSet::from([workload.user()]), volumes: used.clone() };
        for other in sharings.extract_if(.., |other| !other.volumes.is_disjoint(&used)) {
            joined.users.extend(other.users);
            joined.volumes.extend(other.volumes);
        }
        sharings.push(joined);
    }
    for sharing in &sharings {
        let note = sharing.users.first().map(User::to_string);
        for volume in sharing.volumes.iter().map(|id| round.volumes[id]) {
            if volume.marks.get(Mark::User) != note.as_deref() {
                in_cluster(&volume.name, &round.service.cluster).mark(Mark::User, note.as_deref())?;
            }
        }
    }
    Ok(())
}

/// A pod may follow another one on the same node without a new writer.
const LOOK_INTERVAL: Duration = Duration::from_secs(600);
