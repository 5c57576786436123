//! Attaches a disk without copies: makes the folder of a volume a disk of this host, as after its drive has moved here.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::attach::{AttachRefusal, AttachRequest, Attached, NoWrappedKey};
use crate::attach_key::DiskKey;
use crate::files::{check_socket_name, is_empty_file, is_taken, remove_file, source_of};
use crate::new_settings::{NewSettings, Place, absolute_source, default_group};
use crate::wrapping::loose_folders;
use crate::{DiskError, Host};
use admin::discovery::drive_dirs;
use manager::catalog::FolderCatalog;
use manager::operations::backup::{ScheduledDisk, is_restore_draft};
use manager::settings_edit::Change;
use manager::wrapped_keys::{self, folder};
use manager::{ManagerError, installed, local_drives, shared_settings};
use model::DiskName;
use volume::Volume;

/// Attaches the volume in `dir`, or finishes an interrupted attempt.
pub(crate) fn attach(host: &Host, request: &AttachRequest, dir: &Path) -> Result<Attached, DiskError> {
    let dir = &std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let superblock = disk_format::read_superblock(dir).map_err(ManagerError::from)?;
    let own_name = || dir.file_name()?.to_str()?.parse::<DiskName>().ok();
    let name = &request.name.clone().or_else(own_name).ok_or(DiskError::Nameless { volume: superblock.id })?;
    let refusal = |reason| DiskError::NotAttached { name: name.clone(), reason };
    if installed::is_copy(dir) {
        return Err(refusal(AttachRefusal::OneCopy));
    }
    if is_restore_draft(dir) {
        return Err(refusal(AttachRefusal::UnfinishedRestore));
    }
    let _lock = host.lock_settled(name)?;
    crate::links::guard(host, None);
    let file = host.root.disk_file(name);
    if is_empty_file(&file) {
        // A command was killed while it wrote the settings.
        remove_file(&file)?;
    }
    let has_folder = |disk: &installed::DiskFile| {
        !disk.is_read_only && disk.dir.as_deref().is_some_and(|other| installed::is_same(other, dir))
    };
    match host.disks()?.into_iter().find(has_folder).and_then(|disk| disk.name.parse::<DiskName>().ok()) {
        Some(disk) if disk != *name => return Err(refusal(AttachRefusal::OtherName { disk })),
        Some(_) => {}
        None if is_taken(&file) => return Err(refusal(AttachRefusal::NameTaken)),
        None => {
            crate::links::guard(host, Some(dir));
            install(host, request, name, dir)?
        }
    }
    let disk = host.read_disk(name)?;
    if let Ok(Some(key)) = folder::load(&host.options, dir) {
        DiskKey::restore_file(&host.root, &disk, key)?;
    }
    let volume = host.volume_of(&disk)?;
    wrapped_keys::store_if_missing(&volume)?;
    loose_folders::forget(&host.root, dir, superblock.id)?;
    crate::wrapping::on_drive::update(host);
    host.service(name).enable_and_start()?;
    let has_ring = wrapped_keys::ring_of(&host.options)?.is_some();
    let is_key_wrapped = has_ring && disk.key_file().is_some() && !wrapped_keys::is_kept_elsewhere(&volume)?;
    Ok(Attached { disk, is_key_wrapped })
}

/// The folders of volumes without copies on this host's drives that have a wrapped key, and are no disks.
pub fn unattached_folders(host: &Host) -> Result<Vec<PathBuf>, DiskError> {
    let disks = host.disks()?;
    let mut roots = BTreeSet::from([host.root.volumes(), host.root.replica_root()]);
    roots.extend(drive_dirs(&host.root.replica_root()));
    let entries = roots.iter().flat_map(fs::read_dir).flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_str().is_some_and(|name| name.parse::<DiskName>().is_ok()));
    let mut folders: Vec<PathBuf> = named.map(|entry| entry.path()).collect();
    folders.retain(|dir| dir.join(disk_format::WRAPPED_KEY_FILE).exists() && !installed::is_copy(dir));
    folders.retain(|dir| !disk_format::is_interrupted(dir) && !FolderCatalog::is_kept(dir));
    folders.retain(|dir| !disks.iter().filter_map(|disk| disk.dir.as_ref()).any(|own| installed::is_same(own, dir)));
    folders.sort();
    Ok(folders)
}

/// Checks the key, and writes its file and the settings.
fn install(host: &Host, request: &AttachRequest, name: &DiskName, dir: &Path) -> Result<(), DiskError> {
    let refusal = |reason| DiskError::NotAttached { name: name.clone(), reason };
    if FolderCatalog::is_kept(dir) {
        return Err(refusal(AttachRefusal::OnlyForClones));
    }
    local_drives::inspect(dir).map_err(|fault| refusal(AttachRefusal::Faulty(Box::new(fault))))?;
    check_socket_name(name)?;
    let socket = host.root.socket(name);
    if is_taken(&socket) {
        return Err(refusal(AttachRefusal::SocketTaken { socket }));
    }
    let superblock = disk_format::read_superblock(dir).map_err(ManagerError::from)?;
    let ring = wrapped_keys::opening_ring_of(&host.options)?;
    let wrapped = ring.as_ref().map(|ring| folder::get(ring, dir));
    let serial = wrapped.iter().flatten().flatten().find_map(|found| found.serial.clone());
    let usual = host.root.key_file(name);
    let no_key = |missing| refusal(AttachRefusal::NoKey { missing, file: usual.clone() });
    let key = match (&request.key, wrapped) {
        _ if request.no_encryption => None,
        (Some(text), _) => Some(given_key(host, text, name, dir)?),
        (None, Some(Ok(Some(found)))) => Some(DiskKey::with_file(host, found.key, name, superblock.id)?),
        (None, _) if is_taken(&usual) => Some(DiskKey::load(host, source_of(&usual))?),
        (None, Some(Ok(None))) => return Err(no_key(NoWrappedKey::NoRecord)),
        (None, Some(Err(error))) => return Err(error.into()),
        (None, None) => return Err(no_key(NoWrappedKey::NoWrappingKey)),
    };
    let proposal = propose_former_target(host, dir, superblock.id);
    Volume::elsewhere(superblock, key.as_ref().map(|key| &key.key)).map_err(ManagerError::from)?;
    if let Some(key) = &key {
        crate::wrapping::stolen::note_return(host, &key.key, folder::wrapping_key_of(dir).as_slice())?;
    }
    key.iter().try_for_each(|key| key.write_file(&host.root))?;
    let settings = NewSettings {
        name,
        place: Place::Folder(dir.to_owned()),
        socket_group: request.socket_group.as_deref().or(default_group()),
        key: key.as_ref().map(|key| key.source.as_str()),
        serial: serial.as_deref(),
    };
    settings.write_with(host, proposal.as_slice()).inspect_err(|_| key.iter().for_each(DiskKey::remove_new_file))
}

/// Loads the key that a user has named. The saved file stands for the key that it opens in the folder.
fn given_key(host: &Host, source: &str, name: &DiskName, dir: &Path) -> Result<DiskKey, DiskError> {
    let mut given = DiskKey::load(host, absolute_source(source)?)?;
    let opened = folder::open_with(given.key, dir);
    if opened.wrapping_key.is_some() {
        let volume = disk_format::read_superblock(dir).map_err(ManagerError::from)?.id;
        return DiskKey::with_file(host, opened.key, name, volume);
    }
    given.key = opened.key;
    Ok(given)
}

/// Proposes the target that a volume had before its settings were lost. The record of the nightly run lies on the drive.
fn propose_former_target(host: &Host, dir: &Path, volume: Uuid) -> Option<Change> {
    let own = host.root.volumes();
    let mut records = dir.parent().into_iter().chain([own.as_path()]).flat_map(ScheduledDisk::read_all);
    let record = records.find(|record| record.volume == Some(volume))?;
    shared_settings::propose_target(&record.target?)
}
