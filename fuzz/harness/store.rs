//! Untrusted bytes in the files of a volume's folder.

use super::{Superblock, checksum, holder, regions};

/// Reads `bytes` as each of the files, once as they are and once with valid checksums, which fuzzing does not find by
/// itself. Asserts that a file that is accepted is the same when it is written and read again.
pub fn load(bytes: &[u8]) -> bool {
    let superblock = |content: &[u8]| match Superblock::parse(content) {
        Ok(superblock) => {
            assert_eq!(Superblock::parse(&superblock.render()).as_ref(), Ok(&superblock));
            true
        }
        Err(_) => false,
    };
    let is_superblock = superblock(bytes) | superblock(&checksum::append(bytes.to_vec()));
    let is_holder = std::str::from_utf8(bytes).is_ok_and(|text| holder::parse(text, None).is_some());
    is_superblock | is_holder | regions::fuzz::load(bytes)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::SectorSize;

    #[test]
    fn seeds_are_up_to_date() {
        let id = Uuid::from_bytes([7; 16]);
        let plain = Superblock::plain(id, 1 << 20, SectorSize::Bytes512).unwrap().render();
        let encrypted = Superblock::encrypted(id, 10 << 30, SectorSize::Bytes4096, [0xa5; 32], [0x5a; 32]).unwrap();
        seeds::assert_seed("store", "volume", &plain);
        seeds::assert_seed("store", "volume-plain", checksum::covered(&plain));
        seeds::assert_seed("store", "volume-encrypted", checksum::covered(&encrypted.render()));
        seeds::assert_seed("store", "holder", b"4711 123456\n");
    }
}
