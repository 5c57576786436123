//! A guest that writes a count to its first disk, and then the same count to its second one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::guest::Guest;
use crate::wait_until;

/// Runs `work` while the guest counts on these disks.
pub fn while_counting(mut disks: [Guest; 2], work: impl FnOnce() + Send) {
    let is_over = AtomicBool::new(false);
    let reached = AtomicU64::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            let _end = SetOnDrop(&is_over);
            wait_until("the first count", || reached.load(Ordering::Relaxed) > 0);
            work();
        });
        for count in (1..u64::MAX).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            disks.iter_mut().for_each(|disk| disk.write(0, &count.to_le_bytes().repeat(512)));
            reached.store(count, Ordering::Relaxed);
        }
    });
}

/// The count in the image of a disk.
pub fn count_of(image: &[u8]) -> u64 {
    u64::from_le_bytes(*image.first_chunk().expect("an image"))
}

/// Checks that the counts of the two disks are a state that the guest has had.
pub fn assert_is_one_instant([first, second]: [u64; 2]) {
    assert!(first > 0, "the disks are empty");
    assert!(first == second || first == second + 1, "the first disk has {first}, and the second has {second}");
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
