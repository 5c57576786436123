//! The stories of reverts and imports on a file system that has little room, for a disk with or without copies.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::loopback::fill;
use crate::nodes::{fail, succeed};
use crate::pattern::pattern;
use crate::process::Process;
use crate::reverts::{is_head_cleared, is_reserving, leave_free, snapshot_names, stop_when, top_layer_bytes};
use crate::timing::Timing;

pub const MIB: usize = 1 << 20;
/// The size of the disk.
pub const SIZE: usize = 48 * MIB;
/// What the file system keeps for the guests: about a twentieth.
pub const MARGIN: u64 = 10 << 20;

/// A disk whose only directory, or one of whose copies, is on a small file system.
pub trait CrampedDisk {
    /// What an error calls that file system.
    const NAME_OF_DRIVE: &str;

    /// Where that file system is mounted.
    fn drive(&self) -> &Path;
    /// The disk's directory there.
    fn directory(&self) -> PathBuf;
    fn key(&self) -> Vec<u8>;
    fn snapshot(&self, name: &str);
    fn import(&self, content: &[u8]) -> Command;
    /// Starts a revert to the snapshot `monday`.
    fn begin_revert(&self) -> Process;
    fn assert_has(&self, expected: &[u8]);
}

/// A disk's content that no other seed has.
pub fn content(seed: u64) -> Vec<u8> {
    pattern(seed, MIB).repeat(SIZE / MIB)
}

/// Gives the snapshot `monday` the [`content`] 1, and the disk the content 2. The stories begin from there.
pub fn prepare(disk: &impl CrampedDisk) {
    succeed(&mut disk.import(&content(1)));
    disk.snapshot("monday");
    succeed(&mut disk.import(&content(2)));
}

/// Leaves so much room that a revert would fit, but only into the margin.
pub fn leave_too_little_for_a_revert(disk: &impl CrampedDisk) {
    leave_free(disk.drive(), SIZE as u64 + MARGIN / 2);
}

/// Frees what [`leave_free`] has taken.
pub fn remove_other_guests(disk: &impl CrampedDisk) {
    fs::remove_file(disk.drive().join("other-guests")).unwrap();
}

pub fn revert_is_refused<D: CrampedDisk>(disk: &D, revert: &mut Command) {
    let error = fail(revert);
    let reason = format!("has changed nothing: it needs 48 MiB, but {} has", D::NAME_OF_DRIVE);
    assert!(error.contains(&reason) && error.contains("--discard"), "{error}");
    assert_eq!(snapshot_names(&disk.directory()), ["monday"]);
}

/// The disk has the content `present`, and keeps it.
pub fn import_over_a_snapshot_is_refused<D: CrampedDisk>(disk: &D, present: &[u8]) {
    remove_other_guests(disk);
    disk.snapshot("tuesday");
    leave_free(disk.drive(), SIZE as u64 - MARGIN);
    let error = fail(&mut disk.import(&content(4)));
    let reason = format!("does not fit: it needs 48 MiB, but {} has", D::NAME_OF_DRIVE);
    assert!(error.contains(&reason) && error.contains("nothing was written"), "{error}");
    disk.assert_has(present);
}

/// Others take the room while a revert reserves it, and then free it again. The result is false if the run was late.
#[must_use]
pub fn revert_gives_up_if_room_shrinks<D: CrampedDisk>(disk: &D, timing: &mut Timing) -> bool {
    let mut revert = disk.begin_revert();
    if !stop_when(timing, &mut revert, || is_reserving(&disk.directory())) {
        return false;
    }
    leave_free(disk.drive(), MARGIN + 4 * MIB as u64);
    revert.signal(Signal::CONT);
    assert!(!revert.await_end().success());
    let reason = format!("has changed nothing: {} has", D::NAME_OF_DRIVE);
    assert!(revert.said().contains(&reason), "{}", revert.said());
    assert!(top_layer_bytes(&disk.directory()) < MIB as u64);
    disk.assert_has(&content(2));
    remove_other_guests(disk);
    true
}

/// Kills a revert that has begun to write, and fills the file system. The result is false if the run was late.
#[must_use]
pub fn revert_is_killed_and_drive_fills(disk: &impl CrampedDisk, timing: &mut Timing) -> bool {
    let mut revert = disk.begin_revert();
    if !stop_when(timing, &mut revert, || is_head_cleared(&disk.directory(), &disk.key())) {
        return false;
    }
    revert.kill();
    fill(disk.drive());
    true
}
