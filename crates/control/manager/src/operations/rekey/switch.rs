//! Puts the clone in the place of the old volume before it is filled, so that a guest waits only for a moment.
//!
//! No process serves the old volume meanwhile. After [`Rekeying::make_clone`] the steps are:
//!
//! 1. [`Rekeying::bequeath`] gives a replicated clone the settings, the last writer, and the name, which
//!    [counts](model::View::is_unused_successor) from the next step on.
//! 2. [`Rekeying::commit`] deletes the old volume, whose data stays until the clone is filled.
//! 3. [`Rekeying::take_place`] moves a clone in a folder to the path of the old volume.
//!
//! Until the commit the guest can go on with the old volume, because the snapshot counts as no change.

use super::{Rekeying, Stage, check_copies, folder, is_live, refusal};
use crate::operations::delete::{self, KeyUse};
use crate::operations::rename::FolderMove;
use crate::{Handle, Kind, ManagerError, Replicated, shared_settings};
use admin::snapshots::{SnapshotEdit, SnapshotFailure, Snapshots};
use disk_format::{LockMode, kept_folder};
use model::{ClaimKind, Since, Tickets, View};
use view_store::Swap;
use volume::{Volume, VolumeError};

impl Rekeying {
    /// Changes the plan, so that the clone replaces the old volume before it is filled.
    pub fn under_guest(self) -> Rekeying {
        Rekeying { is_under_guest: true, ..self }
    }

    /// Gives the clone what other hosts need to take it for the old volume.
    pub fn bequeath(&self, old: &Handle) -> Result<(), ManagerError> {
        let new = self.new_handle(old)?;
        let (Kind::Copies(old_copies), Kind::Copies(new_copies)) = (old.kind()?, new.kind()?) else { return Ok(()) };
        shared_settings::pass_on(old, &new)?;
        let old_view = old_copies.view()?;
        let Some(writer) = old_view.holder().filter(|writer| Some(writer.attachment) == self.claim) else {
            return Err(refusal(old, USED_MEANWHILE));
        };
        let first = new_copies.view()?;
        let mut next = first.claimed_by(writer.clone());
        next.name = Some(self.name.clone());
        swap(old, new_copies, &first, &next)?;
        crate::operations::rename::sign_name(&new, new_copies, &self.name)
    }

    /// Deletes the old volume unless it has changed. After an error, [`is_committed`](Self::is_committed) tells the outcome.
    pub fn commit(&self, old: &Handle) -> Result<(), ManagerError> {
        let new = self.new_handle(old)?;
        // This proves that the stored new key opens the clone, and that the clone can read the old volume.
        match new.kind()? {
            Kind::Copies(replicated) => drop(replicated.open(new.key()?)?),
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                let clone = Volume::on_standby(dir, new.key()?, LockMode::Exclusive)?;
                if let Some(origin) = clone.origin() {
                    origin.open_paths().map_err(VolumeError::from)?;
                }
            }
        }
        check_copies(old, &new)?;
        self.delete_old(old)
    }

    /// Whether the clone has replaced the old volume. Does not look at the clone while the old volume is there, so that
    /// no fault of a clone keeps the guest from the old volume.
    pub fn is_committed(&self, old: &Handle) -> Result<bool, ManagerError> {
        if self.new_id.is_none() {
            return Ok(false);
        }
        // The catalog of a replicated volume would load the key, which a locked host may lack at its boot.
        let is_deleted =
            if self.folder.is_some() { !is_live(&mut *self.old_catalog(old)?)? } else { old.is_deleted()? };
        Ok(is_deleted && self.stage_after_deletion(old)? == Stage::OldDeleted)
    }

    /// Moves the clone to the folder that the deleted volume had. Fails if the clone is not there.
    pub fn take_place(&self, old: &Handle) -> Result<(), ManagerError> {
        let (Some(place), Some(clone)) = (&self.folder, self.clone_folder()) else {
            return if self.has_clone(old)? { Ok(()) } else { Err(refusal(old, "its clone was not found")) };
        };
        let folder_move = match FolderMove::interrupted(&clone, place) {
            Some(interrupted) => interrupted,
            None if self.is_clone_in(place) => return Ok(()),
            None => FolderMove::plan(&clone, place)?,
        };
        folder_move.carry_out()?;
        folder_move.finish()
    }

    /// Takes the snapshot so that the guest's claim stays the last one, and returns the tickets of its content.
    pub(super) fn take_snapshot_under_loan(
        &mut self,
        old: &Handle,
        replicated: &Replicated,
    ) -> Result<Tickets, ManagerError> {
        let edit = SnapshotEdit::Take(self.snapshot());
        let failed = |source| ManagerError::Snapshots { place: old.to_string(), source };
        // A loan would take the volume from a paused machine on another host. The checks for a deletion refuse that.
        delete::prepare(old, KeyUse::Load)?;
        let borrowed = replicated.open(old.key()?)?.borrow()?;
        let during_loan = borrowed.snapshots().view();
        let tickets = borrowed.snapshots().tickets();
        let taken = borrowed.snapshots().edit(&edit);
        let released = borrowed.release().map_err(SnapshotFailure::other);
        taken.and(released).map_err(failed)?;

        // Another host may have claimed the volume since the end of the loan.
        self.claim = replicated.view()?.holder().map(|writer| writer.attachment);
        match self.claim {
            Some(claim) if during_loan.history.since(claim) == Since::Nobody => Ok(tickets),
            _ => Err(refusal(old, USED_MEANWHILE)),
        }
    }

    /// The stage of an attempt whose old volume is deleted. Another host may have used that volume and then replaced it
    /// by a clone of its own, so the deletion counts as the commit only if nothing has followed the snapshot.
    pub(super) fn stage_after_deletion(&self, old: &Handle) -> Result<Stage, ManagerError> {
        let is_unchanged = match (&self.folder, old.kind()?) {
            (Some(place), _) => {
                let kept = kept_folder(place, self.old_id);
                !disk_format::is_volume(&kept) || folder::is_unchanged_since(&kept, &self.snapshot())?
            }
            (None, Kind::Copies(replicated)) => {
                let history = replicated.store().read()?.history;
                self.claim.is_some_and(|claim| history.since(claim) == Since::Nobody)
            }
            (None, _) => false,
        };
        if is_unchanged {
            return Ok(Stage::OldDeleted);
        }
        if !self.is_clone_live(old)? {
            return Ok(Stage::Stale);
        }
        let clone = self.clone_argument();
        let reason = format!(
            "it was used and deleted by another command, so its clone is out of date. If nothing needs that clone, run \
             `sealblk volume delete {clone} --key {}`",
            self.new_key
        );
        Err(refusal(old, reason))
    }

    /// Makes sure that a replicated clone is not the disk, and cannot become the disk, before the clone is deleted.
    pub(super) fn rule_out_switch(&self, old: &Handle) -> Result<(), ManagerError> {
        if !self.is_under_guest || self.new_id.is_none() || !self.is_clone_live(old)? {
            return Ok(());
        }
        let new = self.new_handle(old)?;
        let (Kind::Copies(old_copies), Kind::Copies(new_copies)) = (old.kind()?, new.kind()?) else { return Ok(()) };
        if let Some(writer) = new_copies.view()?.holder()
            && Some(writer.attachment) != self.claim
            && !ClaimKind::of(writer.attachment).is_borrowed()
        {
            let node = &writer.node;
            let reason = format!(
                "its clone was used on {node}, and may have data of its own. If nothing needs that clone, run \
                 `sealblk volume delete {} --key {}`",
                self.clone_argument(),
                self.new_key
            );
            return Err(refusal(old, reason));
        }
        // The store may still carry out a commit whose answer was lost, unless the view has changed since.
        let view = old_copies.view()?;
        if view.writer.as_ref().map(|writer| writer.attachment) != self.claim {
            return Ok(());
        }
        swap(old, old_copies, &view, &View { number: view.number.next(), ..view.clone() })
    }

    /// Names the clone on a command line.
    fn clone_argument(&self) -> String {
        match self.clone_folder() {
            Some(dir) => dir.display().to_string(),
            None => self.attempt.to_string(),
        }
    }
}

/// Replaces the view of `volume`, which is the old volume or its clone.
pub(super) fn swap(old: &Handle, volume: &Replicated, present: &View, next: &View) -> Result<(), ManagerError> {
    match volume.store().swap(present.number, next)? {
        Swap::Stored => Ok(()),
        Swap::Conflict(actual) if actual == *next => Ok(()),
        Swap::Conflict(_) => Err(refusal(old, format!("another process has changed volume {}: try again", volume.id))),
    }
}

const USED_MEANWHILE: &str = "another process has used it meanwhile";
