//! The snapshots of a volume in one folder, for a process that does not serve the volume.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::ManagerError;
use crate::catalog::{FolderCatalog, Obstacle};
use crate::holds::FolderClones;
use crate::orders::{Addressee, Order, Refusal, Terms, execute};
use admin::discovery::{SERVED, search};
use admin::snapshots::{Cause, CloneStatus, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots};
use disk_format::layers::{merge_at_rest, read_list};
use disk_format::{Store, StoreError};
use model::SnapshotName;
use ownership::clones::Clones;
use ownership::folder::snapshots;
use volume::origin::parent_folder;

/// The folder of a volume that no process serves.
pub struct Unserved(pub PathBuf);

impl Snapshots for Unserved {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        let mut list = snapshots::list(&self.0)?;
        if FolderCatalog::is_kept(&self.0) {
            for snapshot in &mut list.snapshots {
                snapshot.deleted = true;
            }
        }
        Ok(list)
    }

    fn clones(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        FolderClones(self.0.clone()).list()
    }

    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        match Store::open_unused(&self.0) {
            Ok(store) => Locked(&store).apply(edit),
            Err(StoreError::Open { pid, .. }) => {
                let reason = format!("process {pid} has the volume open: name its socket");
                Err(SnapshotFailure::new(Cause::Elsewhere, reason))
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// A volume whose exclusive lock this process has, and that it does not write at the moment.
pub struct Locked<'a>(pub &'a Store);

impl Snapshots for Locked<'_> {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        snapshots::list(self.0.dir())
    }

    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        snapshots::prepare(self.0.dir(), edit)?;
        snapshots::apply(self.0, edit, &FolderClones(self.0.dir().to_owned()))?;
        Ok(Duration::ZERO)
    }
}

/// Adds to the status of a clone in a folder how far the clone is filled. The process that serves the parent cannot
/// tell, as its sandbox hides the clone's folder.
pub fn look_at(clone: &mut CloneStatus) {
    let dir = Path::new(&clone.name);
    if clone.filled_bytes.is_some() || !dir.is_absolute() {
        return;
    }
    if let Some(dir) = parent_folder(dir, clone.volume)
        && let Ok(list) = read_list(&dir)
        && let Some(origin) = list.origin()
    {
        clone.filled_bytes = Some(origin.filled_bytes);
    }
}

/// Deletes a snapshot in the process that has the volume open. If none has, this process deletes and merges it.
pub(crate) fn delete_anywhere(dir: &Path, edit: &SnapshotEdit) -> Result<(), ManagerError> {
    let failed = |source| ManagerError::Snapshots { place: dir.display().to_string(), source };
    let Some(pid) = disk_format::user_of(dir) else {
        let store = Store::open_unused(dir)?;
        Locked(&store).edit(edit).map_err(failed)?;
        merge_at_rest(&store, &|| false).map_err(|error| failed(error.into()))?;
        return Ok(());
    };
    // While its machine is off, a process does not listen in the folder.
    let mut places = Vec::new();
    for (socket, status) in search(&[SERVED.into()]).served {
        if status.device.process == pid {
            places.push(socket);
        }
    }
    places.push(dir.to_owned());
    let order = Order::EditSnapshots(edit.clone());
    for place in places {
        match execute(Addressee::Process(&place), &order, Terms::default()) {
            Err(error) if error.refusal() == Some(&Refusal::NotServed) => {}
            result => return result.map(drop),
        }
    }
    Err(Obstacle::Served.into())
}
