//! Backs one volume up to one target.
//!
//! The snapshot of the newest backup stays, because the layers above it are what the next backup has to read. Each
//! run deletes the [snapshots that no backup needs](super::leftovers), such as those of a killed run.

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::group::GroupMember;
use super::leftovers::Run;
use super::source::{self, Ciphertext};
use super::{home, mounts};
use crate::operations::CommandJob;
use crate::operations::merge::{Patience, merge};
use crate::operations::{Watcher, snapshots};
use crate::orders::instant::WantedSnapshot;
use crate::orders::{Courier, Terms};
use crate::sealed_json;
use crate::{Handle, Kind, ManagerError, drive_class, wrapped_keys};
use admin::snapshots::{SnapshotEdit, now_s};
use backup::create::{Created, NewBackup, Source, create};
use backup::{Archive, BackupError, BackupPermit, Disk, Group, Provenance, Pvc, Target, TargetPlace, snapshot_name};
use crypto::derive::WriterKey;
use crypto::wrap::Wrapping;
use crypto::xts::XtsKey;
use keys::ring::KeyRing;
use model::SnapshotName;
use process::wait;
use volume::Volume;

/// A request for a backup.
pub struct BackupRequest<'a> {
    pub volume: &'a Handle,
    pub target: &'a Target,
    /// An existing snapshot to back up. `None` takes one.
    pub snapshot: Option<SnapshotName>,
    pub right: Right,
    /// True if every piece is read and stored anew.
    pub is_full: bool,
    /// True if the user confirms that the volume's key is backed up elsewhere.
    pub key_is_saved: bool,
    /// Takes the orders for snapshots to the node that serves the volume.
    pub courier: &'a dyn Courier,
    /// `None` for the disk of a host.
    pub pvc: Option<PvcOfVolume>,
    /// See [`Provenance::schedule`].
    pub schedule: Option<&'a str>,
    /// The VM that has the disk. A backup with a permit leaves it out.
    pub vm: Option<VmDefinition>,
}

/// The definition of a VM of libvirt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VmDefinition {
    pub name: String,
    pub xml: String,
}

impl VmDefinition {
    /// The definition that a backup has of its disk's VM.
    pub fn of_backup(disk: &Disk, key: &XtsKey) -> Option<VmDefinition> {
        sealed_json::open(disk.vm.as_ref()?, &VmDefinition::wrapping(key, disk.volume))
    }

    fn wrapping(key: &XtsKey, volume: Uuid) -> Wrapping<'_> {
        Wrapping { key, volume, context: b"definition" }
    }
}

/// The PVC whose volume is backed up.
#[derive(Clone)]
pub struct PvcOfVolume {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// The Secret with the volume's key, as a key source.
    pub key_source: String,
    pub record: Pvc,
}

/// What lets this process sign the backup.
pub enum Right {
    /// The volume's key, from where the handle says.
    Key,
    Permit(BackupPermit),
}

/// A backup that is checked and can begin. Call [`take_snapshot`](Self::take_snapshot), and then [`run`](Self::run).
///
/// Dropping it before the backup is finished deletes the snapshot that it has taken.
pub struct BackupJob<'a> {
    volume: &'a Handle,
    target: &'a Target,
    courier: &'a dyn Courier,
    key: Option<&'a XtsKey>,
    stores_key: bool,
    permit: BackupPermit,
    disk: Disk,
    schedule: Option<&'a str>,
    is_full: bool,
    snapshot: SnapshotName,
    /// `None` if the user has named the snapshot.
    run: Option<Run>,
    /// True from the attempt to take the snapshot until a manifest may name it.
    is_snapshot_unused: bool,
    group: Option<Group>,
}

impl<'a> BackupJob<'a> {
    /// Checks the volume, the key and the target, and deletes the snapshots of interrupted runs.
    pub fn prepare(request: BackupRequest<'a>) -> Result<BackupJob<'a>, ManagerError> {
        let volume = request.volume;
        let superblock = source::superblock(volume)?;
        let Some(writer_public_key) = superblock.writer_public_key else {
            return Err(refusal(volume, "it is not encrypted, and a backup is ciphertext: use `sealblk disk export`"));
        };
        check_apart(request.target)?;
        mounts::check_mounted(volume, request.target)?;
        if matches!(request.right, Right::Permit(_)) && source::needs_origin(volume)? {
            let reason = "it is a clone that still reads from its origin, which takes the key: give --key, or run \
                          `sealblk disk fill` first";
            return Err(refusal(volume, reason));
        }
        let (key, permit) = match request.right {
            Right::Key => (volume.key()?, issue_permit(volume)?),
            Right::Permit(permit) => (None, permit),
        };
        if !permit.is_for(superblock.id, &writer_public_key) {
            return Err(BackupError::WrongPermit { volume: superblock.id }.into());
        }
        let newest = Archive::new(request.target, superblock.id).newest_usable_manifest()?;
        let earlier_disk = newest.as_ref().map(|manifest| &manifest.disk);
        let (name, key_source, pvc) = match request.pvc {
            Some(pvc) => (pvc.name, Some(pvc.key_source), Some(pvc.record)),
            None => (name_of(volume, superblock.id)?, key_source_of(volume)?, None),
        };
        let stores_key = key.is_some() && pvc.is_none() && ring_for_backups(volume).is_some();
        // The key that opens the backup of a PVC can change from one backup to the next.
        let was_key_saved = pvc.is_none() && earlier_disk.is_some_and(|disk| disk.key_is_saved);
        let disk = Disk {
            volume: superblock.id,
            name,
            sector_size_bytes: superblock.sector_size.bytes(),
            writer_public_key,
            key: key_source.or_else(|| earlier_disk?.key.clone()),
            key_is_saved: stores_key || request.key_is_saved || was_key_saved,
            pvc,
            class: drive_class::of_volume(volume)?,
            vm: request
                .vm
                .zip(key)
                .map(|(vm, key)| sealed_json::seal(&vm, &VmDefinition::wrapping(key, superblock.id))),
        };
        let (snapshot, run) = match request.snapshot {
            Some(named) => (named, None),
            None => {
                let base = newest.map(|manifest| manifest.snapshot.name);
                let run = Run::begin(volume, request.target, base)?;
                (run.snapshot.clone(), Some(run))
            }
        };
        let job = BackupJob {
            volume,
            target: request.target,
            courier: request.courier,
            key,
            stores_key,
            permit,
            disk,
            schedule: request.schedule,
            is_full: request.is_full,
            snapshot,
            run,
            is_snapshot_unused: false,
            group: None,
        };
        job.delete_leftovers(Run::leftovers_at_start)?;
        Ok(job)
    }

    /// Whether the target gets the volume's key in wrapped form.
    pub fn stores_key(&self) -> bool {
        self.stores_key
    }

    /// Whether the backup is of a host's disk, so that a later wrapping key should open it.
    pub fn is_of_disk(&self) -> bool {
        self.key.is_some() && self.disk.pvc.is_none() && self.volume.disk().is_some()
    }

    /// Takes the snapshot, unless the user has named one.
    pub fn take_snapshot(&mut self) -> Result<(), ManagerError> {
        if self.run.is_some() {
            self.is_snapshot_unused = true;
            self.order(SnapshotEdit::Take(self.snapshot.clone()))?;
        }
        Ok(())
    }

    pub(super) fn needs_snapshot(&self) -> bool {
        self.run.is_some()
    }

    /// Leaves the taking of the snapshot to the caller.
    pub(super) fn hand_snapshot_over(&mut self) -> WantedSnapshot<'_> {
        self.is_snapshot_unused = true;
        WantedSnapshot {
            volume: self.volume,
            name: &self.snapshot,
            terms: Terms { courier: self.courier, ..Terms::default() },
        }
    }

    pub(super) fn as_member(&self) -> GroupMember<'a> {
        GroupMember { volume: self.disk.volume, target: self.target.place() }
    }

    pub(super) fn join(&mut self, group: Group) {
        self.group = Some(group);
    }

    /// Copies the snapshot to the target, and then deletes the snapshot of the backup before.
    pub fn run(mut self, progress: &mut dyn Watcher) -> Result<Created, ManagerError> {
        // The edition comes before any read, so that a repair during the backup leads to another one.
        let edition = source::edition(self.volume)?;
        let mut provenance = Provenance::new(home::describe(self.volume)?, edition, self.schedule.map(str::to_owned));
        provenance.group = self.group.take();
        let mut opened_s = now_s();
        let mut source = Ciphertext::open(self.volume, &self.snapshot, self.key)?;
        // Within its first second, a user's snapshot could be replaced by another with the same record. The next backup
        // could then not build on this one.
        if self.run.is_none() && source.snapshot().taken_s == opened_s {
            wait::pause(Duration::from_secs(1));
            opened_s = now_s();
            source = Ciphertext::open(self.volume, &self.snapshot, self.key)?;
        }
        let new = NewBackup {
            disk: self.disk.clone(),
            provenance,
            source: &source,
            permit: &self.permit,
            is_full: self.is_full,
            now_s: opened_s,
            is_of_target: &|name| snapshot_name::is_of_target(name, self.target.place()),
            look_at_volume: &|| source::present(self.volume).map_err(|error| io::Error::other(error.to_string())),
        };
        self.store_wrapped_key()?;
        let created = create(self.target, new, &mut CommandJob::on(self.volume.id()?, progress))
            .map_err(|error| refusal(self.volume, error))?;
        drop(source);
        self.is_snapshot_unused = false;
        // Meanwhile a prune may have deleted the key of an archive that had no backup, or a rotation may have ended.
        self.store_wrapped_key()?;
        if self.run.is_none()
            && let Err(error) = mounts::note_mount_point(self.volume, self.target)
        {
            log::warn!("the next backup cannot tell whether the target is mounted: {error}");
        }
        if self.run.is_some()
            && let Err(error) = self.free_earlier_snapshots(progress)
        {
            progress
                .trouble(&format!("the backup is complete, but the snapshot of an earlier one stays for now: {error}"));
        }
        Ok(created)
    }

    /// Stores the volume's key with its backups, under the wrapping key that this host has now.
    fn store_wrapped_key(&self) -> Result<(), ManagerError> {
        let (true, Some(key)) = (self.stores_key, self.key) else { return Ok(()) };
        let Some(ring) = ring_for_backups(self.volume) else { return Ok(()) };
        wrapped_keys::archive::put(&ring, Archive::new(self.target, self.disk.volume), key)
    }

    fn free_earlier_snapshots(&self, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
        self.delete_leftovers(Run::leftovers_at_end)?;
        // Nobody else merges in a folder that no process serves.
        if !self.volume.is_replicated()? && self.volume.process()?.is_none() {
            merge(self.volume, Patience::ToTheEnd, progress)?;
        }
        Ok(())
    }

    /// Deletes the snapshots that `choose` finds among those of the volume.
    fn delete_leftovers(&self, choose: fn(&Run, &[SnapshotName]) -> Vec<SnapshotName>) -> Result<(), ManagerError> {
        let Some(run) = &self.run else { return Ok(()) };
        for name in choose(run, &snapshots::names(self.volume)?) {
            self.order(SnapshotEdit::Delete(name))?;
        }
        Ok(())
    }

    /// Has a snapshot taken or deleted. Repeats the order after a failure that may pass.
    fn order(&self, edit: SnapshotEdit) -> Result<(), ManagerError> {
        let terms = Terms { courier: self.courier, ..Terms::default() };
        for _ in 1..ATTEMPTS {
            match snapshots::edit(self.volume, edit.clone(), terms) {
                Err(error) if self.courier.may_pass(&error) => log::warn!("{error}. Trying again"),
                result => return result.map(drop),
            }
            wait::pause(PAUSE);
        }
        snapshots::edit(self.volume, edit, terms).map(drop)
    }
}

impl Drop for BackupJob<'_> {
    fn drop(&mut self) {
        if self.is_snapshot_unused
            && let Err(error) = self.order(SnapshotEdit::Delete(self.snapshot.clone()))
        {
            log::warn!("if snapshot {} was taken, a later backup deletes it: {error}", self.snapshot);
        }
    }
}

/// The wrapping keys for the backups of a volume. A backup without its key is better than none.
fn ring_for_backups(volume: &Handle) -> Option<KeyRing> {
    wrapped_keys::archive::ring_for(volume).unwrap_or_else(|error| {
        log::warn!("the backup of {volume} does not get the wrapped key: {error}");
        None
    })
}

/// Makes a permit for the backups of a volume, with the volume's key.
pub fn issue_permit(volume: &Handle) -> Result<BackupPermit, ManagerError> {
    let superblock = source::superblock(volume)?;
    let id = superblock.id;
    let key = volume.key()?;
    Volume::elsewhere(superblock, key)?;
    let Some(key) = key else { return Err(refusal(volume, "it is not encrypted")) };
    Ok(BackupPermit::issue(&WriterKey::derive(key, id)?, id).map_err(BackupError::Disk)?)
}

/// Fails for a target in the directory of a volume, because the deletion of that volume would delete the backups.
fn check_apart(target: &Target) -> Result<(), ManagerError> {
    let TargetPlace::Directory(dir) = target.place() else { return Ok(()) };
    match dir.ancestors().find(|dir| disk_format::is_volume(dir)) {
        Some(volume) => Err(ManagerError::usage(format!(
            "{} is the directory of a volume, and cannot hold backups: choose a target on another drive",
            volume.display()
        ))),
        None => Ok(()),
    }
}

/// The name by which users know a volume, on any host.
fn name_of(volume: &Handle, id: Uuid) -> Result<String, ManagerError> {
    if let Some(disk) = volume.disk() {
        return Ok(disk.name.clone());
    }
    let name = match volume.kind()? {
        Kind::Folder(dir) | Kind::OneCopy(dir) => {
            let dir = dir.canonicalize().unwrap_or_else(|_| dir.clone());
            dir.file_name().map(|name| name.display().to_string())
        }
        Kind::Copies(replicated) => match replicated.place.object() {
            Some(object) => Some(object.to_string()),
            None => replicated.view()?.name.map(|name| name.to_string()),
        },
    };
    Ok(name.unwrap_or_else(|| id.to_string()))
}

/// Where the volume's key comes from. Text that is no source may be a key that was pasted by mistake, and is left out.
fn key_source_of(volume: &Handle) -> Result<Option<String>, ManagerError> {
    let options = volume.options()?;
    Ok(options.key.source.clone().filter(|_| options.key_source().is_ok() && volume.given_wrapping_key().is_none()))
}

fn refusal(volume: &Handle, reason: impl ToString) -> ManagerError {
    ManagerError::NotBackedUp { place: volume.to_string(), reason: reason.to_string() }
}

const ATTEMPTS: usize = 3;
const PAUSE: Duration = Duration::from_secs(2);
