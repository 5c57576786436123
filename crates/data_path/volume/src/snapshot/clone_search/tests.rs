use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime};

use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::BLOCK_BYTES;
use crate::origin::NewOrigin;
use crate::snapshot::SnapshotContent;
use crate::{Creation, Volume};
use block_io::buffer::Scratch;
use crypto::xts::XtsKey;
use disk_format::{LockMode, SectorSize};

/// The size of the clone and of its origin, in blocks.
const BLOCKS: usize = 96;
const ORIGIN_BLOCKS: usize = 80;

/// Random numbers from a seed.
struct Random([u8; 32]);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = Sha256::digest(self.0).into();
        usize::from(self.0[0]) % end
    }

    fn blocks_below(&mut self, end: usize) -> Range<usize> {
        let start = self.below(end);
        start..end.min(start + 1 + self.below(12))
    }
}

fn offset(block: usize) -> u64 {
    block as u64 * BLOCK_BYTES
}

fn data<'a>(blocks: &Range<usize>, scratch: &'a mut Scratch) -> &'a [u8] {
    let bytes = scratch.bytes(offset(blocks.len()) as usize);
    bytes.fill(1);
    bytes
}

#[test]
fn search_finds_the_data_of_clone_and_origin_and_no_discarded_block() {
    for seed in 0..12 {
        let mut random = Random([seed; 32]);
        let mut scratch = Scratch::default();
        let mut has_data = [false; BLOCKS];
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let image_path = folder.path().join("image");
        let image = File::create(&image_path).unwrap();
        image.set_len(offset(ORIGIN_BLOCKS)).unwrap();
        for _ in 0..10 {
            let blocks = random.blocks_below(ORIGIN_BLOCKS);
            image.write_all_at(data(&blocks, &mut scratch), offset(blocks.start)).unwrap();
            has_data[blocks].fill(true);
        }
        // A clone waits for an image that has just been written.
        image.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();

        let dir = folder.path().join("disk");
        let key = XtsKey::generate().unwrap();
        let sector_size = SectorSize::Bytes512;
        let origin = NewOrigin::of_image(&image_path, true, sector_size, None).unwrap();
        let creation = Creation { size_bytes: offset(BLOCKS), sector_size, device: None };
        Volume::create_clone(&dir, Uuid::new_v4(), creation, Some(&key), &origin).unwrap();
        let volume = Volume::open(&dir, Some(&key), LockMode::Exclusive).unwrap();
        let stack = volume.stack(false, None).unwrap().unwrap();
        for name in ["a", "b"] {
            for _ in 0..6 {
                let blocks = random.blocks_below(BLOCKS);
                let bytes = offset(blocks.start)..offset(blocks.end);
                let is_write = random.below(3) == 0;
                if is_write {
                    stack.write(bytes.start, data(&blocks, &mut scratch)).unwrap();
                } else {
                    // Two discards, which may meet within a block.
                    let middle = bytes.start + 512 * random.below(8) as u64;
                    stack.zero(bytes.start..middle).unwrap();
                    stack.zero(middle..bytes.end).unwrap();
                }
                has_data[blocks].fill(is_write);
            }
            let name = name.parse().unwrap();
            stack.take(&name, 1, offset(BLOCKS)).unwrap();
            let snapshot = SnapshotContent::in_folder(&dir, &name, Some(&key)).unwrap();
            for start in (0..BLOCKS).chain((0..BLOCKS).rev()) {
                let expected = (start..BLOCKS).find(|&block| has_data[block]).unwrap_or(BLOCKS);
                assert_eq!(snapshot.find_data(offset(start)).unwrap(), offset(expected), "seed {seed}, from {start}");
            }
        }
    }
}
