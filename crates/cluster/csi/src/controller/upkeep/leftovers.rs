//! Finds the destroyed volumes whose copies have to stay.
//!
//! A volume can be destroyed while all its copies are out of sight, and while a restore of etcd has lost a hold. Only the
//! record on such a copy then names the clone. Likewise, only the record may know that the volume was recovered later.

use std::collections::{HashMap, HashSet};

use uuid::Uuid;

use super::destroyed::Destroyed;
use crate::controller::records::{Description, copies};
use disk_format::RecordTag;
use manager::site::Site;
use model::NodeName;
use tls::Configs;

/// The records on the copies of destroyed volumes, as far as they were read. A damaged one is `None`.
#[derive(Default)]
pub struct Leftovers(HashMap<Leftover, Option<Description>>);

/// The copy of a destroyed volume on a node.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Leftover {
    node: NodeName,
    volume: Uuid,
    record: RecordTag,
}

impl Leftovers {
    /// The `destroyed` volumes whose copies may go. A volume stays while one of its records cannot be read.
    pub fn needless(&mut self, destroyed: &Destroyed, site: &Site, configs: &Configs) -> HashSet<Uuid> {
        let mut needless = destroyed.without_later_copy(site);
        for unread in self.read_records(&needless, site, configs) {
            needless.remove(&unread);
        }
        for (volume, description) in self.descriptions() {
            if description.recovered.is_some_and(|number| destroyed.has_returned(volume, number)) {
                needless.remove(&volume);
            }
        }
        // A volume that is spared may need its own parent.
        while let Some(volume) = self.needed_parent(&needless, site) {
            needless.remove(&volume);
        }
        needless
    }

    fn descriptions(&self) -> impl Iterator<Item = (Uuid, &Description)> {
        self.0.iter().filter_map(|(leftover, description)| Some((leftover.volume, description.as_ref()?)))
    }

    /// Reads the records that are new, and forgets the copies that are gone. Returns the volumes with a record that was not read.
    fn read_records(&mut self, destroyed: &HashSet<Uuid>, site: &Site, configs: &Configs) -> Vec<Uuid> {
        let mut known = std::mem::take(&mut self.0);
        let mut unread = Vec::new();
        for (name, node) in &site.nodes {
            let listed = node.inventory().into_iter().flat_map(|inventory| inventory.copies.values());
            for copy in listed.filter(|copy| destroyed.contains(&copy.volume)) {
                let Some(record) = copy.record else { continue };
                let volume = copy.volume;
                let leftover = Leftover { node: name.clone(), volume, record };
                let read = || {
                    let mut records = copies::read(volume, &[node.as_member(name)], configs).ok()?;
                    Some(records.pop().map(|record| record.description))
                };
                match known.remove(&leftover).or_else(read) {
                    Some(description) => drop(self.0.insert(leftover, description)),
                    None => unread.push(volume),
                }
            }
        }
        unread
    }

    fn needed_parent(&self, destroyed: &HashSet<Uuid>, site: &Site) -> Option<Uuid> {
        let is_needed = |description: &Description| {
            description.clones.clones().any(|clone| may_need_parent(clone, destroyed, site))
        };
        let mut due = self.descriptions().filter(|(volume, _)| destroyed.contains(volume));
        due.find_map(|(volume, description)| is_needed(description).then_some(volume))
    }
}

/// Whether a clone is not known to be filled or destroyed.
fn may_need_parent(clone: Uuid, destroyed: &HashSet<Uuid>, site: &Site) -> bool {
    match site.volumes.iter().find(|volume| volume.view.volume == clone) {
        Some(volume) => volume.view.origin.as_ref().is_some_and(|origin| !origin.is_filled()),
        None => !destroyed.contains(&clone),
    }
}
