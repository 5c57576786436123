//! Untrusted bytes as a region table.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::block::{BLOCK_BYTES, TableHeader, add_checksum};
use super::{Medium, RegionTableError, RegionTableFile, VIEW_MAX, first_header, read_header};

/// Loads `bytes` as a table, once as they are and once with valid checksums. Asserts that an accepted table is the same
/// when it is loaded again, also after a change.
pub fn load(bytes: &[u8]) -> bool {
    let mut checksummed = bytes[..bytes.len().min(IMAGE_BYTES_MAX)].to_vec();
    let (blocks, _) = checksummed.as_chunks_mut::<BLOCK_BYTES>();
    for (place, block) in (0..).zip(blocks) {
        add_checksum(block, place);
    }
    load_image(bytes.to_vec()) | load_image(checksummed)
}

fn load_image(image: Vec<u8>) -> bool {
    let image = Arc::new(Mutex::new(image));
    // The caller of `load` says which table it expects: here, the one that the image claims to be.
    let Ok(newest) = read_header(&Image(image.clone()), &PathBuf::new()) else { return false };
    let TableHeader { volume, region_bytes, count, .. } = newest.header;
    let Ok(expected) = first_header(volume, region_bytes, count) else { return false };
    let load = || RegionTableFile::load(Box::new(Image(image.clone())), PathBuf::new(), expected);
    let Ok(mut table) = load() else { return false };
    assert!(table.accepted() <= VIEW_MAX && table.rows().len() == count as usize);
    let assert_loaded = |table: &RegionTableFile| {
        let again = load().expect("a table that was loaded has been written anew");
        assert_eq!((again.accepted(), again.rows()), (table.accepted(), table.rows()));
    };
    assert_loaded(&table);
    let next = table.accepted().saturating_add(1).min(VIEW_MAX);
    let last = count.checked_sub(1).map(|region| (region, next << 1));
    match table.set_accepted(next, last.as_slice()) {
        Ok(()) => {}
        Err(RegionTableError::Damaged { .. }) if table.header.generation == u64::MAX => {}
        Err(error) => panic!("a higher view is not accepted: {error}"),
    }
    assert_loaded(&table);
    true
}

/// A file in memory.
#[derive(Debug)]
struct Image(Arc<Mutex<Vec<u8>>>);

impl Image {
    fn with<T>(&self, offset: u64, len: usize, act: impl FnOnce(&mut [u8]) -> T) -> io::Result<T> {
        let mut bytes = self.0.lock().unwrap();
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let range = start..start.saturating_add(len);
        bytes.get_mut(range).map(act).ok_or(io::ErrorKind::UnexpectedEof.into())
    }
}

impl Medium for Image {
    fn length_bytes(&self) -> io::Result<u64> {
        Ok(self.0.lock().unwrap().len() as u64)
    }

    fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.with(offset, bytes.len(), |there| bytes.copy_from_slice(there))
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset as usize + bytes.len();
        if self.length_bytes()? < end as u64 {
            self.0.lock().unwrap().resize(end, 0);
        }
        self.with(offset, bytes.len(), |there| there.copy_from_slice(bytes))
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Longer images reach no other code.
const IMAGE_BYTES_MAX: usize = 16 * BLOCK_BYTES;

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::super::REGIONS_FILE;
    use super::*;

    #[test]
    fn seeds_are_up_to_date() {
        for (name, count) in [("regions-empty", 0), ("regions", 100)] {
            let dir = tempfile::tempdir().unwrap();
            let mut table = RegionTableFile::create(dir.path(), Uuid::from_bytes([7; 16]), 4 << 20, count).unwrap();
            let rows: Vec<(u32, u64)> = [(0, 13), (70, 12)].into_iter().filter(|&(region, _)| region < count).collect();
            table.set_accepted(6, &rows).unwrap();
            seeds::assert_seed("store", name, &std::fs::read(dir.path().join(REGIONS_FILE)).unwrap());
        }
    }
}
