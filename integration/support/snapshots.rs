//! What the files of a snapshot hold, and a guest whose writes show at which instant one was taken.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use block_io::buffer::Scratch;
use crypto::xts::{Xts, XtsKey};
use disk_format::layers::SnapshotFiles;

use super::guest::Guest;
use super::volume::is_zero;
use super::wait_until;

/// The plaintext of a snapshot, from the folder of a volume or copy.
pub fn content(dir: &Path, name: &str, key: &[u8]) -> Vec<u8> {
    let files = SnapshotFiles::open(dir, &name.parse().unwrap()).unwrap();
    let unit = disk_format::read_superblock(dir).unwrap().sector_size.bytes() as usize;
    let (xts, mut scratch) = (Xts::new(&XtsKey::from_bytes(key).unwrap()).unwrap(), Scratch::default());
    let bytes = scratch.bytes(files.snapshot().size_bytes as usize);
    files.read(0, bytes).unwrap();
    for (index, sector) in (0..).zip(bytes.chunks_mut(unit)).filter(|(_, sector)| !is_zero(sector)) {
        xts.decrypt(sector, unit, index);
    }
    bytes.to_vec()
}

/// Waits until a folder has nothing left of snapshots.
pub fn await_merged(dir: &Path) {
    wait_until("the last merge has ended", || !dir.join("layers").exists());
    assert!(!std::fs::read_to_string(dir.join("volume.json")).unwrap().contains("layers"));
}

/// Runs commands side by side, all of which have to succeed.
pub fn succeed_at_once(commands: impl Iterator<Item = Command>) {
    let start = |mut command: Command| command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let running: Vec<_> = commands.map(start).collect();
    let outputs = running.into_iter().map(|child| child.wait_with_output().unwrap());
    let failed = outputs.filter(|output| !output.status.success());
    let errors: Vec<String> = failed.map(|output| String::from_utf8_lossy(&output.stderr).into_owned()).collect();
    assert!(errors.is_empty(), "{} commands have failed:\n{}", errors.len(), errors.concat());
}

/// A guest that writes 1, 2, 3 and so on into one block after the other, all over the first 16 MiB and again. It never flushes.
pub struct Counter {
    count: Arc<AtomicU64>,
    should_stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Counter {
    pub fn start(socket: &Path) -> Counter {
        let (count, should_stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (mut guest, counted, stops) = (Guest::connect(socket), count.clone(), should_stop.clone());
        let thread = thread::spawn(move || {
            for number in (1u64..).take_while(|_| !stops.load(Ordering::Relaxed)) {
                guest.write(place(number) as u64, &number.to_le_bytes().repeat(BLOCK / 8));
                counted.store(number, Ordering::Release);
            }
        });
        Counter { count, should_stop, thread }
    }

    /// Runs `take` after some more writes, and returns the last numbers that the snapshot may have.
    pub fn during(&self, take: impl FnOnce()) -> std::ops::RangeInclusive<u64> {
        let count = || self.count.load(Ordering::Acquire);
        let goal = count() + 100;
        wait_until("the guest has gone on", || count() >= goal || self.thread.is_finished());
        let before = count();
        take();
        before..=count() + 1
    }

    pub fn stop(self) {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
    }

    /// The last number on a disk. Fails unless that has all earlier writes, too.
    pub fn last_in(disk: &[u8]) -> u64 {
        let at = |number| u64::from_le_bytes(*disk[place(number)..].first_chunk().unwrap());
        let last = (0..BLOCKS).map(at).max().unwrap();
        for number in last.saturating_sub(BLOCKS) + 1..=last {
            let wanted = number.to_le_bytes().repeat(BLOCK / 8);
            assert!(disk[place(number)..][..BLOCK] == wanted, "the disk has write {last}, and not {number}");
        }
        last
    }
}

fn place(number: u64) -> usize {
    (number % BLOCKS) as usize * (256 << 10)
}

const BLOCK: usize = 4096;
const BLOCKS: u64 = 64;
