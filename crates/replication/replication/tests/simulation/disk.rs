//! A disk with layers, a volatile cache, and a region table.
//!
//! The layers are the logical ones: that of a deleted snapshot is merged at once. In all but the lowest layer a hole shows the
//! layer below, and the value of a zeroing hides it.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use model::{Checkpoint, ExtentKind, ExtentList, FlushNumber, Layer, View};
use replication::message::UNPROVEN;
use replication::region::{RegionIndex, Row};

use crate::random::Random;
use crate::sectors::Sectors;
use crate::world::SECTOR_BYTES;

/// The contents of a sector. Each write of a guest has its own value, and so has each zeroing, although its sectors read as
/// zeros. So the simulator can tell from a value which write it comes from.
pub type Value = u64;

/// The value of a zeroing with this number.
pub fn zeros(number: u64) -> Value {
    number | ZEROS
}

/// The number of the write or the zeroing that a value comes from.
pub fn number_of(value: Value) -> u64 {
    value & !ZEROS
}

pub fn is_zeros(value: Value) -> bool {
    value == 0 || value & ZEROS != 0
}

const ZEROS: u64 = 1 << 63;

/// A value that a disk makes up when a sector decays.
pub fn rot(number: u64) -> Value {
    number | ROT
}

pub fn is_rot(value: Value) -> bool {
    value & ROT != 0
}

const ROT: u64 = 1 << 62;

/// What a copy stores in place of a sector that no copy in sync could read.
pub const LOST: Value = ROT | 1 << 59;

/// What the origin of a clone has in a sector.
pub fn original(sector: usize) -> Value {
    sector as u64 | 1 << 61
}

/// What a clone reads in a sector that only its origin has.
pub const LACKING: Value = 1 << 60;

/// Whether a value is neither the origin's nor stands for it.
pub fn is_of_guest(value: Value) -> bool {
    value & (original(0) | LACKING) == 0
}

/// The digest of sectors. It tells zeroings apart, as the checks of the copies do.
pub fn digest(values: &[Value]) -> [u8; 32] {
    let mut words = [1u64, 2, 3, 4];
    for &value in values {
        for word in &mut words {
            // As in SplitMix64.
            let mixed = (*word ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            *word = (mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        }
    }
    let mut digest = [0; 32];
    for (bytes, word) in digest.chunks_mut(8).zip(words) {
        bytes.copy_from_slice(&word.to_le_bytes());
    }
    digest
}

#[derive(Clone, Debug)]
pub struct Disk {
    pub layers: BTreeMap<Layer, Sectors>,
    sectors: usize,
    pub rows: Vec<Row>,
    pub accepted: Option<View>,
    pub checkpoint: Checkpoint,
    pub last_flush: FlushNumber,
    /// The note of the last flush that would survive a power loss.
    pub durable_last_flush: FlushNumber,
    /// Writes under way, to find any that overlap.
    writing: BTreeMap<u64, (Layer, usize, usize)>,
    next_write: u64,
    pub slow_until: u64,
    pub fail_flush: bool,
    /// A flush has failed since the copy was opened.
    pub doomed: bool,
    pub fail_write: bool,
    pub fault: Option<DriveFault>,
    /// Until then all layers together hold at most `capacity` sectors.
    pub full_until: u64,
    pub capacity: usize,
}

/// A lasting fault of a whole disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriveFault {
    Dead,
    Hanging,
    Unreadable,
}

/// The values that a flush makes durable which has begun now.
pub struct Unflushed(Vec<Vec<u64>>);

impl Disk {
    pub fn new(sectors: usize, regions: usize) -> Self {
        Self {
            layers: BTreeMap::from([(Layer::LOWEST, Sectors::new(sectors))]),
            sectors,
            rows: vec![Row::default(); regions],
            accepted: None,
            checkpoint: Checkpoint::default(),
            last_flush: FlushNumber::default(),
            durable_last_flush: FlushNumber::default(),
            writing: BTreeMap::new(),
            next_write: 0,
            slow_until: 0,
            fail_flush: false,
            doomed: false,
            fail_write: false,
            fault: None,
            full_until: 0,
            capacity: 0,
        }
    }

    /// The disk after a backup of this state was restored.
    pub fn restored(&self, random: &mut Random) -> Disk {
        let mut disk = Disk { writing: BTreeMap::new(), doomed: false, ..self.clone() };
        disk.lose_cache(random);
        (disk.slow_until, disk.full_until, disk.fail_flush, disk.fail_write) = (0, 0, false, false);
        disk
    }

    pub fn top(&self) -> Layer {
        *self.layers.keys().next_back().expect("a disk has a layer")
    }

    pub fn layer_mut(&mut self, layer: Layer) -> &mut Sectors {
        self.layers.get_mut(&layer).expect("a request names a layer that the copy has")
    }

    /// The values of one layer, or those that the guest sees. `None` if one of them cannot be read.
    pub fn read(&self, layer: Option<Layer>, start: usize, count: usize) -> Option<Vec<Value>> {
        match layer {
            Some(layer) => {
                self.layers[&layer].is_readable(start, count).then(|| self.layers[&layer].read(start, count))
            }
            None => {
                let is_readable = |sector| self.path(sector).all(|layer| layer.is_readable(sector, 1));
                let values = (start..start + count).map(|sector| self.shown(Layer(u64::MAX), sector));
                (start..start + count).all(is_readable).then(|| values.collect())
            }
        }
    }

    /// Where any layer stores something. A zeroing counts as data, because the checks tell one zeroing from another.
    pub fn extents(&self, start: usize, count: usize) -> ExtentList {
        let offset = |sector: usize| sector as u64 * SECTOR_BYTES;
        let origin = self.accepted.as_ref().and_then(|view| view.origin.as_ref());
        let keeps_dropped_origin = origin.is_some_and(|origin| origin.is_dropped);
        let mut list = ExtentList { end: offset(start + count), extents: Vec::new() };
        for sector in start..start + count {
            if keeps_dropped_origin
                || self.layers.values().any(|layer| layer.value(sector) != 0 || !layer.is_readable(sector, 1))
            {
                list.push(offset(sector)..offset(sector + 1), ExtentKind::Data);
            }
        }
        list
    }

    /// The error number of a read that has failed.
    pub fn error_of(&self, layer: Option<Layer>, start: usize, count: usize) -> i32 {
        let is_damaged = match layer {
            Some(layer) => self.layers[&layer].is_damaged(start, count),
            None => (start..start + count).any(|sector| self.path(sector).any(|layer| layer.is_damaged(sector, 1))),
        };
        if is_damaged { 5 } else { UNPROVEN }
    }

    /// The value of a sector in these layers together, even if it cannot be read.
    pub fn value(&self, layers: impl RangeBounds<Layer>, sector: usize) -> Value {
        let mut values = self.layers.range(layers).rev().map(|(_, layer)| layer.value(sector));
        values.find(|&value| value != 0).unwrap_or(0)
    }

    /// The value of a sector for a guest that sees the layers below this one.
    pub fn shown(&self, below: Layer, sector: usize) -> Value {
        let origin = self.accepted.as_ref().and_then(|view| view.origin.as_ref()).filter(|origin| !origin.is_dropped);
        if origin.is_some_and(|origin| origin.unfilled().contains(&(sector as u64 * SECTOR_BYTES))) {
            Some(self.value(Layer::ABOVE_ORIGIN..below, sector)).filter(|&value| value != 0).unwrap_or(LACKING)
        } else {
            self.value(..below, sector)
        }
    }

    /// Whether a reader of the layers below this one may be refused a sector, because it is unproven.
    pub fn is_unproven(&self, below: Layer, sector: usize) -> bool {
        self.layers.range(..below).any(|(_, layer)| layer.is_unproven(sector))
    }

    /// The layers that the guest's read of a sector goes through, from the top down.
    fn path(&self, sector: usize) -> impl Iterator<Item = &Sectors> {
        let holes = self.layers.values().rev().take_while(|layer| layer.value(sector) == 0).count();
        self.layers.values().rev().take(holes + 1)
    }

    /// Whether these sectors have been readable in all layers since before `began`.
    pub fn was_readable(&self, start: usize, count: usize, began: u64) -> bool {
        self.fault.is_none() && self.layers.values().all(|layer| layer.was_readable(start, count, began))
    }

    pub fn contents(&self) -> Vec<(Layer, Vec<Value>)> {
        self.layers.iter().map(|(&layer, sectors)| (layer, sectors.read(0, self.sectors))).collect()
    }

    /// Whether these sectors would survive a power loss as they are, in all layers.
    pub fn is_durable(&self, start: usize, count: usize) -> bool {
        self.layers.values().all(|layer| layer.is_durable(start, count))
    }

    /// Begins a write, which must not overlap another.
    pub fn begin_write(&mut self, layer: Option<Layer>, start: usize, count: usize) -> u64 {
        let overlaps = self.writing.values().any(|&(_, other, length)| other < start + count && start < other + length);
        assert!(!overlaps, "two writes of the same sectors are in flight on one copy");
        self.next_write += 1;
        self.writing.insert(self.next_write, (layer.unwrap_or(self.top()), start, count));
        self.next_write
    }

    pub fn end_write(&mut self, write: u64, values: &[Value]) {
        let Some((layer, start, _)) = self.writing.remove(&write) else { return };
        for (at, value) in values.iter().enumerate() {
            self.layer_mut(layer).write(start + at, *value);
        }
    }

    /// Ends a write after some of its sectors.
    pub fn tear_write(&mut self, write: u64, values: &[Value], random: &mut Random) {
        let Some((layer, start, _)) = self.writing.remove(&write) else { return };
        for (at, value) in values.iter().enumerate() {
            if random.chance(50) {
                self.layer_mut(layer).write(start + at, *value);
            }
        }
    }

    pub fn unflushed(&self) -> Unflushed {
        Unflushed(self.layers.values().map(Sectors::written).collect())
    }

    pub fn flushed(&mut self, unflushed: &Unflushed) {
        self.layers.values_mut().zip(&unflushed.0).for_each(|(layer, written)| layer.flushed(written));
    }

    /// A flush has failed. Reads find the values in the cache until that is lost.
    pub fn doom(&mut self) {
        self.doomed = true;
        self.layers.values_mut().for_each(Sectors::doom);
    }

    pub fn lose_cache(&mut self, random: &mut Random) {
        self.layers.values_mut().for_each(|layer| layer.lose_cache(random));
    }

    pub fn persist(&mut self, rows: &[(RegionIndex, Row)], checkpoint: Option<Checkpoint>, view: Option<&View>) {
        self.checkpoint = checkpoint.unwrap_or(self.checkpoint);
        for &(region, row) in rows {
            self.rows[region.0 as usize] = row;
        }
        if let Some(view) = view {
            let old = self.accepted.as_ref().map_or(0, |accepted| accepted.number.0);
            assert!(view.number.0 >= old, "the accepted view went down");
            self.accepted = Some(view.clone());
            self.follow(view);
        }
    }

    /// Merges the layers of snapshots that are gone, and begins those of new ones.
    fn follow(&mut self, view: &View) {
        let wanted: Vec<Layer> = view.layers().collect();
        assert!(self.writing.is_empty() || self.layers.keys().eq(&wanted), "the layers change during a write");
        for (layer, sectors) in std::mem::take(&mut self.layers) {
            if wanted.contains(&layer) {
                self.layers.insert(layer, sectors);
            } else {
                self.layer_mut(self.top()).merge(&sectors);
            }
        }
        for layer in wanted {
            if !self.layers.contains_key(&layer) {
                assert!(layer > self.top(), "a new layer is not the top one");
                self.layers.insert(layer, Sectors::new(self.sectors));
            }
        }
    }
}
