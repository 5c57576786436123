//! Decides which drains of nodes may pass.
//!
//! A drain cannot tell a reboot from a farewell. So it passes if each volume of the node has all its other copies in
//! sync, on nodes that are not being drained themselves. The next drain then waits for the repairs that this one causes.
//! A volume in use also has to keep the copies that its failure mode needs.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use uuid::Uuid;

use crate::health::Condition;
use crate::needs::{Activity, Case};
use manager::site::{Drain, Site, Standing};
use model::NodeName;

/// Whether the drain of a node may pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrainVerdict {
    Passes,
    /// The drain could pass, and has left its turn unused while others wait.
    Yields,
    /// These volumes cannot spare the node's copy.
    Waits(Vec<Uuid>),
}

/// Whose turn it is among the drains that exclude each other.
///
/// Many upgrades cordon all old nodes first, and then drain them in an order of their own. So a node whose drain was
/// allowed, and has not come, gives its turn to the others.
#[derive(Clone, Debug, Default)]
pub(crate) struct DrainTurns {
    /// When the drain of each node was last allowed.
    allowed_at: HashMap<NodeName, Duration>,
    /// For the volumes whose writes need all copies, the time at which each was last served.
    served_at: HashMap<Uuid, Duration>,
}

impl DrainTurns {
    /// Judges each drain that has not passed yet.
    pub fn judge(&mut self, site: &Site, cases: &[Case<'_>], now: Duration) -> BTreeMap<NodeName, DrainVerdict> {
        self.note_served(cases, now);
        // A drain that was allowed may pass before a new verdict reaches it.
        let mut departing = HashSet::new();
        let mut asking = Vec::new();
        for (name, node) in &site.nodes {
            if matches!(node.drain, Drain::Allowed | Drain::Passed) || node.standing == Standing::Gone {
                departing.insert(name);
            }
            if matches!(node.drain, Drain::Held | Drain::Allowed) {
                asking.push(name);
            }
        }
        self.allowed_at.retain(|name, _| asking.contains(&name));
        asking.sort_by_key(|name| self.allowed_at.get(*name).copied());

        let mut verdicts = BTreeMap::new();
        for name in asking {
            let needing =
                cases.iter().filter(|case| !can_spare(case, name, &departing) || self.stops_writes(case, name));
            let volumes: Vec<Uuid> = needing.map(|case| case.view().volume).collect();
            if !volumes.is_empty() {
                verdicts.insert(name.clone(), DrainVerdict::Waits(volumes));
                continue;
            }
            if site.nodes[name].drain == Drain::Held || !self.allowed_at.contains_key(name) {
                self.allowed_at.insert(name.clone(), now);
            }
            departing.insert(name);
            verdicts.insert(name.clone(), DrainVerdict::Passes);
        }
        self.end_unused_turns(&mut verdicts, now);
        verdicts
    }

    /// Whether the writes to a volume in use would wait without the copy on `node`.
    pub fn stops_writes(&self, case: &Case<'_>, node: &NodeName) -> bool {
        self.served_at.contains_key(&case.view().volume) && case.health.condition_of(node) == Some(Condition::InSync)
    }

    fn note_served(&mut self, cases: &[Case<'_>], now: Duration) {
        let earlier = std::mem::take(&mut self.served_at);
        for case in cases.iter().filter(|case| case.view().needs_all_copies()) {
            let volume = case.view().volume;
            let served_at = match case.activity() {
                Activity::Served(_) => Some(now),
                _ => earlier.get(&volume).copied().filter(|time| now.saturating_sub(*time) < POD_MOVE_TIME),
            };
            self.served_at.extend(served_at.map(|time| (volume, time)));
        }
    }

    fn end_unused_turns(&self, verdicts: &mut BTreeMap<NodeName, DrainVerdict>, now: Duration) {
        if verdicts.values().all(|verdict| *verdict == DrainVerdict::Passes) {
            return;
        }
        for (name, verdict) in verdicts {
            if *verdict == DrainVerdict::Passes && now.saturating_sub(self.allowed_at[name]) >= TURN_TIME {
                *verdict = DrainVerdict::Yields;
            }
        }
    }
}

/// Whether a volume lacks at most one copy without `node` and the `departing` nodes, and still has a copy.
fn can_spare(case: &Case<'_>, node: &NodeName, departing: &HashSet<&NodeName>) -> bool {
    if case.health.condition_of(node).is_none() {
        return true;
    }
    let in_sync = case.health.nodes_with(Condition::InSync);
    let others = in_sync.filter(|other| *other != node && !departing.contains(other)).count();
    others >= 1 && others + 1 >= case.health.wanted
}

/// How long a turn lasts. `kubectl drain` tries every five seconds, and the autoscaler every ten.
const TURN_TIME: Duration = Duration::from_secs(20);
/// How long a volume counts as used after its pod has ended. The drain may have evicted that pod, which then starts elsewhere.
const POD_MOVE_TIME: Duration = Duration::from_secs(120);
