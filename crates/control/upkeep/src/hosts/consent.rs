//! Signs the [consent](manager::deeds::Consent) to a move, for the commands that ask upkeep for moves.

use std::path::Path;

use super::keys::Keys;
use admin::snapshots::now_s;
use crypto::derive::WriterKey;
use manager::deeds::{Registry, only_copy};
use manager::installed::{DiskFile, disk_files};
use manager::site::Site;
use manager::{ManagerError, VolumeOptions};
use model::View;

/// Lets upkeep move a copy of each of these volumes. `disks` is the folder with the settings of this host's disks.
///
/// Returns the volumes that need a consent, and whose keys this host lacks.
pub fn give_consent<'a>(
    options: &VolumeOptions,
    disks: &Path,
    site: &Site,
    views: Vec<&'a View>,
) -> Result<Vec<&'a View>, ManagerError> {
    if views.is_empty() {
        return Ok(Vec::new());
    }
    let Some(mut registry) = Registry::of_host(options)? else { return Ok(Vec::new()) };
    let files = disk_files(disks)?;
    let keys = Keys::new(options.clone(), files.iter().filter_map(|file| DiskFile::read(file).ok()).collect(), site);
    let mut without_key = Vec::new();
    for view in views {
        let is_unencrypted = only_copy(view).is_some_and(|node| site.is_unencrypted_on(node, view.volume));
        if is_unencrypted || !registry.lacks_consent(view, now_s())? {
            continue;
        }
        match keys.load(view.volume) {
            Ok(Some(key)) => registry.sign_consent(view, &WriterKey::derive(&key, view.volume)?, now_s())?,
            Ok(None) | Err(_) => without_key.push(view),
        }
    }
    Ok(without_key)
}
