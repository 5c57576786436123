//! Deletes the pods of a lost node by force, so that their controllers start them on another node.
//!
//! Kubernetes does not do that, as it cannot know whether such a pod still writes. The copies can. And the deletion
//! needs no certainty: the new pod's node gets a volume only when no writer is alive, and its claim shuts the old node out.
//!
//! | file | contents |
//! | --- | --- |
//! | this one | follows the lost nodes, deletes pods, and sends events |
//! | `workload` | groups the pods of a node that move together |
//! | `machine` | reads the disks of a KubeVirt VM |
//! | `verdict` | decides whether a workload moves |
//! | `obstacle` | why a workload stays, and what a person can do |
//! | `record` | tells `sealblk status` which workloads wait |

mod machine;
mod obstacle;
pub mod record;
mod verdict;
mod workload;

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use kube::api::DeleteParams;
use kube::{Resource, ResourceExt};

use super::{Failure, Round, request};
use crate::{events, pods};
use machine::Machine;
use obstacle::Obstacle;
use process::wait::Wait;
use record::{NodeRecord, Publisher};
use upkeep::WaitingWorkload;
use verdict::{Look, Verdict};
pub(super) use workload::Workload;

/// The pods that are moved off a lost node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencedPods {
    /// Those with the label `storageos.com/fenced=true` that have a volume of sealblk.
    Labelled,
    /// Also those that have a controller and only PVCs of sealblk, unless their label says `false`.
    All,
}

/// What fencing remembers from one round to the next.
pub struct Fencing {
    scope: FencedPods,
    /// Nodes that vanish within this time have vanished at once.
    at_once: Duration,
    lost: HashMap<String, LostNode>,
    is_first_round: bool,
    publisher: Publisher,
}

/// A node that Kubernetes has lost.
struct LostNode {
    /// When this process first saw the loss.
    noticed: Instant,
    /// How long the node had been lost by then.
    earlier: Duration,
    next_look: Instant,
    /// The last obstacle that each workload was told of, by the UID of its pod.
    told: HashMap<String, Obstacle>,
    /// The result of the last look. `None` if the node's pods are not known.
    record: Option<NodeRecord>,
}

impl Fencing {
    pub fn new(scope: FencedPods, at_once: Duration) -> Fencing {
        Fencing { scope, at_once, lost: HashMap::new(), is_first_round: true, publisher: Publisher::new() }
    }

    /// The lost nodes on which no workload waits.
    pub fn vacated(&self) -> BTreeSet<String> {
        self.publisher.vacated()
    }

    /// Deletes the pods that can move, and records the others. Sends no request while all nodes are ready.
    pub fn update(&mut self, round: &Round<'_>) -> Result<(), Failure> {
        let lost_at = round.objects.lost_nodes();
        self.lost.retain(|name, _| lost_at.contains_key(name));
        for (name, time) in &lost_at {
            // Another host's clock counts only for a loss that this process has not witnessed.
            let earlier = if self.is_first_round { time_since(*time) } else { Duration::ZERO };
            self.lost.entry(name.clone()).or_insert_with(|| LostNode::new(earlier));
        }
        self.is_first_round = false;
        let recent = self.lost.values().filter(|node| node.absence() < self.at_once).count();
        let are_many = round.plan.is_halted || are_many(recent, round.objects.nodes.len() - self.lost.len());

        let mut result = Ok(());
        for (name, node) in &mut self.lost {
            if Instant::now() >= node.next_look {
                let look = Look { round, scope: self.scope, node: name, lost_at: lost_at[name], are_many };
                result = result.and(node.update(&look));
            }
        }
        let records = self.lost.iter().filter_map(|(name, node)| Some((name.clone(), node.record.clone()?)));
        result.and(self.publisher.publish(round, records.collect()))
    }
}

/// The time that has passed since a moment. Zero for a moment in the future.
fn time_since(moment: Timestamp) -> Duration {
    Timestamp::now().duration_since(moment).try_into().unwrap_or_default()
}

/// Whether so many nodes have just vanished that no pod is moved: more than one, and more than a third.
fn are_many(vanished: usize, ready: usize) -> bool {
    ready == 0 || (vanished > 1 && 2 * vanished > ready)
}

impl LostNode {
    fn new(earlier: Duration) -> LostNode {
        LostNode { noticed: Instant::now(), earlier, next_look: Instant::now(), told: HashMap::new(), record: None }
    }

    /// How long the node has been lost.
    fn absence(&self) -> Duration {
        self.earlier + self.noticed.elapsed()
    }

    fn update(&mut self, look: &Look<'_>) -> Result<(), Failure> {
        self.next_look = Instant::now() + BUSY_PAUSE;
        self.record = None;
        let pods = request(pods::of_node_with_finished(look.round.client, look.node))?;
        let told_before = std::mem::take(&mut self.told);
        let mut waiting = Vec::new();
        let mut result = Ok(());
        for mut workload in Workload::group(&pods) {
            let obstacle = match try_to_move(look, &mut workload) {
                Ok(Verdict::Unconcerned) => continue,
                Ok(Verdict::Moves) => {
                    let message = format!(
                        "deleted, because Kubernetes and the copies of its volumes have lost node {}",
                        look.node
                    );
                    result = result.and(warn(look, &workload, "Fenced", &message));
                    continue;
                }
                Ok(Verdict::Waits(obstacle)) => obstacle,
                Err(error) => {
                    result = Err(error);
                    Obstacle::RequestFailed
                }
            };
            let description = format!("stays on node {}, which is not ready: {obstacle}", look.node);
            let uid = workload.pod.uid().unwrap_or_default();
            if told_before.get(&uid) != Some(&obstacle) {
                result = result.and(warn(look, &workload, "FencingWaits", &description));
            }
            let remedy = obstacle.remedy(workload.pod, look.node);
            waiting.push(WaitingWorkload { subject: workload.name(), description, remedy });
            self.told.insert(uid, obstacle);
        }
        self.record = Some(NodeRecord::new(look.lost_at, waiting));
        if !self.told.values().any(Obstacle::may_pass) {
            self.next_look = Instant::now() + IDLE_PAUSE.duration();
        }
        result
    }
}

/// Judges a workload, and deletes its pods if it moves.
fn try_to_move(look: &Look<'_>, workload: &mut Workload<'_>) -> Result<Verdict, Failure> {
    let client = look.round.client;
    workload.read_machine(client, look.node)?;
    let verdict = look.judge(workload)?;
    if matches!(verdict, Verdict::Moves) {
        for pod in workload.pods_to_delete() {
            request(pods::delete(client, pod, DeleteParams::default().grace_period(0)))?;
        }
    }
    Ok(verdict)
}

/// Logs what becomes of a workload's pod, and gives an event to the pod and to its VM.
fn warn(look: &Look<'_>, workload: &Workload<'_>, reason: &str, message: &str) -> Result<(), Failure> {
    let client = look.round.client;
    log::warn!("pod {}: {message}", pods::full_name(workload.pod));
    request(events::warn(client, workload.pod.object_ref(&()), reason, message))?;
    let message = format!("pod {} {message}", workload.pod.name_any());
    for object in workload.machine.iter().flat_map(Machine::objects) {
        request(events::warn(client, object, reason, &message))?;
    }
    Ok(())
}

/// The label by which a pod asks to be moved, or to stay.
const LABEL: &str = "storageos.com/fenced";
/// The shortest pause between two looks at a node with an obstacle that may pass.
const BUSY_PAUSE: Duration = Duration::from_secs(2);
/// The pause after a look that has left nothing to do. A person may label a pod later.
const IDLE_PAUSE: Wait = Wait { real: Duration::from_secs(20), short: Duration::from_secs(4) };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_node_or_a_third_of_the_nodes_may_vanish() {
        let verdicts = [(1, 1), (1, 2), (2, 4), (33, 66), (1, 0), (2, 2), (2, 3), (34, 66)];
        let many = verdicts.map(|(vanished, ready)| are_many(vanished, ready));
        assert_eq!(many, [false, false, false, false, true, true, true, true]);
    }
}
