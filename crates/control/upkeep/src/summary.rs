//! The result of a round of upkeep in short, for metrics.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::drains::DrainVerdict;
use crate::health::{CopyCount, CopyHealth};
use crate::planner::Plan;
use admin::integrity::Integrity;
use block_io::statistics::PvcRef;
use manager::site::Site;
use model::{DriveReport, NodeName, View};

/// The health of a site's nodes and volumes in one round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// When the round ended, in seconds since 1970.
    pub time_s: u64,
    pub is_halted: bool,
    /// The time between two scrubs of an idle volume. `None` without such scrubs, and from release 0.9.0.
    #[serde(default)]
    pub scrub_every_s: Option<u64>,
    pub nodes: Vec<NodeSummary>,
    pub volumes: Vec<VolumeSummary>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSummary {
    pub name: NodeName,
    pub answers: bool,
    /// Whether the node [should answer](manager::site::Node::is_expected).
    #[serde(default)]
    pub is_expected: bool,
    /// True if the replica says that its drive is missing, fails or hangs.
    #[serde(default)]
    pub has_drive_fault: bool,
    /// The drives that the node has listed.
    #[serde(default)]
    pub drives: Vec<DriveReport>,
    /// How many volumes have the node as a member.
    pub copies: usize,
    /// How many volumes a drain of the node waits for.
    pub drain_waits_for: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSummary {
    pub volume: Uuid,
    pub label: VolumeLabel,
    pub count: CopyCount,
    pub copies: Vec<CopyHealth>,
    pub origin: Option<CopyCount>,
    pub wrong_bytes: u64,
    /// What the view records of damage.
    #[serde(default)]
    pub integrity: Integrity,
    /// The [name](super::Outlook::name) of the volume's outlook.
    pub outlook: Option<String>,
}

/// What people call a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLabel {
    pub name: String,
    pub pvc: Option<PvcRef>,
}

impl VolumeSummary {
    /// Whether upkeep has given up on one of the volume's copies, and so has to make another one.
    pub fn awaits_repair(&self) -> bool {
        self.copies.iter().any(|copy| copy.condition.is_lost())
    }
}

impl Summary {
    /// Sums up a round that has just ended. `label_of` names the volume of a view.
    pub fn of(site: &Site, plan: &Plan, label_of: impl Fn(&View) -> VolumeLabel) -> Summary {
        let mut copies: HashMap<&NodeName, usize> = HashMap::new();
        let mut volumes = Vec::new();
        for volume in &site.volumes {
            let Some(health) = plan.health.get(&volume.view.volume) else { continue };
            for copy in &health.copies {
                *copies.entry(&copy.node).or_default() += 1;
            }
            volumes.push(VolumeSummary {
                volume: volume.view.volume,
                label: label_of(&volume.view),
                count: health.count(),
                copies: health.copies.clone(),
                origin: health.origin,
                wrong_bytes: health.wrong_bytes,
                integrity: Integrity::of_view(&volume.view),
                outlook: health.outlook.as_ref().map(|outlook| outlook.name().to_owned()),
            });
        }
        let mut nodes = Vec::new();
        for (name, node) in &site.nodes {
            let drain_waits_for = match plan.drains.get(name) {
                Some(DrainVerdict::Waits(volumes)) => volumes.len(),
                _ => 0,
            };
            let copies = copies.get(name).copied().unwrap_or(0);
            nodes.push(NodeSummary {
                name: name.clone(),
                answers: !node.is_silent(),
                is_expected: node.is_expected(copies),
                has_drive_fault: node.drive_fault().is_some(),
                drives: node.drives().to_vec(),
                copies,
                drain_waits_for,
            });
        }
        Summary {
            time_s: admin::snapshots::now_s(),
            is_halted: plan.is_halted,
            scrub_every_s: plan.scrub_every.map(|time| time.as_secs()),
            nodes,
            volumes,
        }
    }
}
