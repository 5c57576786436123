//! The host's wrapping key, whose saved copy is all that brings its disks back.
//!
//! A rotation has three steps. [`replace()`] makes another key the present one, and keeps the earlier key. [`wrap_all`] wraps
//! the key of each volume anew. [`retire`] destroys the earlier key. Each step can be repeated after a kill.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | the files of the wrapping key |
//! | [`ledger`] | the targets in which this host has stored keys, and how far a rotation has come |
//! | [`site_targets`], `on_drive`, `in_targets` | the lists of targets that outlast a host |
//! | [`loose_folders`] | the volumes with a wrapped key that are no disks |
//! | `targets` | opens all targets of the host and its site |
//! | [`requests`] | wraps or withdraws a key that a user keeps elsewhere |
//! | [`stolen`] | the keys that the thief of a host has |
//! | `wrap` | brings the wrapped keys in all places up to date |
//! | `evidence`, `unopened` | tries the wrapped keys in targets, and keeps the results for the status |

mod evidence;
mod in_targets;
pub mod ledger;
pub mod loose_folders;
pub(crate) mod on_drive;
pub mod requests;
pub mod site_targets;
pub mod stolen;
pub(crate) mod targets;
mod unopened;
mod wrap;

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::not_changed;
use crate::files::{change_settings, is_key_in_file, is_taken, link, opens_folder, shred_file, write_new};
use crate::{DiskError, Host, crash, lock};
use admin::discovery::walk;
use crypto::xts::XtsKey;
use keys::ring::{self, KeyId, KeyRing};
use keys::saved::{self, new_wrapping_key};
use ledger::Ledger;
use manager::defaults;
use manager::settings_edit::Change;
use manager::wrapped_keys::{self, WrappedKeys};
use model::DiskName;
use process::durable::{self, OWNER_ONLY};

pub use evidence::{ArchiveEvent, is_key_lost, known_damage, note_archive, note_missing_archives};
pub use unopened::{UnopenedBackup, unopened_backups};
pub use wrap::{Failure, UnopenedArchive, Wrapped, wrap_all};

/// Why a command for the wrapping key has failed.
#[derive(Debug, thiserror::Error)]
pub enum WrappingError {
    #[error(
        "this host has no wrapping key: `sealblk key save FILE` makes one, and `sealblk key load FILE` takes a saved one"
    )]
    NoKey,
    #[error("this host has another wrapping key")]
    OtherKey,
    #[error("that is the key of {0}, and no wrapping key: give the file of `sealblk key save`")]
    OfDisk(String),
    #[error("disk {0} has no key file outside /etc/sealblk, so only the wrapping key brings it back")]
    KeyNotElsewhere(DiskName),
    #[error("the wrapping key does not open disk {0}: see `sealblk disk status {0}`")]
    NotWrapped(DiskName),
    #[error("{} exists, and may be the only copy of a key: name a new file", .0.display())]
    FileExists(PathBuf),
    #[error("{} does not read back as it was written", .0.display())]
    NotReadBack(PathBuf),
    #[error("the earlier wrapping key stays, as some keys are not wrapped anew yet: run `sealblk key rotate`")]
    StillNeeded,
    #[error("it is not the target in which this host has stored keys: mount or plug in that drive")]
    OtherTarget,
    #[error(
        "nothing was changed, as the backup target {place} may have the key: {source}. If that target is gone for good, run \
         `sealblk key rotate --forget {place}`"
    )]
    TargetAway { place: String, source: Box<DiskError> },
}

/// Loads the host's wrapping keys. `None` if its defaults name none.
pub fn ring(host: &Host) -> Result<Option<KeyRing>, DiskError> {
    present_file(host)?.map(|file| Ok(wrapped_keys::load_ring(&file)?)).transpose()
}

/// As [`ring()`], but fails without a wrapping key.
pub fn required_ring(host: &Host) -> Result<KeyRing, DiskError> {
    ring(host)?.ok_or(WrappingError::NoKey.into())
}

/// Makes a wrapping key for a host that has none. A key that an interrupted command has left is taken.
pub fn create(host: &Host) -> Result<KeyRing, DiskError> {
    let file = host.root.wrapping_key();
    if !is_taken(&file) {
        write_key(host, &file, &new_wrapping_key()?)?;
    }
    let ring = wrapped_keys::load_ring(&file)?;
    name_in_defaults(host, &file)?;
    Ok(ring)
}

/// Makes a saved key the wrapping key of a host that has no other.
pub fn install(host: &Host, key: &XtsKey) -> Result<(), DiskError> {
    let file = present_file(host)?.unwrap_or_else(|| host.root.wrapping_key());
    if is_taken(&file) && KeyId::of(&ring::load_key(&file)?) != KeyId::of(key) {
        return Err(WrappingError::OtherKey.into());
    }
    replace(host, key)
}

/// Keeps a key that only opens old things, until the next rotation ends. The host has a wrapping key.
pub fn keep_loaded(host: &Host, key: &XtsKey) -> Result<(), DiskError> {
    let ring = required_ring(host)?;
    if ring.has(KeyId::of(key)) {
        return Ok(());
    }
    write_key(host, &ring::loaded_file(&ring.file, KeyId::of(key)), key)
}

/// Notes that the present key is a later one than the loaded keys. These stay loaded, as they may be of other sites.
pub fn outrank_loaded(host: &Host) -> Result<(), DiskError> {
    let loaded = required_ring(host)?.with_loaded()?.earlier_ids();
    Ledger::of(&host.root).change(|entries| entries.outranked.extend(loaded))
}

/// Begins a rotation from a key to the present one.
pub fn add_earlier(host: &Host, key: &XtsKey) -> Result<(), DiskError> {
    let ring = required_ring(host)?;
    let id = KeyId::of(key);
    Ledger::of(&host.root).begin_rotation(Some(id))?;
    write_key(host, &ring::earlier_file(&ring.file, id), key)
}

/// Fails for the key of a disk or a volume on this host.
pub fn check_is_of_no_disk(host: &Host, key: &XtsKey) -> Result<(), DiskError> {
    // A user may have taken one key for both purposes.
    if ring(host).ok().flatten().is_some_and(|ring| ring.has(KeyId::of(key))) {
        return Ok(());
    }
    for disk in host.disks().unwrap_or_default() {
        if disk.key_file().is_some_and(|file| file.is_file() && is_key_in_file(key, &file)) {
            return Err(WrappingError::OfDisk(format!("disk {}", disk.name)).into());
        }
    }
    let folders = walk(&[host.root.volumes(), host.root.replica_root()]).volumes;
    match folders.into_iter().find(|dir| opens_folder(key, dir)) {
        Some(dir) => Err(WrappingError::OfDisk(format!("the volume in {}", dir.display())).into()),
        None => Ok(()),
    }
}

/// Makes a key the present wrapping key. The key before it stays, until [`retire`].
pub fn replace(host: &Host, key: &XtsKey) -> Result<(), DiskError> {
    let named = present_file(host)?.unwrap_or_else(|| host.root.wrapping_key());
    let file = ring::without_links(&named);
    let present = if is_taken(&file) { Some(KeyId::of(&ring::load_key(&file)?)) } else { None };
    if present != Some(KeyId::of(key)) {
        Ledger::of(&host.root).begin_rotation(present)?;
        // A rotation that another host has begun outdates one that a user has broken off here.
        Ledger::of(&host.root).change(|entries| _ = entries.rotation.take_if(|meant| *meant != KeyId::of(key)))?;
        if let Some(id) = present {
            keep_as_earlier(&file, id)?;
        }
        write_key(host, &file, key)?;
    }
    name_in_defaults(host, &named)
}

/// Destroys the earlier wrapping keys, and with them the loaded ones. Fails unless the present one is seen to open all that they have opened.
pub fn retire(host: &Host) -> Result<(), DiskError> {
    let ring = required_ring(host)?;
    if !ring.earlier.is_empty() {
        let mut is_needed = !Ledger::of(&host.root).is_complete(ring.id())?;
        if let Some(mut keys) = WrappedKeys::open(&with_own_defaults(host).options)? {
            is_needed |= keys.has_outdated()?;
        }
        if is_needed {
            return Err(WrappingError::StillNeeded.into());
        }
        ring::loaded_files(&ring.file).iter().try_for_each(|file| shred_file(file))?;
    }
    ring::earlier_files(&ring.file).iter().try_for_each(|file| shred_file(file))
}

/// Writes a new file with a key for the user, and reads it back.
pub fn save(file: &Path, content: &[u8]) -> Result<(), DiskError> {
    if is_taken(file) {
        return Err(WrappingError::FileExists(file.to_owned()).into());
    }
    write_new(file, content, OWNER_ONLY).map_err(not_changed(file))?;
    match process::small_file::read(file, 1) {
        Ok(found) if *found == content => Ok(()),
        _ => Err(WrappingError::NotReadBack(file.to_owned()).into()),
    }
}

/// The host with the defaults of its services, also if that file is newer than this process.
pub(crate) fn with_own_defaults(host: &Host) -> Host {
    let mut host = host.clone();
    host.options.defaults = Some(host.root.defaults()).filter(|file| is_taken(file));
    host
}

fn present_file(host: &Host) -> Result<Option<PathBuf>, DiskError> {
    let Some(file) = with_own_defaults(host).options.defaults else { return Ok(None) };
    Ok(defaults::wrapping_key_file(&defaults::read(&file)?))
}

fn keep_as_earlier(file: &Path, id: KeyId) -> Result<(), DiskError> {
    let earlier = ring::earlier_file(file, id);
    if ring::load_key(&earlier).is_ok_and(|key| KeyId::of(&key) == id) {
        return Ok(());
    }
    link(file, &earlier)
}

fn write_key(host: &Host, file: &Path, key: &XtsKey) -> Result<(), DiskError> {
    let dir = file.parent().unwrap_or(file);
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    fs::create_dir_all(dir).map_err(not_changed(dir))?;
    let stored = lock::stored_form(&host.root, file, saved::for_host(key)?.as_bytes())?;
    crash::point();
    durable::replace(dir, &name, &stored).map_err(|error| not_changed(file)(error.into_source()))
}

fn name_in_defaults(host: &Host, file: &Path) -> Result<(), DiskError> {
    if present_file(host)?.is_some() {
        return Ok(());
    }
    let defaults = host.root.defaults();
    let setting = Change::set("wrapping-key", file.display());
    if is_taken(&defaults) {
        return change_settings(&defaults, &[setting]);
    }
    write_new(&defaults, setting.line().as_bytes(), 0o644).map_err(not_changed(&defaults))
}

/// The service that runs [`wrap_all`].
pub const WRAPPING_SERVICE: &str = "sealblk-keys";
