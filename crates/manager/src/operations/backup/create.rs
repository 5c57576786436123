//! Backs one volume up to one target.
//!
//! The snapshot of the newest backup stays, because the layers above it are what the next backup has to read. Such
//! snapshots have the name `backup-TARGET-RANDOM`, where TARGET is a digest of the target. So each run finds and deletes
//! what a killed run has left, and leaves the snapshots of other targets alone.

use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::Watching;
use super::source::{self, Ciphertext};
use crate::operations::merge::{Patience, merge};
use crate::operations::{Progress, snapshots};
use crate::{Handle, Kind, ManagerError};
use admin::snapshots::now_s;
use backup::create::{Created, NewBackup, SNAPSHOT_PREFIX, create};
use backup::{Archive, BackupError, BackupPermit, Disk, Manifest, Target};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use model::SnapshotName;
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
    key: Option<&'a XtsKey>,
    permit: BackupPermit,
    disk: Disk,
    is_full: bool,
    snapshot: SnapshotName,
    /// False if the user has named the snapshot.
    is_snapshot_own: bool,
    /// True from the attempt to take the snapshot until a manifest may name it.
    is_snapshot_unused: bool,
}

impl<'a> BackupJob<'a> {
    /// Checks the volume, the key and the target, and deletes the snapshots of interrupted runs.
    pub fn prepare(request: BackupRequest<'a>) -> Result<BackupJob<'a>, ManagerError> {
        let volume = request.volume;
        let superblock = source::superblock(volume)?;
        let Some(writer_public_key) = superblock.writer_public_key else {
            return Err(refusal(
                volume,
                "it is not encrypted, and a backup is ciphertext: use `sealblk volume export`",
            ));
        };
        if source::needs_origin(volume)? {
            return Err(refusal(
                volume,
                "it is a clone that still reads from its origin: run `sealblk volume fill` first",
            ));
        }
        let (key, permit) = match request.right {
            Right::Key => (volume.key()?, issue_permit(volume)?),
            Right::Permit(permit) => (None, permit),
        };
        if !permit.is_for(superblock.id, &writer_public_key) {
            return Err(BackupError::WrongPermit { volume: superblock.id }.into());
        }
        let newest = newest_manifest(Archive::new(request.target, superblock.id))?;
        if let (Some(name), Some(newest)) = (&request.snapshot, &newest) {
            check_not_older(volume, name, newest)?;
        }
        let earlier_disk = newest.as_ref().map(|manifest| &manifest.disk);
        let disk = Disk {
            volume: superblock.id,
            name: name_of(volume, superblock.id)?,
            sector_size_bytes: superblock.sector_size.bytes(),
            writer_public_key,
            key: key_source_of(volume)?.or_else(|| earlier_disk?.key.clone()),
            key_is_saved: request.key_is_saved || earlier_disk.is_some_and(|disk| disk.key_is_saved),
        };
        let job = BackupJob {
            volume,
            target: request.target,
            key,
            permit,
            disk,
            is_full: request.is_full,
            is_snapshot_own: request.snapshot.is_none(),
            is_snapshot_unused: false,
            snapshot: request.snapshot.unwrap_or_else(|| new_snapshot_name(request.target)),
        };
        if job.is_snapshot_own {
            job.delete_snapshots_except(newest.as_ref().map(|manifest| &manifest.snapshot.name))?;
        }
        Ok(job)
    }

    /// Takes the snapshot, unless the user has named one.
    pub fn take_snapshot(&mut self) -> Result<(), ManagerError> {
        if self.is_snapshot_own {
            self.is_snapshot_unused = true;
            snapshots::take(self.volume, &self.snapshot)?;
        }
        Ok(())
    }

    /// Copies the snapshot to the target, and then deletes the snapshot of the backup before.
    pub fn run(mut self, progress: &mut dyn Progress) -> Result<Created, ManagerError> {
        let now_s = now_s();
        let source = Ciphertext::open(self.volume, &self.snapshot, self.key)?;
        let new =
            NewBackup { disk: self.disk.clone(), source: &source, permit: &self.permit, is_full: self.is_full, now_s };
        let created = create(self.target, new, &mut Watching(progress)).map_err(|error| refusal(self.volume, error))?;
        drop(source);
        self.is_snapshot_unused = false;
        if self.is_snapshot_own
            && let Err(error) = self.free_earlier_snapshots(progress)
        {
            progress
                .trouble(&format!("the backup is complete, but the snapshot of an earlier one stays for now: {error}"));
        }
        Ok(created)
    }

    fn free_earlier_snapshots(&self, progress: &mut dyn Progress) -> Result<(), ManagerError> {
        self.delete_snapshots_except(Some(&self.snapshot))?;
        // Nobody else merges in a folder that no process serves.
        if self.volume.process()?.is_none() && !self.volume.is_replicated()? {
            merge(self.volume, Patience::ToTheEnd, progress)?;
        }
        Ok(())
    }

    /// Deletes the snapshots that backups to this target have taken, except for `kept`.
    fn delete_snapshots_except(&self, kept: Option<&SnapshotName>) -> Result<(), ManagerError> {
        let prefix = snapshot_prefix(self.target);
        for snapshot in snapshots::list(self.volume)?.snapshots {
            if snapshot.name.as_str().starts_with(&prefix) && Some(&snapshot.name) != kept {
                snapshots::delete(self.volume, &snapshot.name)?;
            }
        }
        Ok(())
    }
}

impl Drop for BackupJob<'_> {
    fn drop(&mut self) {
        if self.is_snapshot_unused
            && let Err(error) = snapshots::delete(self.volume, &self.snapshot)
        {
            log::warn!("if snapshot {} was taken, the next backup deletes it: {error}", self.snapshot);
        }
    }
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

/// Fails if a snapshot is older than that of the newest backup, because backups count in the order in which they begin.
fn check_not_older(volume: &Handle, name: &SnapshotName, newest: &Manifest) -> Result<(), ManagerError> {
    let listed = snapshots::list(volume)?.snapshots;
    let position_of = |name: &SnapshotName| listed.iter().position(|snapshot| snapshot.name == *name);
    let Some(position) = position_of(name) else { return Err(snapshots::unknown(volume, name)) };
    // Within one second, only the order of the list tells which snapshot came first.
    let is_before_base = position_of(&newest.snapshot.name).is_some_and(|base| position < base);
    if is_before_base || listed[position].taken_s < newest.snapshot.taken_s {
        return Err(refusal(volume, BackupError::OlderSnapshot { id: newest.id }));
    }
    Ok(())
}

/// The manifest of the newest backup that is not damaged.
fn newest_manifest(archive: Archive<'_>) -> Result<Option<Manifest>, BackupError> {
    for &id in archive.backups()?.finished.iter().rev() {
        match archive.manifest(id) {
            Err(error) if error.is_damage() => {}
            manifest => return manifest.map(Some),
        }
    }
    Ok(None)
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
    Ok(options.key.source.clone().filter(|_| options.key_source().is_ok()))
}

fn new_snapshot_name(target: &Target) -> SnapshotName {
    let random = Uuid::new_v4().as_fields().0;
    format!("{}{random:08x}", snapshot_prefix(target)).parse().expect("letters, digits and hyphens")
}

fn snapshot_prefix(target: &Target) -> String {
    let digest = Sha256::digest(target.place().to_string());
    let short = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    format!("{SNAPSHOT_PREFIX}{short:08x}-")
}

fn refusal(volume: &Handle, reason: impl ToString) -> ManagerError {
    ManagerError::NotBackedUp { place: volume.to_string(), reason: reason.to_string() }
}
