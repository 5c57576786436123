//! Finds the copies that no volume needs, and deletes those of this node.

use std::collections::HashMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Outlook;
use crate::health::Health;
use admin::client::{change_drive, delete_copy};
use admin::messages::{ChangeResult, DriveChange};
use disk_format::node_root::{copy_dir, former_dir};
use manager::copies::count::good_copies;
use manager::copies::leftovers::{Verdict, judge_copies, judge_former};
use manager::site::{Site, Standing, is_nearly_full};
use manager::{ManagerError, Views};
use model::{Checkpoint, DriveReport, DriveState, FormerCopy, NodeName, View};
use replication_io::copy::recorded_view;
use replication_io::replica::leftover::position_of;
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
                Some(volume) if volume.view.is_deleted() => !may_return,
                Some(volume) if copy.former.is_some() && is_in_doubt(&volume.view, copy) => false,
                Some(volume) if copy.former.is_none() && volume.view.member_on(name).is_some() => false,
                Some(_) if kind == LeftoverKind::Link => !site.stale.contains(id),
                Some(volume) if is_disputed(&volume.view, name, copy) => false,
                Some(volume) => health.get(id).is_some_and(|health| can_spare(&volume.view, health, drive, copy)),
            };
            if is_leftover {
                leftovers.push(Leftover { node: name.clone(), volume: *id, kind });
            }
        }
    }
    leftovers.sort();
    // A node has one job at a time for a volume.
    leftovers.dedup_by(|one, other| one.node == other.node && one.volume == other.volume);
    leftovers
}

/// Whether a former copy is unreadable, or may have a flushed write that no other copy has.
pub(crate) fn is_in_doubt(view: &View, copy: &ListedCopy) -> bool {
    copy.position.is_none_or(|position| view.is_unsettled(position))
}

fn is_disputed(view: &View, node: &NodeName, copy: &ListedCopy) -> bool {
    copy.position.is_some_and(|position| view.disputes(node, position))
}

/// The nodes that are no members of a volume, and whose copies stay until a person deletes them, because they are in dispute.
pub fn disputed_leftovers<'a>(site: &'a Site, view: &'a View) -> impl Iterator<Item = &'a NodeName> {
    let former = site.nodes.keys().filter(|node| view.member_on(node).is_none());
    former.filter(|node| site.listed(node, view.volume).is_some_and(|copy| is_disputed(view, node, copy)))
}

/// Whether a volume can do without the copy of a former member.
fn can_spare(view: &View, health: &Health, drive: &DriveReport, copy: &ListedCopy) -> bool {
    let is_doubted =
        matches!(health.outlook, Some(Outlook::Diverged(_) | Outlook::FormerAhead(_) | Outlook::StaleView));
    if is_doubted || copy.position.is_some_and(|position| !view.supersedes(position)) {
        return false;
    }
    // An old copy may still save a volume that lacks others. Half of a copy is not worth a full node.
    let is_taken_back = copy.is_unfinished && is_nearly_full(drive) && health.count().in_sync > 0;
    (health.is_whole() && health.wrong_bytes == 0) || is_taken_back
}

/// How many good copies a volume needs before the copy in `dir` is deleted.
fn copies_to_stay(stored: &View, dir: &Path) -> usize {
    let members = stored.present().count();
    match recorded_view(dir, stored.volume) {
        // The copy has never been complete.
        Ok(Some(recorded)) if position_of(dir, &recorded).checkpoint == Checkpoint::default() => members.min(1),
        _ => members,
    }
}

impl Leftover {
    /// Has the replica of this node delete the copy, if the stored view and the members agree. `views` is `None` for a
    /// volume that was destroyed with its view. `root` is the replica's folder.
    pub fn delete(&self, root: &Path, views: Option<Views>, configs: &Configs) -> Result<(), ManagerError> {
        let change = match self.kind {
            LeftoverKind::Copy => return self.delete_copy(root, views, configs),
            LeftoverKind::Link => DriveChange::Forget { volume: self.volume },
            LeftoverKind::Former(former) => {
                if let Some(views) = views {
                    let stored = views().read()?;
                    if !matches!(judge_former(root, former, &stored), Verdict::Leftover(_)) {
                        return Err(self.kept("it may have data that the members lack: see `sealblk replica clean`"));
                    }
                    self.check_members(&stored, &former_dir(root, former), configs)?;
                }
                DriveChange::DeleteFormer(former)
            }
        };
        change_drive(root, change).map_err(|error| self.kept(error))
    }

    /// Asks the members themselves, as the plan may be some seconds old.
    fn check_members(&self, stored: &View, dir: &Path, configs: &Configs) -> Result<(), ManagerError> {
        if good_copies(stored, configs) < copies_to_stay(stored, dir) {
            return Err(self.kept("not all members answer with a copy in sync"));
        }
        Ok(())
    }

    fn delete_copy(&self, root: &Path, views: Option<Views>, configs: &Configs) -> Result<(), ManagerError> {
        let dir = copy_dir(root, self.volume);
        if !dir.exists() {
            return Ok(());
        }
        if let Some(views) = views {
            let names = std::slice::from_ref(&self.node);
            let judged = judge_copies(vec![(self.volume, dir.clone())], names, |_| views.clone())?;
            if !judged.iter().any(|copy| matches!(copy.verdict, Verdict::Leftover(_) | Verdict::Foreign)) {
                return Err(self.kept("it may have data that the members lack: see `sealblk replica clean`"));
            }
            self.check_members(&views().read()?, &dir, configs)?;
        }
        match delete_copy(root, self.volume) {
            Ok(Some(ChangeResult::Done)) => {
                log::info!("deleted the copy of volume {}, which was left over", self.volume);
                Ok(())
            }
            Ok(Some(ChangeResult::Failed { reason })) => Err(self.kept(reason)),
            Ok(None) => Err(self.kept(format!("no replica runs in {}", root.display()))),
            Err(error) => Err(self.kept(error)),
        }
    }

    fn kept(&self, reason: impl std::fmt::Display) -> ManagerError {
        ManagerError::Upkeep(format!("the copy on this node stays: {reason}"))
    }
}
