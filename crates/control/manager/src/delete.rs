//! Deletes a volume or a snapshot in any [catalog](crate::catalog).
//!
//! A deletion only stores what the user wants. The [plan](crate::plan) then frees as much as no clone needs.

use std::path::PathBuf;

use crate::ManagerError;
use crate::catalog::{Catalog, Destroyed, Life, Obstacle, Role};
use crate::collect::{Asking, Outcome, collect};
use crate::holds::is_stand_in;
use admin::snapshots::SnapshotEdit;
use model::SnapshotName;

/// What has become of a deleted volume.
#[derive(Debug, PartialEq, Eq)]
pub enum Deleted {
    Gone(Destroyed),
    /// The data stays for the volume's clones. That of a volume in one folder is now in `folder`.
    Kept {
        folder: Option<PathBuf>,
    },
}

/// Deletes a volume with its snapshots. The same call finishes a deletion that was interrupted.
pub fn delete_volume(catalog: &mut dyn Catalog) -> Result<Deleted, ManagerError> {
    catalog.mark_deleted()?;
    match collect(catalog, Asking::AsNeeded)?.outcome {
        Outcome::Gone(destroyed) => Ok(Deleted::Gone(destroyed)),
        Outcome::Needed(_) | Outcome::Blocked { obstacle: Obstacle::Busy, .. } => {
            Ok(Deleted::Kept { folder: catalog.kept_folder() })
        }
        Outcome::Blocked { obstacle, .. } => Err(obstacle.into()),
    }
}

/// Deletes a snapshot, if it exists. A retired volume goes with its last snapshot.
pub fn delete_snapshot(catalog: &mut dyn Catalog, name: &SnapshotName) -> Result<(), ManagerError> {
    let Some(record) = catalog.record()? else { return Ok(()) };
    let is_last = record.snapshots_with(Role::Offered).all(|snapshot| snapshot.name == *name);
    let is_due = match record.life {
        Life::Live => false,
        // A node that has not answered may know of further snapshots.
        Life::Retired => !catalog.holds()?.iter().any(is_stand_in),
        Life::Deleted => true,
    };
    if is_due && is_last {
        return delete_volume(catalog).map(drop);
    }
    let Some(found) = record.snapshot(name) else { return Ok(()) };
    if found.role == Role::Hidden {
        return Ok(());
    }
    // A writer of version 0.5 would merge a held snapshot. It refuses the second kind of edit.
    let is_held = catalog.holds()?.iter().any(|hold| hold.layer == found.snapshot.layer);
    let edit = if is_held { SnapshotEdit::DeleteHeld(name.clone()) } else { SnapshotEdit::Delete(name.clone()) };
    catalog.delete_snapshot(&edit)
}
