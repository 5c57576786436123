//! Reads the sector size and the length of a disk from its partition table: a GUID partition table (UEFI specification,
//! §5.3.2), or one in the master boot record (§5.2.1).

/// A partition table at the beginning of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionTable {
    /// The size of the sectors in which the table counts.
    pub sector_bytes: u64,
    /// The minimum length of the disk: up to the backup copy of a GUID partition table, or to the end of the last
    /// partition.
    pub disk_bytes: u64,
}

impl PartitionTable {
    /// Finds the partition table in `head`, the beginning of a disk.
    ///
    /// It prefers a table for sectors of `sector_bytes`, which a guest would find, to one for another sector size.
    pub fn find(head: &[u8], sector_bytes: u64) -> Option<PartitionTable> {
        let others = SECTOR_SIZES.into_iter().filter(|size| *size != sector_bytes);
        for size in std::iter::once(sector_bytes).chain(others) {
            if let Some(table) = PartitionTable::with_sectors_of(head, size) {
                return Some(table);
            }
        }
        Self::in_boot_record(head)
    }

    /// Parses a master boot record: four entries of 16 bytes and a signature, at the end of the first 512 bytes.
    ///
    /// The boot sector of a file system has the same signature, but code in place of the entries.
    fn in_boot_record(head: &[u8]) -> Option<PartitionTable> {
        let (entries, signature) = head.get(446..512)?.split_at(64);
        let number = |entry: &[u8], at: usize| entry[at..].first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
        let is_entry = |entry: &[u8; 16]| match entry[4] {
            0 => entry.iter().all(|byte| *byte == 0),
            _ => matches!(entry[0], 0 | 0x80) && number(entry, 8) > 0 && number(entry, 12) > 0,
        };
        let entries = entries.as_chunks::<16>().0.iter();
        // On a disk with a GUID partition table, an entry of this type covers the whole disk, or 2 TiB.
        let is_protective = entries.clone().any(|entry| entry[4] == 0xee);
        if signature != [0x55, 0xaa] || !entries.clone().all(is_entry) || is_protective {
            return None;
        }
        let used = entries.filter(|entry| entry[4] != 0);
        let extents = used.map(|entry| (u64::from(number(entry, 8)), u64::from(number(entry, 12))));
        let first = extents.clone().map(|(start, _)| start).min()?;
        // The table does not record its sector size, but partitions begin at whole MiB.
        let is_aligned = |sector_bytes: &u64| (first * sector_bytes).is_multiple_of(1 << 20);
        let sector_bytes = SECTOR_SIZES.into_iter().find(is_aligned).unwrap_or(512);
        let end = extents.map(|(start, count)| start + count).max()?;
        Some(PartitionTable { sector_bytes, disk_bytes: end * sector_bytes })
    }

    /// Parses a GUID partition table, which begins in the second sector.
    fn with_sectors_of(head: &[u8], sector_bytes: u64) -> Option<PartitionTable> {
        let header = head.get(sector_bytes as usize..)?;
        let number = |at: usize| Some(u64::from_le_bytes(*header.get(at..)?.first_chunk()?));
        let own_sector = number(24)?;
        let last_sector = number(32)?;
        let disk_bytes = last_sector.checked_add(1)?.checked_mul(sector_bytes)?;
        if !header.starts_with(b"EFI PART") || own_sector != 1 {
            return None;
        }
        Some(PartitionTable { sector_bytes, disk_bytes })
    }
}

const SECTOR_SIZES: [u64; 2] = [512, 4096];

#[cfg(test)]
mod tests {
    use super::*;

    /// A boot record with partitions of this type, start and length.
    fn boot_record(partitions: &[(u8, u32, u32)]) -> Vec<u8> {
        let mut head = vec![0; 4096];
        for (entry, (kind, start, count)) in head[446..510].as_chunks_mut::<16>().0.iter_mut().zip(partitions) {
            entry[4] = *kind;
            entry[8..12].copy_from_slice(&start.to_le_bytes());
            entry[12..].copy_from_slice(&count.to_le_bytes());
        }
        head[510..512].copy_from_slice(&[0x55, 0xaa]);
        head
    }

    #[test]
    fn boot_record_gives_disk_length_and_sector_size() {
        let found = |partitions: &[_]| PartitionTable::find(&boot_record(partitions), 4096);
        let table = |sector_bytes, disk_bytes| Some(PartitionTable { sector_bytes, disk_bytes });
        assert_eq!(found(&[(0x83, 2048, 1000), (0x82, 4096, 10)]), table(512, 4106 * 512));
        assert_eq!(found(&[(0x83, 256, 1000)]), table(4096, 1256 * 4096));
        assert_eq!(found(&[(0x83, 63, 1000)]), table(512, 1063 * 512));
        assert_eq!(found(&[]), None);
    }

    #[test]
    fn boot_sector_of_a_file_system_is_not_a_partition_table() {
        let mut head = boot_record(&[]);
        head[446..509].copy_from_slice(b"Non-system disk or disk error. Replace and strike any key now!!");
        assert_eq!(PartitionTable::find(&head, 512), None);
    }
}
