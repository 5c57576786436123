//! The damage that a holder has found.
//!
//! After a power cut, a block that does not match its checksum is merely unproven. So the table has slots for the blocks that
//! were damaged before. A slot counts only for a block that does not match, so a damaged slot harms no good block.
//!
//! Invariant: a write to such a block ends only after its slot is durably empty.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::sum::Sum;
use super::table::{DAMAGE_SLOTS, Damage, ZoneTable};
use process::locks::lock;

/// The damaged blocks of a file, as its table has them.
#[derive(Default)]
pub(super) struct KnownDamage {
    slots: Mutex<Slots>,
    /// False while `slots` is empty, so that requests need no lock.
    has_any: AtomicBool,
}

#[derive(Default)]
struct Slots {
    by_block: BTreeMap<u64, Slot>,
    /// Where the search for a free slot begins.
    next: usize,
}

#[derive(Clone, Copy)]
struct Slot {
    index: usize,
    damage: Damage,
}

impl KnownDamage {
    pub(super) fn load(table: &ZoneTable) -> io::Result<KnownDamage> {
        let slots = table.damage()?.into_iter().enumerate();
        let by_block: BTreeMap<u64, Slot> =
            slots.filter_map(|(index, damage)| damage.map(|damage| (damage.block, Slot { index, damage }))).collect();
        let has_any = AtomicBool::new(!by_block.is_empty());
        Ok(KnownDamage { slots: Mutex::new(Slots { by_block, next: 0 }), has_any })
    }

    /// The checksum that a block should have, if the block is known to be damaged. Its content has the checksum `found`,
    /// and the map has another one, `stored`.
    pub(super) fn right_sum(&self, block: u64, found: Sum, stored: Sum) -> Option<Sum> {
        if !self.has_any.load(Ordering::Acquire) {
            return None;
        }
        let damage = lock(&self.slots).by_block.get(&block)?.damage;
        let has_kept_its_sum = damage.right == stored && stored != Sum::HOLE;
        (damage.found == found || has_kept_its_sum).then_some(damage.right)
    }

    /// Durably records damage of blocks that the caller holds, as far as there are slots.
    pub(super) fn add(&self, table: &ZoneTable, found: &[Damage]) {
        let mut slots = lock(&self.slots);
        let mut has_changed = false;
        for &damage in found {
            let index = match slots.by_block.get(&damage.block) {
                Some(slot) if slot.damage == damage => continue,
                Some(slot) => slot.index,
                None if slots.by_block.len() >= DAMAGE_SLOTS => continue,
                None => slots.take_free(),
            };
            slots.by_block.insert(damage.block, Slot { index, damage });
            self.has_any.store(true, Ordering::Release);
            // After a failure the checksums still show the damage, until a power cut.
            has_changed |= table.write_damage(index, Some(damage)).is_ok();
        }
        drop(slots);
        if has_changed {
            let _ = table.sync();
        }
    }

    /// Forgets the damage of those held blocks that were written.
    pub(super) fn remove(
        &self,
        table: &ZoneTable,
        blocks: Range<u64>,
        is_written: impl Fn(u64) -> bool,
    ) -> io::Result<()> {
        if !self.has_any.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut slots = lock(&self.slots);
        let held = slots.by_block.range(blocks).map(|(_, slot)| *slot);
        let written: Vec<Slot> = held.filter(|slot| is_written(slot.damage.block)).collect();
        for slot in &written {
            slots.by_block.remove(&slot.damage.block);
            table.write_damage(slot.index, None)?;
        }
        self.has_any.store(!slots.by_block.is_empty(), Ordering::Release);
        drop(slots);
        if written.is_empty() { Ok(()) } else { table.sync() }
    }
}

impl Slots {
    /// The index of a free slot. There has to be one.
    fn take_free(&mut self) -> usize {
        while self.by_block.values().any(|slot| slot.index == self.next) {
            self.next = (self.next + 1) % DAMAGE_SLOTS;
        }
        self.next
    }
}
