//! Encrypts and decrypts runs of sectors in scattered memory.
//!
//! A sector that is all zeros on disk is a hole (see [`block_io::holes`]) and decrypts to zeros.

use block_io::holes::is_zero_raw;
use block_io::segments::{Cursor, Segment};
use crypto::xts::Xts;

/// Encrypts the next `len` bytes of `segments` into `target`. Reads each byte of guest memory once, because the guest
/// may change it. `first_unit` is the index of the first sector.
///
/// # Safety
///
/// At least `len` readable bytes must remain after `cursor`, `target` must have room for them and
/// not overlap them. `len` is a multiple of `unit_bytes`.
pub unsafe fn seal(
    xts: &Xts,
    segments: &[Segment],
    cursor: &mut Cursor,
    target: *mut u8,
    len: usize,
    unit_bytes: usize,
    first_unit: u64,
) {
    let mut done = 0;
    while done < len {
        let unit = first_unit + (done / unit_bytes) as u64;
        let Some(piece) = cursor.peek(segments) else { return };
        // SAFETY: `done < len`, and `target` has room for `len` bytes.
        let out = unsafe { target.add(done) };
        let whole = piece.len.min(len - done) / unit_bytes * unit_bytes;
        if whole > 0 {
            cursor.take(segments, whole);
            // SAFETY: the piece is readable for `whole` bytes and `out` has room for them.
            unsafe { xts.encrypt_raw(piece.base, out, whole, unit_bytes, unit) };
            done += whole;
        } else {
            // The sector is split over segments: gather it in `target`, then encrypt it there.
            // SAFETY: a unit remains in the segments, as `len` is a multiple of it, and `out` has
            // room for it.
            unsafe {
                cursor.gather(segments, out, unit_bytes);
                xts.encrypt_raw(out, out, unit_bytes, unit_bytes, unit);
            }
            done += unit_bytes;
        }
    }
}

/// Decrypts sectors in place, and leaves holes as zeros.
///
/// # Safety
///
/// `base` must be readable and writable for `len` bytes, a multiple of `unit_bytes`.
pub unsafe fn open(xts: &Xts, base: *mut u8, len: usize, unit_bytes: usize, first_unit: u64) {
    // SAFETY: passed on to the caller.
    unsafe { open_to(xts, base, base, len, unit_bytes, first_unit) };
}

/// Decrypts the sectors of `buffer` into `segments`, from `cursor` on. Holes become zeros.
///
/// # Safety
///
/// `buffer` must be writable, and its length a multiple of `unit_bytes`. As many writable bytes must remain after
/// `cursor`, and not overlap the buffer.
pub unsafe fn open_into(
    xts: &Xts,
    buffer: Segment,
    segments: &[Segment],
    mut cursor: Cursor,
    unit_bytes: usize,
    first_unit: u64,
) {
    let mut done = 0;
    while done < buffer.len {
        let unit = first_unit + (done / unit_bytes) as u64;
        let Some(piece) = cursor.peek(segments) else { return };
        let sealed = buffer.base.wrapping_add(done);
        let whole = piece.len.min(buffer.len - done) / unit_bytes * unit_bytes;
        if whole > 0 {
            cursor.take(segments, whole);
            // SAFETY: `whole` bytes remain in the buffer, and the piece has room for them.
            unsafe { open_to(xts, sealed, piece.base, whole, unit_bytes, unit) };
            done += whole;
        } else {
            // The sector is split over segments: decrypt it in the buffer, then scatter it.
            // SAFETY: a unit remains in the buffer and in the segments.
            unsafe {
                open(xts, sealed, unit_bytes, unit_bytes, unit);
                cursor.scatter(segments, sealed, unit_bytes);
            }
            done += unit_bytes;
        }
    }
}

/// Decrypts sectors from `base` to `target`. Holes become zeros.
///
/// # Safety
///
/// `base` must be readable and `target` writable for `len` bytes, a multiple of `unit_bytes`. The two ranges are the
/// same, or do not overlap.
#[inline]
unsafe fn open_to(xts: &Xts, base: *mut u8, target: *mut u8, len: usize, unit_bytes: usize, first_unit: u64) {
    let mut done = 0;
    while done < len {
        // SAFETY: all addresses are within the two ranges.
        unsafe {
            let mut run = done;
            while run < len && !is_zero_raw(base.add(run), unit_bytes) {
                run += unit_bytes;
            }
            if run > done {
                let unit = first_unit + (done / unit_bytes) as u64;
                xts.decrypt_raw(base.add(done), target.add(done), run - done, unit_bytes, unit);
            }
            if run < len && target != base {
                target.add(run).write_bytes(0, unit_bytes);
            }
            done = run + unit_bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crypto::xts::XtsKey;

    fn xts() -> Xts {
        let key: Vec<u8> = (0..64).collect();
        Xts::new(&XtsKey::from_bytes(&key).unwrap()).unwrap()
    }

    #[test]
    fn ciphertext_does_not_depend_on_segment_boundaries() {
        let xts = xts();
        let mut plain: Vec<u8> = (0..2048u32).map(|index| (index * 7) as u8).collect();
        let mut expected = plain.clone();
        xts.encrypt(&mut expected, 512, 40);
        let base = plain.as_mut_ptr();
        for lengths in [&[2048][..], &[512, 1536], &[1, 2047], &[511, 2, 1535], &[700, 0, 700, 648], &[100; 20]] {
            let mut at = 0;
            let mut segments = Vec::new();
            for len in lengths.iter().copied().chain([2048 - lengths.iter().sum::<usize>()]) {
                segments.push(Segment::new(base.wrapping_add(at), len));
                at += len;
            }
            let mut sealed = vec![0u8; 2048];
            let mut cursor = Cursor::default();
            // SAFETY: the segments cover `plain`; `sealed` is as long.
            unsafe {
                seal(&xts, &segments, &mut cursor, sealed.as_mut_ptr(), 1024, 512, 40);
                seal(&xts, &segments, &mut cursor, sealed[1024..].as_mut_ptr(), 1024, 512, 42);
            }
            assert_eq!(sealed, expected, "{lengths:?}");
        }
    }

    #[test]
    fn buffer_with_holes_decrypts_into_any_segments() {
        let xts = xts();
        let mut plain: Vec<u8> = (0..2048u32).map(|index| (index % 251) as u8).collect();
        let mut disk = plain.clone();
        xts.encrypt(&mut disk, 512, 40);
        for hole in [512..1024, 1536..2048] {
            disk[hole.clone()].fill(0);
            plain[hole].fill(0);
        }
        for border in [0, 1, 512, 700, 1024, 1535, 2047] {
            let mut sealed = disk.clone();
            let buffer = Segment::new(sealed.as_mut_ptr(), sealed.len());
            let mut opened = vec![0xa5; 2560];
            let base = opened.as_mut_ptr();
            let segments = [Segment::new(base, border), Segment::new(base.wrapping_add(border), opened.len() - border)];
            // SAFETY: the segments cover `opened`, which is longer than the buffer.
            unsafe { open_into(&xts, buffer, &segments, Cursor::default(), 512, 40) };
            assert_eq!(opened, [&plain[..], &[0xa5; 512]].concat(), "{border}");
        }
    }

    #[test]
    fn holes_between_encrypted_sectors_decrypt_to_zeros() {
        let xts = xts();
        let plain: Vec<u8> = (0..4 * 512u32).map(|index| (index % 251) as u8).collect();
        let mut disk = plain.clone();
        xts.encrypt(&mut disk, 512, 0);
        disk[512..1024].fill(0);
        // A sector with a single non-zero byte is not a hole.
        disk[1536..2048].fill(0);
        disk[2047] = 1;
        let mut expected = plain;
        expected[512..1024].fill(0);
        let mut lonely = vec![0u8; 512];
        lonely[511] = 1;
        xts.decrypt(&mut lonely, 512, 3);
        expected[1536..].copy_from_slice(&lonely);
        // SAFETY: `disk` has four units.
        unsafe { open(&xts, disk.as_mut_ptr(), disk.len(), 512, 0) };
        assert_eq!(disk, expected);
    }
}
