//! Makes a backup of a snapshot.

use std::collections::HashMap;
use std::io;

use crate::archive::DataObject;
pub use crate::claim::Present;
use crate::digest::Digest;
use crate::list::{PieceList, PieceName};
use crate::prune::forget;
use crate::snapshot_name::is_of_backup;
use crate::{Archive, Backup, BackupError, BackupId, BackupPermit, Contents, Disk, Manifest};
use crate::{Objects, PIECE_BYTES, Watcher, claim, parallel, piece};
use block_io::buffer::Scratch;
use model::Snapshot;

/// The ciphertext of the snapshot that is backed up.
pub trait Source: Sync {
    fn snapshot(&self) -> &Snapshot;

    /// Reads whole sectors into memory that is aligned for direct I/O.
    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()>;

    /// The first offset from `offset` on that may have data, or the size of the snapshot.
    fn next_data(&self, offset: u64) -> io::Result<u64>;

    /// For each piece, whether it may differ from the earlier snapshot `base`. `None` if that is not known.
    fn changed_pieces(&self, base: &Snapshot) -> io::Result<Option<Vec<bool>>>;
}

/// A request for a backup.
pub struct NewBackup<'a> {
    pub disk: Disk,
    pub source: &'a dyn Source,
    pub permit: &'a BackupPermit,
    /// True if the backup reads and stores every piece, and so does not inherit the damage of earlier backups.
    pub is_full: bool,
    /// The time before `source` was opened, in seconds since 1970.
    pub now_s: u64,
    /// Reads the state of the volume anew.
    pub look_at_volume: &'a dyn Fn() -> io::Result<Present>,
}

/// A backup that has just been finished.
pub struct Created {
    pub manifest: Manifest,
    /// How much of the snapshot was read.
    pub read_bytes: u64,
}

/// Makes a backup. After an error, the pieces that were stored serve the next attempt.
pub fn create(objects: &dyn Objects, new: NewBackup<'_>, watcher: &mut dyn Watcher) -> Result<Created, BackupError> {
    let archive = Archive::new(objects, new.disk.volume);
    if !new.permit.is_for(new.disk.volume, &new.disk.writer_public_key) {
        return Err(BackupError::WrongPermit { volume: new.disk.volume });
    }
    let id = claim::store(archive, &new)?;
    let created = store_backup(archive, id, new, watcher);
    if matches!(created, Err(BackupError::Full { .. })) {
        give_up_unfinished(archive, id)?;
    }
    created
}

/// Deletes the claims of the unfinished backups up to `last`. They cannot finish in a full target, and would keep a
/// prune from making room.
fn give_up_unfinished(archive: Archive<'_>, last: BackupId) -> Result<(), BackupError> {
    for &id in archive.backups()?.unfinished.range(..=last) {
        forget(archive, id)?;
    }
    Ok(())
}

/// Stores the pieces, the list and the manifest of the backup that has this claim.
fn store_backup(
    archive: Archive<'_>,
    id: BackupId,
    new: NewBackup<'_>,
    watcher: &mut dyn Watcher,
) -> Result<Created, BackupError> {
    let objects = archive.objects;
    let mut earlier = Earlier::default();
    if !new.is_full {
        earlier = Earlier::read(archive, &new.disk)?;
    }
    let Plan { mut list, to_read } = Plan::make(new.source, earlier.newest.as_ref())?;
    let storing = Storing { archive, id, source: new.source, stored: &earlier.stored };
    let totals = storing.store_all(&to_read, &mut list, watcher)?;

    let stored_list = list.encode();
    let list_sha256 = Digest::of(&stored_list);
    objects.put(&archive.data_name(DataObject::List(id)), stored_list)?;
    let contents =
        Contents { list_sha256, pieces: list.0.len() as u64, added_bytes: totals.added_bytes, read_s: new.now_s };
    let manifest = Manifest::new(id, new.disk, new.source.snapshot().clone(), contents, new.permit);
    objects.put(&archive.manifest_name(id), manifest.encode(new.permit))?;
    if !archive.backups()?.finished.contains(&id) {
        return Err(BackupError::Superseded { id });
    }
    Ok(Created { manifest, read_bytes: totals.read_bytes })
}

/// What a new backup can take from the backups before it.
#[derive(Default)]
struct Earlier<'a> {
    newest: Option<Backup<'a>>,
    /// The owner of each stored piece. Of equal pieces it has the one that the newest backup uses.
    stored: HashMap<Digest, BackupId>,
}

impl<'a> Earlier<'a> {
    /// Reads the other backups. The new backup must have its claim by now.
    fn read(archive: Archive<'a>, disk: &Disk) -> Result<Earlier<'a>, BackupError> {
        let backups = archive.backups()?;
        let mut earlier = Earlier::default();
        for &id in &backups.finished {
            match archive.open(id) {
                // Anybody can sign a manifest under a public key of their own.
                Ok(backup) if backup.manifest.disk.writer_public_key != disk.writer_public_key => {
                    log::warn!("backup {id} was not made with the disk's key, and is not used");
                }
                Ok(backup) => {
                    earlier.stored.extend(backup.list.0.values().map(|piece| (piece.digest, piece.owner)));
                    earlier.newest = Some(backup);
                }
                Err(error) if error.is_damage() => log::warn!("backup {id} is not used: {error}"),
                Err(error) => return Err(error),
            }
        }
        for &id in &backups.unfinished {
            for object in archive.data_objects(Some(id))? {
                if let DataObject::Piece(piece) = object {
                    earlier.stored.entry(piece.digest).or_insert(id);
                }
            }
        }
        Ok(earlier)
    }
}

/// The pieces of a new backup, before any is read.
#[derive(Default)]
struct Plan {
    /// The pieces that have not changed.
    list: PieceList,
    /// The indexes of the pieces to read.
    to_read: Vec<u64>,
}

impl Plan {
    fn make(source: &dyn Source, base: Option<&Backup<'_>>) -> io::Result<Plan> {
        if let Some(base) = base
            && is_unmistakable(&base.manifest)
            && let Some(changed) = source.changed_pieces(&base.manifest.snapshot)?
        {
            return Ok(Plan::of_changes(base, &changed, source.snapshot().size_bytes));
        }
        Plan::of_all_data(source)
    }

    fn of_changes(base: &Backup<'_>, changed: &[bool], size_bytes: u64) -> Plan {
        let mut plan = Plan::default();
        for (index, &is_changed) in (0..).zip(changed) {
            let unchanged = base.list.0.get(&index);
            let has_grown = piece::range(index, size_bytes) != piece::range(index, base.manifest.snapshot.size_bytes);
            match unchanged {
                _ if is_changed => plan.to_read.push(index),
                Some(_) if has_grown => plan.to_read.push(index),
                Some(piece) => _ = plan.list.0.insert(index, *piece),
                None => {}
            }
        }
        plan
    }

    fn of_all_data(source: &dyn Source) -> io::Result<Plan> {
        let size_bytes = source.snapshot().size_bytes;
        let mut plan = Plan::default();
        let mut offset = source.next_data(0)?;
        while offset < size_bytes {
            let index = offset / PIECE_BYTES;
            plan.to_read.push(index);
            offset = source.next_data(piece::range(index, size_bytes).end)?;
        }
        Ok(plan)
    }
}

/// Whether no other snapshot can have the record of this backup's snapshot.
///
/// A user's snapshot that is deleted and taken again within one second has the same record as before.
fn is_unmistakable(base: &Manifest) -> bool {
    is_of_backup(&base.snapshot.name) || base.contents.read_s > base.snapshot.taken_s
}

/// Reads pieces, and stores those that the target lacks.
struct Storing<'a> {
    archive: Archive<'a>,
    id: BackupId,
    source: &'a dyn Source,
    stored: &'a HashMap<Digest, BackupId>,
}

/// The outcome for one piece.
struct StoredPiece {
    index: u64,
    /// `None` for a hole.
    name: Option<PieceName>,
    added_bytes: u64,
}

#[derive(Default)]
struct Totals {
    read_bytes: u64,
    added_bytes: u64,
}

impl Storing<'_> {
    fn store_all(
        &self,
        indexes: &[u64],
        list: &mut PieceList,
        watcher: &mut dyn Watcher,
    ) -> Result<Totals, BackupError> {
        let total_bytes = indexes.iter().map(|&index| self.length(index)).sum();
        let mut totals = Totals::default();
        let collect = |piece: StoredPiece| {
            list.0.extend(piece.name.map(|name| (piece.index, name)));
            totals.read_bytes += self.length(piece.index);
            totals.added_bytes += piece.added_bytes;
            if watcher.advance(totals.read_bytes, total_bytes) { Ok(()) } else { Err(BackupError::Stopped) }
        };
        parallel::for_each(indexes, self.archive.objects.concurrency(), |&index| self.store(index), collect)?;
        Ok(totals)
    }

    fn store(&self, index: u64) -> Result<StoredPiece, BackupError> {
        let mut scratch = Scratch::default();
        let ciphertext = scratch.bytes(self.length(index) as usize);
        self.source.read(index * PIECE_BYTES, ciphertext)?;
        let Some(content) = piece::encode(ciphertext) else {
            return Ok(StoredPiece { index, name: None, added_bytes: 0 });
        };
        let digest = Digest::of(&content);
        if let Some(&owner) = self.stored.get(&digest) {
            return Ok(StoredPiece { index, name: Some(PieceName { owner, digest }), added_bytes: 0 });
        }
        let name = PieceName { owner: self.id, digest };
        let added_bytes = content.len() as u64;
        self.archive.objects.put(&self.archive.data_name(DataObject::Piece(name)), content)?;
        Ok(StoredPiece { index, name: Some(name), added_bytes })
    }

    fn length(&self, index: u64) -> u64 {
        let range = piece::range(index, self.source.snapshot().size_bytes);
        range.end - range.start
    }
}
