//! Moves the folder of a volume, and keeps its family together.
//!
//! Two kinds of records contain the folder's path: the volume's hold in the folder of its parent, and the link `origin`
//! in the folder of each of its clones. They cannot all change at one instant. But a program that does not find a
//! volume at its path already looks at the [hidden name](kept_folder) beside that path, to which a deletion moves a
//! parent. So a move takes these steps:
//!
//! 1. A symbolic link with the hidden name is made, and points to the new path. This is the *forwarding link*.
//! 2. The folder is renamed.
//! 3. The hold and the links of the clones get the new path.
//! 4. The forwarding link is removed.
//!
//! After a crash at any point every relative finds the volume, and the same call goes on.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ManagerError;
use crate::catalog::{Catalog, FolderCatalog, Need};
use crate::installed::is_same;
use disk_format::layers::read_list;
use disk_format::{Store, kept_folder, origin_link, read_superblock};
use process::durable::{move_durably, remove_durably};
use process::mount_table::is_mount_point;
use volume::origin::parent_folder;

/// The move of a volume's folder. Both paths are absolute, and contain no links.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FolderMove {
    id: Uuid,
    pub from: PathBuf,
    pub to: PathBuf,
}

/// A descendant of the volume that a process has open. That process has read the volume's old path at its start.
pub struct OpenClone {
    pub dir: PathBuf,
    pub pid: u32,
}

impl OpenClone {
    /// Says why this clone keeps a move from ending, and what the user can do.
    pub fn advice(&self) -> String {
        format!(
            "process {} serves the clone {}, and knows only the old name: stop that process, or fill the clone",
            self.pid,
            self.dir.display()
        )
    }
}

impl FolderMove {
    /// Checks that the volume in `from` can move to `to`, and changes nothing.
    pub fn plan(from: &Path, to: &Path) -> Result<FolderMove, ManagerError> {
        let planned = FolderMove::plan_by_copy(from, to)?;
        if file_system_above(&planned.from) != file_system_above(&planned.to) {
            return Err(planned
                .refusal(format!("{} is on another file system: clone and fill it instead", planned.to.display())));
        }
        Ok(planned)
    }

    /// As [`plan`](Self::plan), for a caller that copies the folder itself.
    pub fn plan_by_copy(from: &Path, to: &Path) -> Result<FolderMove, ManagerError> {
        let id = read_superblock(from)?.id;
        let planned = FolderMove { id, from: resolve_above(from)?, to: resolve_above(to)? };
        planned.check_paths()?;
        planned.check_parent()?;
        planned.clones(&planned.from, id)?;
        Ok(planned)
    }

    /// Recognizes a move that was interrupted after the folder had got its new path.
    pub fn interrupted(from: &Path, to: &Path) -> Option<FolderMove> {
        let id = read_superblock(to).ok()?.id;
        let found = FolderMove { id, from: resolve_above(from).ok()?, to: resolve_above(to).ok()? };
        if found.forwarding_link().read_link().ok()? == found.to { Some(found) } else { None }
    }

    /// Takes step 1 alone, for a clone whose parent is away. By that link, the parent finds the clone when it returns.
    pub fn forward(from: &Path, to: &Path) -> Result<(), ManagerError> {
        let moving = FolderMove { id: read_superblock(from)?.id, from: resolve_above(from)?, to: resolve_above(to)? };
        replace_link(&moving.forwarding_link(), &moving.to).map_err(|error| moving.refusal(error))
    }

    /// Whether the folder has its new path.
    pub fn has_moved(&self) -> bool {
        matches!(read_superblock(&self.to), Ok(superblock) if superblock.id == self.id)
    }

    /// Takes steps 1 to 3. No process may have the volume open, unless the folder has moved already.
    pub fn carry_out(&self) -> Result<(), ManagerError> {
        let _locked = if self.has_moved() { None } else { Some(Store::open_unused(&self.from)?) };
        self.carry_out_unlocked()
    }

    /// As [`carry_out`](Self::carry_out), for a volume that may be too damaged to be locked.
    pub fn carry_out_unlocked(&self) -> Result<(), ManagerError> {
        if !self.has_moved() {
            // An earlier move may be unfinished, and this one may replace its forwarding link.
            self.point_family_to(&self.from)?;
            replace_link(&self.forwarding_link(), &self.to).map_err(|error| self.refusal(error))?;
            if let Err(error) = move_durably(&self.from, &self.to) {
                if !self.has_moved() {
                    self.finish()?;
                }
                return Err(self.refusal(error));
            }
        }
        self.point_family_to(&self.to)
    }

    /// Takes step 3 for a folder that was copied to its new path. The old folder serves the relatives meanwhile.
    pub fn point_family_to_copy(&self) -> Result<(), ManagerError> {
        self.point_family_to(&self.to)
    }

    /// The move back.
    pub fn reversed(&self) -> FolderMove {
        FolderMove { id: self.id, from: self.to.clone(), to: self.from.clone() }
    }

    /// Whether one of the two volumes is a clone of the other.
    pub fn is_related_to(&self, other: &FolderMove) -> bool {
        self.parent() == Some(other.id) || other.parent() == Some(self.id)
    }

    pub fn volume(&self) -> Uuid {
        self.id
    }

    /// Takes step 4. The caller has first stopped or restarted the processes of all [open clones](Self::open_clones).
    pub fn finish(&self) -> Result<(), ManagerError> {
        let link = self.forwarding_link();
        if link.is_symlink() {
            remove_durably(&link).map_err(|error| self.refusal(error))?;
        }
        Ok(())
    }

    /// The clones of the volume, and their clones in turn, that a process has open.
    pub fn open_clones(&self) -> Result<Vec<OpenClone>, ManagerError> {
        let dir = if self.has_moved() { &self.to } else { &self.from };
        let mut open = Vec::new();
        let mut descendants = self.clones(dir, self.id)?;
        while let Some(dir) = descendants.pop() {
            // A distant descendant that is not found has no record that names this volume.
            descendants.extend(self.clones(&dir, read_superblock(&dir)?.id).unwrap_or_default());
            if let Some(pid) = disk_format::user_of(&dir) {
                open.push(OpenClone { dir, pid });
            }
        }
        Ok(open)
    }

    /// The error for a move that cannot begin, or cannot go on.
    pub fn refusal(&self, reason: impl ToString) -> ManagerError {
        let place = self.from.display().to_string();
        let reason = reason.to_string();
        if self.has_moved() && self.forwarding_link().is_symlink() {
            return ManagerError::HalfRenamed { place, reason };
        }
        ManagerError::NotRenamed { place, reason }
    }

    fn parent(&self) -> Option<Uuid> {
        let layers = read_list(if self.has_moved() { &self.to } else { &self.from }).ok()?;
        Some(layers.origin()?.parent()?.volume)
    }

    fn forwarding_link(&self) -> PathBuf {
        kept_folder(&self.from, self.id)
    }

    fn check_paths(&self) -> Result<(), ManagerError> {
        let FolderMove { from, to, .. } = self;
        let link = self.forwarding_link();
        if from.is_symlink() {
            return Err(self.refusal("it is a link: name the directory itself, or rename the link with `mv`"));
        }
        if FolderCatalog::is_kept(from) {
            return Err(self.refusal("it is deleted, and stays only for its clones"));
        }
        if is_mount_point(from) {
            return Err(self.refusal("it is a mount point"));
        }
        if to.symlink_metadata().is_ok() {
            return Err(self.refusal(format!("{} exists", to.display())));
        }
        if *to == kept_folder(to, self.id) {
            return Err(self.refusal("that name would mark the volume as deleted"));
        }
        if to.starts_with(from) {
            return Err(self.refusal("the new path is inside the directory"));
        }
        if link.exists() && !link.is_symlink() {
            return Err(self.refusal(format!("{} has another copy of this volume", link.display())));
        }
        Ok(())
    }

    /// Checks that a clone will find its origin from the new path, and that its hold can be changed.
    fn check_parent(&self) -> Result<(), ManagerError> {
        let layers = read_list(&self.from)?;
        let Some(origin) = layers.origin() else { return Ok(()) };
        let link = origin_link(&self.from);
        let Ok(target) = link.read_link() else { return Ok(()) };
        if target.is_relative() && self.from.parent() != self.to.parent() {
            return Err(self.refusal(format!("{} is a relative link: make it absolute first", link.display())));
        }
        let Some(parent) = origin.parent() else { return Ok(()) };
        match parent_folder(&self.from.join(target), parent.volume) {
            None if origin.is_filled() => Ok(()),
            None => Err(self.refusal(format!("its parent {} was not found, and must learn the new name", parent.name))),
            Some(dir) if self.to.ancestors().any(|above| is_same(above, &dir)) => {
                Err(self.refusal("it would be in its parent's directory, which moves when that is deleted"))
            }
            Some(_) => Ok(()),
        }
    }

    /// The folders of the clones that read the volume `id` in `dir`. Fails if a clone is not found.
    fn clones(&self, dir: &Path, id: Uuid) -> Result<Vec<PathBuf>, ManagerError> {
        let mut catalog = FolderCatalog::of_volume(dir, id);
        let mut clones = Vec::new();
        for hold in catalog.holds()? {
            // The clone is filled or deleted.
            if catalog.need(&hold) == Need::Over {
                continue;
            }
            let place = hold.place.unwrap_or_else(|| hold.clone.to_string());
            let Some(clone) = parent_folder(Path::new(&place), hold.clone) else {
                return Err(self.refusal(format!(
                    "its clone {place} was not found, and would lose its origin: see `sealblk disk gc {}`",
                    dir.display()
                )));
            };
            clones.push(clone);
        }
        Ok(clones)
    }

    /// Writes the volume's present path `dir` into its hold and into the links of its clones.
    fn point_family_to(&self, dir: &Path) -> Result<(), ManagerError> {
        for clone in self.clones(dir, self.id)? {
            let link = origin_link(&clone);
            let Ok(target) = link.read_link() else { continue };
            let is_own =
                target == self.from || [dir, &self.from].iter().any(|own| self.leads_to(&clone.join(&target), own));
            if target != dir && is_own {
                replace_link(&link, dir).map_err(|error| self.refusal(format!("{}: {error}", link.display())))?;
            }
        }
        self.point_hold_to(dir)
    }

    fn point_hold_to(&self, dir: &Path) -> Result<(), ManagerError> {
        let layers = read_list(dir)?;
        let Some(parent) = layers.origin().and_then(|origin| origin.parent()) else { return Ok(()) };
        let Ok(target) = origin_link(dir).read_link() else { return Ok(()) };
        let mut catalog = FolderCatalog::of_volume(&dir.join(target), parent.volume);
        let Some(mut hold) = catalog.holds()?.into_iter().find(|hold| hold.clone == self.id) else { return Ok(()) };
        let Some(place) = &hold.place else { return Ok(()) };
        let new_place = dir.display().to_string();
        // A hold stores a path that is not UTF-8 as it is displayed. A hold that leads to another folder belongs to
        // the clone of which this folder is a backup.
        let is_own = *place == self.from.display().to_string()
            || [dir, &self.from].iter().any(|own| self.leads_to(Path::new(place), own));
        if is_own && *place != new_place {
            hold.place = Some(new_place);
            catalog.add_hold(&hold).map_err(|error| self.refusal(error))?;
        }
        Ok(())
    }

    /// Whether a relative that looks for this volume at `path` finds the folder `dir`.
    fn leads_to(&self, path: &Path, dir: &Path) -> bool {
        matches!(parent_folder(path, self.id), Some(found) if is_same(&found, dir))
    }
}

/// Makes a path absolute, and resolves the links in all but its last component, which need not exist.
fn resolve_above(path: &Path) -> Result<PathBuf, ManagerError> {
    let resolve = || {
        let absolute = std::path::absolute(path)?;
        match (absolute.parent(), absolute.file_name()) {
            (Some(above), Some(name)) => Ok(above.canonicalize()?.join(name)),
            _ => absolute.canonicalize(),
        }
    };
    resolve().map_err(|source| ManagerError::Open { path: path.to_owned(), source })
}

fn file_system_above(path: &Path) -> Option<u64> {
    Some(path.parent()?.metadata().ok()?.dev())
}

/// Makes a symbolic link, or replaces one at a single instant.
fn replace_link(link: &Path, target: &Path) -> io::Result<()> {
    let mut draft = link.as_os_str().to_owned();
    draft.push(".new");
    let draft = PathBuf::from(draft);
    if draft.is_symlink() {
        fs::remove_file(&draft)?;
    }
    symlink(target, &draft)?;
    move_durably(&draft, link)
}
