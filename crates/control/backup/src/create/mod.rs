//! Makes a backup of a snapshot.
//!
//! | file | what it does |
//! | --- | --- |
//! | `claim` | gives the backup its place among the others |
//! | `ancestry` | finds the earlier backups that this one continues |
//! | `changes` | finds the pieces that may differ from the backup before |
//! | `plan` | decides which blocks of a part are read |
//! | `packing` | reads the blocks for one pack |
//! | `repacking` | moves the last blocks of nearly unused packs |
//! | `upload` | stores the blobs that the target lacks |
//! | `storing` | works on many packs at once, and writes the maps and the list |

mod ancestry;
mod changes;
mod claim;
mod packing;
mod plan;
mod repacking;
mod storing;
mod upload;

use std::io;
use std::sync::atomic::AtomicBool;

use crate::delete::abandon;
use crate::inventory::Inventory;
use crate::mark::Mark;
use crate::review::{KnownList, note_known_damage};
use crate::{Archive, Backup, BackupError, BackupId, BackupPermit, Backups, Contents, Disk, Manifest};
use crate::{Objects, Provenance, Watcher};
use block_io::pass::PieceBuffers;
use changes::Changes;
pub use claim::Present;
use model::{Snapshot, SnapshotName};
use plan::Planner;
use storing::Storing;
use upload::{Stock, Uploader};

/// The ciphertext of the snapshot that is backed up.
pub trait Source: Sync {
    fn snapshot(&self) -> &Snapshot;

    /// Reads whole sectors into memory that is aligned for direct I/O.
    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()>;

    /// Whether a read has failed because a block of its range is lost.
    fn is_loss(&self, _error: &io::Error) -> bool {
        false
    }

    /// The first offset from `offset` on that may have data, or the size of the snapshot.
    fn next_data(&self, offset: u64) -> io::Result<u64>;

    /// For each piece, whether it may differ from the earlier snapshot `base`. `None` if that is not known.
    fn changed_pieces(&self, base: &Snapshot) -> io::Result<Option<Vec<bool>>>;

    /// The same for each block of the part with this number.
    fn changed_blocks(&self, base: &Snapshot, part: u32) -> io::Result<Option<Vec<bool>>>;
}

/// A request for a backup.
pub struct NewBackup<'a> {
    pub disk: Disk,
    pub provenance: Provenance,
    pub source: &'a dyn Source,
    pub permit: &'a BackupPermit,
    /// True if the backup reads and stores every piece.
    pub is_full: bool,
    /// The time before `source` was opened, in seconds since 1970.
    pub now_s: u64,
    /// Reads the state of the volume anew.
    pub look_at_volume: &'a dyn Fn() -> io::Result<Present>,
    /// Whether a snapshot was taken for a backup to this target.
    pub is_of_target: &'a dyn Fn(&SnapshotName) -> bool,
}

/// A backup that has just been finished.
pub struct Created {
    pub manifest: Manifest,
    /// How much of the snapshot was read.
    pub read_bytes: u64,
    /// How many blobs of the backup before were missing or damaged in the target, and were stored again.
    pub mended_pieces: u64,
    /// The archive's newest backup until now, if that is in another line.
    pub parted_from: Option<Box<Manifest>>,
    /// The list of the backup before, which a review need not fetch again.
    pub base_list: Option<KnownList>,
}

/// Makes a backup. After an error, the blobs that were stored serve the next attempt.
pub fn create(objects: &dyn Objects, new: NewBackup<'_>, watcher: &mut dyn Watcher) -> Result<Created, BackupError> {
    let archive = Archive::new(objects, new.disk.volume);
    if !new.permit.is_for(new.disk.volume, &new.disk.writer_public_key) {
        return Err(BackupError::WrongPermit { volume: new.disk.volume });
    }
    let created = claim::store(archive, &new).and_then(|id| store_backup(archive, id, new, watcher));
    if let Err(BackupError::Superseded { id }) = created {
        withdraw_list(archive, id);
    }
    if let Err(error) = &created
        && let Err(second) = give_up_if_full(archive, error)
    {
        log::warn!("{second}");
    }
    created
}

/// Deletes the claims of the unfinished backups if the target is full. They cannot finish, and would keep a prune from
/// making room. A target that refuses a second backup in a row counts as full, whatever reason it gives.
fn give_up_if_full(archive: Archive<'_>, error: &BackupError) -> Result<(), BackupError> {
    let unfinished_min = match error {
        BackupError::Full { .. } => 1,
        BackupError::Refused { .. } => 2,
        _ => return Ok(()),
    };
    let unfinished = archive.backups()?.unfinished;
    if unfinished.len() < unfinished_min {
        return Ok(());
    }
    unfinished.into_iter().try_for_each(|id| abandon(archive, id))
}

/// Deletes the list of a backup that has lost its claim. A sweep may have deleted the mark that explains that list.
fn withdraw_list(archive: Archive<'_>, id: BackupId) {
    if let Err(error) = archive.objects.delete(&archive.list_name(id)) {
        log::debug!("{error}");
    }
}

/// Stores the blobs, the list and the manifest of the backup that has this claim.
fn store_backup(
    archive: Archive<'_>,
    id: BackupId,
    new: NewBackup<'_>,
    watcher: &mut dyn Watcher,
) -> Result<Created, BackupError> {
    let is_sound = note_known_damage(archive, new.now_s, watcher)?;
    let backups = archive.backups()?;
    let ancestry = ancestry::find(archive, &backups, id, &new)?;
    let inventory = Inventory::take(archive)?;
    check_none_is_hidden_after(archive, id, &inventory)?;
    let mut stock = None;
    let mut base = None;
    if !new.is_full {
        base = open_base(archive, &backups, &new.disk, ancestry.predecessor)?;
        stock = Some(take_stock(inventory, backups, base.as_ref())?);
    }
    let changes = Changes::find(&new, base.as_ref().map(|base| &base.manifest))?;
    let storing = Storing {
        planner: Planner { source: new.source, changes: &changes, base: base.as_ref(), stock: stock.as_ref() },
        uploader: Uploader::new(archive, id, stock.as_ref()),
        archive,
        is_over: AtomicBool::new(false),
        buffers: PieceBuffers::default(),
    };
    let stored = storing.store_all(watcher)?;
    if is_sound {
        Mark::sound(id).store(archive)?;
    }
    Mark::unfinished(id).store(archive)?;
    archive.objects.put(&archive.list_name(id), stored.list.stored())?;

    let contents = Contents {
        list_sha256: stored.list.sha256(),
        pieces: stored.totals.pieces,
        entries: Some(stored.list.entry_count()),
        added_bytes: storing.uploader.added_bytes(),
        read_s: new.now_s,
        lost: stored.lost,
    };
    let mut manifest = Manifest::new(id, new.disk, new.source.snapshot().clone(), contents, new.permit);
    manifest.provenance = ancestry.provenance;
    finish(archive, &manifest, new.permit)?;
    Ok(Created {
        manifest,
        read_bytes: stored.totals.read_bytes,
        mended_pieces: stored.totals.mended_blobs,
        parted_from: ancestry.parted_from,
        base_list: base.map(|base| KnownList { backup: base.manifest.id, list: base.list }),
    })
}

/// Fails if the target has a backup with a greater id, and does not list it. That backup would pass for the newer one.
fn check_none_is_hidden_after(archive: Archive<'_>, id: BackupId, inventory: &Inventory) -> Result<(), BackupError> {
    for &other in inventory.lists.range(id..) {
        let exists = || archive.has_unlisted(&archive.manifest_name(other));
        // The backup may have finished, or may have been deleted, between two of the requests.
        if exists()? && !archive.backups()?.finished.contains(&other) && exists()? {
            return Err(BackupError::Unlisted { id: other });
        }
    }
    Ok(())
}

/// Opens the backup to build on: the `predecessor`, or else the newest one that can be used.
fn open_base<'a>(
    archive: Archive<'a>,
    backups: &Backups,
    disk: &Disk,
    predecessor: Option<BackupId>,
) -> Result<Option<Backup<'a>>, BackupError> {
    let others = backups.finished.iter().rev().copied().filter(|&id| Some(id) != predecessor);
    for id in predecessor.into_iter().chain(others).filter(|id| backups.claimed.contains(id)) {
        match open_if_own(archive, id, disk) {
            Ok(Some(backup)) => return Ok(Some(backup)),
            Ok(None) => log::warn!("backup {id} was not made with the disk's key, and is not used"),
            Err(error) if error.is_of_one_object() => log::warn!("backup {id} is not used: {error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns `None` for the backup of a stranger: anybody can sign a manifest under a public key of their own.
fn open_if_own<'a>(archive: Archive<'a>, id: BackupId, disk: &Disk) -> Result<Option<Backup<'a>>, BackupError> {
    let manifest = archive.manifest(id)?;
    if manifest.disk.writer_public_key != disk.writer_public_key {
        return Ok(None);
    }
    let list = archive.list(&manifest)?;
    Ok(Some(Backup { archive, manifest, list }))
}

fn take_stock(mut inventory: Inventory, backups: Backups, base: Option<&Backup<'_>>) -> Result<Stock, BackupError> {
    for blob in base.iter().flat_map(|base| base.list.blobs()) {
        inventory.count(blob?);
    }
    Ok(Stock { inventory, owners: backups.claimed })
}

/// Stores the manifest, unless the backup has lost its claim. A sweep may have deleted its pieces then.
fn finish(archive: Archive<'_>, manifest: &Manifest, permit: &BackupPermit) -> Result<(), BackupError> {
    let id = manifest.id;
    let name = archive.manifest_name(id);
    if !archive.backups()?.claimed.contains(&id) {
        return Err(BackupError::Superseded { id });
    }
    archive.objects.put(&name, &manifest.encode(permit).into())?;
    if !archive.backups()?.claimed.contains(&id) {
        archive.objects.delete(&name)?;
        return Err(BackupError::Superseded { id });
    }
    if let Err(error) = Mark::unfinished(id).delete(archive) {
        log::debug!("backup {id} is finished, and the next prune notes that: {error}");
    }
    Ok(())
}
