//! Finds the copies that no volume needs, and deletes those of this node.

use std::collections::HashMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::health::Health;
use crate::{Cause, Condition, CountObstacle, Outlook};
use admin::client::change_drive;
use admin::messages::DriveChange;
use disk_format::node_root::copy_dir;
use manager::copies::deletable::{Consent, KeepReason, Members, OldCopy, may_delete};
use manager::copies::leftovers::Judge;
use manager::site::{Site, Standing, is_nearly_full};
use manager::{ManagerError, Views};
use model::{CopyState, DriveReport, DriveState, FormerCopy, NodeName, View};
use replication_io::wire::ListedCopy;
use tls::Configs;

/// A copy that its node should delete.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Leftover {
    pub node: NodeName,
    pub volume: Uuid,
    #[serde(default)]
    pub kind: LeftoverKind,
}

/// What a node has left of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LeftoverKind {
    #[default]
    Copy,
    Former(FormerCopy),
    /// The link to a copy on a faulty drive. It would keep the node from getting a new copy.
    Link,
    /// A copy that has to stay, on a node that is needed for a new one. It becomes a former copy.
    InTheWay,
}

/// Lists the copies of deleted volumes, and the former copies and those of former members of whole volumes.
///
/// A copy whose volume is unknown stays, because its view may have been lost.
pub(crate) fn find(site: &Site, health: &HashMap<Uuid, Health>) -> Vec<Leftover> {
    let volumes: HashMap<_, _> = site.volumes.iter().map(|volume| (volume.view.volume, volume)).collect();
    let mut leftovers = Vec::new();
    for (name, node) in &site.nodes {
        let Some(inventory) = node.inventory() else { continue };
        if node.standing == Standing::Unlisted {
            continue;
        }
        for copy in inventory.all_copies() {
            let id = &copy.volume;
            let Some(drive) = inventory.drive_of(copy) else { continue };
            let kind = match copy.as_former() {
                Some(_) if drive.fault.is_some() => continue,
                Some(former) => LeftoverKind::Former(former),
                None if drive.fault.is_some() => LeftoverKind::Link,
                None => LeftoverKind::Copy,
            };
            // The link reminds the site that a deleted volume is not gone yet.
            let may_return = kind == LeftoverKind::Link && drive.state != DriveState::Removed;
            let is_leftover = match volumes.get(id) {
                None => site.destroyed.contains(id) && !may_return,
                Some(volume) if !volume.is_managed => false,
                Some(volume) if volume.view.is_deleted() => {
                    !may_return && site.nodes_contradicting(&volume.view).next().is_none()
                }
                Some(volume) if kind == LeftoverKind::Link => {
                    volume.view.member_on(name).is_none() && !site.stale.contains(id)
                }
                Some(volume) => health.get(id).is_some_and(|health| {
                    is_worth_deleting(health, drive, copy)
                        && judge(site, &volume.view, health, name, copy) == Some(Ok(()))
                }),
            };
            if is_leftover {
                leftovers.push(Leftover { node: name.clone(), volume: *id, kind });
            } else if kind == LeftoverKind::Copy && health.get(id).is_some_and(|health| is_in_the_way(health, name)) {
                leftovers.push(Leftover { node: name.clone(), volume: *id, kind: LeftoverKind::InTheWay });
            }
        }
    }
    leftovers.sort();
    // A node has one job at a time for a volume.
    leftovers.dedup_by(|one, other| one.node == other.node && one.volume == other.volume);
    leftovers
}

/// Asks [`may_delete`] about a listed copy. `None` for a member's copy.
fn judge(
    site: &Site,
    view: &View,
    health: &Health,
    node: &NodeName,
    listed: &ListedCopy,
) -> Option<Result<(), KeepReason>> {
    let mut copy = OldCopy::of(view, node, listed.as_former(), listed.position)?;
    copy.is_unfinished = listed.is_unfinished;
    // A replica of 0.7 lists no positions. The node reads the position itself before it deletes.
    if listed.position.is_none() && listed.former.is_none() && !listed.is_damaged {
        copy.state = CopyState::Superseded;
    }
    let members = match health.outlook {
        Some(Outlook::Diverged(_) | Outlook::FormerAhead(_)) => Members::Undecided,
        _ => Members::of(view, site, health.nodes_with(Condition::InSync).count()),
    };
    Some(may_delete(copy, members, Consent::Nothing).map(drop))
}

/// Whether a deletion gains something now. A rebuild can reuse half of a copy, which is not worth a full node, though.
fn is_worth_deleting(health: &Health, drive: &DriveReport, copy: &ListedCopy) -> bool {
    health.is_whole() || (copy.is_unfinished && is_nearly_full(drive))
}

fn is_in_the_way(health: &Health, node: &NodeName) -> bool {
    needs_node(health) && health.causes.get(node) == Some(&Cause::InTheWay)
}

/// Whether a volume waits for a node that can take a copy.
pub(crate) fn needs_node(health: &Health) -> bool {
    matches!(health.outlook, Some(Outlook::NoNode | Outlook::CountUnmet(CountObstacle::NoNode(_))))
}

/// The nodes that are no members of a volume, and whose copies stay until a person deletes them, because they are in dispute.
pub fn disputed_leftovers<'a>(site: &'a Site, view: &'a View) -> impl Iterator<Item = &'a NodeName> {
    let is_disputed = |node, copy: &ListedCopy| view.classify(node, copy.position) == CopyState::Disputed;
    let former = site.nodes.keys().filter(|node| view.member_on(node).is_none());
    former.filter(move |node| site.listed(node, view.volume).is_some_and(|copy| is_disputed(node, copy)))
}

/// The nodes with an old copy of a whole volume that only a person can delete.
pub fn unproven_leftovers<'a>(site: &'a Site, view: &View, health: &Health) -> Vec<&'a NodeName> {
    if !health.is_whole() {
        return Vec::new();
    }
    let needs_person = |node, copy| {
        matches!(
            judge(site, view, health, node, copy),
            Some(Err(KeepReason::MayHaveOtherData | KeepReason::Unreadable))
        )
    };
    let mut nodes: Vec<&NodeName> = site.nodes.keys().collect();
    nodes.retain(|&node| old_copies_on(site, view, node).any(|copy| needs_person(node, copy)));
    nodes
}

/// The former copies of a volume on a node, and the present one if the node is no member, as far as their drives work.
pub(crate) fn old_copies_on<'a>(
    site: &'a Site,
    view: &View,
    node: &NodeName,
) -> impl Iterator<Item = &'a ListedCopy> + use<'a> {
    let volume = view.volume;
    let is_member = view.member_on(node).is_some();
    site.nodes[node].inventory().into_iter().flat_map(move |inventory| {
        let present = if is_member { None } else { inventory.copies.get(&volume) };
        let former = inventory.former.iter().filter(move |copy| copy.volume == volume);
        former.chain(present).filter(|copy| inventory.drive_of(copy).is_some_and(|drive| drive.fault.is_none()))
    })
}

impl Leftover {
    /// Has the replica of this node delete the copy, if the stored view and the members agree. `views` is `None` for a
    /// volume that was destroyed with its view. `root` is the replica's folder.
    pub fn delete(&self, root: &Path, views: Option<Views>, configs: &Configs) -> Result<(), ManagerError> {
        let volume = self.volume;
        let former = match self.kind {
            LeftoverKind::Link => return self.change(root, DriveChange::Forget { volume }),
            LeftoverKind::Former(former) => Some(former),
            _ if !copy_dir(root, volume).exists() => return Ok(()),
            LeftoverKind::InTheWay => return views.map_or(Ok(()), |views| self.set_aside(root, &views)),
            LeftoverKind::Copy => None,
        };
        // The plan may be some seconds old.
        let mut judge = Judge::new(root, std::slice::from_ref(&self.node), Some(configs));
        let answer = match views {
            Some(views) => judge.prove_unasked(volume, former, &views)?,
            None => may_delete(OldCopy::without_view(volume, former), Members::Gone, Consent::Nothing),
        };
        let proof = answer.map_err(|reason| self.kept(reason))?;
        proof.delete(root).map_err(|error| self.kept(error))?;
        if former.is_none() {
            log::info!("deleted the copy of volume {volume}, which was left over");
        }
        Ok(())
    }

    fn set_aside(&self, root: &Path, views: &Views) -> Result<(), ManagerError> {
        let stored = views().read()?;
        if stored.member_on(&self.node).is_some() {
            return Ok(());
        }
        self.change(root, DriveChange::SetAside { volume: self.volume, newest: stored.number })
    }

    fn change(&self, root: &Path, change: DriveChange) -> Result<(), ManagerError> {
        change_drive(root, change).map_err(|error| self.kept(error))
    }

    fn kept(&self, reason: impl std::fmt::Display) -> ManagerError {
        ManagerError::Upkeep(format!("the copy on this node stays: {reason}"))
    }
}
