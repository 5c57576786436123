//! Notes the drives of each storage node in its Node, so that a later controller misses a drive that the node itself has forgotten.
//!
//! A reinstalled node answers with an empty root until its drive is mounted. That drive may have a clone that a restore of etcd has lost.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use uuid::Uuid;

use super::{Failure, Round, request};
use model::{DriveState, NodeName};

/// The annotation of a Node with the ids of its drives.
const DRIVES: &str = "sealblk.io/drives";

/// The drives that a Node's annotation names.
pub fn noted_in(node: &NodeObject) -> BTreeSet<Uuid> {
    let ids = node.annotations().get(DRIVES).into_iter().flat_map(|ids| ids.split(','));
    ids.filter_map(|id| id.parse().ok()).collect()
}

/// How many of the drives that its Node names are missing in the answer of a node.
pub fn count_missing(round: &Round<'_>, node: &NodeName) -> usize {
    let noted = round.objects.nodes.get(node.as_str()).map(|object| &object.drives);
    noted.zip(shown_by(round, node, |_| true)).map_or(0, |(noted, shown)| noted.difference(&shown).count())
}

/// Corrects the annotations. That of an `unheard` node with a missing drive stays until the drive is back, or a person removes it.
pub fn update(round: &Round<'_>, unheard: &BTreeSet<NodeName>) -> Result<(), Failure> {
    let objects = Api::<NodeObject>::all(round.client.clone());
    for node in round.site.nodes.keys() {
        let Some(object) = round.objects.nodes.get(node.as_str()) else { continue };
        let Some(drives) = shown_by(round, node, |state| state != DriveState::Removed) else { continue };
        let is_awaited = unheard.contains(node) && count_missing(round, node) > 0;
        if drives != object.drives && !is_awaited {
            let ids: Vec<String> = drives.iter().map(Uuid::to_string).collect();
            let patch = Patch::Merge(json!({"metadata": {"annotations": {DRIVES: ids.join(",")}}}));
            request(objects.patch(node.as_str(), &PatchParams::default(), &patch))?;
        }
    }
    Ok(())
}

/// The root of a node, and its drives whose state `counts`. `None` if the node has not told them.
fn shown_by(round: &Round<'_>, node: &NodeName, counts: fn(DriveState) -> bool) -> Option<BTreeSet<Uuid>> {
    let inventory = round.site.nodes.get(node)?.inventory()?;
    let drives = inventory.drives.iter().filter(|drive| !drive.id.is_root() && counts(drive.state));
    Some(drives.map(|drive| drive.id.0).chain([inventory.root_mark?]).collect())
}
