//! The configuration space (virtio 1.2 §5.2.4).
//!
//! Drivers calculate with these fields, some with too few bits, some to fill an array of fixed size. The limits suit
//! the drivers of Linux, Windows (viostor), FreeBSD, NetBSD, OpenBSD, U-Boot and SeaBIOS: the tests below repeat their
//! calculations.

/// Bytes of `struct virtio_blk_config` that this device has: up to `write_zeroes_may_unmap` and its padding. Front ends
/// that read more get zeros.
pub const CONFIG_BYTES: usize = 60;
/// Offset of the `writeback` byte, the only one that a driver may write.
pub const WRITEBACK_OFFSET: usize = 32;
/// The most data segments that a driver should send in a request: with header and status they fill a queue of 128.
/// The device accepts more, up to `device::request::DESCRIPTORS_MAX`.
pub const SEGMENTS_MAX: u32 = 126;
/// The largest data segment, in bytes. FreeBSD refuses a disk with less than its `kern.maxphys`; SeaBIOS hangs if it is
/// a power of two.
pub const SEGMENT_BYTES_MAX: u32 = (16 << 20) + 4096;
/// The most ranges in one DISCARD or WRITE_ZEROES: viostor has room for 16.
pub const RANGES_MAX: u32 = 16;
/// The longest range of DISCARD or WRITE_ZEROES, in 512-byte sectors: its bytes fit 31 bits, as in QEMU, and are whole
/// sectors of every volume.
pub const RANGE_SECTORS_MAX: u32 = (i32::MAX as u32 / 4096) * (4096 / SECTOR_BYTES as u32);
/// The unit of `capacity`, of request sectors and of ranges, whatever the block size (§5.2.4).
pub const SECTOR_BYTES: u64 = 512;
/// The block size in which the host allocates and frees space, whatever the volume's sector size is.
pub const HOST_BLOCK_BYTES: u32 = 4096;
/// The largest discard granularity that can be configured.
pub const DISCARD_GRANULARITY_BYTES_MAX: u32 = 16 << 20;

/// The fields of the configuration space that depend on the volume and its settings.
pub struct Config {
    pub size_bytes: u64,
    pub sector_size_bytes: u32,
    pub queues: u16,
    /// Whether writes are cached until a flush.
    pub writeback: bool,
    pub discard_granularity_bytes: u32,
}

impl Config {
    /// `struct virtio_blk_config`, all fields little-endian.
    pub fn to_bytes(&self) -> [u8; CONFIG_BYTES] {
        let mut bytes = [0; CONFIG_BYTES];
        let mut put = |offset: usize, value: &[u8]| bytes[offset..offset + value.len()].copy_from_slice(value);
        put(0, &(self.size_bytes / SECTOR_BYTES).to_le_bytes()); // capacity
        put(8, &SEGMENT_BYTES_MAX.to_le_bytes()); // size_max
        put(12, &SEGMENTS_MAX.to_le_bytes()); // seg_max
        put(20, &self.sector_size_bytes.to_le_bytes()); // blk_size
        let exponent = (HOST_BLOCK_BYTES / self.sector_size_bytes).max(1).trailing_zeros();
        put(24, &[exponent as u8]); // physical_block_exp
        put(26, &((HOST_BLOCK_BYTES / self.sector_size_bytes).max(1) as u16).to_le_bytes()); // min_io_size
        put(WRITEBACK_OFFSET, &[u8::from(self.writeback)]);
        put(34, &self.queues.to_le_bytes()); // num_queues
        put(36, &RANGE_SECTORS_MAX.to_le_bytes()); // max_discard_sectors
        put(40, &RANGES_MAX.to_le_bytes()); // max_discard_seg
        put(44, &(self.discard_granularity_bytes / SECTOR_BYTES as u32).to_le_bytes()); // discard_sector_alignment
        put(48, &RANGE_SECTORS_MAX.to_le_bytes()); // max_write_zeroes_sectors
        put(52, &RANGES_MAX.to_le_bytes()); // max_write_zeroes_seg
        put(56, &[1]); // write_zeroes_may_unmap
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: Config = Config {
        size_bytes: 1 << 30,
        sector_size_bytes: 512,
        queues: 16,
        writeback: true,
        discard_granularity_bytes: HOST_BLOCK_BYTES,
    };

    fn u32_at(config: &[u8], offset: usize) -> u32 {
        u32::from_le_bytes(config[offset..offset + 4].try_into().unwrap())
    }

    #[test]
    fn fields_stand_where_the_standard_puts_them() {
        let config = CONFIG.to_bytes();
        let u32_at = |offset| u32_at(&config, offset);
        let u16_at = |offset: usize| u16::from_le_bytes(config[offset..offset + 2].try_into().unwrap());
        assert_eq!(config[..8], (1u64 << 21).to_le_bytes());
        assert_eq!((u32_at(8), u32_at(12), u32_at(20)), (16_781_312, 126, 512));
        assert_eq!((config[24], config[25], u16_at(26), u32_at(28)), (3, 0, 8, 0));
        assert_eq!((config[32], u16_at(34)), (1, 16));
        assert_eq!((u32_at(36), u32_at(40), u32_at(44)), (4_194_296, 16, 8));
        assert_eq!((u32_at(48), u32_at(52), config[56]), (4_194_296, 16, 1));

        let coarse = Config { size_bytes: 8192, sector_size_bytes: 4096, queues: 1, writeback: false, ..CONFIG };
        let config = Config { discard_granularity_bytes: 32 << 10, ..coarse }.to_bytes();
        assert_eq!(config[..8], 16u64.to_le_bytes());
        assert_eq!((config[24], config[26], config[32], config[44]), (0, 1, 0, 64));
    }

    /// `vtblk_attach` gives up if `size_max < maxphys`, which administrators raise to a few MiB;
    /// `vtblk_alloc_disk` multiplies `max_discard_sectors` by 512 in 32 bits.
    #[test]
    fn freebsd_takes_the_disk_and_can_discard() {
        let config = CONFIG.to_bytes();
        assert!(u32_at(&config, 8) >= 16 << 20);
        assert!(u32_at(&config, 36).checked_mul(512).is_some_and(|bytes| bytes > 0));
    }

    /// viostor of 2024 and later multiplies `seg_max` by `size_max` and keeps 32 bits of it. From 2019 to January 2026
    /// it copied the ranges of an unmap into an array of 16, and let Windows send up to `max_discard_seg`.
    #[test]
    fn windows_overruns_nothing() {
        let config = CONFIG.to_bytes();
        assert!(u32_at(&config, 8).checked_mul(u32_at(&config, 12)).is_some());
        assert!((1..=16).contains(&u32_at(&config, 40)));
    }

    /// SeaBIOS truncates `size_max * seg_max` to 16 bits and reads so much at a time: 1.16.0 truncates the bytes,
    /// 1.16.1 and 1.16.2 the blocks. With a result of 0 it hangs, and no guest boots.
    #[test]
    fn seabios_boots() {
        for sector_size_bytes in [512, 4096] {
            let config = Config { sector_size_bytes, ..CONFIG }.to_bytes();
            let bytes = u32_at(&config, 8).wrapping_mul(u32_at(&config, 12));
            assert!(bytes as u16 / sector_size_bytes as u16 >= 8);
            assert!((bytes / sector_size_bytes) as u16 >= 64);
        }
    }

    /// U-Boot sends requests of `size_max / 512 * seg_max` sectors. It does so for WRITE_ZEROES too, without reading
    /// the separate limit.
    #[test]
    fn u_boot_erases_within_the_limit() {
        let config = CONFIG.to_bytes();
        assert!(u32_at(&config, 8) / 512 * u32_at(&config, 12) <= u32_at(&config, 48));
    }

    /// OpenBSD refuses a disk unless `seg_max` exceeds the pages of its largest transfer. NetBSD needs
    /// `size_max * seg_max` to hold such a transfer.
    #[test]
    fn openbsd_and_netbsd_can_make_their_largest_transfer() {
        let config = CONFIG.to_bytes();
        let (size_max, seg_max) = (u32_at(&config, 8), u32_at(&config, 12));
        assert!(seg_max > (64 << 10) / 4096 && size_max >= 64 << 10);
    }

    /// Linux rounds the longest discard down to whole granules, so a granule must not exceed it. A queue of 128 without
    /// indirect tables has to hold a request of `seg_max` segments.
    #[test]
    fn linux_can_discard_whole_granules() {
        for granularity in [HOST_BLOCK_BYTES, DISCARD_GRANULARITY_BYTES_MAX] {
            let config = Config { discard_granularity_bytes: granularity, ..CONFIG }.to_bytes();
            assert!((1..=u32_at(&config, 36)).contains(&u32_at(&config, 44)));
            assert!(u32_at(&config, 12) + 2 <= 128);
        }
    }
}
