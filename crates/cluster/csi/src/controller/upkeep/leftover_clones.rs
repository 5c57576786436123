//! Finds the destroyed volumes that a clone still needs.
//!
//! A volume can be destroyed while all its copies are out of sight, and while a restore of etcd has lost a hold. Only the
//! record on such a copy then names the clone.

use std::collections::{HashMap, HashSet};

use uuid::Uuid;

use crate::controller::records::copies;
use manager::site::Site;
use model::NodeName;
use tls::Configs;

/// The clones that the copies of destroyed volumes have recorded, as far as these records were read.
#[derive(Default)]
pub struct LeftoverClones(HashMap<Leftover, Vec<Uuid>>);

/// The copy of a destroyed volume on a node.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Leftover {
    node: NodeName,
    volume: Uuid,
}

impl LeftoverClones {
    /// Takes the volumes out of `destroyed` that have a copy whose record cannot be read, or names a clone that may need it.
    pub fn spare_parents(&mut self, destroyed: &mut HashSet<Uuid>, site: &Site, configs: &Configs) {
        for unread in self.read_records(destroyed, site, configs) {
            destroyed.remove(&unread);
        }
        // A volume that is spared may need its own parent.
        while let Some(volume) = self.needed_parent(destroyed, site) {
            destroyed.remove(&volume);
        }
    }

    /// Reads the records that are new, and forgets the copies that are gone. Returns the volumes with a record that was not read.
    fn read_records(&mut self, destroyed: &HashSet<Uuid>, site: &Site, configs: &Configs) -> Vec<Uuid> {
        let mut known = std::mem::take(&mut self.0);
        let mut unread = Vec::new();
        for (name, node) in &site.nodes {
            let listed = node.inventory().into_iter().flat_map(|inventory| inventory.copies.values());
            let with_record = listed.filter(|copy| copy.record.is_some());
            for volume in with_record.map(|copy| copy.volume).filter(|volume| destroyed.contains(volume)) {
                let leftover = Leftover { node: name.clone(), volume };
                let read = || {
                    let records = copies::read(volume, &[node.as_member(name)], configs).ok()?;
                    Some(records.iter().flat_map(|record| record.description.clones.clones()).collect())
                };
                match known.remove(&leftover).or_else(read) {
                    Some(clones) => drop(self.0.insert(leftover, clones)),
                    None => unread.push(volume),
                }
            }
        }
        unread
    }

    fn needed_parent(&self, destroyed: &HashSet<Uuid>, site: &Site) -> Option<Uuid> {
        let mut due = self.0.iter().filter(|(leftover, _)| destroyed.contains(&leftover.volume));
        let (needed, _) =
            due.find(|(_, clones)| clones.iter().any(|clone| may_need_parent(*clone, destroyed, site)))?;
        Some(needed.volume)
    }
}

/// Whether a clone is not known to be filled or destroyed.
fn may_need_parent(clone: Uuid, destroyed: &HashSet<Uuid>, site: &Site) -> bool {
    match site.volumes.iter().find(|volume| volume.view.volume == clone) {
        Some(volume) => volume.view.origin.as_ref().is_some_and(|origin| !origin.is_filled()),
        None => !destroyed.contains(&clone),
    }
}
