//! The mark in a stopped ring that says which volume the guest has left, and with which content.
//!
//! A guest that is migrated or saved takes nothing along but its memory. So the mark is in the used ring: in the `len` fields
//! of the oldest elements, which the driver has consumed, and which the next completions overwrite.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use uuid::Uuid;
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};

use super::{RingError, USED_ELEMENT_BYTES, USED_RING_OFFSET, field, guest};
use crate::GuestMemory;
use ownership::contract::{ContentVersion, Departure};

/// The content of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeMark {
    pub departure: Departure,
    /// The sum of the used indices of all rings. Another sum shows that a process without marks has served the guest since.
    pub completed: u16,
    /// Stored in one more element, which release 0.9.0 does not read.
    pub has_unflushed_writes: bool,
}

/// The used ring of a queue that no worker serves.
pub struct StoppedRing<'a> {
    pub queue: Queue,
    pub memory: &'a GuestMemory,
}

impl StoppedRing<'_> {
    /// Stores a mark. Does nothing unless the driver has certainly consumed the elements that the mark takes.
    pub fn write_mark(&self, mark: VolumeMark) -> Result<(), RingError> {
        let consumed = self.consumed()?;
        if consumed < WORDS {
            return Ok(());
        }
        for (age, word) in (0..).zip(mark.encode()) {
            self.store_len(age, word)?;
        }
        if consumed > WORDS {
            self.store_len(FLAG_AGE, if mark.has_unflushed_writes { UNFLUSHED } else { 0 })?;
        }
        Ok(())
    }

    pub fn read_mark(&self) -> Result<Option<VolumeMark>, RingError> {
        if usize::from(self.queue.size()) < WORDS {
            return Ok(None);
        }
        let mut words = [0; WORDS];
        for (age, word) in (0..).zip(&mut words) {
            *word = self.load(age, LEN_OFFSET)?;
        }
        let has_unflushed_writes = self.load(FLAG_AGE, LEN_OFFSET)? == UNFLUSHED;
        Ok(VolumeMark::decode(words).map(|mark| VolumeMark { has_unflushed_writes, ..mark }))
    }

    pub fn erase_mark(&self) -> Result<(), RingError> {
        let Some(mark) = self.read_mark()? else { return Ok(()) };
        let words = WORDS as u16 + u16::from(mark.has_unflushed_writes);
        (0..words).try_for_each(|age| self.store_len(age, 0))
    }

    /// How many of the oldest elements the driver has certainly consumed. It consumes them in order, and uses the head
    /// of a chain again only after it has consumed that chain's element.
    fn consumed(&self) -> Result<usize, RingError> {
        let mut later_heads = HashSet::new();
        for age in (0..self.queue.size()).rev() {
            if !later_heads.insert(self.load(age, 0)?) {
                return Ok(usize::from(age) + 1);
            }
        }
        Ok(0)
    }

    fn load(&self, age: u16, offset: u64) -> Result<u32, RingError> {
        let value = self.memory.load(self.address(age, offset)?, Ordering::Relaxed).map_err(guest)?;
        Ok(u32::from_le(value))
    }

    fn store_len(&self, age: u16, value: u32) -> Result<(), RingError> {
        self.memory.store(value.to_le(), self.address(age, LEN_OFFSET)?, Ordering::Relaxed).map_err(guest)
    }

    /// The address of a field of an element. The oldest element has the age 0.
    fn address(&self, age: u16, offset: u64) -> Result<GuestAddress, RingError> {
        let slot = u64::from(self.queue.next_used().wrapping_add(age) % self.queue.size());
        field(self.queue.used_ring(), USED_RING_OFFSET + slot * USED_ELEMENT_BYTES + offset)
    }
}

impl VolumeMark {
    fn encode(self) -> [u32; WORDS] {
        let (kind, version) = match self.departure.version {
            None => (NO_VERSION, 0),
            Some(ContentVersion::Claim(claim)) => (CLAIM, claim.as_u128()),
            Some(ContentVersion::NotedClaim(claim)) => (NOTED_CLAIM, claim.as_u128()),
            Some(ContentVersion::LastWrite(stamp)) => (LAST_WRITE, stamp.into()),
        };
        let mut words = [0; WORDS];
        words[0] = MAGIC;
        words[1] = kind << 16 | u32::from(self.completed);
        for index in 0..4 {
            words[2 + index] = (self.departure.volume.as_u128() >> (32 * index)) as u32;
            words[6 + index] = (version >> (32 * index)) as u32;
        }
        words
    }

    fn decode(words: [u32; WORDS]) -> Option<VolumeMark> {
        if words[0] != MAGIC {
            return None;
        }
        let join = |words: &[u32]| words.iter().rev().fold(0, |value, &word| value << 32 | u128::from(word));
        let version = match words[1] >> 16 {
            CLAIM => Some(ContentVersion::Claim(Uuid::from_u128(join(&words[6..])))),
            NOTED_CLAIM => Some(ContentVersion::NotedClaim(Uuid::from_u128(join(&words[6..])))),
            LAST_WRITE => Some(ContentVersion::LastWrite(join(&words[6..]) as u64)),
            _ => None,
        };
        let volume = Uuid::from_u128(join(&words[2..6]));
        Some(VolumeMark {
            departure: Departure { volume, version },
            completed: words[1] as u16,
            has_unflushed_writes: false,
        })
    }
}

const WORDS: usize = 10;
const LEN_OFFSET: u64 = 4;
/// No request is that long.
const MAGIC: u32 = 0xf5ea_1b1c;
/// The element after the mark, and its value for a guest with unflushed writes.
const FLAG_AGE: u16 = WORDS as u16;
const UNFLUSHED: u32 = MAGIC + 1;
// The kinds of versions.
const NO_VERSION: u32 = 0;
const CLAIM: u32 = 1;
const LAST_WRITE: u32 = 2;
const NOTED_CLAIM: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    /// Guest memory with a used ring of 16 elements at address 0, which has completed these heads.
    fn ring<'a>(memory: &'a GuestMemory, heads: &[u32]) -> StoppedRing<'a> {
        let mut queue = Queue::new(16).unwrap();
        queue.set_next_used(heads.len() as u16);
        for (index, head) in (0u64..).zip(heads) {
            memory.write_obj([*head, 1], GuestAddress(USED_RING_OFFSET + index % 16 * USED_ELEMENT_BYTES)).unwrap();
        }
        StoppedRing { queue, memory }
    }

    fn memory() -> GuestMemory {
        GuestMemory::from_ranges(&[(GuestAddress(0), 4096)]).unwrap()
    }

    const MARK: VolumeMark = VolumeMark {
        departure: Departure { volume: Uuid::from_u128(1 << 96 | 2), version: Some(ContentVersion::LastWrite(3)) },
        completed: 4,
        has_unflushed_writes: false,
    };

    /// Guests that were saved with a mark are restored by later releases.
    #[test]
    fn mark_has_a_stable_form() {
        let words = [0xf5ea_1b1c, 0x2_0004, 2, 0, 0, 1, 3, 0, 0, 0];
        assert_eq!(MARK.encode(), words);
        assert_eq!(VolumeMark::decode(words), Some(MARK));
    }

    #[test]
    fn unflushed_writes_leave_the_form_of_the_mark_as_it_is() {
        let memory = memory();
        let ring = ring(&memory, &[5]);
        let unflushed = VolumeMark { has_unflushed_writes: true, ..MARK };
        assert_eq!(unflushed.encode(), MARK.encode());
        ring.write_mark(unflushed).unwrap();
        assert_eq!(ring.load(10, LEN_OFFSET).unwrap(), 0xf5ea_1b1d);
        assert_eq!(ring.read_mark().unwrap(), Some(unflushed));
        ring.write_mark(MARK).unwrap();
        assert_eq!(ring.read_mark().unwrap(), Some(MARK));
    }

    #[test]
    fn mark_takes_only_elements_that_the_driver_has_consumed() {
        let all_in_flight: Vec<u32> = (0..40).map(|index| index % 16).collect();
        let seven_in_flight: Vec<u32> = (0..40).map(|index| index % 7).collect();
        let six_in_flight: Vec<u32> = (0..40).map(|index| index % 6).collect();
        for (heads, has_room) in
            [(all_in_flight, false), (seven_in_flight, false), (six_in_flight, true), (vec![5], true)]
        {
            let memory = memory();
            let ring = ring(&memory, &heads);
            ring.write_mark(MARK).unwrap();
            assert_eq!(ring.read_mark().unwrap(), has_room.then_some(MARK), "{heads:?}");
            assert_eq!(ring.load(15, LEN_OFFSET).unwrap(), 1);
            ring.erase_mark().unwrap();
            assert_eq!(ring.read_mark().unwrap(), None);
        }
    }
}
