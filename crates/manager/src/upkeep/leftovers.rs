//! Finds the copies that no volume needs, and deletes those of this node.

use std::collections::HashMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::health::Health;
use super::site::{Site, Standing};
use crate::copies::leftovers::{Verdict, judge_copies};
use crate::{ManagerError, Views};
use admin::client::delete_copy;
use admin::messages::ChangeResult;
use model::NodeName;

/// A copy that its node should delete.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Leftover {
    pub node: NodeName,
    pub volume: Uuid,
}

/// Lists the copies of deleted volumes, and those of whole volumes on nodes that are no members.
///
/// A copy whose volume is unknown stays, because its view may have been lost.
pub(super) fn find(site: &Site, health: &HashMap<Uuid, Health>) -> Vec<Leftover> {
    let volumes: HashMap<_, _> = site.volumes.iter().map(|volume| (volume.view.volume, volume)).collect();
    let mut leftovers = Vec::new();
    for (name, node) in &site.nodes {
        let Some(inventory) = node.inventory() else { continue };
        if node.standing == Standing::Unlisted {
            continue;
        }
        for id in inventory.copies.keys() {
            let is_leftover = match volumes.get(id) {
                None => site.destroyed.contains(id),
                Some(volume) if !volume.is_managed => false,
                Some(volume) if volume.view.is_deleted() => true,
                // An old copy may still save a volume that lacks others.
                Some(volume) => volume.view.member_on(name).is_none() && health.get(id).is_some_and(Health::is_whole),
            };
            if is_leftover {
                leftovers.push(Leftover { node: name.clone(), volume: *id });
            }
        }
    }
    leftovers.sort();
    leftovers
}

impl Leftover {
    /// Has the replica of this node delete the copy, if the stored view agrees. `views` is `None` for a volume that was
    /// destroyed with its view. `root` is the replica's folder.
    pub fn delete(&self, root: &Path, views: Option<Views>) -> Result<(), ManagerError> {
        let dir = root.join(self.volume.to_string());
        if !dir.exists() {
            return Ok(());
        }
        if let Some(views) = views {
            let names = std::slice::from_ref(&self.node);
            let judged = judge_copies(vec![(self.volume, dir)], names, |_| views.clone())?;
            if !judged.iter().any(|copy| matches!(copy.verdict, Verdict::Leftover(_))) {
                return Err(self.kept("it may have data that the members lack: see `sealblk replica clean`"));
            }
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
