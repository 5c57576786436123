//! The files in which `disk rekey` has left the earlier keys of disks, for their earlier backups.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::files::{fingerprint, key_in};
use crate::host::may_need_key_file;
use crate::wrapping::ledger::{Entries, Ledger, Predecessor};
use crate::wrapping::targets::Targets;
use crate::wrapping::{self, with_own_defaults};
use crate::{DiskError, Host, Root};
use backup::{Archive, Target};
use crypto::xts::XtsKey;
use keys::ring::{KeyId, KeyRing};
use manager::ManagerError;
use manager::installed::{self, DiskFile};
use manager::operations::rekey::short;
use manager::wrapped_keys::archive;

/// The files with earlier keys that have a disk's name, or that are known to be the disk's from before a change of its name.
pub fn files_of(root: &Root, disk: &DiskFile) -> Vec<PathBuf> {
    let mut files = all_files(root);
    if files.is_empty() {
        return files;
    }
    let key = disk.key_file().filter(|file| file.is_file()).and_then(|file| key_in(&file));
    let earlier = predecessors(&Ledger::of(root).read().unwrap_or_default(), key.as_ref().map(KeyId::of));
    files.retain(|file| {
        disk_of(file) == Some(disk.name.as_str()) || earlier.iter().any(|one| is_old_key_of(file, one.volume))
    });
    files
}

/// The files with earlier keys that belong to none of these disks.
pub fn files_of_none(root: &Root, disks: &[DiskFile]) -> Vec<PathBuf> {
    let mut files = all_files(root);
    files.retain(|file| !disks.iter().any(|disk| disk_of(file) == Some(disk.name.as_str())));
    for disk in disks.iter().filter(|disk| disk.settings.contains_key("serial")) {
        if !files.is_empty() {
            let own = files_of(root, disk);
            files.retain(|file| !own.contains(file));
        }
    }
    files
}

/// Selects the files that nothing needs: none of the `disks` names the file, and the saved wrapping key opens each backup that
/// the file's key opens. Selects none unless this host reaches all targets of its site.
pub(crate) fn select_spare(host: &Host, files: &[PathBuf], disks: &[DiskFile]) -> Result<Vec<PathBuf>, DiskError> {
    let host = &with_own_defaults(host);
    let mut spare = Vec::new();
    if files.is_empty() || !archive::are_keys_allowed(&host.options)? {
        return Ok(spare);
    }
    let saved = Ledger::of(&host.root).read()?.saved;
    let Some(ring) = wrapping::ring(host)?.filter(|ring| saved.contains_key(&ring.id())) else { return Ok(spare) };
    let targets = Targets::open(host)?;
    if !targets.unreached.is_empty() {
        return Ok(spare);
    }
    for file in files.iter().filter(|file| !disks.iter().any(|disk| may_need_key_file(disk, file))) {
        if let Some(key) = key_in(file)
            && is_wrapped_wherever_needed(&ring, &key, &targets.reached)?
        {
            spare.push(file.clone());
        }
    }
    Ok(spare)
}

fn is_wrapped_wherever_needed(ring: &KeyRing, key: &XtsKey, targets: &[Target]) -> Result<bool, ManagerError> {
    for target in targets {
        for archive in Archive::all(target)? {
            // Without a manifest, nothing shows which key the archive needs.
            let is_spared = match archive.newest_usable_manifest()? {
                Some(newest) if newest.check_key(key).is_err() => true,
                Some(_) => archive::get(ring, archive)?.is_some_and(|found| fingerprint(&found) == fingerprint(key)),
                None => archive.backups()?.finished.is_empty() || archive::get(ring, archive)?.is_some(),
            };
            if !is_spared {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The volumes that a disk with this key has had before, as far as this host knows them, the latest first.
pub(crate) fn predecessors(entries: &Entries, mut key: Option<KeyId>) -> Vec<Predecessor> {
    let mut chain = Vec::new();
    while let Some(found) = key.and_then(|id| entries.predecessors.get(&id)).filter(|one| !chain.contains(*one)) {
        chain.push(*found);
        key = found.key;
    }
    chain
}

pub(crate) fn is_old_key_of(file: &Path, volume: Uuid) -> bool {
    file.to_string_lossy().ends_with(&format!(".old-{}.yaml", short(volume)))
}

fn all_files(root: &Root) -> Vec<PathBuf> {
    let mut files = installed::all_files(&root.keys()).unwrap_or_default();
    files.retain(|file| disk_of(file).is_some());
    files
}

/// The name of the disk whose earlier key a file has. `None` for any other file.
fn disk_of(file: &Path) -> Option<&str> {
    let (disk, volume) = file.file_name()?.to_str()?.strip_suffix(".yaml")?.rsplit_once(".old-")?;
    (volume.len() == 8 && volume.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(disk)
}
