//! The steps of a change of key that only a volume in one folder has.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use crate::ManagerError;
use crate::catalog::Catalog;
use crate::collect::release;
use disk_format::{LockMode, Store, StoreError};
use model::SnapshotName;
use process::durable::move_durably;

/// Whether a snapshot is the newest one of the volume in `dir`, and the volume still has its content and size.
pub(super) fn is_unchanged_since(dir: &Path, name: &SnapshotName) -> Result<bool, ManagerError> {
    let store = Store::open(dir, LockMode::Inspect)?;
    let layers = store.layers()?;
    let Some(snapshot) = layers.find(name) else { return Ok(false) };
    if snapshot.layer != layers.top() || snapshot.size_bytes != store.superblock().size_bytes {
        return Ok(false);
    }
    Ok(!store.has_writes_in(snapshot.layer)?)
}

/// Gives the clone's files to the owner of the old folder. The disk's service may run as that user.
pub(super) fn copy_owner(old: &Path, clone: &Path) -> Result<(), ManagerError> {
    let copy = || {
        let metadata = old.metadata()?;
        fs::set_permissions(clone, metadata.permissions())?;
        change_owner(clone, metadata.uid(), metadata.gid())
    };
    copy().map_err(failed("change the owner of", clone))
}

/// Changes the owner of a file, or of a folder with all that it contains. The folder comes last, so that its new owner
/// cannot change its entries meanwhile.
fn change_owner(path: &Path, user: u32, group: u32) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    if metadata.uid() == user && metadata.gid() == group {
        return Ok(());
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            change_owner(&entry?.path(), user, group)?;
        }
    }
    lchown(path, Some(user), Some(group))
}

/// Moves the clone to the path of the deleted volume. The user's own files that the deletion has left there stay.
pub(super) fn move_into_place(clone: &Path, place: &Path) -> Result<(), ManagerError> {
    if disk_format::is_volume(place) || disk_format::is_interrupted(place) {
        return Err(StoreError::Exists { dir: place.to_owned() }.into());
    }
    let move_all = || {
        if place.exists() {
            move_entries(place, clone)?;
        }
        // A rename replaces an empty folder.
        move_durably(clone, place)
    };
    move_all().map_err(failed("move", clone))
}

/// Moves the user's own files from the hidden folder of the destroyed volume to `place`, and removes that folder.
pub(super) fn take_files_of_user(kept: &Path, place: &Path) -> Result<(), ManagerError> {
    if !kept.exists() {
        return Ok(());
    }
    move_entries(kept, place).and_then(|()| fs::remove_dir(kept)).map_err(failed("move the files of", kept))
}

fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let destination = to.join(entry.file_name());
        if destination.symlink_metadata().is_ok() {
            return Err(io::Error::other(format!("{} is in the way", entry.path().display())));
        }
        move_durably(&entry.path(), &destination)?;
    }
    Ok(())
}

/// Removes the files and the hold of a clone whose creation in the folder `clone` was interrupted.
pub(super) fn discard_remains(clone: &Path, parent: &mut dyn Catalog) -> Result<(), ManagerError> {
    if clone.exists() {
        fs::remove_dir_all(clone).map_err(failed("remove", clone))?;
    }
    for hold in parent.holds()? {
        if hold.place == Some(clone.display().to_string()) {
            release(parent, hold.clone)?;
        }
    }
    Ok(())
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ManagerError {
    let path = path.to_owned();
    move |source| StoreError::Io { action, path, source }.into()
}
