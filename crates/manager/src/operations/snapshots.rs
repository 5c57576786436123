//! Takes, lists and deletes snapshots.
//!
//! If a process of this host serves the volume, that process does the work, and no key is needed. Otherwise this
//! process opens the volume for a moment.

use std::io;
use std::path::{Path, PathBuf};

use super::turn::Turn;
use crate::folder_snapshots::{Unserved, look_at};
use crate::{Handle, Kind, ManagerError};
use admin::client;
use admin::snapshots::{
    Cause, CloneStatus, Edited, SnapshotEdit, SnapshotFailure, SnapshotList, SnapshotStatus, Snapshots,
};
use disk_format::layers::SnapshotError;
use model::SnapshotName;
use ownership::service::Ownership;

/// The result of [`take`].
pub struct Taken {
    pub snapshot: SnapshotStatus,
    /// False if a snapshot of that name existed already.
    pub is_new: bool,
    /// How long the guest's writes have waited.
    pub pause_us: u64,
}

/// The result of [`delete`].
pub enum Removal {
    /// The snapshot is deleted. Its space stays in use while these clones need it.
    Deleted { clones: Vec<CloneStatus> },
    /// There was no such snapshot. `is_merging` is true if the space of an earlier deletion has yet to return.
    Absent { is_merging: bool },
}

/// What to do if the last writer of a replicated volume has left writes unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsettled {
    /// Fail, because that writer's virtual machine may still run.
    Refuse,
    /// Claim the volume and settle those writes. The caller knows that no virtual machine is left.
    Settle,
}

/// Takes a snapshot, unless one of that name exists.
pub fn take(volume: &Handle, name: &SnapshotName) -> Result<Taken, ManagerError> {
    let _turn = wait_for_turn(volume)?;
    let edited = Access::to(volume)?.edit(&SnapshotEdit::Take(name.clone()))?;
    let Some(snapshot) = edited.snapshot else { return Err(unknown(volume, name)) };
    Ok(Taken { snapshot, is_new: edited.is_changed, pause_us: edited.pause_us })
}

/// Lists the snapshots of a volume, each with the clones that need it.
pub fn list(volume: &Handle) -> Result<SnapshotList, ManagerError> {
    Access::to(volume)?.list_with_clones()
}

/// Deletes a snapshot. Its space returns with a [merge](super::merge).
pub fn delete(volume: &Handle, name: &SnapshotName) -> Result<Removal, ManagerError> {
    let _turn = wait_for_turn(volume)?;
    let access = Access::to(volume)?;
    let before = access.list_with_clones()?;
    if !access.edit(&SnapshotEdit::Delete(name.clone()))?.is_changed {
        return Ok(Removal::Absent { is_merging: before.merging_bytes.is_some() });
    }
    let deleted = before.snapshots.into_iter().find(|snapshot| snapshot.name == *name);
    let clones = deleted.and_then(|snapshot| snapshot.needed_by).unwrap_or_default();
    Ok(Removal::Deleted { clones })
}

/// Takes or deletes a snapshot in this process. A replicated volume is borrowed for that.
///
/// The error is [`ManagerError::Snapshots`] unless the volume could not be opened.
pub fn edit_here(volume: &Handle, edit: &SnapshotEdit, unsettled: Unsettled) -> Result<Edited, ManagerError> {
    let replicated = match volume.kind()? {
        Kind::Folder(dir) => return Unserved(dir.clone()).edit(edit).map_err(|source| failed(volume, source)),
        Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => replicated,
    };
    let copies = replicated.open(volume.key()?)?.copies;
    let mut edited = copies.edit(edit);
    if unsettled == Unsettled::Settle && matches!(&edited, Err(failure) if failure.cause == Cause::Unsettled) {
        edited = match copies.claim_for_command() {
            Ok(_attachment) => copies.edit(edit),
            Err(error) => Err(SnapshotFailure::other(error)),
        };
    }
    let closed = copies.close();
    let edited = edited.map_err(|source| failed(volume, source))?;
    closed.map_err(|error| failed(volume, SnapshotFailure::other(error)))?;
    Ok(edited)
}

/// The error for a snapshot that does not exist.
pub fn unknown(volume: &Handle, name: &SnapshotName) -> ManagerError {
    failed(volume, SnapshotError::Unknown(name.clone()).into())
}

/// Waits until no other command of this host changes the volume's snapshots. This comes before the search for the
/// volume's process, which would otherwise find that other command.
pub(super) fn wait_for_turn(volume: &Handle) -> Result<Option<Turn>, ManagerError> {
    match volume.id() {
        Ok(id) => Ok(Turn::wait_for(id)),
        // The next step has a better error for a path that is no volume.
        Err(ManagerError::Store(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The way to the snapshots of a volume.
pub(super) struct Access<'a> {
    volume: &'a Handle,
    /// The process of this host that serves the volume.
    pub process: Option<PathBuf>,
}

impl Access<'_> {
    pub fn to(volume: &Handle) -> Result<Access<'_>, ManagerError> {
        Ok(Access { volume, process: volume.process()? })
    }

    /// Lists the snapshots. Only a process that serves the volume adds their clones.
    pub fn list(&self) -> Result<SnapshotList, ManagerError> {
        if let Some(process) = &self.process {
            return self.answer_of(process, client::snapshots(process));
        }
        match self.volume.kind()? {
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                Unserved(dir.clone()).list().map_err(|source| failed(self.volume, source))
            }
            Kind::Copies(replicated) => {
                let view = replicated.view_even_if_kept()?;
                Ok(SnapshotList::of(view.committed_snapshots(), Some(&replicated.copy_dir())))
            }
        }
    }

    fn list_with_clones(&self) -> Result<SnapshotList, ManagerError> {
        let mut list = self.list()?;
        if list.snapshots.is_empty() {
            return Ok(list);
        }
        if self.process.is_none() {
            return Ok(list.with_clones(self.volume.clones()));
        }
        // The sandbox of the process keeps it from reading the folders of the clones.
        for snapshot in &mut list.snapshots {
            for clone in snapshot.needed_by.iter_mut().flatten() {
                look_at(clone);
            }
        }
        Ok(list)
    }

    fn edit(&self, edit: &SnapshotEdit) -> Result<Edited, ManagerError> {
        match &self.process {
            Some(process) => self.answer_of(process, client::edit_snapshots(process, edit)),
            None => edit_here(self.volume, edit, Unsettled::Refuse),
        }
    }

    /// Unpacks the answer of the process that serves the volume.
    fn answer_of<T>(
        &self,
        process: &Path,
        answer: io::Result<Option<Result<T, SnapshotFailure>>>,
    ) -> Result<T, ManagerError> {
        match answer {
            Ok(Some(Ok(value))) => Ok(value),
            Ok(Some(Err(failure))) => Err(failed(self.volume, failure)),
            Ok(None) => Err(ManagerError::not_served_at(process)),
            // The process refuses a request that it does not know.
            Err(error) if error.kind() == io::ErrorKind::Other => {
                let reason = format!("{error}: if an older sealblk serves the disk, reload its service");
                Err(failed(self.volume, SnapshotFailure::other(reason)))
            }
            Err(source) => Err(ManagerError::Silent { place: process.to_owned(), source }),
        }
    }
}

fn failed(volume: &Handle, source: SnapshotFailure) -> ManagerError {
    ManagerError::Snapshots { place: volume.to_string(), source }
}
