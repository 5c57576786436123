//! What the tests of clones share.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

use super::guest::Guest;
use super::pattern::pattern;
use super::request::{OK, WRITE_ZEROES};
use super::volume::is_zero;

pub const MIB: usize = 1 << 20;
pub const SIZE: usize = 16 * MIB;

/// A disk with data at its start and in its middle, and holes.
pub fn golden() -> Vec<u8> {
    [pattern(1, 4 * MIB), vec![0; 5 * MIB], pattern(2, MIB), vec![0; 6 * MIB]].concat()
}

/// Writes a raw image with holes.
pub fn write_image(path: &Path, content: &[u8]) {
    let file = File::create(path).unwrap();
    file.set_len(content.len() as u64).unwrap();
    for (at, part) in (0..).step_by(MIB).zip(content.chunks(MIB)).filter(|(_, part)| !is_zero(part)) {
        file.write_all_at(part, at).unwrap();
    }
}

/// Writes over data and over a hole of the origin, and zeroes some of its data.
pub fn change(guest: &mut Guest, content: &mut [u8], seed: u64) {
    let shift = seed as usize % 16 * 8192;
    for (at, length) in [(MIB - 4096 + shift, 12288), (6 * MIB + shift, 4096)] {
        content[at..at + length].copy_from_slice(&pattern(100 + seed, length));
        guest.write(at as u64, &content[at..at + length]);
    }
    let at = 2 * MIB + shift;
    assert_eq!(guest.ranges(WRITE_ZEROES, &[(at as u64 / 512, 64, 1)]), OK);
    content[at..at + 64 * 512].fill(0);
}

pub fn assert_reads(guest: &mut Guest, content: &[u8]) {
    for (at, part) in (0..).step_by(MIB).zip(content.chunks(MIB)) {
        assert!(guest.read(at, part.len()) == part, "the MiB at {at} differs");
    }
}

/// Lets a guest write and check its disk for as long as `fill` runs.
pub fn change_during(guest: &mut Guest, content: &mut [u8], fill: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let fill = scope.spawn(fill);
        for seed in (3..).take_while(|_| !fill.is_finished()) {
            change(guest, content, seed);
            assert_reads(guest, content);
        }
    });
}

/// A line of clones, with or without copies. At first, the snapshot `v1` of its youngest disk has [`golden`].
pub trait Lineage {
    /// Clones the snapshot `v1` of the youngest disk, and deletes that disk.
    fn add_generation(&mut self, generation: usize);
    /// Serves the youngest disk.
    fn start_guest(&mut self) -> Guest;
    /// Whether the youngest disk was filled when it was made.
    fn is_filled(&self) -> bool;
    /// Takes the snapshot `v1` of the youngest disk, and then ends its guest and its process.
    fn snapshot_and_stop(&mut self, guest: Guest);
}

/// The story in which each generation writes, and outlives its parent. Every ninth one is filled at once.
pub fn generations_read_right(lineage: &mut impl Lineage, generations: usize) {
    let mut content = golden();
    for generation in 1..=generations {
        lineage.add_generation(generation);
        let mut guest = lineage.start_guest();
        assert_eq!(lineage.is_filled(), generation % 9 == 0, "generation {generation}");
        change(&mut guest, &mut content, generation as u64);
        assert_reads(&mut guest, &content);
        lineage.snapshot_and_stop(guest);
    }
}

/// Arguments of `serve` by which a fill begins only when the test asks for it, however slow the test is.
pub fn without_fill<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [more, if more.contains(&"--fill-after") { &[] } else { &["--fill-after", "1h"] }].concat()
}

/// How often a test repeats something: as in CI, or as this variable says.
pub fn rounds(usual: usize) -> usize {
    std::env::var("ROUNDS").map_or(usual, |rounds| rounds.parse().expect("a number"))
}
