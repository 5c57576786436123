//! Attaches a disk whose settings name a deleted volume, as after a change of key on another host.
//!
//! The disk keeps its settings file, and gets the volume that has its name now. The key files end up as on the host
//! that has changed the key. The settings change last, so the same command finishes an interrupted one.

use crate::attach::{AttachRefusal, id_in_site};
use crate::files::{change_settings, is_key_in_file, source_of};
use crate::nightly::record::follow_settings;
use crate::rekey_keys::KeyFiles;
use crate::users::user_of;
use crate::wrapping::stolen::StolenKeys;
use crate::{DiskError, Host};
use manager::installed::DiskFile;
use manager::settings_edit::Change;
use manager::wrapped_keys::WrappedKeys;
use manager::{Kind, shared_settings};
use model::DiskName;

/// Stops the disk's service, and makes its settings name the new volume. The caller has the lock of the name.
pub(crate) fn follow(host: &Host, name: &DiskName, disk: &DiskFile) -> Result<(), DiskError> {
    let refusal =
        || DiskError::NotAttached { name: name.clone(), reason: AttachRefusal::Deleted { disk: name.clone() } };
    let id = match id_in_site(host, name) {
        Err(DiskError::NotAttached { .. }) => return Err(refusal()),
        found => found?,
    };
    let others = host.other_disks(disk)?;
    let is_used = matches!(user_of(&host.root, disk), Ok(Some(_)));
    if is_used || disk.is_read_only || disk.has_view || others.iter().any(|other| other.replicated_id() == Some(id)) {
        return Err(refusal());
    }
    let successor = host.volume_by_id(id);
    let Kind::Copies(replicated) = successor.kind()? else { return Err(refusal()) };
    let mut wrapped_keys = WrappedKeys::open(replicated.options())?.ok_or_else(refusal)?;
    let wrapped = wrapped_keys.get(id)?.ok_or_else(refusal)?;
    replicated.open(Some(&wrapped.key))?;
    let mut changes =
        shared_settings::changes_for(replicated.options(), id, Some(&wrapped.key), &StolenKeys::of(host)?.wrapping)?;

    host.service(name).stop()?;
    let mut key_file = host.root.key_file(name);
    if !is_key_in_file(&wrapped.key, &key_file) {
        let files = KeyFiles::plan(name, key_file, disk, &others, id, host.volume_of(disk)?.id()?);
        files.take(&host.root, disk, &wrapped.key)?;
        files.swap()?;
        key_file = files.new;
    }
    changes.push(Change::set("id", id));
    changes.push(Change::set("key", source_of(&key_file)));
    changes.extend(["namespace-key", "no-encryption", "take-over"].map(Change::remove));
    changes.extend(wrapped.serial.map(|serial| Change::set("serial", serial)));
    if disk.dir.is_some() {
        changes.push(Change::remove("dir"));
        changes.push(Change::set("root", host.root.replica_root().display()));
    }
    change_settings(&disk.file, &changes)?;
    follow_settings(&host.root, name);
    Ok(())
}
