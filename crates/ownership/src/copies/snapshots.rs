//! The snapshots of a replicated volume. Only its writer can change them, so a process on standby claims the volume for that.

use std::sync::Arc;
use std::time::Duration;

use super::{Copies, Inner};
use crate::service::{ClaimError, Guest};
use admin::snapshots::{Cause, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots};
use daemon::locks::{lock, unpoisoned};
use runtime::writer::ReplicatedVolume;
use store::Cipher;
use store::layers::SnapshotError;

/// For a process that serves no guest.
impl Snapshots for Copies {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        self.0.snapshots()
    }

    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        self.0.edit_at_rest(edit)
    }
}

impl Inner {
    pub(super) fn snapshots(&self) -> Result<SnapshotList, SnapshotFailure> {
        let claimed = lock(&self.state).claimed.clone();
        match claimed.as_ref().and_then(|claimed| claimed.copies()) {
            Some(copies) => copies.list(),
            None => {
                let (_, view) = self.load().map_err(SnapshotFailure::other)?;
                Ok(SnapshotList::of(view.sealed_snapshots(), Some(self.plan.copy.dir())))
            }
        }
    }

    /// Makes the change under the claim that this process has. None without one.
    pub(super) fn edit_if_claimed(self: &Arc<Self>, edit: &SnapshotEdit) -> Option<Result<Duration, SnapshotFailure>> {
        let claimed = lock(&self.state).claimed.clone()?;
        let copies = claimed.copies().filter(|copies| copies.is_served())?;
        Some(self.check_store(edit).and_then(|()| self.edit(copies, edit)))
    }

    fn edit(self: &Arc<Self>, copies: &ReplicatedVolume, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        let _editing = unpoisoned(self.editing.read());
        let pause = copies.apply(edit)?;
        if edit.is_deletion() {
            self.collect(copies, || ());
            self.collect_later(copies);
        }
        Ok(pause)
    }

    /// The writer would try again and again to store a view that the store refuses.
    fn check_store(&self, edit: &SnapshotEdit) -> Result<(), SnapshotFailure> {
        match edit {
            SnapshotEdit::Take(_) => (self.plan.views)().check_snapshots().map_err(SnapshotFailure::other),
            SnapshotEdit::Delete(_) | SnapshotEdit::DeleteHeld(_) => Ok(()),
        }
    }

    /// Claims the volume for the change. No guest uses it in this process.
    pub(super) fn edit_at_rest(self: &Arc<Self>, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        if self.plan.setup.superblock.cipher == Cipher::None {
            return Err(SnapshotError::NotEncrypted.into());
        }
        self.check_store(edit)?;
        let attachment = self.claim(Guest { is_program: true, ..Guest::default() }, &|| true);
        let attachment = attachment.map_err(|error| match error {
            ClaimError::InUse { .. } => {
                let writer = self.load().ok().and_then(|(_, view)| view.writer);
                let node = writer.map_or("another node".to_owned(), |writer| format!("node {}", writer.node));
                SnapshotFailure::new(
                    Cause::Elsewhere,
                    format!("the volume is in use on {node}: run this command there"),
                )
            }
            error => SnapshotFailure::other(error),
        })?;
        // Otherwise the writer makes checkpoints, which the process of a paused guest would take for writes.
        self.rest(&attachment).map_err(SnapshotFailure::other)?;
        attachment.copies().map(|copies| self.edit(copies, edit)).transpose()?;
        Ok(Duration::ZERO)
    }
}
