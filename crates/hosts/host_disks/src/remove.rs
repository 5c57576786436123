//! Removes a disk: stops its service, and deletes its volume, key and settings.
//!
//! The settings go last, so that the same command finishes what an interrupted one has begun. A replicated disk may
//! have settings on several hosts. The first removal deletes its volume, and the later ones find it deleted.

use std::fs;
use std::path::{Path, PathBuf};

use crate::creation::has_data;
use crate::erase::{EraseRefusal, Erasure};
use crate::files::{
    fingerprint, is_key_in_file, is_taken, key_in, opens_folder, remove_dead_sockets, remove_file, shred_file,
};
use crate::host::{has_key_file, may_have_volume_of, may_need_key_file};
use crate::journal::NameLock;
use crate::key_holders::Holder;
use crate::nightly::record::follow_settings;
use crate::remote_users::host_with_machine;
use crate::systemd::State;
use crate::users::{InUse, await_reconnection, user_of};
use crate::wrapping::{self, loose_folders};
use crate::{Caller, DiskError, Host, crash};
use admin::discovery::walk;
use admin::snapshots::CloneStatus;
use crypto::xts::XtsKey;
use manager::installed::{self, DiskFile};
use manager::operations::delete::KeyUse;
use manager::wrapped_keys::WrappedKeys;
use manager::{Handle, ManagerError};
use model::DiskName;
use view_store::ViewStoreError;

/// A request to remove a disk.
pub struct RemoveRequest {
    pub name: DiskName,
    pub keep_key: bool,
    /// True if the volume and its key stay.
    pub keep_volume: bool,
    /// True if the disk's backups lose their wrapped keys, too.
    pub erases: bool,
}

/// A disk that is to be removed. No other command can change it meanwhile.
pub struct Removal<'a> {
    host: &'a Host,
    name: DiskName,
    pub disk: DiskFile,
    pub volume: VolumeFate,
    pub key: KeyFate,
    /// The clones that need the volume.
    pub clones: Vec<CloneStatus>,
    pub erasure: Option<Erasure>,
    /// The files with earlier keys of a detached disk that are deleted.
    pub spare_old_keys: Vec<PathBuf>,
    _lock: NameLock,
}

/// What becomes of the disk's volume.
#[derive(PartialEq, Eq)]
pub enum VolumeFate {
    Deleted,
    Stays,
    /// The disk only reads one copy of a replicated volume, or the backup of a copy. `copy` is a folder, an id or an
    /// object.
    CopyStays {
        copy: String,
    },
}

/// What becomes of the disk's key file.
pub enum KeyFate {
    /// The file is deleted with the volume.
    Deleted(PathBuf),
    /// The file is deleted, and the key stays wrapped beside the view.
    OnlyWrapped(PathBuf),
    /// The file is deleted, as another host has given the disk a new key, and the backups have this one wrapped.
    Outdated(PathBuf),
    Stays(KeyKept),
}

/// Why a key stays.
pub enum KeyKept {
    /// The command has no reason to look at the key.
    Untouched,
    /// The user wants to keep this file.
    AsAsked(PathBuf),
    /// This file does not exist.
    Missing(PathBuf),
    /// This file may be the only copy of the key.
    OnlyCopy(PathBuf),
    /// The key is not in the file that `disk add` would have made.
    NotUsual { usual: PathBuf },
    /// Another disk has the same key file.
    Shared { disk: String },
    /// The key opens the volume in another folder, too.
    OpensOther { dir: PathBuf },
}

/// Why a disk stays.
#[derive(Debug, thiserror::Error)]
pub enum RemoveRefusal {
    #[error(transparent)]
    InUse(InUse),
    #[error("disk {other} has the same volume")]
    SameVolume { other: String },
    #[error("`disk attach` could not find it again in a store of views: see `sealblk disk remove --keep-volume`")]
    NotReplicated,
    #[error(
        "{place} does not exist, although the volume does: check `view` in its settings and the defaults. Its service \
         is stopped"
    )]
    NoView { place: String },
    #[error("{0}. To remove the disk from this host alone, give --keep-volume")]
    ServedElsewhere(#[source] Box<ManagerError>),
    #[error("{0}. To remove the disk from this host alone, give --keep-volume")]
    UsedElsewhere(InUse),
}

/// Checks that a disk can be removed, and decides what goes with it.
pub fn plan<'a>(host: &'a Host, request: &RemoveRequest) -> Result<Removal<'a>, DiskError> {
    let name = &request.name;
    let disk = host.read_disk(name).inspect_err(|_| forget_creation_without_files(host, name))?;
    let lock = host.lock_settled(name)?;
    let others = host.other_disks(&disk)?;
    let mut removal = Removal::keeping_volume(host, name, disk, lock);
    if !request.keep_volume {
        removal.volume = fate_of_volume(&removal.disk);
    }
    if removal.volume == VolumeFate::Deleted {
        if let Some(other) = others.iter().find(|other| may_have_volume_of(other, &removal.disk)) {
            return Err(removal.refusal(RemoveRefusal::SameVolume { other: other.name.clone() }));
        }
        if let Ok(volume) = host.volume_of(&removal.disk)
            && let Some(found) = volume.clones()
        {
            removal.clones = found.into_iter().map(|(_, clone)| clone).collect();
        }
        if !request.keep_key {
            removal.key = fate_of_key(host, name, &removal.disk, &others);
        }
    }
    if request.erases {
        removal.check_can_erase()?;
        removal.erasure = Some(Erasure::plan(host, &removal.disk, &others)?);
    }
    await_reconnection(&host.service(name), &removal.disk)
        .map_err(|user| removal.refusal(RemoveRefusal::InUse(user)))?;
    removal.check_unused()?;
    Ok(removal)
}

impl<'a> Removal<'a> {
    /// The removal of a disk from this host alone, which keeps the key, too.
    pub(crate) fn keeping_volume(host: &'a Host, name: &DiskName, disk: DiskFile, lock: NameLock) -> Removal<'a> {
        Removal {
            host,
            name: name.clone(),
            disk,
            volume: VolumeFate::Stays,
            key: KeyFate::Stays(KeyKept::Untouched),
            clones: Vec::new(),
            erasure: None,
            spare_old_keys: Vec::new(),
            _lock: lock,
        }
    }

    pub(crate) fn with_key(self, key: KeyFate) -> Removal<'a> {
        Removal { key, ..self }
    }

    fn check_can_erase(&self) -> Result<(), EraseRefusal> {
        match &self.key {
            _ if self.volume != VolumeFate::Deleted => Err(EraseRefusal::OneCopy),
            _ if !self.clones.is_empty() => Err(EraseRefusal::Clones),
            KeyFate::Stays(KeyKept::OpensOther { dir }) => Err(EraseRefusal::SharedKey(Holder::Folder(dir.clone()))),
            _ => Ok(()),
        }
    }

    /// The folder with the changes to the disk's service, which is deleted. `None` if there is no such folder.
    pub fn service_changes(&self) -> Option<PathBuf> {
        self.host.service_changes(&self.name)
    }

    /// Stops the service, and deletes what the plan says.
    pub fn carry_out(self, caller: &dyn Caller) -> Result<(), DiskError> {
        if self.volume == VolumeFate::Deleted
            && let Some(node) = host_with_machine(self.host, &self.disk)?
        {
            return Err(self.refusal(RemoveRefusal::UsedElsewhere(InUse::Elsewhere { node })));
        }
        // A machine may have started while the user read the plan.
        self.check_unused()?;
        let service = self.host.service(&self.name);
        let state = service.state()?;
        service.disable_and_stop()?;
        let mut is_key_free = false;
        let is_unmounted = self.disk.dir.as_ref().is_some_and(|dir| seems_unmounted(dir));
        // Only the folder has the id of its volume, without which the same command would not find the backups again.
        if self.disk.replicated_id().is_none()
            && let Some(erasure) = &self.erasure
        {
            erasure.carry_out(self.host).inspect_err(|_| service.restore(state))?;
        }
        if self.volume == VolumeFate::Deleted {
            is_key_free = self.delete_volume(state, caller)? || self.take_back_creation(state);
        }
        if let Some(erasure) = &self.erasure {
            erasure.carry_out(self.host)?;
            is_key_free = true;
        }
        match &self.key {
            KeyFate::Deleted(key) if !is_key_free => {
                // The volume may be on a file system that is not mounted.
                if key.exists() {
                    log::warn!("the volume was not there, so its key is kept: {}", key.display());
                }
            }
            KeyFate::Deleted(key) | KeyFate::OnlyWrapped(key) | KeyFate::Outdated(key) => shred_file(key)?,
            KeyFate::Stays(_) => {}
        }
        self.spare_old_keys.iter().try_for_each(|file| shred_file(file))?;
        if let Some(socket) = &self.disk.socket {
            remove_dead_sockets(socket)?;
        }
        // A disk with a user of its own has its sockets in a folder of this name. A folder with other files stays.
        let _ = fs::remove_dir(self.host.root.socket(&self.name));
        if self.service_changes().is_some() {
            service.revert()?;
        }
        let may_stay = self.volume == VolumeFate::Stays || is_unmounted && !is_key_free;
        if let Some(dir) = &self.disk.dir
            && may_stay
            && !self.disk.is_replicated()
            && !matches!(wrapping::ring(self.host), Ok(None))
        {
            loose_folders::note(self.host, dir)?;
        }
        self.host.journal().end_creation(&self.name)?;
        self.host.journal().end_remains(&self.name)?;
        remove_file(&self.disk.file)?;
        follow_settings(&self.host.root, &self.name);
        if !self.disk.is_replicated() {
            crate::namesakes::announce(self.host);
        }
        Ok(())
    }

    /// Fails while a virtual machine or a block device uses the disk.
    pub(crate) fn check_unused(&self) -> Result<(), DiskError> {
        match user_of(&self.host.root, &self.disk) {
            Ok(None) => Ok(()),
            Ok(Some(user)) => Err(self.refusal(RemoveRefusal::InUse(user))),
            // A process on standby has no status once another host has deleted the volume, and can have no machine.
            Err(_) if self.is_deleted_elsewhere() => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn is_deleted_elsewhere(&self) -> bool {
        match self.host.volume_of(&self.disk) {
            Ok(volume) => matches!(volume.is_deleted(), Ok(true)),
            Err(_) => false,
        }
    }

    /// Deletes the volume, and returns whether it was there. If the volume stays, the service returns to `state`.
    fn delete_volume(&self, state: State, caller: &dyn Caller) -> Result<bool, DiskError> {
        let service = self.host.service(&self.name);
        match delete_volume(self.host, &self.disk, caller) {
            Ok(was_there) => Ok(was_there),
            Err(DiskError::Manager(ManagerError::Views(ViewStoreError::NotFound { place }))) => {
                if !state.is_active && !self.has_local_data() {
                    // As after an interrupted `disk add`.
                    log::warn!("no copy was deleted, as {place} does not exist");
                    return Ok(false);
                }
                // The service would not find the view either.
                service.restore(State { is_active: false, ..state });
                Err(self.refusal(RemoveRefusal::NoView { place }))
            }
            // The volume is deleted, so there is nothing to serve.
            Err(error @ DiskError::Manager(ManagerError::CopiesLeft { .. })) => Err(error),
            Err(DiskError::Manager(error @ ManagerError::Served { .. })) => {
                service.restore(state);
                Err(self.refusal(RemoveRefusal::ServedElsewhere(Box::new(error))))
            }
            Err(error) => {
                service.restore(state);
                Err(error)
            }
        }
    }

    fn has_local_data(&self) -> bool {
        let Some(dir) = self.disk.folder() else { return false };
        let Some(id) = self.disk.replicated_id() else { return false };
        has_data(&dir, id)
    }

    /// Removes the remains of a `disk add` that has made no volume. Returns whether the key file is that command's, so
    /// that no data depends on it. `state` is the state that the service had.
    fn take_back_creation(&self, state: State) -> bool {
        let Some(creation) = self.host.journal().creation_of(&self.name) else { return false };
        if !creation.has_made_no_volume(self.host, state) {
            return false;
        }
        if let Err(error) = creation.remove_half_made_volume(self.host) {
            log::warn!("{error}");
        }
        creation.has_made_key_file(self.host)
    }

    fn refusal(&self, reason: RemoveRefusal) -> DiskError {
        DiskError::NotRemoved { name: self.name.clone(), reason }
    }
}

/// Deletes the volume of a disk. Returns false if the settings name no volume, or a folder that is not there.
pub(crate) fn delete_volume(host: &Host, disk: &DiskFile, caller: &dyn Caller) -> Result<bool, DiskError> {
    let is_there = match &disk.dir {
        _ if disk.replicated_id().is_some() => true,
        Some(dir) => disk_format::is_volume(dir) || disk_format::is_interrupted(dir),
        None => disk.object.is_some(),
    };
    if is_there {
        let volume = host.volume_of(disk)?.without_pvc();
        crash::point();
        caller.delete_volume(&volume, key_use(disk, &volume))?;
    }
    Ok(is_there)
}

/// An interrupted removal may have deleted a replicated volume, and then its key. A live volume always needs its key.
fn key_use(disk: &DiskFile, volume: &Handle) -> KeyUse {
    let is_key_gone = matches!(disk.key_file(), Some(file) if !is_taken(&file));
    if is_key_gone && disk.replicated_id().is_some() && matches!(volume.is_deleted(), Ok(true)) {
        return KeyUse::Lost;
    }
    KeyUse::Load
}

/// Removes the record of a `disk add` that was killed before it had written any other file.
fn forget_creation_without_files(host: &Host, name: &DiskName) {
    if !host.root.journal().exists() {
        return;
    }
    // The command may still run.
    let Ok(_lock) = host.lock(name) else { return };
    let Some(creation) = host.journal().creation_of(name) else { return };
    let paths = [host.root.disk_file(name), host.root.key_file(name), creation.folder(host)];
    if !creation.has_volume && !paths.iter().any(|path| is_taken(path)) {
        let _ = host.journal().end_creation(name);
    }
}

fn fate_of_volume(disk: &DiskFile) -> VolumeFate {
    if disk.is_replicated() {
        return VolumeFate::Deleted;
    }
    let copy = match (&disk.dir, disk.id, &disk.object) {
        (Some(dir), _, _) if installed::is_copy(dir) => dir.display().to_string(),
        (Some(_), _, _) | (None, None, None) => return VolumeFate::Deleted,
        (None, Some(id), _) => id.to_string(),
        (None, None, Some(object)) => object.clone(),
    };
    VolumeFate::CopyStays { copy }
}

/// The key is deleted only if `disk add` could have made it, and nothing else on this host needs it.
pub(crate) fn fate_of_key(host: &Host, name: &DiskName, disk: &DiskFile, others: &[DiskFile]) -> KeyFate {
    let usual = host.root.key_file(name);
    if !has_key_file(disk, &usual) {
        return KeyFate::Stays(KeyKept::NotUsual { usual });
    }
    if let Some(other) = others.iter().find(|other| may_need_key_file(other, &usual)) {
        return KeyFate::Stays(KeyKept::Shared { disk: other.name.clone() });
    }
    if let Some(dir) = other_volume_with_key(host, &usual, disk, others) {
        return KeyFate::Stays(KeyKept::OpensOther { dir });
    }
    KeyFate::Deleted(usual)
}

/// Finds another volume of this host that needs a key file, such as a backup of the disk's folder.
fn other_volume_with_key(host: &Host, key_file: &Path, disk: &DiskFile, others: &[DiskFile]) -> Option<PathBuf> {
    let key = key_in(key_file)?;
    let own_folder = disk.folder();
    for dir in walk(&[host.root.volumes(), host.root.replica_root()]).volumes {
        let is_own = matches!(&own_folder, Some(own) if installed::is_same(own, &dir));
        if is_own || !opens_folder(&key, &dir) {
            continue;
        }
        // A restored disk has the key of its original. A file that stayed for the original would keep the name taken.
        let has_own_file = others.iter().any(|other| opens_with_own_file(other, &dir, &key));
        if !has_own_file && !is_wrapped_for_other_volume(host, disk, &dir, &key) {
            return Some(dir);
        }
    }
    None
}

/// Whether `dir` is the folder of a disk whose key file has `key`.
fn opens_with_own_file(disk: &DiskFile, dir: &Path, key: &XtsKey) -> bool {
    let has_folder = disk.folder().is_some_and(|folder| installed::is_same(&folder, dir));
    has_folder && disk.key_file().is_some_and(|file| is_key_in_file(key, &file))
}

/// Whether `dir` has another volume than `disk`, and the store of views gives `key` for that volume.
fn is_wrapped_for_other_volume(host: &Host, disk: &DiskFile, dir: &Path, key: &XtsKey) -> bool {
    let Ok(superblock) = disk_format::read_superblock(dir) else { return false };
    if !installed::is_copy(dir) || disk.replicated_id() == Some(superblock.id) {
        return false;
    }
    let Ok(Some(mut keys)) = WrappedKeys::open(&host.options) else { return false };
    matches!(keys.get(superblock.id), Ok(Some(wrapped)) if fingerprint(&wrapped.key) == fingerprint(key))
}

/// Whether the place of a folder is empty or missing, as a mount point is. An interrupted removal seldom leaves it so.
fn seems_unmounted(dir: &Path) -> bool {
    let is_bare = |dir: &Path| !fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    is_bare(dir) && (dir.exists() || dir.parent().is_some_and(is_bare))
}
