//! The snapshots of a replicated volume. Only its writer can change them, so a process on standby borrows the volume
//! for that.

use std::sync::Arc;
use std::time::Duration;

use super::{Copies, Inner};
use crate::contract::{ClaimError, Guest};
use admin::snapshots::{Cause, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots};
use disk_format::Cipher;
use disk_format::layers::SnapshotError;
use model::{ClaimKind, View};
use process::locks::{lock, unpoisoned};
use replication_io::measure;
use replication_io::writer::ReplicatedVolume;
use view_store::ViewStoreError;
use volume::attachment::Attachment;

/// The snapshots of a volume, for a process that serves no guest.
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
                Ok(measure::snapshots(&view, Some(self.plan.copy.dir())))
            }
        }
    }

    /// Runs an edit under this process's present claim. Returns `None` if it has no claim that is served.
    pub(super) fn edit_if_claimed(self: &Arc<Self>, edit: &SnapshotEdit) -> Option<Result<Duration, SnapshotFailure>> {
        let claimed = lock(&self.state).claimed.clone()?;
        let copies = claimed.copies()?;
        if !copies.is_served() {
            return None;
        }
        if let Err(failure) = self.check_store(edit) {
            return Some(Err(failure));
        }
        Some(self.edit(copies, edit))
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

    /// Fails if the store of views cannot keep snapshots. The writer would otherwise retry forever to store a view that
    /// the store refuses.
    fn check_store(&self, edit: &SnapshotEdit) -> Result<(), SnapshotFailure> {
        match edit {
            SnapshotEdit::Take(_) => (self.plan.views)().check_snapshots().map_err(|error| match error {
                ViewStoreError::DropsSnapshots { .. } => SnapshotFailure::new(Cause::Unfit, error),
                error => SnapshotFailure::other(error),
            }),
            SnapshotEdit::Delete(_) | SnapshotEdit::DeleteHeld(_) => Ok(()),
        }
    }

    /// Claims or borrows the volume, and runs an edit. No guest may be using the volume in this process.
    pub(super) fn edit_at_rest(self: &Arc<Self>, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        if self.plan.setup.superblock.cipher == Cipher::None {
            return Err(SnapshotError::NotEncrypted.into());
        }
        self.check_store(edit)?;
        if self.is_last_writer().map_err(SnapshotFailure::other)? {
            let program = Guest { is_program: true, ..Guest::default() };
            let attachment = self.claim(program, ClaimKind::Service, &|| true).map_err(|error| self.refusal(error))?;
            return self.edit_without_guest(&attachment, edit);
        }
        let attachment = self.borrow().map_err(|error| self.refusal(error))?;
        let edited = self.edit_without_guest(&attachment, edit);
        let ended = self.end_claim();
        edited?;
        ended.map_err(SnapshotFailure::other)?;
        Ok(Duration::ZERO)
    }

    fn edit_without_guest(
        self: &Arc<Self>,
        attachment: &Arc<Attachment>,
        edit: &SnapshotEdit,
    ) -> Result<Duration, SnapshotFailure> {
        // At rest, the snapshot needs no checkpoint of its own.
        self.rest(attachment).map_err(SnapshotFailure::other)?;
        if let Some(copies) = attachment.copies() {
            self.edit(copies, edit)?;
        }
        Ok(Duration::ZERO)
    }

    /// Converts the error of a claim into the failure of the edit that needed it.
    fn refusal(&self, error: ClaimError) -> SnapshotFailure {
        match error {
            ClaimError::InUse { .. } => {
                let node = match self.load() {
                    Ok((_, View { writer: Some(writer), .. })) => format!("node {}", writer.node),
                    _ => "another node".to_owned(),
                };
                let reason = format!("the volume is in use on {node}: run this command there");
                SnapshotFailure::new(Cause::Elsewhere, reason)
            }
            ClaimError::Silent { .. } => SnapshotFailure::new(Cause::Elsewhere, error),
            ClaimError::Unsettled { .. } => SnapshotFailure::new(Cause::Unsettled, error),
            error => SnapshotFailure::other(error),
        }
    }
}
