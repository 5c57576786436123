//! Keeps a parent's snapshot for each clone that a restore of etcd has left without its objects, and without its hold.
//!
//! The copies of such a clone name its parent, so upkeep stores the hold again. Until each node has shown its copies to this
//! controller, nothing is deleted: even a volume without snapshots may have moved since the backup, and may have some there.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tonic::Status;
use uuid::Uuid;

use super::{Failure, Round};
use crate::controller::ControllerService;
use crate::controller::recovery::{examine_copies, views_of};
use crate::request::of_store;
use disk_format::holds::Hold;
use manager::in_cluster;
use manager::site::{Node, Standing};
use model::{Member, NodeName, Parent, View};
use process::locks::lock;
use replication_io::{each, transport};
use view_store::kubernetes::{Found, Mark, VolumeName};
use volume::snapshot::unfilled;

/// The examined volumes that have copies and no `Volume`, each with the parent that may still lack its hold.
#[derive(Default)]
pub struct LostClones(HashMap<Uuid, Option<Parent>>);

/// A node that has not answered since the start of the controller.
#[derive(Debug, thiserror::Error)]
#[error(
    "the deletion waits until node {0} answers or is deleted, as that node may have a clone or a copy that etcd has lost"
)]
pub struct UnheardNode(pub(super) NodeName);

impl LostClones {
    /// Stores the missing holds of the volumes `without_object`.
    pub fn update(&mut self, round: &Round<'_>, without_object: impl Iterator<Item = Uuid>) -> Result<(), Failure> {
        let lost: BTreeSet<Uuid> = without_object.filter(|id| !round.site.destroyed.contains(id)).collect();
        self.0.retain(|id, _| lost.contains(id));
        let is_complete = self.examine(round, &lost);
        for (&clone, unheld) in &mut self.0 {
            let Some(parent) = unheld else { continue };
            let Some(volume) = round.volumes.get(&parent.volume) else { continue };
            let mut store = views_of(&volume.name, parent.volume, &round.service.cluster)();
            if store.holds()?.iter().all(|hold| hold.clone != clone) {
                store.add_hold(&Hold { clone, layer: parent.layer, place: None })?;
                log::warn!("{} stays for its clone {clone}, which has no Volume: see `sealblk status`", parent.name);
            }
            *unheld = None;
        }
        note_moved_volumes(round);
        if is_complete {
            note_unheard_nodes(round);
        }
        Ok(())
    }

    /// Finds the parents of the new ones among the `lost` volumes. Returns false if the time was too short for all.
    fn examine(&mut self, round: &Round<'_>, lost: &BTreeSet<Uuid>) -> bool {
        let new: Vec<Uuid> = lost.iter().copied().filter(|id| !self.0.contains_key(id)).collect();
        if new.is_empty() || round.volumes.is_empty() {
            return true;
        }
        let site = Arc::new(round.site.clone());
        let deadline = Instant::now() + TIME_IN_A_ROUND;
        for id in new {
            if Instant::now() > deadline {
                return false;
            }
            if let Some(view) = examine_copies(id, None, &site, &round.service.tls.current()).newest_view() {
                self.0.insert(id, unfilled(view.origin.as_deref()).and_then(|origin| origin.parent()).cloned());
            }
        }
        true
    }
}

/// Whether a node has not listed its copies, and may still return.
fn is_away(node: &Node) -> bool {
    node.inventory().is_none() && node.standing != Standing::Gone
}

/// Notes the nodes that have listed their copies in no round so far.
fn note_unheard_nodes(round: &Round<'_>) {
    let away = round.site.nodes.iter().filter(|(_, node)| is_away(node));
    let mut unheard = lock(&round.service.upkeep.unheard);
    let was_unheard = |name: &NodeName| unheard.as_ref().is_none_or(|before| before.contains(name));
    *unheard = Some(away.map(|(name, _)| name.clone()).filter(was_unheard).collect());
}

/// Notes the volumes with an outdated view that have a copy on a node which that view does not name.
///
/// The note outlasts the silence of that node.
fn note_moved_volumes(round: &Round<'_>) {
    let site = &round.site;
    let is_other_node =
        |id: &Uuid, node: &NodeName| round.volumes.get(id).is_some_and(|volume| volume.view.member_on(node).is_none());
    let mut moved = lock(&round.service.upkeep.moved);
    moved.retain(|id, node| is_other_node(id, node) && site.nodes.get(node).is_some_and(is_away));
    for id in &site.stale {
        let mut others = site.nodes.keys().filter(|node| is_other_node(id, node));
        if let Some(node) = others.find(|node| site.listed(node, *id).is_some()) {
            moved.insert(*id, node.clone());
        }
    }
}

impl ControllerService {
    /// Prepares a deletion. Fails for a volume whose snapshots or holds may be incomplete, and marks one whose copies are missing.
    pub(in crate::controller) fn protect_lost_clones(&self, name: &VolumeName) -> Result<(), Status> {
        let object = in_cluster(name, &self.cluster);
        let Some(Found { view: Some(view), marks, .. }) = object.find().map_err(of_store)? else { return Ok(()) };
        if view.is_deleted() {
            return Ok(());
        }
        let has_copy = self.has_copy_in_sync(&view);
        let unheard = self.await_first_round();
        // With the rights of an earlier release, upkeep may have no rounds.
        if unheard.is_none() && (!view.snapshots.is_empty() || !has_copy) {
            return Err(Status::unavailable("the nodes have not been asked yet"));
        }
        if let Some(node) = unheard.unwrap_or_default().pop_first() {
            return Err(Status::unavailable(format!("volume {name}: {}", UnheardNode(node))));
        }
        if lock(&self.upkeep.moved).contains_key(&view.volume) {
            return Err(Status::unavailable(format!(
                "volume {name} stays while its list of copies is outdated: see `sealblk status`"
            )));
        }
        match (has_copy, marks.get(Mark::MissedIn)) {
            (false, None) => object.mark(Mark::MissedIn, Some(&view.number.0.to_string())).map_err(of_store),
            (true, Some(_)) => object.mark(Mark::MissedIn, None).map_err(of_store),
            _ => Ok(()),
        }
    }

    /// Whether a member that the view has in sync shows its copy.
    fn has_copy_in_sync(&self, view: &View) -> bool {
        let configs = self.tls.current();
        let deadline = Instant::now() + ANSWER_TIME;
        let in_sync = view.present().filter(|member| view.is_in_sync(&member.node)).collect();
        let ask = |member: &Member| transport::examine(&member.address, &member.node, &configs, view.volume, deadline);
        each(in_sync, ask).iter().any(Result::is_ok)
    }

    /// Returns the nodes that have never answered. The sidecars repeat their pending calls as soon as a controller leads.
    fn await_first_round(&self) -> Option<BTreeSet<NodeName>> {
        let deadline = Instant::now() + FIRST_ROUND_TIME;
        loop {
            let unheard = lock(&self.upkeep.unheard).clone();
            if unheard.is_some() || Instant::now() > deadline {
                return unheard;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(3);
const TIME_IN_A_ROUND: Duration = Duration::from_secs(2);
const FIRST_ROUND_TIME: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
