//! The objects of one volume in a target: their names, and which backups exist.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::digest::Digest;
use crate::list::{PieceList, PieceName};
use crate::{Backup, BackupError, BackupId, Manifest, Objects};

/// All backups of one volume in one target.
#[derive(Clone, Copy)]
pub struct Archive<'a> {
    pub(crate) objects: &'a dyn Objects,
    pub volume: Uuid,
}

/// The backups that an archive had at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    pub finished: BTreeSet<BackupId>,
    /// The backups that are running, or were interrupted.
    pub unfinished: BTreeSet<BackupId>,
    /// Manifests whose backups were deleted.
    pub(crate) deleted: BTreeSet<BackupId>,
}

/// An object in the directory of the pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DataObject {
    Piece(PieceName),
    List(BackupId),
}

impl DataObject {
    /// The backup that has stored the object.
    pub fn owner(self) -> BackupId {
        match self {
            DataObject::Piece(piece) => piece.owner,
            DataObject::List(id) => id,
        }
    }

    fn parse(name: &str) -> Option<DataObject> {
        let mut parts = name.rsplit('/');
        let file = parts.next()?;
        let owner = parts.next()?.parse().ok()?;
        if file == LIST {
            return Some(DataObject::List(owner));
        }
        Some(DataObject::Piece(PieceName { owner, digest: Digest::parse(file)? }))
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
        let mut claims = BTreeSet::new();
        let mut manifests = BTreeSet::new();
        let directory = format!("{}/backups/", self.volume);
        for name in self.objects.list(&directory)? {
            let Some((id, kind)) = name.strip_prefix(&directory).and_then(|file| file.split_once('.')) else {
                continue;
            };
            let Ok(id) = id.parse::<BackupId>() else { continue };
            if kind == CLAIM {
                claims.insert(id);
            } else if kind == MANIFEST {
                manifests.insert(id);
            }
        }
        Ok(Backups { finished: &claims & &manifests, unfinished: &claims - &manifests, deleted: &manifests - &claims })
    }

    /// Reads the manifest of a finished backup.
    pub fn manifest(&self, id: BackupId) -> Result<Manifest, BackupError> {
        let name = self.manifest_name(id);
        let manifest = Manifest::decode(&name, &self.objects.get(&name)?)?;
        if manifest.id != id || manifest.disk.volume != self.volume {
            return Err(BackupError::damaged(&name, "it is the manifest of another backup"));
        }
        Ok(manifest)
    }

    /// Reads the manifest and the list of a finished backup.
    pub fn open(&self, id: BackupId) -> Result<Backup<'a>, BackupError> {
        let manifest = self.manifest(id)?;
        let name = self.data_name(DataObject::List(id));
        let stored = self.get_checked(&name, manifest.contents.list_sha256)?;
        let Some(list) = PieceList::decode(&stored, manifest.piece_count()) else {
            return Err(BackupError::damaged(&name, "it is not a list of this disk's pieces"));
        };
        Ok(Backup { archive: *self, manifest, list })
    }

    /// Reads an object, and fails unless it has this digest.
    pub(crate) fn get_checked(&self, name: &str, digest: Digest) -> Result<Vec<u8>, BackupError> {
        let stored = self.objects.get(name)?;
        if Digest::of(&stored) != digest {
            return Err(BackupError::damaged(name, "its SHA-256 is wrong"));
        }
        Ok(stored)
    }

    /// Lists the pieces and lists that one backup has stored, or that all have.
    pub(crate) fn data_objects(&self, owner: Option<BackupId>) -> Result<Vec<DataObject>, BackupError> {
        let directory = match owner {
            Some(id) => self.data_directory(id),
            None => format!("{}/pieces/", self.volume),
        };
        let names = self.objects.list(&directory)?;
        Ok(names.iter().filter_map(|name| DataObject::parse(name)).collect())
    }

    /// Removes what interrupted writes of the backups before `id` have left.
    pub(crate) fn tidy_before(&self, id: BackupId) {
        for directory in ["backups", "pieces"] {
            self.objects.tidy(&format!("{}/{directory}", self.volume), &id.to_string());
        }
    }

    pub(crate) fn claim_name(&self, id: BackupId) -> String {
        format!("{}/backups/{id}.{CLAIM}", self.volume)
    }

    pub(crate) fn manifest_name(&self, id: BackupId) -> String {
        format!("{}/backups/{id}.{MANIFEST}", self.volume)
    }

    pub(crate) fn data_directory(&self, owner: BackupId) -> String {
        format!("{}/pieces/{owner}/", self.volume)
    }

    pub(crate) fn data_name(&self, object: DataObject) -> String {
        let directory = self.data_directory(object.owner());
        match object {
            DataObject::Piece(piece) => format!("{directory}{}", piece.digest),
            DataObject::List(_) => format!("{directory}{LIST}"),
        }
    }
}

const CLAIM: &str = "claim";
const MANIFEST: &str = "manifest";
const LIST: &str = "list";
const LISTS_MAX: usize = 20;
