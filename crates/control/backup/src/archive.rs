//! The objects of one volume in a target: their names, and which backups exist.

use std::collections::BTreeSet;

use bytes::Bytes;
use uuid::Uuid;

use crate::blob::{BlobKind, BlobName};
use crate::digest::Digest;
use crate::map::Map;
use crate::mark::Mark;
use crate::pack::Pack;
use crate::part::{Entry, PIECE_BLOCKS, Part};
use crate::{Backup, BackupError, BackupId, BlobList, Manifest, Objects, PIECE_BYTES, Spool, manifest, piece};

/// All backups of one volume in one target.
#[derive(Clone, Copy)]
pub struct Archive<'a> {
    pub(crate) objects: &'a dyn Objects,
    pub volume: Uuid,
}

/// The backups that an archive had at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    /// The backups that have a manifest.
    pub finished: BTreeSet<BackupId>,
    /// The backups that are running, or were interrupted.
    pub unfinished: BTreeSet<BackupId>,
    /// The backups that have a claim. A finished backup lacks one if release 0.7.0 has begun to delete it, or if the
    /// target has lost the claim. Nothing builds on such a backup.
    pub(crate) claimed: BTreeSet<BackupId>,
    pub(crate) marks: BTreeSet<Mark>,
}

impl Backups {
    /// The greatest id in use.
    pub(crate) fn last_id(&self) -> Option<BackupId> {
        self.finished.last().max(self.unfinished.last()).copied()
    }
}

impl<'a> Archive<'a> {
    pub fn new(objects: &'a dyn Objects, volume: Uuid) -> Archive<'a> {
        Archive { objects, volume }
    }

    /// The archives of all volumes in a target.
    pub fn all(objects: &'a dyn Objects) -> Result<Vec<Archive<'a>>, BackupError> {
        let names = objects.directories()?;
        let volumes: BTreeSet<Uuid> = names.iter().filter_map(|name| name.parse().ok()).collect();
        Ok(volumes.into_iter().map(|volume| Archive::new(objects, volume)).collect())
    }

    /// Finds out which backups exist.
    ///
    /// One list can miss both a backup that begins meanwhile, and an older one that is deleted meanwhile. So this lists
    /// until two lists agree.
    pub fn backups(&self) -> Result<Backups, BackupError> {
        let mut earlier = self.list_backups()?;
        for _ in 0..LISTS_MAX {
            let later = self.list_backups()?;
            if later == earlier {
                return Ok(later);
            }
            earlier = later;
        }
        Err(BackupError::Restless)
    }

    fn list_backups(&self) -> Result<Backups, BackupError> {
        let mut backups = Backups::default();
        let directory = self.directory(BACKUPS);
        self.objects.list(&directory, &mut |listed| {
            let file = listed.name.strip_prefix(&directory).unwrap_or_default();
            let Some((id, kind)) = file.split_once('.') else { return Ok(()) };
            let Ok(id) = id.parse::<BackupId>() else { return Ok(()) };
            match kind {
                CLAIM => _ = backups.claimed.insert(id),
                MANIFEST => _ = backups.finished.insert(id),
                _ => backups.marks.extend(Mark::parse(id, kind)),
            }
            Ok(())
        })?;
        backups.unfinished = &backups.claimed - &backups.finished;
        Ok(backups)
    }

    /// Reads the manifest of a finished backup.
    pub fn manifest(&self, id: BackupId) -> Result<Manifest, BackupError> {
        let name = self.manifest_name(id);
        let manifest = self.fetch(&name, manifest::BYTES_MAX, |stored| Manifest::decode(&name, &stored.to_bytes()?))?;
        if manifest.id != id || manifest.disk.volume != self.volume {
            return Err(BackupError::damaged(&name, "it is the manifest of another backup"));
        }
        Ok(manifest)
    }

    /// The manifests of the finished backups, newest first. Skips a manifest that cannot be used.
    pub fn usable_manifests<'b>(
        self,
        backups: &'b Backups,
    ) -> impl Iterator<Item = Result<Manifest, BackupError>> + use<'a, 'b> {
        backups.finished.iter().rev().filter_map(move |&id| match self.manifest(id) {
            Err(error) if error.is_of_one_object() => None,
            manifest => Some(manifest),
        })
    }

    /// Reads the newest manifest that can be used. `None` if the archive has none.
    pub fn newest_usable_manifest(self) -> Result<Option<Manifest>, BackupError> {
        self.usable_manifests(&self.backups()?).next().transpose()
    }

    /// Fails if a backup has stored its list, has no manifest, and may have finished. The target may have lost that manifest.
    pub fn check_no_manifest_is_lost(&self, backups: &Backups) -> Result<(), BackupError> {
        for &id in &backups.unfinished {
            if !backups.is_marked_unfinished(id) && self.has_list(id)? {
                return Err(BackupError::Missing { object: self.manifest_name(id) });
            }
        }
        Ok(())
    }

    /// Whether a backup has stored its list.
    pub fn has_list(&self, id: BackupId) -> Result<bool, BackupError> {
        match self.objects.get(&self.list_name(id), 0) {
            Err(BackupError::Missing { .. }) => Ok(false),
            Err(error) if !error.is_of_one_object() => Err(error),
            // The list is longer than was asked for, unless the disk is empty.
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// Reads the manifest and the list of a finished backup.
    pub fn open(&self, id: BackupId) -> Result<Backup<'a>, BackupError> {
        let manifest = self.manifest(id)?;
        let list = self.list(&manifest)?;
        Ok(Backup { archive: *self, manifest, list })
    }

    /// Reads the list that a manifest names.
    pub(crate) fn list(&self, manifest: &Manifest) -> Result<BlobList, BackupError> {
        let name = self.list_name(manifest.id);
        self.fetch(&name, manifest.list_bytes_max(), |stored| {
            let list = BlobList::decode(&name, stored, manifest.snapshot.size_bytes)?;
            check_digest(&name, list.sha256(), manifest.contents.list_sha256)?;
            Ok(list)
        })
    }

    /// Reads the list of a backup that has no manifest.
    pub(crate) fn unowned_list(&self, id: BackupId) -> Result<BlobList, BackupError> {
        let name = self.list_name(id);
        self.fetch(&name, UNOWNED_LIST_BYTES_MAX, |stored| BlobList::decode(&name, stored, u64::MAX))
    }

    /// Reads a blob, and checks its digest.
    pub(crate) fn blob(&self, blob: BlobName) -> Result<Bytes, BackupError> {
        let name = self.blob_name(blob);
        self.fetch(&name, blob.kind.bytes_max(), |stored| {
            let content = stored.to_bytes()?;
            check_digest(&name, blob.kind.digest(&content), blob.digest)?;
            Ok(content)
        })
    }

    /// Reads a source. A piece becomes a pack with all its blocks.
    pub(crate) fn source(&self, entry: Entry) -> Result<Pack, BackupError> {
        let stored = self.blob(entry.name)?;
        let pack = if entry.name.kind == BlobKind::Piece {
            let first = u32::from(entry.detail) * PIECE_BLOCKS as u32;
            let numbers = (first..first + PIECE_BLOCKS as u32).collect();
            piece::decode(&stored, PIECE_BYTES as usize).map(|blocks| Pack { numbers, blocks: blocks.into() })
        } else {
            Pack::decode(stored)
        };
        pack.ok_or_else(|| BackupError::damaged(&self.blob_name(entry.name), "it has no blocks of a disk"))
    }

    /// Stores the note that a blob has failed with this error, so that the next backup does without that blob.
    pub(crate) fn note_damage(&self, blob: BlobName, error: &BackupError) -> Result<(), BackupError> {
        self.objects.put(&self.note_name(blob), &format!("{error}\n").into_bytes().into())
    }

    /// Reads one twin of the map of a part.
    pub(crate) fn map(&self, twin: BlobName, part: &Part) -> Result<Map, BackupError> {
        let map = Map::decode(&self.blob(twin)?, part.sources.len());
        map.ok_or_else(|| BackupError::damaged(&self.blob_name(twin), "it is not a map of its part"))
    }

    /// Reads and decodes an object. Tries once more after damage, because the way from the target may be at fault.
    fn fetch<T>(
        &self,
        name: &str,
        bytes_max: u64,
        decode: impl Fn(Spool) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let attempt = || decode(self.objects.get(name, bytes_max)?);
        match attempt() {
            Err(error) if error.is_damage() => attempt(),
            result => result,
        }
    }

    /// Asks for an object that a list has not shown. True if the object exists after all.
    pub(crate) fn has_unlisted(&self, name: &str) -> Result<bool, BackupError> {
        match self.objects.get(name, manifest::BYTES_MAX) {
            Ok(_) => Ok(true),
            // Some servers deny the access to an object that does not exist.
            Err(error) if error.is_of_one_object() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Removes what interrupted writes of the backups before `id` have left.
    pub(crate) fn tidy_before(&self, id: BackupId) {
        for directory in [BACKUPS, PIECES, DAMAGED, CHECKS] {
            self.objects.tidy(&format!("{}/{directory}", self.volume), &id.to_string());
        }
    }

    /// The whole name of one of the archive's directories, such as [`PIECES`], with a `/` at its end.
    pub(crate) fn directory(&self, name: &str) -> String {
        format!("{}/{name}/", self.volume)
    }

    pub(crate) fn claim_name(&self, id: BackupId) -> String {
        format!("{}/{BACKUPS}/{id}.{CLAIM}", self.volume)
    }

    pub(crate) fn manifest_name(&self, id: BackupId) -> String {
        format!("{}/{BACKUPS}/{id}.{MANIFEST}", self.volume)
    }

    pub(crate) fn mark_name(&self, mark: Mark) -> String {
        format!("{}/{BACKUPS}/{}.{}", self.volume, mark.backup, mark.kind)
    }

    pub(crate) fn list_name(&self, id: BackupId) -> String {
        format!("{}/{PIECES}/{id}/{LIST}", self.volume)
    }

    pub(crate) fn blob_name(&self, blob: BlobName) -> String {
        format!("{}/{PIECES}/{blob}", self.volume)
    }

    /// The name of the note that a blob was found damaged.
    pub(crate) fn note_name(&self, blob: BlobName) -> String {
        format!("{}/{DAMAGED}/{blob}", self.volume)
    }
}

fn check_digest(object: &str, found: Digest, expected: Digest) -> Result<(), BackupError> {
    if found == expected { Ok(()) } else { Err(BackupError::damaged(object, WRONG_DIGEST)) }
}

const BACKUPS: &str = "backups";
pub const PIECES: &str = "pieces";
pub const DAMAGED: &str = "damaged";
pub const CHECKS: &str = "checks";
const CLAIM: &str = "claim";
const MANIFEST: &str = "manifest";
pub const LIST: &str = "list";
pub const WRONG_DIGEST: &str = "its digest is wrong";
const LISTS_MAX: usize = 20;
/// The list of a full disk of 300 TiB fits.
const UNOWNED_LIST_BYTES_MAX: u64 = 16 << 30;
