//! Keeps deleted data until each node has shown the copies on all its drives to this controller.
//!
//! A restore of etcd looks like any other start of the controller. A node that has not answered since may have a clone that etcd has
//! lost, or the copies of a volume that has moved. So a [stand-in](holds::stand_in) holds deleted snapshots meanwhile, and a volume
//! is deleted only if its copies confirm its view.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use tonic::Status;
use uuid::Uuid;

use super::{Failure, Round, known_drives};
use crate::controller::ControllerService;
use crate::controller::records::{HoldsCheck, restore_holds};
use crate::request::of_store;
use manager::site::{Inventory, Node, Site, Standing};
use manager::{holds, in_cluster};
use model::{Member, NodeName, SnapshotName, View, ViewNumber};
use process::locks::lock;
use process::wait::poll_until;
use replication_io::{each, transport};
use view_store::kubernetes::{Found, Spec, VolumeName};

/// The nodes that have shown all their copies in no round so far.
pub struct Unheard {
    pub nodes: BTreeSet<NodeName>,
    /// Those among them that have answered in the last round, but without so many [known drives](known_drives).
    pub without_drive: BTreeMap<NodeName, usize>,
    /// The volumes that may be older than this controller, each with the last view that may be so old.
    earlier: HashMap<Uuid, ViewNumber>,
}

impl Unheard {
    fn all_of(site: &Site) -> Unheard {
        let earlier = site.volumes.iter().map(|volume| (volume.view.volume, volume.view.number)).collect();
        let mut unheard =
            Unheard { nodes: site.nodes.keys().cloned().collect(), without_drive: BTreeMap::new(), earlier };
        site.nodes.values().for_each(|node| unheard.note_copies(node));
        unheard
    }

    fn note_answers(&mut self, round: &Round<'_>, unexamined: &BTreeSet<Uuid>) {
        let site = &round.site;
        self.nodes.retain(|name| site.nodes.contains_key(name));
        let missing = self.nodes.iter().map(|name| (name.clone(), known_drives::count_missing(round, name)));
        self.without_drive = missing.filter(|(_, count)| *count > 0).collect();
        for (name, node) in &site.nodes {
            let is_due = self.nodes.contains(name) && !is_away(node) && !self.without_drive.contains_key(name);
            if is_due && !has_unknown_copy(round, name, unexamined) {
                self.nodes.remove(name);
                self.note_copies(node);
            }
        }
        if self.nodes.is_empty() {
            self.earlier = HashMap::new();
        }
    }

    fn note_copies(&mut self, node: &Node) {
        for copy in node.inventory().iter().flat_map(|inventory| inventory.copies.values()) {
            let accepted = copy.position.map_or(ViewNumber::NONE, |position| position.shown.accepted);
            let last = self.earlier.entry(copy.volume).or_default();
            *last = accepted.max(*last);
        }
    }

    /// An unheard node that may know more than etcd of a `snapshot`, or with `None` of the volume.
    fn that_may_know_more(&self, view: &View, snapshot: Option<&SnapshotName>) -> Option<&NodeName> {
        let last = *self.earlier.get(&view.volume)?;
        let is_new = view.snapshots.iter().any(|known| Some(&known.name) == snapshot && known.is_after(last));
        if is_new { None } else { self.nodes.first() }
    }
}

/// Notes which nodes have answered in a round. The holds of their lost clones must be stored, except for the `unexamined` volumes.
pub(super) fn note_answers(round: &Round<'_>, unexamined: &BTreeSet<Uuid>) {
    let mut unheard = lock(&round.service.upkeep.unheard);
    unheard.get_or_insert_with(|| Unheard::all_of(&round.site)).note_answers(round, unexamined);
}

/// Notes the drives of the nodes, once it is known which nodes are heard.
pub(super) fn note_drives(round: &Round<'_>) -> Result<(), Failure> {
    let unheard = lock(&round.service.upkeep.unheard).as_ref().map(|unheard| unheard.nodes.clone());
    unheard.map_or(Ok(()), |unheard| known_drives::update(round, &unheard))
}

/// Notes the volumes whose view is contradicted by a copy on a node which that view does not name.
///
/// The note outlasts the silence of that node.
pub(super) fn note_moved_volumes(round: &Round<'_>) {
    let site = &round.site;
    let view_of_others = |id: &Uuid, node: &NodeName| {
        round.volumes.get(id).map(|volume| &volume.view).filter(|view| view.member_on(node).is_none())
    };
    let mut moved = lock(&round.service.upkeep.moved);
    moved.retain(|id, node| {
        let is_unseen = site.nodes.get(node).is_some_and(is_away) && !has_readable_copy(site, node, *id);
        is_unseen && view_of_others(id, node).is_some()
    });
    for (name, node) in &site.nodes {
        for (id, copy) in node.inventory().iter().flat_map(|inventory| &inventory.copies) {
            let Some(view) = view_of_others(id, name) else { continue };
            let is_foreign = copy.position.is_some_and(|position| {
                position.shown.accepted <= view.number && view.history.is_foreign(position.shown)
            });
            if is_foreign || site.stale.contains(id) {
                moved.insert(*id, name.clone());
            }
        }
    }
}

/// Whether a node or one of its drives has not listed its copies, and may still return.
fn is_away(node: &Node) -> bool {
    node.may_hide_copies() && node.standing != Standing::Gone
}

/// Whether a node lists a copy that etcd does not expect there, and whose records are not known.
fn has_unknown_copy(round: &Round<'_>, node: &NodeName, unexamined: &BTreeSet<Uuid>) -> bool {
    let site = &round.site;
    if site.nodes[node].standing == Standing::Gone {
        return false;
    }
    let is_unexpected = |id: &Uuid| match round.volumes.get(id) {
        Some(volume) => volume.view.member_on(node).is_none(),
        None => unexamined.contains(id),
    };
    let mut damaged = site.nodes[node].inventory().into_iter().flat_map(Inventory::damaged_copies);
    damaged.any(|copy| is_unexpected(&copy.volume)) || unexamined.iter().any(|id| has_readable_copy(site, node, *id))
}

fn has_readable_copy(site: &Site, node: &NodeName, volume: Uuid) -> bool {
    site.listed(node, volume).is_some_and(|copy| copy.position.is_some() && !copy.is_damaged)
}

impl ControllerService {
    /// Prepares the deletion of a `snapshot`, or with `None` of the volume. Fails for a volume that may have moved.
    pub(in crate::controller) fn hold_for_unheard_nodes(
        &self,
        name: &VolumeName,
        snapshot: Option<&SnapshotName>,
    ) -> Result<(), Status> {
        let object = in_cluster(name, &self.cluster);
        let Some(Found { view: Some(view), spec, .. }) = object.find().map_err(of_store)? else { return Ok(()) };
        if view.is_deleted() {
            return Ok(());
        }
        if !view.snapshots.is_empty()
            && restore_holds(&object, &self.tls.current()).map_err(of_store)? == HoldsCheck::Unanswered
            && let Some(hold) = holds::stand_in(&view, snapshot)
        {
            object.views(view.volume).add_hold(&hold).map_err(of_store)?;
        }
        self.await_first_round();
        if lock(&self.upkeep.moved).contains_key(&view.volume) {
            return Err(Status::unavailable(format!(
                "volume {name} stays while its list of copies is outdated: see `sealblk status`"
            )));
        }
        // A retired volume goes with its last snapshot.
        let at_stake = if spec.kept_for_snapshots { None } else { snapshot };
        let awaited = match &*lock(&self.upkeep.unheard) {
            Some(unheard) => unheard.that_may_know_more(&view, at_stake).map(|node| format!("node {node}")),
            None => Some("each node".to_owned()),
        };
        let Some(awaited) = awaited else { return Ok(()) };
        if snapshot.is_none() && !view.is_kept && !self.is_confirmed_by_copies(&view) {
            return Err(Status::unavailable(format!(
                "volume {name} may have moved, so its deletion waits until {awaited} answers with all its copies, or is deleted: see `sealblk status`"
            )));
        }
        if let Some(hold) = holds::stand_in(&view, snapshot) {
            object.views(view.volume).add_hold(&hold).map_err(of_store)?;
            log::info!("volume {name} keeps its snapshots until {awaited} answers with all its copies, or is deleted");
        }
        Ok(())
    }

    /// Removes the stand-ins of a volume once they are needless.
    pub(in crate::controller) fn release_stand_ins(
        &self,
        name: &VolumeName,
        spec: &Spec,
        view: &View,
    ) -> Result<(), Status> {
        let are_all_heard = lock(&self.upkeep.unheard).as_ref().is_some_and(|unheard| unheard.nodes.is_empty());
        if !are_all_heard || lock(&self.upkeep.moved).contains_key(&view.volume) {
            return Ok(());
        }
        let object = in_cluster(name, &self.cluster);
        let mut store = object.views(view.volume);
        let stand_ins: Vec<_> = store.holds().map_err(of_store)?.into_iter().filter(holds::is_stand_in).collect();
        if stand_ins.is_empty()
            || restore_holds(&object, &self.tls.current()).map_err(of_store)? == HoldsCheck::Unanswered
        {
            return Ok(());
        }
        self.check_is_not_wanted_again(name, spec)?;
        for hold in stand_ins {
            store.remove_hold(hold.clone).map_err(of_store)?;
        }
        Ok(())
    }

    /// Whether each member in sync has its copy, and knows no later view. The source of a move has accepted a later one.
    fn is_confirmed_by_copies(&self, view: &View) -> bool {
        let configs = self.tls.current();
        let deadline = Instant::now() + ANSWER_TIME;
        let in_sync = view.present().filter(|member| view.is_in_sync(&member.node)).collect();
        let confirms = |member: &Member| {
            let answer = transport::examine(&member.address, &member.node, &configs, view.volume, deadline);
            answer.is_ok_and(|(copy, _)| !view.is_contradicted_by(copy.shown()))
        };
        each(in_sync, confirms).into_iter().all(|confirms| confirms)
    }

    /// Waits a while for the first round. The sidecars repeat their pending calls as soon as a controller leads.
    fn await_first_round(&self) {
        poll_until(POLL_INTERVAL, FIRST_ROUND_TIME, || lock(&self.upkeep.unheard).is_some());
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(3);
const FIRST_ROUND_TIME: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
