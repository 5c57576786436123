//! The memory that one call of the cipher works on.

/// Data units in memory, before and after the cipher.
///
/// `src` is readable and `dst` writable for `count * unit_size` bytes; they are the same or do not overlap, and
/// no Rust reference points into the memory at `dst`. The caller of an implementation promises this.
/// `unit_size` is a multiple of 16 bytes, and not 0.
pub(super) struct Units {
    pub(super) src: *const u8,
    pub(super) dst: *mut u8,
    /// Bytes in a unit.
    pub(super) unit_size: usize,
    pub(super) count: usize,
    /// The index of the first unit. As wide as a tweak, 128 bits, because indices may run past 2^64.
    pub(super) first_unit: u128,
}

impl Units {
    /// Takes up to `count_max` units from the front. None when no unit is left.
    #[inline]
    pub(super) fn split_off(&mut self, count_max: usize) -> Option<Units> {
        let count = self.count.min(count_max);
        if count == 0 {
            return None;
        }
        let part = Units { count, ..*self };
        // Wrapping, because this safe function cannot rely on the pointers being valid.
        self.src = self.src.wrapping_add(count * self.unit_size);
        self.dst = self.dst.wrapping_add(count * self.unit_size);
        self.count -= count;
        self.first_unit += count as u128;
        Some(part)
    }
}
