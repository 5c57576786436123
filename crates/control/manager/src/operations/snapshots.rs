//! Takes, lists and deletes snapshots.
//!
//! The volume's writer does the work: see [`orders`](crate::orders). No key is needed if that is a process of this host.

use std::path::PathBuf;

use crate::folder_snapshots::{Unserved, look_at};
use crate::orders::instant::{self, TakenTogether, WantedSnapshot};
use crate::orders::turn::Turn;
use crate::orders::{Order, Refusal, Refused, Route, SnapshotOutcome, Subject, Terms, give};
use crate::{Handle, Kind, ManagerError};
use admin::client::{self, AskError};
use admin::snapshots::{CloneStatus, Edited, SnapshotEdit, SnapshotFailure, SnapshotList, SnapshotStatus, Snapshots};
use disk_format::layers::SnapshotError;
use model::SnapshotName;
use replication_io::measure;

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
    /// The snapshot is deleted. Its space stays in use while these clones need it. `next` is the snapshot that followed it.
    Deleted { clones: Vec<CloneStatus>, next: Option<SnapshotName> },
    /// There was no such snapshot. `is_merging` is true if the space of an earlier deletion has yet to return.
    Absent { is_merging: bool },
}

/// Takes a snapshot, unless one of that name exists.
pub fn take(volume: &Handle, name: &SnapshotName) -> Result<Taken, ManagerError> {
    let edited = edit(volume, SnapshotEdit::Take(name.clone()), Terms::default())?;
    let Some(snapshot) = edited.snapshot else { return Err(unknown(volume, name)) };
    Ok(Taken { snapshot, is_new: edited.is_changed, pause_us: edited.pause_us })
}

/// Takes a snapshot of each volume, all at one instant. None may have one of that name. Returns how long writes have waited, in µs.
///
/// After an error no volume has the snapshot, as far as this command has taken it, and could delete it again.
pub fn take_together(volumes: &[Handle], name: &SnapshotName) -> Result<u64, ManagerError> {
    let wanted: Vec<_> =
        volumes.iter().map(|volume| WantedSnapshot { volume, name, terms: Terms::default() }).collect();
    let TakenTogether { outcomes, flaw } = instant::take_together(&wanted, &|| ());
    let mut failure = None;
    let mut taken = Vec::new();
    let mut pause_us = 0;
    for (snapshot, outcome) in wanted.iter().zip(outcomes) {
        let volume = snapshot.volume;
        match outcome {
            Ok(outcome) if !snapshot.is_own(&outcome) => {
                log::warn!("snapshot {name} of {volume} stays, as another command may have taken it");
            }
            Ok(outcome) => {
                outcome.log_warnings(volume);
                pause_us = pause_us.max(outcome.edited.pause_us);
                taken.push(volume);
            }
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    let Some(failure) = failure.or(flaw.map(ManagerError::NoInstant)) else { return Ok(pause_us) };
    for volume in taken {
        if let Err(error) = edit(volume, SnapshotEdit::Delete(name.clone()), Terms::default()) {
            log::warn!("snapshot {name} stays: {error}");
        }
    }
    Err(failure)
}

/// Lists the snapshots of a volume, each with the clones that need it.
pub fn list(volume: &Handle) -> Result<SnapshotList, ManagerError> {
    Access::to(volume)?.list_with_clones()
}

/// The names of a volume's snapshots, oldest first.
pub fn names(volume: &Handle) -> Result<Vec<SnapshotName>, ManagerError> {
    let list = Access::to(volume)?.list()?;
    Ok(list.snapshots.into_iter().map(|snapshot| snapshot.name).collect())
}

/// Deletes a snapshot. Its space returns with a [merge](super::merge).
pub fn delete(volume: &Handle, name: &SnapshotName) -> Result<Removal, ManagerError> {
    let turn = Turn::of_volume(volume, None)?;
    let before = list(volume)?;
    drop(turn);
    if !edit(volume, SnapshotEdit::Delete(name.clone()), Terms::default())?.is_changed {
        return Ok(Removal::Absent { is_merging: before.merging_bytes.is_some() });
    }
    let mut snapshots = before.snapshots.into_iter();
    let deleted = snapshots.find(|snapshot| snapshot.name == *name);
    let next = snapshots.next().map(|snapshot| snapshot.name);
    let clones = deleted.and_then(|snapshot| snapshot.needed_by).unwrap_or_default();
    Ok(Removal::Deleted { clones, next })
}

/// Takes or deletes a snapshot, and warns of each file system that was not frozen for it.
pub fn edit(volume: &Handle, edit: SnapshotEdit, terms: Terms<'_>) -> Result<Edited, ManagerError> {
    let outcome: SnapshotOutcome = give(volume, &Order::EditSnapshots(edit), terms)?;
    outcome.log_warnings(volume);
    Ok(outcome.edited)
}

/// The error for a snapshot that does not exist.
pub fn unknown(volume: &Handle, name: &SnapshotName) -> ManagerError {
    failed(volume, SnapshotError::Unknown(name.clone()).into())
}

/// The way to the list of a volume's snapshots.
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
            match client::snapshots(process) {
                // The process has just ended, or has stopped listening in the folder as its guest has left.
                Err(AskError::NotServed) if self.volume.kind().is_ok() => {}
                listed => return listed.map_err(|error| self.refused(error.into())),
            }
        }
        match self.volume.kind()? {
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                Unserved(dir.clone()).list().map_err(|source| failed(self.volume, source))
            }
            Kind::Copies(replicated) => {
                let view = replicated.view_even_if_kept()?;
                Ok(measure::snapshots(&view, Some(&replicated.copy_dir())))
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

    fn refused(&self, refusal: Refusal) -> ManagerError {
        let refused =
            Refused { volume: self.volume.to_string(), subject: Subject::Volume, refusal, route: Route::Here };
        ManagerError::Refused(Box::new(refused))
    }
}

fn failed(volume: &Handle, source: SnapshotFailure) -> ManagerError {
    ManagerError::Snapshots { place: volume.to_string(), source }
}
