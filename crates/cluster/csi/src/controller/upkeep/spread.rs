//! Keeps the two pods of each of sealblk's controllers on different nodes.
//!
//! Both pods come to one node while only that node is ready, as in a new cluster, and Kubernetes never moves one of them
//! later. So whenever the usable nodes have changed, one pod of such a pair is deleted, and the scheduler chooses again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};

use super::{Failure, Round, request};
use crate::controller::lead::host_name;
use crate::pods;

/// What upkeep remembers of the controllers' pods.
#[derive(Default)]
pub struct Spread {
    /// The nodes that were ready, and not cordoned, in the last round.
    usable: BTreeSet<String>,
    /// When to look at the pods. `None` after a look that has left nothing to do.
    next_look: Option<Instant>,
}

impl Spread {
    /// Sends no request while the usable nodes stay the same.
    pub fn update(&mut self, round: &Round<'_>) -> Result<(), Failure> {
        let nodes = round.objects.nodes.iter().filter(|(_, node)| node.lost_at.is_none() && !node.is_cordoned);
        let usable: BTreeSet<String> = nodes.map(|(name, _)| name.clone()).collect();
        if usable != self.usable {
            self.next_look = if usable.len() > 1 { Some(Instant::now() + PAUSE) } else { None };
            self.usable = usable;
        }
        if self.next_look.is_none_or(|time| Instant::now() < time) {
            return Ok(());
        }
        self.next_look = Some(Instant::now() + PAUSE);
        let own = Api::<Pod>::namespaced(round.client.clone(), round.service.namespace.as_str());
        let mut crowded = Vec::new();
        for component in ["csi", "controller"] {
            let labels = format!("app.kubernetes.io/name=sealblk,app.kubernetes.io/component={component}");
            let Ok(pair) = <[Pod; 2]>::try_from(request(own.list(&ListParams::default().labels(&labels)))?.items)
            else {
                continue;
            };
            if node_of(&pair[0]) == node_of(&pair[1]) {
                crowded.push(pair);
            }
        }
        // The pod that stays has to work.
        if !crowded.iter().flatten().all(is_ready) {
            return Ok(());
        }
        self.next_look = None;
        for [first, second] in crowded {
            let pod = if first.name_any() == host_name() { second } else { first };
            log::info!("deleting pod {}, so that it gets a node of its own", pods::full_name(&pod));
            request(pods::delete(round.client, &pod, DeleteParams::default()))?;
        }
        Ok(())
    }
}

fn node_of(pod: &Pod) -> Option<&String> {
    pod.spec.as_ref()?.node_name.as_ref()
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    pod.metadata.deletion_timestamp.is_none()
        && conditions.any(|found| found.type_ == "Ready" && found.status == "True")
}

/// A node that has just become ready still has its taints.
const PAUSE: Duration = Duration::from_secs(15);
