//! The content of a drive, and what its cache loses at a power cut.

use std::collections::BTreeMap;
use std::mem;

use fastrand::Rng;

pub struct Medium {
    /// The pages that were written, by their number.
    pages: BTreeMap<u64, Vec<u8>>,
    /// The earlier contents of each page that was written since the last flush, beginning with the flushed content.
    earlier: BTreeMap<u64, Vec<Vec<u8>>>,
    random: Rng,
}

impl Medium {
    pub fn new(random: Rng) -> Medium {
        Medium { pages: BTreeMap::new(), earlier: BTreeMap::new(), random }
    }

    pub fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut data = Vec::with_capacity(length + PAGE_BYTES);
        while data.len() < length {
            let position = offset + data.len() as u64;
            let page = self.pages.get(&(position / PAGE_BYTES as u64)).map_or(&ZEROS[..], Vec::as_slice);
            data.extend_from_slice(&page[position as usize % PAGE_BYTES..]);
        }
        data.truncate(length);
        data
    }

    pub fn write(&mut self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let number = offset / PAGE_BYTES as u64;
            let start = offset as usize % PAGE_BYTES;
            let (piece, rest) = data.split_at(data.len().min(PAGE_BYTES - start));
            if !ZEROS.starts_with(piece) || self.pages.contains_key(&number) {
                let page = self.pages.entry(number).or_insert_with(|| ZEROS.to_vec());
                self.earlier.entry(number).or_default().push(page.clone());
                page[start..start + piece.len()].copy_from_slice(piece);
            }
            offset += piece.len() as u64;
            data = rest;
        }
    }

    pub fn flush(&mut self) {
        self.earlier.clear();
    }

    /// Takes a random share of the unflushed writes back. Sometimes that tears pages into their sectors.
    pub fn lose_cache(&mut self) {
        let lost_percent = self.random.choice([100, 100, 50, 50, 10]).expect("a share");
        let unit = self.random.choice([512, PAGE_BYTES, PAGE_BYTES]).expect("a unit");
        for (number, contents) in mem::take(&mut self.earlier) {
            let page = self.pages.get_mut(&number).expect("a page that was written");
            for start in (0..PAGE_BYTES).step_by(unit) {
                for content in contents.iter().rev() {
                    if self.random.u32(..100) >= lost_percent {
                        break;
                    }
                    page[start..start + unit].copy_from_slice(&content[start..start + unit]);
                }
            }
        }
    }
}

const PAGE_BYTES: usize = 4096;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

#[test]
fn power_cut_loses_unflushed_writes_and_no_others() {
    const BYTES: usize = 1 << 20;
    for seed in 0..5 {
        let mut medium = Medium::new(Rng::with_seed(seed));
        medium.write(512, &vec![1; BYTES]);
        medium.flush();
        medium.write(512, &vec![2; BYTES]);
        assert!(medium.read(512, BYTES) == vec![2; BYTES]);
        medium.lose_cache();
        let left = medium.read(512, BYTES);
        assert!(left.contains(&1) && !left.contains(&0));
    }
}
