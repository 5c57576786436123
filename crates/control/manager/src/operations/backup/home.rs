//! Describes where a volume is for its backup, and finds out later whether the volume there was deleted.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use sha2::{Digest, Sha256};

use crate::deeds::Registry;
use crate::{Handle, Kind, ManagerError, ViewPlace, VolumeOptions};
use backup::{Home, Manifest};
use view_store::ViewStoreError;
use view_store::kubernetes::VolumeName;

/// The `Volume` of which a backup was made.
pub fn object_of(manifest: &Manifest) -> Option<VolumeName> {
    match manifest.provenance.home.as_ref()?.object.as_ref()?.parse() {
        Ok(ViewPlace::Kubernetes(name)) => Some(name),
        _ => None,
    }
}

pub(super) fn describe(volume: &Handle) -> Result<Home, ManagerError> {
    let dir = match volume.kind()? {
        Kind::Folder(dir) | Kind::OneCopy(dir) => dir,
        Kind::Copies(replicated) => {
            let object = replicated.place.object().map(|object| format!("kubernetes:{object}"));
            return Ok(Home { id: Home::COPIES.to_owned(), host: None, directory: None, object });
        }
    };
    let unreadable = |source| ManagerError::Open { path: dir.clone(), source };
    let status = fs::metadata(dir).map_err(unreadable)?;
    let born = status.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(Home {
        id: format!("{}-{}", status.ino(), born.as_nanos()),
        host: Some(host_name()),
        directory: Some(dir.canonicalize().map_err(unreadable)?.display().to_string()),
        object: None,
    })
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The [name of the schedule](backup::Provenance::schedule) that backs up the disks whose settings are in `disks`.
pub fn schedule_of_host(disks: &Path) -> String {
    // Hosts that were cloned from one image may share their machine id.
    let machine = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let disks = disks.canonicalize().unwrap_or_else(|_| disks.to_owned());
    let digest = Sha256::digest(format!("sealblk schedule\0{}\0{}\0{}", machine.trim(), host_name(), disks.display()));
    digest[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether this host can see that the volume of one of its backups was deleted.
pub fn is_deleted(manifest: &Manifest, options: &VolumeOptions) -> Result<bool, ManagerError> {
    let Some(home) = &manifest.provenance.home else { return Ok(false) };
    if let Some(directory) = &home.directory {
        return Ok(has_left(Path::new(directory), manifest));
    }
    if home.object.is_some() {
        return Ok(false);
    }
    let volume = Handle::of_id(manifest.disk.volume, options.clone());
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(false) };
    match replicated.view() {
        // A store that has never heard of the volume may be a new one, or the wrong one.
        Ok(_) | Err(ManagerError::Views(ViewStoreError::NotFound { .. })) => Ok(false),
        Err(ManagerError::Views(ViewStoreError::Deleted { .. } | ViewStoreError::Kept { .. })) => {
            let Some(mut registry) = Registry::of_host(options)? else { return Ok(true) };
            Ok(registry.allows_deletion(replicated.id, Some(manifest.disk.writer_public_key))?)
        }
        Err(error) => Err(error),
    }
}

/// Whether a directory is gone or has another volume, while the directory above it is in its place.
fn has_left(dir: &Path, manifest: &Manifest) -> bool {
    match dir.symlink_metadata() {
        Ok(_) => disk_format::read_superblock(dir).is_ok_and(|superblock| superblock.id != manifest.disk.volume),
        Err(error) if error.kind() == ErrorKind::NotFound => dir.parent().is_some_and(Path::is_dir),
        Err(_) => false,
    }
}
