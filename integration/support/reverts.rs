//! Catches a `sealblk volume revert` at a certain stage.

use std::path::Path;
use std::thread;
use std::time::Duration;

use block_io::buffer::Scratch;
use disk_format::layers::{self, Stack};
use disk_format::{LockMode, Store};
use rustix::process::Signal;

use super::ciphertext::seal;
use super::process::Process;
use super::timing::Timing;
use super::volume::is_zero;

/// Lets a revert run in short turns until `is_reached` holds, and leaves it stopped. On a busy machine, one turn can take the
/// revert past that stage. The run is then late, and the result is false.
#[must_use]
pub fn stop_when(timing: &mut Timing, revert: &mut Process, is_reached: impl Fn() -> bool) -> bool {
    revert.signal(Signal::STOP);
    while !is_reached() {
        revert.signal(Signal::CONT);
        thread::sleep(Duration::from_millis(2));
        revert.signal(Signal::STOP);
        if !revert.is_running() {
            assert!(revert.await_end().success(), "{}", revert.said());
            timing.note_late("the revert has reached its end unseen");
            return false;
        }
    }
    true
}

/// The names of the snapshots of the volume or copy in `dir`.
pub fn snapshot_names(dir: &Path) -> Vec<String> {
    layers::read_list(dir).unwrap().snapshots().iter().map(|snapshot| snapshot.name.to_string()).collect()
}

/// The space that was written since the newest snapshot.
pub fn top_layer_bytes(dir: &Path) -> u64 {
    layers::usage(dir).unwrap().snapshots.last().unwrap().changed_bytes
}

/// Whether a revert has kept the present state, and has reserved some of its room, but at most 32 MiB.
pub fn is_reserving(dir: &Path) -> bool {
    snapshot_names(dir).last().unwrap().starts_with("before-revert-") && (1..=32 << 20).contains(&top_layer_bytes(dir))
}

/// Whether the first block of the volume or copy in `dir` reads as zeros. Needs no lock.
pub fn is_head_cleared(dir: &Path, key: &[u8]) -> bool {
    let store = Store::open(dir, LockMode::Inspect).unwrap();
    let mut scratch = Scratch::default();
    let stored = scratch.bytes(4096);
    if let Err(error) = Stack::open(&store, true).unwrap().read(0, stored) {
        // A revert that is stopped between a write and its sum makes the block look damaged.
        assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
        return false;
    }
    let sector_bytes = store.superblock().sector_size.bytes() as usize;
    is_zero(stored) || *stored == seal(key, sector_bytes, 0, &[0; 4096])
}

/// The bytes that the file system of `dir` has left.
pub fn free_bytes(dir: &Path) -> u64 {
    replication_io::measure::file_system(dir).unwrap().free_bytes
}

/// Makes a file in `dir` that leaves so many bytes free, as other guests would.
pub fn leave_free(dir: &Path, bytes: u64) {
    let file = std::fs::File::create(dir.join("other-guests")).unwrap();
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, free_bytes(dir) - bytes).unwrap();
}
