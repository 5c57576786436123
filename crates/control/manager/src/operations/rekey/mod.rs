//! Replaces a volume by one with the same content and another key.
//!
//! A volume's key is fixed, so the data has to be written again. The steps are:
//!
//! 1. [`Rekeying::make_clone`] takes a snapshot of the old volume, and clones it under the new key.
//! 2. [`Rekeying::fill`] copies all data into the clone.
//! 3. [`Rekeying::replace_old`] deletes the old volume, and gives its folder or its name to the clone.
//!
//! Under a guest, step 3 comes before step 2: see `switch`. `readiness` checks beforehand that the fill will then succeed,
//! and `guest_fill` waits for that fill. In both orders, [`Rekeying::clear_remains`] comes last.
//!
//! The deletion is the point of no return. Until then the old volume is whole and may be used again, on any host. So
//! it is deleted only if nothing has changed it since the snapshot. Otherwise the clone is
//! [discarded](Rekeying::discard).
//!
//! The caller keeps the [`Rekeying`] and the new key on stable storage from before the first step until after the
//! last. Each step can be repeated after a crash: [`Rekeying::stage`] says where to go on.

mod folder;
mod guest_fill;
mod readiness;
mod remains;
mod switch;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::clone::{NewClone, clone};
use super::create::discard_empty_copies;
use super::delete::{self, KeyUse};
use super::fill::{FULL_RATE, Remedy, fill_here};
use super::merge::{Patience, merge};
use super::snapshots::{self, Removal};
use super::{Unwatched, Watcher, rename};
use crate::catalog::{Catalog, FolderCatalog, Life};
use crate::collect::{collect_or_warn, release};
use crate::copies::count::good_copies;
use crate::folder_snapshots::Unserved;
use crate::{Handle, Kind, ManagerError, Replicated, wrapped_keys};
use admin::snapshots::{SnapshotEdit, SnapshotFailure, Snapshots};
use disk_format::{Cipher, Claims, LockMode, Store};
use model::{DiskName, Member, MemberState, OriginSource, SnapshotName, Tickets, View};
use process::mount_table::is_mount_point;
use view_store::ViewStoreError;
use volume::Volume;

pub use guest_fill::{Absence, RETURN_TIME, await_fill};
pub use readiness::{Unready, check_ready, scrub_and_await_backups};
pub use remains::Remains;

/// One attempt to give a volume a new key. Its methods take the handle of the old volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Rekeying {
    /// Makes the names of the snapshot and the clone unique. It is also the id of a replicated clone.
    attempt: Uuid,
    pub old_id: Uuid,
    /// The id of the clone, once the clone is made.
    pub new_id: Option<Uuid>,
    /// The source of the new key, as for `--key`.
    new_key: String,
    /// The folder of a volume in one folder, without links.
    folder: Option<PathBuf>,
    /// The name that a replicated clone gets at the end.
    name: DiskName,
    /// For a replicated volume: the last claim before the snapshot. Every later writer has another claim.
    claim: Option<Uuid>,
    /// True if the clone replaces the old volume before it is filled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_under_guest: bool,
    /// The nodes that were members of a replicated volume, and may not have deleted their copies yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_members: Vec<Member>,
}

/// How far an attempt has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The clone is missing, or the old volume has changed. The attempt can only be discarded.
    Stale,
    /// The clone has the content of the old volume, and may have to be filled.
    Cloned,
    /// The old volume is deleted. The attempt can only be finished.
    OldDeleted,
}

impl Rekeying {
    /// Checks that a volume can get a new key, and changes nothing. A replicated volume that has no name will get
    /// `name`.
    pub fn plan(old: &Handle, attempt: Uuid, new_key: String, name: &DiskName) -> Result<Rekeying, ManagerError> {
        let mut planned = Rekeying {
            attempt,
            old_id: old.id()?,
            new_id: None,
            new_key,
            folder: None,
            name: name.clone(),
            claim: None,
            is_under_guest: false,
            former_members: Vec::new(),
        };
        match old.kind()? {
            Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
            Kind::Folder(dir) => {
                let store = Store::open(dir, LockMode::Inspect)?;
                if store.superblock().cipher == Cipher::None {
                    return Err(refusal(old, NOT_ENCRYPTED));
                }
                if store.device().is_some() {
                    return Err(refusal(old, ON_DEVICE));
                }
                if is_mount_point(dir) {
                    return Err(refusal(old, MOUNT_POINT));
                }
                // Checks the key.
                Volume::elsewhere(store.superblock().clone(), old.key()?)?;
                let resolved = dir.canonicalize().map_err(|source| ManagerError::Open { path: dir.clone(), source })?;
                planned.folder = Some(resolved);
            }
            Kind::Copies(replicated) => {
                if replicated.object().is_some() {
                    return Err(refusal(old, IN_CLUSTER));
                }
                let view = replicated.view()?;
                if old.key()?.is_none() {
                    return Err(refusal(old, NOT_ENCRYPTED));
                }
                if let Some(origin) = &view.origin
                    && matches!(origin.source, OriginSource::Image(_))
                {
                    return Err(refusal(old, "it still reads its image: run `sealblk disk fill` for it first"));
                }
                planned.former_members = view.members.clone();
                planned.former_members.retain(|member| member.state == MemberState::Retired);
                if let Some(name) = view.name {
                    planned.name = name;
                }
            }
        }
        Ok(planned)
    }

    /// Finds out how far the attempt has come.
    pub fn stage(&self, old: &Handle) -> Result<Stage, ManagerError> {
        if self.new_id.is_none() {
            return Ok(Stage::Stale);
        }
        if !is_live(&mut *self.old_catalog(old)?)? {
            return if self.is_under_guest { self.stage_after_deletion(old) } else { Ok(Stage::OldDeleted) };
        }
        if self.is_clone_live(old)? && self.is_unchanged(old)? { Ok(Stage::Cloned) } else { Ok(Stage::Stale) }
    }

    /// Takes the snapshot, and makes the clone. Fails if any process serves the old volume, on any host.
    pub fn make_clone(&mut self, old: &Handle, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
        let tickets = match old.kind()? {
            Kind::Copies(replicated) if self.is_under_guest => self.take_snapshot_under_loan(old, replicated)?,
            Kind::Copies(replicated) => self.take_snapshot_under_claim(old, replicated, progress)?,
            Kind::Folder(dir) | Kind::OneCopy(dir) => self.take_snapshot_of_folder(old, dir)?,
        };
        let new = NewClone {
            folder: &self.clone_folder().unwrap_or_default(),
            name: &self.draft_name(),
            id: self.attempt,
            key: &self.new_key,
            size_bytes: None,
            members: &[],
            failure_mode: None,
            class: None,
        };
        self.new_id = Some(clone(old, &self.snapshot(), &new, progress)?.id);
        self.pass_on_tickets(old, tickets)
    }

    /// Lets each guest that could go on with the old volume go on with the clone.
    fn pass_on_tickets(&self, old: &Handle, tickets: Tickets) -> Result<(), ManagerError> {
        let cache_loss = match old.kind()? {
            Kind::Copies(replicated) => replicated.view()?.ticket_record().cache_loss,
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                let store = Store::open(dir, LockMode::Inspect)?;
                Claims::read(&store).cache_loss().cloned()
            }
        };
        match self.new_handle(old)?.kind()? {
            Kind::Copies(new) => {
                let first = new.view()?;
                let mut next = View { number: first.number.next(), ..first.clone() };
                next.ticket_record_mut().cache_loss = cache_loss;
                next.ticket_record_mut().begin_with(tickets);
                switch::swap(old, new, &first, &next)
            }
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                Ok(Claims::inherit(&Store::open(dir, LockMode::Exclusive)?, tickets, cache_loss)?)
            }
        }
    }

    /// Stores the new key with the clone, if this host has a wrapping key. `serial` is the
    /// serial number that the disk keeps.
    pub fn store_wrapped_key(&self, old: &Handle, serial: &str) -> Result<(), ManagerError> {
        wrapped_keys::store_with_serial_if_missing(&self.new_handle(old)?, Some(serial))
    }

    /// Copies all data into the clone. This also proves that the stored new key opens the clone.
    pub fn fill(&self, old: &Handle, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
        fill_here(&self.new_handle(old)?, Remedy::None, FULL_RATE, progress)
    }

    /// Deletes the old volume unless it has changed, and puts the clone in its place. The clone must be filled.
    pub fn replace_old(&self, old: &Handle) -> Result<(), ManagerError> {
        let new = self.new_handle(old)?;
        let record = new.catalog()?.record()?;
        if !record.is_some_and(|record| Some(record.id) == self.new_id && record.parent.is_none()) {
            return Err(refusal(old, format!("{new} is not its filled clone")));
        }
        if is_live(&mut *self.old_catalog(old)?)? {
            check_copies(old, &new)?;
            self.delete_old(old)?;
        } else {
            // The deletion may have been interrupted.
            collect_or_warn(&mut *self.old_catalog(old)?);
            wrapped_keys::remove_of_destroyed_or_warn(old);
        }
        match (new.kind()?, &self.folder) {
            (Kind::Copies(replicated), _) => rename::store_name(&new, replicated, &self.name),
            (Kind::Folder(clone), Some(place)) if clone != place => folder::move_into_place(clone, place),
            _ => Ok(()),
        }
    }

    /// Deletes the clone and the snapshot, or whatever an interrupted step has made of them.
    pub fn discard(&self, old: &Handle) -> Result<(), ManagerError> {
        if self.stage(old)? == Stage::OldDeleted {
            return Err(refusal(old, "the old volume is deleted, so the change cannot be taken back"));
        }
        let new = self.new_handle(old)?;
        // An earlier call has ended if the caller has already removed the key of a deleted clone.
        if self.is_clone_live(old)? || (self.has_clone(old)? && new.key().is_ok()) {
            self.rule_out_switch(old)?;
            delete::delete(&new)?;
        }
        let mut catalog = self.old_catalog(old)?;
        match self.clone_folder() {
            Some(dir) => folder::discard_remains(&dir, &mut *catalog)?,
            None => self.discard_remains_of_copies(old, &mut *catalog)?,
        }
        let has_snapshot = catalog.record()?.is_some_and(|record| record.snapshot(&self.snapshot()).is_some());
        if has_snapshot
            && is_live(&mut *catalog)?
            && let Removal::Deleted { .. } = snapshots::delete(old, &self.snapshot())?
        {
            merge(old, Patience::Moment, &mut Unwatched)?;
        }
        Ok(())
    }

    /// Takes the snapshot of a volume in one folder, and returns the tickets of its content.
    fn take_snapshot_of_folder(&self, old: &Handle, dir: &Path) -> Result<Tickets, ManagerError> {
        if self.is_under_guest {
            let taken = Unserved(dir.to_owned()).edit(&SnapshotEdit::Take(self.snapshot()));
            taken.map_err(|source| ManagerError::Snapshots { place: old.to_string(), source })?;
        } else {
            drop(Store::open_unused(dir)?);
            snapshots::take(old, &self.snapshot())?;
        }
        let store = Store::open(dir, LockMode::Inspect)?;
        Ok(Claims::read(&store).tickets(&store))
    }

    /// Takes the snapshot of a replicated volume under a claim of its own, and returns the tickets of its content.
    fn take_snapshot_under_claim(
        &mut self,
        old: &Handle,
        replicated: &Replicated,
        progress: &mut dyn Watcher,
    ) -> Result<Tickets, ManagerError> {
        // A claim would take the volume from a paused machine on another host. The checks for a deletion refuse that.
        delete::prepare(old, KeyUse::Load)?;
        let claimed = replicated.open(old.key()?)?.claim()?;
        self.claim = Some(claimed.attachment().claim());
        let tickets = claimed.snapshots().tickets();
        // The fill could not read the blocks that a power cut has left unproven.
        if let Some(copies) = claimed.attachment().copies().filter(|copies| copies.is_early_scrub_due()) {
            log::warn!("{old}: a scrub is due, and comes first");
            if let Err(error) = copies.scrub(SCRUB_RATE, || progress.goes_on()) {
                log::warn!("{old}: the scrub has not ended: {error}");
            }
        }
        let taken = claimed.snapshots().edit(&SnapshotEdit::Take(self.snapshot()));
        let released = claimed.release().map_err(SnapshotFailure::other);
        taken.and(released).map_err(|source| ManagerError::Snapshots { place: old.to_string(), source })?;
        Ok(tickets)
    }

    /// Whether the old volume still has the content of the snapshot, and no later snapshot.
    fn is_unchanged(&self, old: &Handle) -> Result<bool, ManagerError> {
        match old.kind()? {
            Kind::Folder(dir) | Kind::OneCopy(dir) => folder::is_unchanged_since(dir, &self.snapshot()),
            Kind::Copies(replicated) => {
                let view = replicated.view()?;
                let Some(writer) = view.holder() else { return Ok(false) };
                let Some(last) = view.committed_snapshots().last() else { return Ok(false) };
                // A loan leaves the writer as it is, and may take a snapshot or make the volume larger.
                Ok(Some(writer.attachment) == self.claim
                    && last.name == self.snapshot()
                    && last.size_bytes == view.size_bytes)
            }
        }
    }

    fn delete_old(&self, old: &Handle) -> Result<(), ManagerError> {
        let by_resolved_path;
        let mut to_delete = old;
        if let Some(dir) = &self.folder
            && let Some(clone) = self.clone_folder()
        {
            folder::copy_owner(dir, &clone)?;
            // The old handle may name a link to the folder.
            by_resolved_path = Handle::of_folder(dir.clone(), old.options()?.clone());
            to_delete = &by_resolved_path;
        }
        // A prepared deletion fails if a replicated volume is claimed later. So no writer slips in after the check.
        let deletion = delete::prepare(to_delete, KeyUse::Load)?;
        if !self.is_unchanged(old)? {
            return Err(refusal(old, "it was used meanwhile, so the copy is out of date"));
        }
        match deletion.carry_out() {
            Ok(_) => Ok(()),
            // The last step reports these copies.
            Err(ManagerError::CopiesLeft { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Deletes the copies and the hold of a replicated clone that has never got its view.
    fn discard_remains_of_copies(&self, old: &Handle, old_catalog: &mut dyn Catalog) -> Result<(), ManagerError> {
        // The hold is stored before any copy is made.
        if !old_catalog.holds()?.iter().any(|hold| hold.clone == self.attempt) {
            return Ok(());
        }
        if let Kind::Copies(replicated) = old.kind()? {
            let view = replicated.view_even_if_kept()?;
            let members: Vec<_> = view.present().map(Member::as_new).collect();
            discard_empty_copies(&self.new_handle(old)?, &members)?;
        }
        release(old_catalog, self.attempt)
    }

    /// The catalog of the old volume. It leaves the clone alone once the clone has the old folder's path.
    fn old_catalog<'a>(&self, old: &'a Handle) -> Result<Box<dyn Catalog + 'a>, ManagerError> {
        match &self.folder {
            Some(dir) => Ok(Box::new(FolderCatalog::of_volume(dir, self.old_id))),
            None => old.catalog(),
        }
    }

    fn is_clone_live(&self, old: &Handle) -> Result<bool, ManagerError> {
        Ok(self.has_clone(old)? && !self.new_handle(old)?.is_deleted()?)
    }

    /// Whether the clone has a record, even one that says that the clone is deleted.
    fn has_clone(&self, old: &Handle) -> Result<bool, ManagerError> {
        if let Some(dir) = self.clone_folder() {
            return Ok(disk_format::is_volume(&dir) || disk_format::is_interrupted(&dir));
        }
        match self.new_handle(old)?.kind()? {
            Kind::Copies(new) => match new.store().read() {
                Ok(_) => Ok(true),
                Err(ViewStoreError::NotFound { .. }) => Ok(false),
                Err(error) => Err(error.into()),
            },
            Kind::Folder(_) | Kind::OneCopy(_) => Ok(false),
        }
    }

    /// The handle of the clone, wherever the clone is now.
    fn new_handle(&self, old: &Handle) -> Result<Handle, ManagerError> {
        let options = old.options()?.with_other_key(Some(self.new_key.clone()));
        let (Some(place), Some(clone)) = (&self.folder, self.clone_folder()) else {
            return Ok(Handle::of_id(self.attempt, options));
        };
        Ok(Handle::of_folder(if self.is_clone_in(place) { place.clone() } else { clone }, options))
    }

    fn is_clone_in(&self, dir: &Path) -> bool {
        matches!(disk_format::read_superblock(dir), Ok(found) if Some(found.id) == self.new_id)
    }

    /// The folder in which the clone is made, beside the old folder.
    fn clone_folder(&self) -> Option<PathBuf> {
        let mut path = self.folder.clone()?.into_os_string();
        path.push(format!(".{}", self.draft_name()));
        Some(path.into())
    }

    /// The name of the snapshot.
    fn snapshot(&self) -> SnapshotName {
        if self.is_under_guest {
            return SnapshotName::for_successor(self.attempt);
        }
        self.draft_name().parse().expect("letters, digits and a hyphen")
    }

    /// The name with which a replicated clone is made, and the suffix of the folder of another clone.
    fn draft_name(&self) -> String {
        format!("rekey-{}", short(self.attempt))
    }
}

/// Fails if the clone has fewer good copies than the old volume, as when the fill has found a node full.
fn check_copies(old: &Handle, new: &Handle) -> Result<(), ManagerError> {
    let (Kind::Copies(old_copies), Kind::Copies(new_copies)) = (old.kind()?, new.kind()?) else { return Ok(()) };
    let configs = old_copies.host()?.tls.current();
    let new_view = new_copies.view()?;
    let needed = good_copies(&old_copies.view()?, &configs).min(new_view.wanted_copies()).max(1);
    let good = good_copies(&new_view, &configs);
    if good < needed {
        let reason = format!(
            "only {good} of {needed} copies with the new key are in sync: see `sealblk disk list --all`, and try again"
        );
        return Err(refusal(old, reason));
    }
    Ok(())
}

/// The first digits of an id, for the names of files.
pub fn short(id: Uuid) -> String {
    id.simple().to_string()[..8].to_owned()
}

fn is_live(catalog: &mut dyn Catalog) -> Result<bool, ManagerError> {
    Ok(matches!(catalog.record()?, Some(record) if record.life == Life::Live))
}

fn refusal(volume: &Handle, reason: impl ToString) -> ManagerError {
    ManagerError::NotRekeyed { place: volume.to_string(), reason: reason.to_string() }
}

/// In bytes a second. No guest uses the volume meanwhile.
const SCRUB_RATE: u64 = 1 << 30;
const NOT_ENCRYPTED: &str = "it is not encrypted: use `sealblk disk export` and `import`";
const ON_DEVICE: &str = "it is on a block device, and can have no clone: use `sealblk disk export` and `import`";
const MOUNT_POINT: &str =
    "its directory is a mount point, which cannot be replaced: move the volume into a directory there";
const IN_CLUSTER: &str = "it is a volume of a cluster: clone its PVC instead, which gives the clone a new key";
