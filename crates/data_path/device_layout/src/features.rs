//! Feature bits (virtio 1.2 §5.2.3 and §6).

use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_CONFIG_WCE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ,
    VIRTIO_BLK_F_RO, VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_SIZE_MAX, VIRTIO_BLK_F_TOPOLOGY, VIRTIO_BLK_F_WRITE_ZEROES,
};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};

use crate::config::SECTOR_BYTES;

/// The driver can flush; without it every write must be stable when it completes.
pub const FLUSH: u32 = VIRTIO_BLK_F_FLUSH;
/// The driver can read and set the cache mode.
pub const CONFIG_WCE: u32 = VIRTIO_BLK_F_CONFIG_WCE;
/// Notifications are suppressed by index rather than by flag (§2.7.10).
pub const EVENT_IDX: u32 = VIRTIO_RING_F_EVENT_IDX;

/// The bits that a device offers. A read-only device offers no discard and no write-zeroes.
pub fn offered(read_only: bool) -> u64 {
    let writable = if read_only { &[VIRTIO_BLK_F_RO][..] } else { WRITABLE };
    ALWAYS.iter().chain(writable).fold(0, |bits, bit| bits | 1 << bit)
}

/// Whether `bits` has the bit with this number.
pub fn has(bits: u64, number: u32) -> bool {
    bits & (1 << number) != 0
}

/// A feature that the guest lacks, although its volume needs the feature or would gain from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingFeature {
    /// The guest assumes sectors of 512 bytes, and the volume has larger ones.
    BlockSize,
    Discard,
}

/// The features that a driver has not `accepted` and whose absence an operator should know of. A front end offers its
/// guest only features that the front end knows: Firecracker passes on neither block size nor discard.
pub fn missing(accepted: u64, offered: u64, sector_size_bytes: u32) -> Vec<MissingFeature> {
    let mut missing = Vec::new();
    // No driver has started yet, or a hand-over is about to send the cache mode.
    if accepted & offered & !(1 << CONFIG_WCE) == 0 {
        return missing;
    }
    let has_block_size = has(accepted, VIRTIO_BLK_F_BLK_SIZE);
    if !has_block_size && u64::from(sector_size_bytes) > SECTOR_BYTES {
        missing.push(MissingFeature::BlockSize);
    }
    // Do not report firmware: SeaBIOS and OVMF never discard, and the operating system's driver follows them.
    let is_firmware = has_block_size && !has(accepted, EVENT_IDX) && !has(accepted, VIRTIO_RING_F_INDIRECT_DESC);
    if has(offered & !accepted, VIRTIO_BLK_F_DISCARD) && !is_firmware {
        missing.push(MissingFeature::Discard);
    }
    missing
}

const ALWAYS: &[u32] = &[
    VIRTIO_BLK_F_SIZE_MAX,
    VIRTIO_BLK_F_SEG_MAX,
    VIRTIO_BLK_F_BLK_SIZE,
    VIRTIO_BLK_F_FLUSH,
    VIRTIO_BLK_F_TOPOLOGY,
    VIRTIO_BLK_F_CONFIG_WCE,
    VIRTIO_BLK_F_MQ,
    VIRTIO_RING_F_INDIRECT_DESC,
    VIRTIO_RING_F_EVENT_IDX,
    VIRTIO_F_VERSION_1,
];

const WRITABLE: &[u32] = &[VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_WRITE_ZEROES];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firmware_and_read_only_disks_miss_no_discard() {
        let firmware = 1 << VIRTIO_F_VERSION_1 | 1 << VIRTIO_BLK_F_BLK_SIZE | 1 << VIRTIO_BLK_F_SEG_MAX;
        assert_eq!(missing(firmware, offered(false), 4096), []);
        assert_eq!(missing(offered(true), offered(true), 4096), []);
        assert_eq!(missing(1 << CONFIG_WCE, offered(false), 4096), []);
    }

    #[test]
    fn read_only_device_offers_ro_and_neither_discard_nor_write_zeroes() {
        let (writable, read_only) = (offered(false), offered(true));
        assert!(has(read_only, VIRTIO_BLK_F_RO) && !has(writable, VIRTIO_BLK_F_RO));
        for bit in [VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_WRITE_ZEROES] {
            assert!(has(writable, bit) && !has(read_only, bit));
        }
        for bit in ALWAYS {
            assert!(has(writable, *bit) && has(read_only, *bit));
        }
    }
}
