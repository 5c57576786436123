//! Keeps the key of each volume wherever its data is, wrapped under the wrapping key that the host's [defaults] name.
//!
//! So the wrapping key and any one place with the data bring a disk back. A key that a user [keeps
//! elsewhere](is_kept_elsewhere) is wrapped only on request.
//!
//! | module | where the wrapped key is |
//! | --- | --- |
//! | `site` | beside the view of a replicated volume |
//! | [`folder`] | in the folder of a volume without copies |
//! | [`archive`] | with the backups of a volume |

pub mod archive;
pub mod folder;
mod site;

use std::path::Path;

use crate::{Handle, Kind, ManagerError, VolumeOptions, defaults, settings};
use keys::KeySource;
use keys::ring::{KeyRing, without_links};

pub use keys::ring::Unwrapped;
pub use site::{WrappedKeys, has_records, load, remove_of_destroyed, remove_of_destroyed_or_warn, site_of};

/// Loads the wrapping keys that the host's defaults name. `None` if they name none.
pub fn ring_of(options: &VolumeOptions) -> Result<Option<KeyRing>, ManagerError> {
    let Some(defaults_file) = &options.defaults else { return Ok(None) };
    let file = defaults::wrapping_key_file(&defaults::read(defaults_file)?);
    file.as_deref().map(load_ring).transpose()
}

/// As [`ring_of`], with the [loaded keys](KeyRing::with_loaded).
pub fn opening_ring_of(options: &VolumeOptions) -> Result<Option<KeyRing>, ManagerError> {
    ring_of(options)?.map(KeyRing::with_loaded).transpose().map_err(ManagerError::WrappingKey)
}

/// Loads a wrapping key from its file, with the earlier ones beside it.
pub fn load_ring(file: &Path) -> Result<KeyRing, ManagerError> {
    KeyRing::load(file).map_err(ManagerError::WrappingKey)
}

/// Stores the key of a disk with its volume, if this host has a wrapping key and the volume has no record yet.
pub fn store_if_missing(volume: &Handle) -> Result<(), ManagerError> {
    if is_kept_elsewhere(volume)? {
        return Ok(());
    }
    store_with_serial_if_missing(volume, serial_of(volume))
}

/// As [`store_if_missing`], for a volume that no disk's settings name yet.
pub(crate) fn store_with_serial_if_missing(volume: &Handle, serial: Option<&str>) -> Result<(), ManagerError> {
    match volume.kind()? {
        Kind::Copies(replicated) => site::store_if_missing(volume, replicated, serial),
        Kind::Folder(dir) => folder::store_if_missing(volume, dir, serial),
        Kind::OneCopy(_) => Ok(()),
    }
}

/// As [`store_if_missing`], also for a key that is kept elsewhere, or was withdrawn.
pub fn store_on_request(volume: &Handle) -> Result<(), ManagerError> {
    match volume.kind()? {
        Kind::Copies(replicated) => site::store(volume, replicated, serial_of(volume)),
        Kind::Folder(_) | Kind::OneCopy(_) => store_with_serial_if_missing(volume, serial_of(volume)),
    }
}

/// Deletes the wrapped key of a volume, after it has seen that the volume's own key opens it.
pub fn withdraw(volume: &Handle) -> Result<(), ManagerError> {
    match volume.kind()? {
        Kind::Copies(replicated) => site::withdraw(volume, replicated),
        Kind::Folder(dir) | Kind::OneCopy(dir) => folder::withdraw(volume, dir),
    }
}

/// Whether a volume has its key in a file outside the folder with the host's settings and has no wrapped key, or a user has
/// withdrawn its wrapped key from the site.
pub fn is_kept_elsewhere(volume: &Handle) -> Result<bool, ManagerError> {
    if !has_key_elsewhere(volume)? {
        // This host may have got its key file before a user has withdrawn the wrapped key on another one.
        let Kind::Copies(replicated) = volume.kind()? else { return Ok(false) };
        return WrappedKeys::open(replicated.options())?.map_or(Ok(false), |mut keys| keys.is_withdrawn(replicated.id));
    }
    match volume.kind()? {
        Kind::Copies(replicated) => Ok(!site::has_record(replicated)?),
        Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(!dir.join(disk_format::WRAPPED_KEY_FILE).exists()),
    }
}

fn has_key_elsewhere(volume: &Handle) -> Result<bool, ManagerError> {
    if let Some(disk) = volume.disk() {
        return Ok(disk.has_key_elsewhere());
    }
    let options = volume.options()?;
    let Ok(Some(KeySource::File(file))) = options.key_source() else { return Ok(false) };
    let Some(settings) = options.defaults.as_deref().and_then(Path::parent) else { return Ok(false) };
    // The volume may be the disk of another host, or a detached one, or a disk that a user has named by its folder.
    Ok(!without_links(&file).starts_with(without_links(settings)))
}

fn serial_of(volume: &Handle) -> Option<&str> {
    volume.disk().and_then(|disk| settings::value(&disk.settings, "serial"))
}

/// Whether a key is kept in a cluster. Such a key is not stored in folders and targets, so that it ends with its Secret.
pub fn is_in_cluster(options: &VolumeOptions) -> bool {
    matches!(options.key_source(), Ok(Some(source)) if crate::options::is_in_cluster(&source))
}
