//! What a new holder makes of the zones that its predecessor has left open.
//!
//! After a kill, the flight log names the only blocks whose checksums may be outdated. Without the log, as after a power
//! cut, each open zone is in doubt as a whole.

use super::doubt::{Cause, Doubt};
use super::flight::{FlyingWrite, LastFlights};
use super::holder::Holder;
use super::sum::Sum;
use super::table::Record;
use super::zones::{State, Zone};
use super::{BLOCK_BYTES, PIECE_BYTES, bytes_of, read_again, read_raw, split};
use crate::Errno;
use crate::buffer::Scratch;

impl Holder {
    /// Gives the zones their states. No request may be under way.
    pub(super) fn recover(&self, records: &[Record], last: Option<&LastFlights>) {
        for (number, &record) in (0..).zip(records) {
            let erased = Zone { state: State::Erased, ..Zone::default() };
            let zone = match (record, last) {
                (Record::Closed { total: 0, .. }, _) => continue,
                (Record::Closed { total, .. }, _) => Zone { total, ..Zone::default() },
                (Record::Open { total: Some(total) }, Some(last)) => {
                    Zone { total: last.total(number, total), ..erased }
                }
                (Record::Open { .. } | Record::Doubted, _) => Zone { doubt: Some(Doubt::of(Cause::Crash)), ..erased },
                (Record::Blank, _) => Zone { doubt: Some(Doubt::of(Cause::NoSums)), ..erased },
            };
            *self.zones.lock(number).get_mut(number) = zone;
        }
        for write in last.iter().flat_map(|last| &last.writes) {
            // A release that keeps no log may have closed the zone since.
            if matches!(records[write.zone() as usize], Record::Open { total: Some(_) }) {
                self.recover_write(write);
            }
        }
    }

    /// Stores the checksums of a write that has reached the file whole. Otherwise its blocks that do not match are unproven.
    fn recover_write(&self, write: &FlyingWrite) {
        let number = write.zone();
        let found = self.stored_sums(write).unwrap_or_default();
        let is_whole = !found.is_empty() && write.has_planned(&found);
        if is_whole {
            self.map.store(write.blocks.start, &found);
        }
        let mut stripe = self.zones.lock(number);
        let zone = stripe.get_mut(number);
        // The kill may have come between the checksums and their total.
        zone.total = self.map.total(number);
        zone.enter(State::Open);
        for (index, block) in write.blocks.clone().enumerate() {
            if found.get(index) != Some(&self.map.sum(block)) {
                stripe.doubt_block(block, self.blocks_of_zone(number));
            }
        }
    }

    /// The checksums for what the file has in the blocks of a write.
    fn stored_sums(&self, write: &FlyingWrite) -> Result<Vec<Sum>, Errno> {
        let mut scratch = Scratch::default();
        let mut sums = Vec::new();
        for piece in split(bytes_of(&write.blocks, self.length_bytes), PIECE_BYTES, self.length_bytes) {
            let bytes = scratch.bytes((piece.end - piece.start) as usize);
            read_raw(&self.data, piece.start, bytes)?;
            read_again(&self.data, piece.start, bytes)?;
            sums.extend(bytes.chunks(BLOCK_BYTES as usize).map(|content| self.sum_to_keep(content)));
        }
        Ok(sums)
    }
}
