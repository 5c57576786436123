//! The snapshots of a volume in one folder.

use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use super::clones;
use admin::snapshots::{
    Cause, CloneStatus, PREPARATION_TIME, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots, now_s,
};
use disk_format::layers::{self, SnapshotError, Stack};
use disk_format::{LockMode, Store, StoreError, read_superblock};
use model::{SNAPSHOTS_MAX, SnapshotName};

/// The folder of a volume that no process serves.
pub struct Unserved(pub PathBuf);

impl Snapshots for Unserved {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        let (mut list, is_kept) = (list(&self.0)?, clones::is_kept(&self.0));
        list.snapshots.iter_mut().for_each(|snapshot| snapshot.deleted |= is_kept);
        Ok(list)
    }

    fn clones(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        clones::of(&self.0)
    }

    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        let store = Store::open_unused(&self.0).map_err(|error| match error {
            StoreError::Open { pid, .. } => {
                SnapshotFailure::new(Cause::Elsewhere, format!("process {pid} has the volume open: name its socket"))
            }
            error => error.into(),
        })?;
        Locked(&store).apply(edit)
    }
}

/// A volume whose lock this process has, with [`LockMode::Exclusive`], and that it does not write at the moment.
pub struct Locked<'a>(pub &'a Store);

impl Snapshots for Locked<'_> {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        list(self.0.dir())
    }

    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        prepare(self.0.dir(), edit)?;
        apply(self.0, edit)?;
        Ok(Duration::ZERO)
    }
}

pub(super) fn list(dir: &Path) -> Result<SnapshotList, SnapshotFailure> {
    Ok(SnapshotList::of(&layers::read_list(dir)?.snapshots(), Some(dir)))
}

/// Does what can fail or take long, while the guest goes on.
pub(super) fn prepare(dir: &Path, edit: &SnapshotEdit) -> Result<(), SnapshotFailure> {
    if edit.is_deletion() {
        return Ok(());
    }
    // In its sandbox this process could not open such a volume a second time.
    if let Some(device) = disk_format::linked_device(dir) {
        return Err(SnapshotError::OnDevice(device).into());
    }
    let (theirs, (answer, answered)) = (dir.to_owned(), channel());
    let prepare = move || {
        let store = Store::open(&theirs, LockMode::Inspect)?;
        if store.layers()?.snapshots().len() >= SNAPSHOTS_MAX {
            return Err(SnapshotError::TooMany);
        }
        store.prepare_snapshot()?;
        Ok(store.sync_sectors()?)
    };
    // It is not waited for, as the disk may hang.
    let started = thread::Builder::new().name("prepare".to_owned()).spawn(move || _ = answer.send(prepare()));
    started.map_err(SnapshotFailure::other)?;
    let slow =
        |_| SnapshotFailure::other(format!("{} did not flush in time: check its disk, and try again", dir.display()));
    Ok(answered.recv_timeout(PREPARATION_TIME).map_err(slow)??)
}

/// The caller has the lock, and no guest runs.
pub(super) fn apply(store: &Store, edit: &SnapshotEdit) -> Result<(), SnapshotFailure> {
    let stack = Stack::open(store, false)?;
    match edit {
        SnapshotEdit::Take(name) => stack.take(name, now_s(), read_superblock(store.dir())?.size_bytes)?,
        SnapshotEdit::Delete(name) | SnapshotEdit::DeleteHeld(name) => {
            stack.hide(name)?;
            clones::unneeded(store.dir())?.iter().try_for_each(|name| stack.delete(name))?;
        }
    }
    Ok(())
}

/// Drops the hidden snapshots whose last clone has gone. The caller has the lock, and no guest runs.
pub(super) fn drop_unneeded(store: &Store) -> Result<(), SnapshotError> {
    clones::unneeded(store.dir())?.iter().try_for_each(|name| Stack::open(store, false)?.delete(name))
}
