//! What the holder knows about each zone, and which blocks are held.
//!
//! A write **holds** its blocks from before it computes their checksums until it has stored them. Holds are granted in the
//! order of their requests, and each lies within one zone.

use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard};

use rustc_hash::FxHashMap;

use super::ZONE_BLOCKS;
use super::doubt::{BlockSet, Cause, Doubt};
use super::flight::{SLOTS, Slot};
use super::table::Record;
use process::locks::{lock, unpoisoned};

/// The zones of a file, spread over stripes to keep contention low.
#[derive(Default)]
pub(super) struct Zones([Stripe; STRIPES]);

#[derive(Default)]
struct Stripe {
    state: Mutex<StripeState>,
    released: Condvar,
}

/// The zones whose numbers have the same remainder modulo [`STRIPES`].
#[derive(Default)]
pub(super) struct StripeState {
    /// A zone without an entry is closed and empty.
    zones: FxHashMap<u64, Zone>,
    /// For each zone in doubt, the blocks whose checksums are certain again.
    pub(super) certain: FxHashMap<u64, BlockSet>,
    /// The holds and the requests for one, oldest first.
    holds: Vec<Hold>,
    next_ticket: u64,
    waiters: usize,
    /// The slots of the flight log that were used, and are free again.
    free_slots: Vec<Slot>,
    /// How many of the stripe's slots were ever used.
    used_slots: usize,
    /// For each wrong block of which parts were written anew, a bit for each of those sectors.
    pub(super) rewritten: FxHashMap<u64, u8>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Zone {
    pub(super) state: State,
    /// The total that the checksums of the zone should have. A zone in doubt has none until it is open.
    pub(super) total: u64,
    pub(super) doubt: Option<Doubt>,
    /// True if this holder has written the zone.
    pub(super) was_written: bool,
    /// Counts the writes that have ended, and the changes of the state.
    pub(super) changes: u64,
    /// How many blocks were written since the keeper last looked for quiet zones.
    pub(super) written_blocks: u64,
    /// How many looks of the keeper have found no new write.
    pub(super) quiet_looks: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// The drive may have a summary.
    #[default]
    Closed,
    /// The summary is erased, but nothing was written, and the checksums were not added up yet.
    Erased,
    Open,
    /// The summary is erased, and the drive has no room for checksums. Writes store none, and reads are not checked.
    Unsummed,
}

/// A hold on blocks, which has to be [released](Zones::release).
#[derive(Clone, Debug)]
pub(super) struct Hold {
    ticket: u64,
    pub(super) blocks: Range<u64>,
    /// The place in the flight log, if the hold is for a write.
    pub(super) slot: Option<Slot>,
}

impl Zone {
    pub(super) fn enter(&mut self, state: State) {
        self.state = state;
        self.changes += 1;
        self.quiet_looks = 0;
    }

    /// Whether the zone certainly has nothing but holes.
    pub(super) fn is_empty(&self) -> bool {
        self.total == 0 && self.doubt.is_none()
    }

    /// What the table should say.
    pub(super) fn record(&self) -> Record {
        match self.doubt {
            Some(Doubt { cause: Cause::NoSums, .. }) => Record::Blank,
            Some(_) => Record::Doubted,
            None if self.state == State::Closed => Record::closed(self.total),
            None => Record::Open { total: Some(self.total) },
        }
    }
}

impl Hold {
    pub(super) fn zone(&self) -> u64 {
        self.blocks.start / ZONE_BLOCKS
    }

    fn overlaps(&self, blocks: &Range<u64>) -> bool {
        self.blocks.start < blocks.end && blocks.start < self.blocks.end
    }
}

impl Zones {
    /// Locks the stripe of a zone.
    pub(super) fn lock(&self, zone: u64) -> MutexGuard<'_, StripeState> {
        lock(&self.stripe(zone).state)
    }

    pub(super) fn get(&self, zone: u64) -> Zone {
        self.lock(zone).get(zone)
    }

    /// The zones for which `is_meant` returns true, in ascending order. Closed and empty zones are left out.
    pub(super) fn find(&self, mut is_meant: impl FnMut(&mut Zone) -> bool) -> Vec<(u64, Zone)> {
        let mut found = Vec::new();
        for stripe in &self.0 {
            for (&number, zone) in &mut lock(&stripe.state).zones {
                if is_meant(zone) {
                    found.push((number, *zone));
                }
            }
        }
        found.sort_unstable_by_key(|(number, _)| *number);
        found
    }

    /// Holds blocks of an open zone for a write, if that needs no waiting.
    pub(super) fn try_hold_for_write(&self, blocks: Range<u64>) -> Option<Hold> {
        let zone = blocks.start / ZONE_BLOCKS;
        let mut stripe = self.lock(zone);
        if stripe.get(zone).state != State::Open || stripe.holds.iter().any(|hold| hold.overlaps(&blocks)) {
            return None;
        }
        let slot = stripe.take_slot(zone)?;
        Some(Hold { slot: Some(slot), ..stripe.request(blocks) })
    }

    /// Holds blocks, waiting for the earlier holds on them.
    pub(super) fn hold(&self, blocks: Range<u64>) -> Hold {
        let stripe = self.stripe(blocks.start / ZONE_BLOCKS);
        let mut state = lock(&stripe.state);
        let hold = state.request(blocks);
        while state.holds.iter().any(|other| other.ticket < hold.ticket && other.overlaps(&hold.blocks)) {
            state = stripe.await_release(state);
        }
        hold
    }

    /// Gives a hold a slot in the flight log, waiting for the end of another write if all are taken.
    pub(super) fn give_slot(&self, hold: &mut Hold) {
        let stripe = self.stripe(hold.zone());
        let mut state = lock(&stripe.state);
        loop {
            hold.slot = state.take_slot(hold.zone());
            if hold.slot.is_some() {
                return;
            }
            state = stripe.await_release(state);
        }
    }

    /// Ends a hold, after `last` has used the locked stripe.
    pub(super) fn release<T>(&self, hold: Hold, last: impl FnOnce(&mut StripeState) -> T) -> T {
        let stripe = self.stripe(hold.zone());
        let mut state = lock(&stripe.state);
        let result = last(&mut state);
        state.holds.retain(|other| other.ticket != hold.ticket);
        state.free_slots.extend(hold.slot);
        if state.waiters > 0 {
            stripe.released.notify_all();
        }
        result
    }

    fn stripe(&self, zone: u64) -> &Stripe {
        &self.0[zone as usize % STRIPES]
    }
}

impl Stripe {
    fn await_release<'a>(&self, mut state: MutexGuard<'a, StripeState>) -> MutexGuard<'a, StripeState> {
        state.waiters += 1;
        let mut state = unpoisoned(self.released.wait(state));
        state.waiters -= 1;
        state
    }
}

impl StripeState {
    pub(super) fn get(&self, zone: u64) -> Zone {
        self.zones.get(&zone).copied().unwrap_or_default()
    }

    pub(super) fn get_mut(&mut self, zone: u64) -> &mut Zone {
        self.zones.entry(zone).or_default()
    }

    pub(super) fn has_holds(&self, zone: u64) -> bool {
        self.holds.iter().any(|hold| hold.zone() == zone)
    }

    fn request(&mut self, blocks: Range<u64>) -> Hold {
        let hold = Hold { ticket: self.next_ticket, blocks, slot: None };
        self.next_ticket += 1;
        self.holds.push(hold.clone());
        hold
    }

    /// Takes one of the slots that belong to the stripe of `zone`.
    fn take_slot(&mut self, zone: u64) -> Option<Slot> {
        if self.free_slots.is_empty() && self.used_slots < STRIPE_SLOTS {
            self.used_slots += 1;
            return Some(Slot(zone as usize % STRIPES * STRIPE_SLOTS + self.used_slots - 1));
        }
        self.free_slots.pop()
    }
}

const STRIPES: usize = 16;
const STRIPE_SLOTS: usize = SLOTS / STRIPES;
