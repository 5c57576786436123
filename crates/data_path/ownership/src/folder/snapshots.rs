//! Takes and deletes the snapshots of a volume in one folder.

use std::path::Path;
use std::sync::mpsc::channel;
use std::thread;

use crate::clones::Clones;
use admin::snapshots::{PREPARATION_TIME, SnapshotEdit, SnapshotFailure, SnapshotList, now_s};
use disk_format::layers::{self, SnapshotError, Stack};
use disk_format::{Claims, LockMode, Store, read_superblock};
use model::SNAPSHOTS_MAX;

/// Lists the snapshots of the volume in `dir`, without their clones.
pub fn list(dir: &Path) -> Result<SnapshotList, SnapshotFailure> {
    Ok(SnapshotList::of(&layers::read_list(dir)?.snapshots(), Some(dir)))
}

/// Does the part of an edit that can fail or take long. The guest goes on meanwhile.
pub fn prepare(dir: &Path, edit: &SnapshotEdit) -> Result<(), SnapshotFailure> {
    if edit.is_deletion() {
        return Ok(());
    }
    // In its sandbox this process could not open such a volume a second time.
    if let Some(device) = disk_format::linked_device(dir) {
        return Err(SnapshotError::OnDevice(device).into());
    }
    // The thread is not joined, because the disk may hang.
    let (sender, receiver) = channel();
    let own_dir = dir.to_owned();
    let work = move || _ = sender.send(prepare_snapshot(&own_dir));
    thread::Builder::new().name("prepare".to_owned()).spawn(work).map_err(SnapshotFailure::other)?;
    match receiver.recv_timeout(PREPARATION_TIME) {
        Ok(prepared) => Ok(prepared?),
        Err(_) => {
            let reason = format!("{} did not flush in time: check its disk, and try again", dir.display());
            Err(SnapshotFailure::other(reason))
        }
    }
}

/// Makes the files of the next layer, and flushes what the guest has written so far.
fn prepare_snapshot(dir: &Path) -> Result<(), SnapshotError> {
    let store = Store::open(dir, LockMode::Inspect)?;
    if store.layers()?.snapshots().len() >= SNAPSHOTS_MAX {
        return Err(SnapshotError::TooMany);
    }
    store.prepare_snapshot()?;
    Ok(store.sync_sectors()?)
}

/// Makes a [prepared](prepare) edit. The caller has the volume's lock, and no guest runs.
pub fn apply(store: &Store, edit: &SnapshotEdit, clones: &dyn Clones) -> Result<(), SnapshotFailure> {
    let stack = Stack::open(store, false)?;
    match edit {
        SnapshotEdit::Take(name) if stack.list().find(name).is_some() => {}
        SnapshotEdit::Take(name) => {
            let claims = Claims::read(store);
            let tickets = claims.tickets(store);
            stack.take(name, now_s(), read_superblock(store.dir())?.size_bytes)?;
            claims.note_snapshot(store, &tickets);
        }
        SnapshotEdit::Delete(name) | SnapshotEdit::DeleteHeld(name) => {
            stack.hide(name)?;
            for name in clones.unneeded(&layers::read_list(store.dir())?.snapshots())? {
                stack.delete(&name)?;
            }
        }
    }
    Ok(())
}

/// Drops the hidden snapshots whose last clone has gone. The caller has the volume's lock, and no guest runs.
pub(super) fn drop_unneeded(store: &Store, clones: &dyn Clones) -> Result<(), SnapshotFailure> {
    for name in clones.unneeded(&layers::read_list(store.dir())?.snapshots())? {
        Stack::open(store, false)?.delete(&name)?;
    }
    Ok(())
}
