//! Detaches a disk: takes a replicated disk off this host, and keeps its volume.
//!
//! This is a [removal](crate::remove) that keeps the volume, with one difference. The key file goes, too, if the same
//! key is kept wrapped beside the view. So do the disk's earlier keys, if the user agrees, and all known backups have them wrapped.

use std::path::PathBuf;

use uuid::Uuid;

use crate::attach::id_in_site;
use crate::files::{is_key_in_file, is_taken};
use crate::new_settings::default_group;
use crate::remove::{KeyFate, KeyKept, Removal, RemoveRefusal, fate_of_key};
use crate::wrapping::stolen::StolenKeys;
use crate::{DiskError, Host, old_keys};
use crypto::derive::writer_public_key;
use manager::deeds::Registry;
use manager::installed::{self, DiskFile};
use manager::settings_edit::Change;
use manager::shared_settings::{self, Sharer, changes_for};
use manager::wrapped_keys::{Unwrapped, WrappedKeys};
use manager::{Handle, Kind, ManagerError};
use model::DiskName;
use view_store::ViewStoreError;

/// A request to take a disk off this host.
pub struct DetachRequest {
    pub name: DiskName,
    /// True if the key file stays, even if the key is kept wrapped.
    pub keep_key: bool,
    /// True if the user is asked, or has confirmed all. A backup that the site does not know may need an earlier key.
    pub may_lose_old_keys: bool,
}

/// A disk that is to be detached.
pub struct Detachment<'a> {
    pub removal: Removal<'a>,
    /// What `disk attach` would not bring back.
    pub lost: Vec<Lost>,
}

/// A part of a disk's configuration that goes with the disk.
pub enum Lost {
    Setting {
        name: String,
        value: String,
    },
    /// The folder with what `systemctl edit` has changed.
    ServiceChanges(PathBuf),
}

/// Checks that a disk can be detached, and changes nothing on this host.
pub fn plan<'a>(host: &'a Host, request: &DetachRequest) -> Result<Detachment<'a>, DiskError> {
    let name = &request.name;
    let disk = host.read_disk(name)?;
    let lock = host.lock_settled(name)?;
    if disk.replicated_id().is_none() {
        return Err(DiskError::NotRemoved { name: name.clone(), reason: RemoveRefusal::NotReplicated });
    }
    let wrapped = wrapped_key(host, &disk).unwrap_or_else(|error| {
        log::warn!("{error}");
        None
    });
    let key = plan_key(host, request, &disk, wrapped.as_ref())?;
    if let Err(error) = share_settings(host, &disk) {
        log::debug!("the settings of the disk are not shared: {error}");
    }
    let lost = lost_settings(host, name, &disk, wrapped.as_ref());
    let mut removal = Removal::keeping_volume(host, name, disk, lock).with_key(key);
    removal.check_unused()?;
    if request.may_lose_old_keys && !request.keep_key {
        removal.spare_old_keys = select_spare(host, &removal.disk, &old_keys::files_of(&host.root, &removal.disk));
    }
    Ok(Detachment { removal, lost })
}

/// Whether the site has a disk of this name, and this host has no settings for that disk under any name.
pub fn is_detached(host: &Host, name: &DiskName) -> bool {
    let is_here = |id: Uuid| host.disks().is_ok_and(|disks| disks.iter().any(|disk| disk.replicated_id() == Some(id)));
    id_in_site(host, name).is_ok_and(|id| !is_here(id))
}

/// Reads the disk's key back from the store of views.
fn wrapped_key(host: &Host, disk: &DiskFile) -> Result<Option<Unwrapped>, DiskError> {
    let volume = host.volume_of(disk)?;
    let Some(mut keys) = WrappedKeys::open(volume.options()?)? else { return Ok(None) };
    Ok(keys.get(volume.id()?)?)
}

/// Whether the wrapped key is beyond the reach of other nodes. That of a new disk takes a moment to get there.
fn is_wrapped_on_drive(host: &Host, disk: &DiskFile) -> Result<bool, DiskError> {
    let volume = host.volume_of(disk)?;
    let Some(mut keys) = WrappedKeys::open(volume.options()?)? else { return Ok(false) };
    Ok(keys.await_on_drive(volume.id()?)?)
}

/// Stores the settings of a disk that is so new that upkeep has not done that yet.
fn share_settings(host: &Host, disk: &DiskFile) -> Result<(), DiskError> {
    let volume = host.volume_of(disk)?;
    if !shared_settings::has_record(volume.options()?, volume.id()?)? {
        Sharer::default().share(&host.options.clone().with_defaults()?, disk, true)?;
    }
    Ok(())
}

/// Reads the disk's settings back from the store of views.
fn shared_settings(host: &Host, disk: &DiskFile) -> Result<Vec<Change>, DiskError> {
    let volume = host.volume_of(disk)?;
    Ok(changes_for(volume.options()?, volume.id()?, volume.key()?, &StolenKeys::of(host)?.wrapping)?)
}

/// The key file is deleted only if its key is kept wrapped wherever that is needed, and nothing else on this host needs the file.
fn plan_key(
    host: &Host,
    request: &DetachRequest,
    disk: &DiskFile,
    wrapped: Option<&Unwrapped>,
) -> Result<KeyFate, DiskError> {
    let Some(file) = disk.key_file() else { return Ok(KeyFate::Stays(KeyKept::Untouched)) };
    if !is_taken(&file) {
        return Ok(KeyFate::Stays(KeyKept::Missing(file)));
    }
    if request.keep_key {
        return Ok(KeyFate::Stays(KeyKept::AsAsked(file)));
    }
    let is_wrapped = wrapped.is_some_and(|wrapped| is_key_in_file(&wrapped.key, &file));
    let is_spare = || !select_spare(host, disk, std::slice::from_ref(&file)).is_empty();
    let may_go = is_wrapped || request.may_lose_old_keys && has_successor(host, &request.name, disk) && is_spare();
    if !may_go {
        return Ok(KeyFate::Stays(KeyKept::OnlyCopy(file)));
    }
    match fate_of_key(host, &request.name, disk, &host.other_disks(disk)?) {
        KeyFate::Deleted(file) if is_wrapped && !is_wrapped_on_drive(host, disk)? => {
            Ok(KeyFate::Stays(KeyKept::OnlyCopy(file)))
        }
        KeyFate::Deleted(file) if is_wrapped => Ok(KeyFate::OnlyWrapped(file)),
        KeyFate::Deleted(file) => Ok(KeyFate::Outdated(file)),
        other => Ok(other),
    }
}

/// Whether the disk's volume is destroyed, and another one has its name, as after a change of key on another host.
fn has_successor(host: &Host, name: &DiskName, disk: &DiskFile) -> bool {
    let is_destroyed = |volume: Handle| match volume.kind() {
        Ok(Kind::Copies(copies)) => {
            let is_deleted = matches!(copies.view(), Err(ManagerError::Views(ViewStoreError::Deleted { .. })));
            is_deleted && is_deletion_signed(host, &volume, copies.id).unwrap_or(false)
        }
        _ => false,
    };
    host.volume_of(disk).is_ok_and(is_destroyed) && id_in_site(host, name).is_ok()
}

/// Whether the key of a volume has signed its deletion, in a site that signs.
fn is_deletion_signed(host: &Host, volume: &Handle, id: Uuid) -> Result<bool, ManagerError> {
    let Some(mut registry) = Registry::of_host(&host.options)? else { return Ok(true) };
    let public = volume.key()?.map(|key| writer_public_key(key, id));
    Ok(registry.allows_deletion(id, public)?)
}

/// Selects those files with earlier keys of a disk that nothing needs. After a failure all of them stay.
fn select_spare(host: &Host, disk: &DiskFile, files: &[PathBuf]) -> Vec<PathBuf> {
    let spare = host.other_disks(disk).and_then(|others| old_keys::select_spare(host, files, &others));
    spare.inspect_err(|error| log::debug!("the earlier keys stay: {error}")).unwrap_or_default()
}

/// The settings that `disk attach` would not write again, and the changes to the service.
fn lost_settings(host: &Host, name: &DiskName, disk: &DiskFile, wrapped: Option<&Unwrapped>) -> Vec<Lost> {
    let shared = shared_settings(host, disk).unwrap_or_default();
    let mut lost = Vec::new();
    for (setting, value) in &disk.settings {
        let value = value.value.as_str();
        let comes_back = match setting.as_str() {
            "id" | "dir" | "key" | "no-encryption" => true,
            "root" => installed::of_service(value) == host.root.replica_root(),
            "socket" => installed::of_service(value) == host.root.socket(name),
            "socket-group" => default_group() == Some(value),
            "serial" if wrapped.is_some_and(|wrapped| wrapped.serial.as_deref() == Some(value)) => true,
            _ => shared.contains(&Change::set(setting, value)),
        };
        if !comes_back {
            lost.push(Lost::Setting { name: setting.clone(), value: value.to_owned() });
        }
    }
    if let Some(changes) = host.service_changes(name) {
        lost.push(Lost::ServiceChanges(changes));
    }
    lost
}
