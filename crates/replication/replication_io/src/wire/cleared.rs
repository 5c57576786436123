//! A compact encoding for ranges of a layer that contain no data.
//!
//! A layer reads as a pattern in each sector that the guest has discarded. After `fstrim` that is all free space of a
//! disk, which a resync would otherwise send like data.

use super::WireError;
use super::body::Body;
use super::header::FrameKind;
use block_io::holes::is_zero;
use disk_format::layers::CLEARED;
use replication::message::PAYLOAD_BYTES_MAX;

/// A range of a layer that contains only zeros and the [`CLEARED`] pattern, as one bit for each unit of 512 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClearedMap {
    /// The length of the range in bytes, a multiple of the unit.
    len: u32,
    /// The units with the pattern. The first unit is the lowest bit of the first byte.
    bits: [u8; BITS_BYTES],
}

impl ClearedMap {
    /// Encodes `bytes` as a map. Returns `None` if they contain data, or if their length is not that of a payload of
    /// whole units.
    pub fn of(bytes: &[u8]) -> Option<ClearedMap> {
        let len = u32::try_from(bytes.len()).ok()?;
        if !is_payload_len(len) {
            return None;
        }
        let mut bits = [0; BITS_BYTES];
        for (index, unit) in bytes.chunks(UNIT_BYTES).enumerate() {
            if unit == CLEARED_UNIT {
                bits[index / 8] |= 1 << (index % 8);
            } else if !is_zero(unit) {
                return None;
            }
        }
        Some(ClearedMap { len, bits })
    }

    /// How many bytes the map stands for.
    pub fn bytes(&self) -> u32 {
        self.len
    }

    /// Writes the bytes that the map stands for into `target`, which must have their length.
    pub fn expand(&self, target: &mut [u8]) {
        for (index, unit) in target.as_chunks_mut::<UNIT_BYTES>().0.iter_mut().enumerate() {
            if self.is_cleared(index) {
                unit.copy_from_slice(&CLEARED_UNIT);
            } else {
                unit.fill(0);
            }
        }
    }

    /// Reads the body of a frame of this kind.
    pub(super) fn decode(kind: FrameKind, body: &mut Body<'_>) -> Result<ClearedMap, WireError> {
        let len = body.u32()?;
        if !is_payload_len(len) {
            return Err(WireError::Field { kind, field: "length" });
        }
        let map = ClearedMap { len, bits: body.array()? };
        let mut unused = len as usize / UNIT_BYTES..BITS_BYTES * 8;
        if unused.any(|index| map.is_cleared(index)) {
            return Err(WireError::NotZero { kind, field: "bits" });
        }
        Ok(map)
    }

    /// Encodes the map as the body of a frame.
    pub(super) fn encode(&self) -> Vec<u8> {
        [&self.len.to_le_bytes()[..], &self.bits].concat()
    }

    fn is_cleared(&self, unit: usize) -> bool {
        self.bits[unit / 8] & 1 << (unit % 8) != 0
    }
}

fn is_payload_len(len: u32) -> bool {
    (1..=PAYLOAD_BYTES_MAX).contains(&len) && (len as usize).is_multiple_of(UNIT_BYTES)
}

/// The length of a body with a map.
pub(super) const CLEARED_BODY_BYTES: u32 = 4 + BITS_BYTES as u32;

/// The smallest size of a sector.
const UNIT_BYTES: usize = 512;
const BITS_BYTES: usize = PAYLOAD_BYTES_MAX as usize / UNIT_BYTES / 8;
const CLEARED_UNIT: [u8; UNIT_BYTES] = {
    let mut unit = [0; UNIT_BYTES];
    let mut at = 0;
    while at < UNIT_BYTES {
        unit[at] = CLEARED[at % CLEARED.len()];
        at += 1;
    }
    unit
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_expands_to_the_bytes_that_it_was_made_of() {
        let mut bytes = vec![0; PAYLOAD_BYTES_MAX as usize];
        for unit in [0, 7, 8, 300, 511] {
            bytes[unit * UNIT_BYTES..][..UNIT_BYTES].copy_from_slice(&CLEARED_UNIT);
        }
        let mut expanded = vec![0xff; bytes.len()];
        ClearedMap::of(&bytes).unwrap().expand(&mut expanded);
        assert!(expanded == bytes);
    }

    #[test]
    fn bytes_with_data_have_no_map() {
        for at in [0, 511, 512, 1023] {
            let mut bytes = [CLEARED_UNIT, [0; UNIT_BYTES]].concat();
            bytes[at] ^= 1;
            assert_eq!(ClearedMap::of(&bytes), None, "byte {at} would be lost");
        }
        assert_eq!(ClearedMap::of(&[0; 100]), None);
    }
}
