//! Makes the links in the root agree with the folders on one drive. This follows each trial, and deletes no data.
//!
//! - A folder without a link gets one: the node was installed anew, or has crashed while it made the copy.
//! - A folder whose link leads elsewhere becomes a former copy: its drive was away while the copy was made anew.
//! - A link without its folder goes.

use std::collections::HashMap;

use uuid::Uuid;

use super::create::failed;
use super::drive::{Drive, DriveFolder};
use super::drives::Drives;
use super::refusal_log::Denied;
use super::renew::{lock_folder, set_aside};
use disk_format::node_root::{RootLink, copy_dir, drives_of_copies};
use model::DriveId;
use process::locks::{lock, try_lock};

/// Tidies and measures a drive. What fails is tried again the next time.
pub fn run(drives: &Drives, drive: &Drive, folder: &DriveFolder) {
    drive.rot.store();
    if let Some(_naming) = try_lock(&drive.naming)
        && let Err(error) = follow_folders(drives, drive, folder)
    {
        log::debug!("cannot tidy drive {}: {error}", drive.name());
    }
    drive.measure(folder);
}

fn follow_folders(drives: &Drives, drive: &Drive, folder: &DriveFolder) -> Result<(), Denied> {
    let mut found = drives_of_copies(&folder.path()).map_err(failed("list", drive.copies.root()))?;
    // These are links to other drives, in a folder that is the root or once was.
    found.retain(|_, linked| *linked == DriveId::ROOT);
    let size_of =
        |volume| copy_dir(&folder.path(), volume).join("data").symlink_metadata().map_or(0, |data| data.len());
    let sizes: HashMap<Uuid, u64> = found.keys().map(|&volume| (volume, size_of(volume))).collect();
    *lock(&drive.provisioned) = sizes;
    if drive.id.is_root() {
        return Ok(());
    }
    let linked = drives.of_copies()?;
    for &volume in found.keys().filter(|volume| linked.get(volume) != Some(&drive.id)) {
        if let Err(error) = place(drives, drive, folder, volume) {
            log::debug!("drive {}, volume {volume}: {error}", drive.name());
        }
    }
    for (&volume, _) in linked.iter().filter(|(volume, id)| **id == drive.id && !found.contains_key(volume)) {
        log::warn!("drive {} no longer has the copy of volume {volume}", drive.name());
        drives.links.edit()?.unlink_copy(volume, drive.id)?;
    }
    Ok(())
}

/// Makes a folder to which no link leads the node's copy, or else a former one.
fn place(drives: &Drives, drive: &Drive, folder: &DriveFolder, volume: Uuid) -> Result<(), Denied> {
    let dir = copy_dir(&folder.path(), volume);
    let editor = drives.links.edit()?;
    if drives.links.find(volume).is_none() {
        log::info!("drive {} has a copy of volume {volume}", drive.name());
        return Ok(editor.make(&RootLink::Copy { volume, drive: drive.id })?);
    }
    drop(editor);
    let _unused = lock_folder(&dir)?;
    set_aside(drive, folder, volume)
}
