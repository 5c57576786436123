//! The promises that the simulator checks. They look at what is stored, and use neither catalog nor plan.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use super::family::{Event, Family, ParentSnapshot};
use super::world::{Stored, TIMEOUT};
use process::wait::poll_until;

impl Family<'_> {
    /// Checks that every usable clone has a snapshot to read in each of its ancestors.
    pub fn check_ancestors(&self) {
        let stored = self.all_stored();
        for (index, disk) in self.disks.iter().enumerate() {
            let is_usable = |stored: Option<&Stored>| stored.is_some_and(|stored| stored.is_usable);
            if !is_usable(stored[index].as_ref()) || self.ancestors(index, &stored).is_some() {
                continue;
            }
            // A command that runs between two turns may have changed the family while it was read.
            let stored = self.all_stored();
            let is_lost = is_usable(stored[index].as_ref()) && self.ancestors(index, &stored).is_none();
            assert!(!is_lost, "disk {index} ({}) has lost an ancestor", disk.id);
        }
    }

    /// Checks that deleted disks and snapshots are stored exactly if a clone needs them.
    pub fn check_space(&mut self) {
        let stored = self.all_stored();
        let lines: Vec<_> = self.existing().into_iter().map(|disk| self.ancestors(disk, &stored).unwrap()).collect();
        self.note_shapes(&lines);
        let needed: Vec<&ParentSnapshot> = lines.iter().flatten().collect();
        for (index, disk) in self.disks.iter().enumerate() {
            if !disk.exists {
                let is_needed = needed.iter().any(|snapshot| snapshot.disk == index);
                let has_data = !self.world.folders(disk.id).is_empty();
                assert_eq!(has_data, is_needed, "whether deleted disk {index} has data");
                if is_needed {
                    self.events.insert(Event::DeletedParent);
                }
                continue;
            }
            for snapshot in &stored[index].as_ref().unwrap().snapshots {
                if snapshot.is_hidden() {
                    let hidden = ParentSnapshot { disk: index, name: snapshot.name.clone() };
                    assert!(needed.contains(&&hidden), "disk {index} keeps {snapshot:?} for no clone");
                    self.events.insert(Event::DeletedSnapshot);
                }
            }
        }
    }

    /// Checks that a disk without origin and snapshots becomes one plain file in each copy, and that these are equal.
    pub fn check_plain(&self, disk: usize) {
        let id = self.disks[disk].id;
        let folders = self.world.folders(id);
        let is_merged = || !folders.iter().any(|folder| folder.join("layers").exists());
        assert!(poll_until(Duration::from_millis(20), TIMEOUT, is_merged), "disk {disk} keeps layers");
        assert_eq!(folders.len(), self.world.copies(id), "the copies of disk {disk}");
        let contents: BTreeSet<_> = folders.iter().map(|folder| fs::read(folder.join("data")).unwrap()).collect();
        assert_eq!(contents.len(), 1, "the copies of disk {disk} differ");
    }

    /// Reads what is stored of each disk that has data. A parent is read before its clone, which may be filled meanwhile.
    fn all_stored(&self) -> Vec<Option<Stored>> {
        let mut stored = Vec::new();
        for disk in &self.disks {
            let has_data = !self.world.folders(disk.id).is_empty();
            stored.push(if has_data { self.world.stored(disk.id) } else { None });
        }
        stored
    }

    /// The snapshots through which a disk reads, by their present names. Returns `None` if one of them is gone.
    fn ancestors(&self, mut clone: usize, stored: &[Option<Stored>]) -> Option<Vec<ParentSnapshot>> {
        let mut line = Vec::new();
        while let Some(origin) = &stored[clone].as_ref()?.origin
            && !origin.is_filled()
        {
            let parent = self.disks[clone].parent.as_ref().unwrap().disk;
            let mut snapshots = stored[parent].as_ref()?.snapshots.iter();
            let snapshot = snapshots.find(|snapshot| origin.parent().unwrap().is(snapshot))?;
            line.push(ParentSnapshot { disk: parent, name: snapshot.name.clone() });
            clone = parent;
        }
        Some(line)
    }

    fn note_shapes(&mut self, lines: &[Vec<ParentSnapshot>]) {
        for line in lines {
            if line.len() > 1 {
                self.events.insert(Event::CloneOfClone);
            }
            if !line.is_empty() && lines.iter().filter(|other| *other == line).count() > 1 {
                self.events.insert(Event::TwoClonesOfSnapshot);
            }
        }
    }
}
