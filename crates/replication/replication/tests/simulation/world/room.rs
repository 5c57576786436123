//! Disks that run full.
//!
//! A write fails where its layer has holes, after some of its sectors. So after a snapshot nearly every write fails. A new layer
//! cannot begin. The merge of a deleted snapshot makes room, and so does the operator after a while.

use model::{Layer, View};

use super::World;
use crate::disk::Disk;

impl World {
    /// Perhaps leaves one disk, or all, with room for a few sectors only.
    pub fn fill_disks_up(&mut self, percent: u64) {
        let Some(random) = &mut self.scenario.full_disks else { return };
        if self.peace || !random.chance(percent) {
            return;
        }
        let (until, spare) = (self.now + random.between(50_000, 6_000_000), *random.pick(&[0, 0, 3, 20]));
        let only = random.chance(70).then(|| random.below(self.nodes.len() as u64) as usize);
        self.fill_disks(only, spare, until);
    }

    /// Leaves the disk of one node, or else each, with room for `spare` sectors until a time.
    pub fn fill_disks(&mut self, only: Option<usize>, spare: usize, until: u64) {
        let nodes = self.nodes.iter_mut().enumerate().filter(|(node, _)| only.is_none_or(|only| only == *node));
        for disk in nodes.filter_map(|(_, node)| node.disk.as_mut()) {
            (disk.full_until, disk.capacity) = (until, disk.used() + spare);
        }
        self.note(|| format!("the disk of node {only:?}, or else each, has room for {spare} sectors until {until}"));
    }
}

impl Disk {
    fn used(&self) -> usize {
        self.contents().iter().flat_map(|(_, values)| values).filter(|&&value| value != 0).count()
    }

    /// Whether a write of these sectors needs more room than there is.
    pub(super) fn is_full_for(&self, layer: Layer, start: usize, count: usize, now: u64) -> bool {
        let holes = || self.layers[&layer].read(start, count).into_iter().filter(|&value| value == 0).count();
        now < self.full_until && holes() > self.capacity.saturating_sub(self.used())
    }

    /// The same for the files of the layer that a view begins.
    pub(super) fn is_full_for_view(&self, view: &View, now: u64) -> bool {
        now < self.full_until && self.used() >= self.capacity && view.layers().any(|layer| layer > self.top())
    }
}
