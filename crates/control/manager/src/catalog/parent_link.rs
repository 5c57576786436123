//! The way from a clone in a folder to its parent's folder.
//!
//! A backup of a clone's folder has the same id as the clone, and the same link to the parent. So a hold belongs only
//! to the clone in the folder that the hold names.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{Catalog, FolderCatalog};
use crate::ManagerError;
use crate::collect::collect_or_warn;
use disk_format::holds::Hold;
use disk_format::{FolderRecord, kept_folder, origin_link};
use volume::origin::parent_folder;

/// The parent of a clone in a folder, and whether the clone may remove the hold that it has there.
#[derive(Clone, Debug)]
pub struct ParentLink {
    clone: Uuid,
    parent: Uuid,
    /// The folder that the clone's link `origin` names. A deleted parent has moved from there to a folder beside it.
    place: PathBuf,
    standing: Standing,
}

/// Whether the hold with a clone's id belongs to that clone's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// The hold names this folder.
    Holder,
    /// The hold names another folder, which contains the clone.
    Backup,
    /// The hold names a folder without the clone. This folder may be the moved clone, or a backup of the moved clone.
    Moved,
    /// The parent has no such hold, as when a deletion or a fill was interrupted after it had removed the hold.
    WithoutHold,
    /// The parent's holds cannot be read.
    Unknown,
}

impl ParentLink {
    /// Reads the link of the volume in `dir`. Returns `None` unless that volume is a clone of a snapshot.
    pub fn of(dir: &Path) -> Option<ParentLink> {
        let record = FolderRecord::read(dir).ok()?;
        let parent = record.layers.origin()?.parent()?.volume;
        let dir = dir.canonicalize().ok()?;
        let place = dir.join(origin_link(&dir).read_link().ok()?);
        let mut link = ParentLink { clone: record.id, parent, place, standing: Standing::Unknown };
        if let Some(holds) = link.holds() {
            link.standing = match holds.iter().find(|hold| hold.clone == record.id) {
                Some(hold) => Standing::of(hold, &dir),
                None => Standing::WithoutHold,
            };
        }
        Some(link)
    }

    /// Removes the hold of a filled clone, unless the clone in another folder may need it.
    pub fn release(&self) -> Result<(), ManagerError> {
        match self.catalog() {
            Some(mut parent) => parent.remove_hold(self.clone),
            None => Ok(()),
        }
    }

    /// Frees what the parent has kept for clones that are filled or deleted. This may take as long as a merge.
    pub fn collect(&self) {
        if self.standing != Standing::Backup {
            collect_or_warn(&mut FolderCatalog::of_volume(&self.place, self.parent));
        }
    }

    /// The parent's catalog, unless the hold there is another folder's.
    pub(crate) fn catalog(&self) -> Option<FolderCatalog> {
        match self.standing {
            Standing::Holder | Standing::WithoutHold => Some(FolderCatalog::of_volume(&self.place, self.parent)),
            Standing::Moved => {
                let parent = self.parent_folder()?;
                log::warn!(
                    "the parent keeps its snapshot for this clone in another directory: if no directory needs it, run \
                     `sealblk disk gc {} --drop-hold {}`",
                    parent.display(),
                    self.clone
                );
                None
            }
            Standing::Backup | Standing::Unknown => None,
        }
    }

    /// True if the clone is known to read another folder than `dir`.
    pub(super) fn leads_elsewhere_than(&self, dir: &Path) -> bool {
        match self.parent_folder() {
            Some(parent) => is_same_folder(&parent, dir) == Some(false),
            None => false,
        }
    }

    fn parent_folder(&self) -> Option<PathBuf> {
        parent_folder(&self.place, self.parent)
    }

    /// Reads the parent's holds.
    fn holds(&self) -> Option<Vec<Hold>> {
        FolderCatalog::of_volume(&self.place, self.parent).holds().ok()
    }
}

impl Standing {
    /// The standing of the clone in the folder `dir`, which is a canonical path.
    fn of(hold: &Hold, dir: &Path) -> Standing {
        let Some(place) = &hold.place else { return Standing::Moved };
        let place = Path::new(place);
        // A hold stores a path that is not UTF-8 as it is displayed.
        let displayed = PathBuf::from(dir.display().to_string());
        if place == displayed || kept_folder(place, hold.clone) == displayed {
            return Standing::Holder;
        }
        let Some(named) = super::folder::find(place, hold.clone).ok().flatten() else { return Standing::Moved };
        match is_same_folder(&named.dir, dir) {
            Some(true) => Standing::Holder,
            Some(false) => Standing::Backup,
            None => Standing::Moved,
        }
    }
}

/// Whether two paths lead to one folder. Returns `None` if either cannot be examined.
fn is_same_folder(one: &Path, other: &Path) -> Option<bool> {
    let one = one.metadata().ok()?;
    let other = other.metadata().ok()?;
    Some(one.dev() == other.dev() && one.ino() == other.ino())
}
