//! Gives a disk another name, with its volume, settings, key, socket and service.
//!
//! A folder, a key file or a socket is renamed only if it is named after the disk. The command decides all that at
//! first, and stores it in the [journal](crate::journal). Each later step can be repeated.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::not_changed;
use crate::files::{
    are_links_of_one_file, change_settings, check_socket_name, is_taken, link, move_file, remove_dead_sockets,
    remove_file, source_of,
};
use crate::host::{has_key_file, may_need_key_file};
use crate::journal::{CommandLine, NameLock, Unfinished};
use crate::nightly::record::follow_settings;
use crate::systemd::State;
use crate::users::{InUse, await_reconnection, user_of};
use crate::{DiskError, Host, Service, crash};
use manager::ManagerError;
use manager::installed::{self, DiskFile};
use manager::operations::rename::{self, FolderMove};
use manager::settings_edit::{self, Change};
use model::DiskName;
use process::durable::sync_folder_of;
use process::mount_table::is_mount_point;

/// A disk that has its new name.
pub struct Renamed {
    pub disk: DiskFile,
    /// The socket, if it has changed.
    pub new_socket: Option<PathBuf>,
    /// The key file, if it has moved.
    pub new_key: Option<PathBuf>,
}

/// Why a disk keeps its name.
#[derive(Debug, thiserror::Error)]
pub enum RenameRefusal {
    #[error("that is its name already")]
    SameName,
    #[error(transparent)]
    InUse(InUse),
    #[error("disk {other} has the same volume")]
    SameVolume { other: String },
    #[error("{} exists: choose another name", .path.display())]
    NameTaken { path: PathBuf },
    #[error("{} depends on the name of the service: write its values out", .file.display())]
    NameInUnit { file: PathBuf },
}

/// Renames a disk, or finishes a rename that was interrupted.
pub fn rename(host: &Host, old: &DiskName, new: &DiskName) -> Result<Renamed, DiskError> {
    host.systemd.check_running()?;
    if old == new {
        return Err(refusal(old, RenameRefusal::SameName));
    }
    let _locks = [NameLock::take(&host.root, old)?, NameLock::take(&host.root, new)?];
    let rename = match host.journal().change_of(old)? {
        Some(Unfinished::Rename(rename)) if rename.is(old, new) => rename,
        Some(other) => return Err(other.in_the_way()),
        None => Rename::begin(host, old, new)?,
    };
    rename.carry_out(host)?;
    let renamed = rename.result(host)?;
    if !renamed.disk.is_replicated() {
        crate::namesakes::announce(host);
    }
    Ok(renamed)
}

/// Whether this rename has begun and not ended.
pub fn is_unfinished(host: &Host, old: &DiskName, new: &DiskName) -> bool {
    matches!(host.journal().change_of(old), Ok(Some(Unfinished::Rename(rename))) if rename.is(old, new))
}

/// The journal's record of a rename: all that it changes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Rename {
    pub old: DiskName,
    pub new: DiskName,
    /// The state of the old service, which the new service gets.
    service: State,
    folder: Option<FolderMove>,
    /// Whether the key file gets the new name.
    moves_key: bool,
    old_socket: Option<PathBuf>,
    settings: Vec<Change>,
}

impl Rename {
    /// The command line that goes on with this rename.
    pub fn command(&self) -> CommandLine {
        CommandLine::Rename { old: self.old.clone(), new: self.new.clone() }
    }

    fn is(&self, old: &DiskName, new: &DiskName) -> bool {
        self.old == *old && self.new == *new
    }

    /// Checks that the disk can be renamed, renames a replicated volume, and stores the plan for the rest.
    fn begin(host: &Host, old: &DiskName, new: &DiskName) -> Result<Rename, DiskError> {
        host.journal().check_no_change(new)?;
        let disk = host.read_disk(old)?;
        await_reconnection(&host.service(old), &disk).map_err(|user| refusal(old, RenameRefusal::InUse(user)))?;
        if let Some(user) = user_of(&host.root, &disk)? {
            return Err(refusal(old, RenameRefusal::InUse(user)));
        }
        let planned = Rename::plan(host, old, new, &disk)?;
        planned.check_new_names(host)?;
        crate::namesakes::check_free(host, new, disk.replicated_id())?;
        planned.check_service_changes(host)?;
        if let Some(folder) = &planned.folder {
            services_of_clones(host, folder)?;
        }
        settings_edit::check(&disk.file, &planned.settings).map_err(not_changed(&disk.file))?;
        // This comes first, because another host may refuse it. The disk works with any name in its view.
        if disk.is_replicated() {
            crash::point();
            rename::rename(&host.volume_of(&disk)?, new.as_str().as_ref())?;
        }
        host.journal().store_change(&Unfinished::Rename(planned.clone()))?;
        Ok(planned)
    }

    fn plan(host: &Host, old: &DiskName, new: &DiskName, disk: &DiskFile) -> Result<Rename, DiskError> {
        let others = host.other_disks(disk)?;
        if let Some(other) = others.iter().find(|other| other.reads_volume_of(disk)) {
            return Err(refusal(old, RenameRefusal::SameVolume { other: other.name.clone() }));
        }
        let mut settings = Vec::new();

        let mut folder = None;
        if let Some(dir) = &disk.dir
            && is_named_after(dir, old)
        {
            let new_dir = dir.with_file_name(new.as_str());
            let planned = FolderMove::plan(dir, &new_dir)?;
            host.journal().check_no_moving_relative(&planned)?;
            folder = Some(planned);
            settings.push(Change::set("dir", new_dir.display()));
        }

        let old_key = host.root.key_file(old);
        let is_key_shared = others.iter().any(|other| may_need_key_file(other, &old_key));
        let moves_key = has_key_file(disk, &old_key) && old_key.exists() && !is_key_shared;
        if moves_key {
            settings.push(Change::set("key", source_of(&host.root.key_file(new))));
        }

        if disk.socket == Some(host.root.socket(old)) {
            settings.push(Change::set("socket", host.root.socket(new).display()));
        }
        Ok(Rename {
            old: old.clone(),
            new: new.clone(),
            service: host.service(old).wanted_state()?,
            folder,
            moves_key,
            old_socket: disk.socket.clone(),
            settings,
        })
    }

    fn check_new_names(&self, host: &Host) -> Result<(), DiskError> {
        check_socket_name(&self.new)?;
        let mut paths = vec![host.root.disk_file(&self.new), host.root.service_changes(&self.new)];
        if self.old_socket == Some(host.root.socket(&self.old)) {
            paths.push(host.root.socket(&self.new));
        }
        if self.moves_key {
            paths.push(host.root.key_file(&self.new));
        }
        match paths.into_iter().find(|path| is_taken(path)) {
            Some(path) => Err(refusal(&self.old, RenameRefusal::NameTaken { path })),
            None => Ok(()),
        }
    }

    /// Fails if what `systemctl edit` has changed in the service would mean something else under the new name.
    fn check_service_changes(&self, host: &Host) -> Result<(), DiskError> {
        let Some(dir) = host.service_changes(&self.old) else { return Ok(()) };
        for file in installed::all_files(&dir)? {
            let text = fs::read_to_string(&file).unwrap_or_default();
            if ["%i", "%I", "%n", "%N"].iter().any(|specifier| text.contains(specifier)) {
                return Err(refusal(&self.old, RenameRefusal::NameInUnit { file }));
            }
        }
        Ok(())
    }

    fn carry_out(&self, host: &Host) -> Result<(), DiskError> {
        self.stop_and_move_folder(host)?;
        self.move_files(host).map_err(|error| self.interrupted(error))?;
        let started = host.service(&self.new).enter(self.service);
        self.tell_clones(host).map_err(|error| self.interrupted(error))?;
        // A service that does not start needs other help than this command.
        host.journal().end_change(&self.old)?;
        Ok(started?)
    }

    /// If the folder cannot move, nothing else has changed yet, and the rename is called off.
    fn stop_and_move_folder(&self, host: &Host) -> Result<(), DiskError> {
        // The old service may have been started again after an interruption.
        if let Ok(disk) = host.read_disk(&self.old)
            && let Some(user) = user_of(&host.root, &disk)?
        {
            return Err(self.interrupted(refusal(&self.old, RenameRefusal::InUse(user))));
        }
        let old_service = host.service(&self.old);
        old_service.disable_and_stop().map_err(|error| self.interrupted(error.into()))?;
        let Some(folder) = &self.folder else { return Ok(()) };
        crash::point();
        let Err(error) = folder.carry_out() else { return Ok(()) };
        // A folder that is at neither path may be on a file system that is not mounted.
        if folder.has_moved() || !folder.from.exists() {
            return Err(error.into());
        }
        folder.finish()?;
        old_service.restore(self.service);
        host.journal().end_change(&self.old)?;
        Err(error.into())
    }

    /// Gives the key, the settings and the changes of the service their new names.
    fn move_files(&self, host: &Host) -> Result<(), DiskError> {
        let old_key = host.root.key_file(&self.old);
        let new_key = host.root.key_file(&self.new);
        // The key has both names while the settings change.
        if self.moves_key && !is_taken(&new_key) {
            link(&old_key, &new_key)?;
        } else if self.moves_key {
            sync_folder_of(&new_key).map_err(not_changed(&new_key))?;
        }
        let old_file = host.root.disk_file(&self.old);
        let new_file = host.root.disk_file(&self.new);
        if !is_taken(&new_file) {
            change_settings(&old_file, &self.settings)?;
            move_file(&old_file, &new_file).map_err(not_changed(&old_file))?;
        }
        follow_settings(&host.root, &self.old);
        if self.moves_key && are_links_of_one_file(&old_key, &new_key) {
            remove_file(&old_key)?;
        }
        if let Some(socket) = &self.old_socket {
            remove_dead_sockets(socket)?;
        }
        if let Some(changes) = host.service_changes(&self.old) {
            move_file(&changes, &host.root.service_changes(&self.new)).map_err(not_changed(&changes))?;
        }
        if host.service_changes(&self.new).is_some() {
            host.service(&self.new).read_files_again()?;
        }
        Ok(())
    }

    /// Reloads the services of the disk's clones, which have read the old path of its folder. Their machines go on.
    fn tell_clones(&self, host: &Host) -> Result<(), DiskError> {
        let Some(folder) = &self.folder else { return Ok(()) };
        for service in services_of_clones(host, folder)? {
            service.reload()?;
        }
        crash::point();
        Ok(folder.finish()?)
    }

    fn interrupted(&self, error: DiskError) -> DiskError {
        match error {
            DiskError::Manager(ManagerError::HalfRenamed { .. }) => error,
            _ => DiskError::Interrupted { source: Box::new(error), command: self.command() },
        }
    }

    fn result(&self, host: &Host) -> Result<Renamed, DiskError> {
        let disk = host.read_disk(&self.new)?;
        let new_socket = if disk.socket == self.old_socket { None } else { disk.socket.clone() };
        let new_key = if self.moves_key { Some(host.root.key_file(&self.new)) } else { None };
        Ok(Renamed { disk, new_socket, new_key })
    }
}

/// Whether `dir` is a volume's folder that has the disk's name, and can be renamed.
fn is_named_after(dir: &Path, name: &DiskName) -> bool {
    dir.file_name() == Some(name.as_str().as_ref())
        && disk_format::is_volume(dir)
        && !installed::is_copy(dir)
        && !dir.is_symlink()
        && !is_mount_point(dir)
}

/// The services that have a clone of the folder open. Fails if another process has one open, as this command cannot
/// make that process read the new path.
pub(crate) fn services_of_clones(host: &Host, folder: &FolderMove) -> Result<Vec<Service>, DiskError> {
    let disks = host.disks()?;
    let mut services = Vec::new();
    for clone in folder.open_clones()? {
        let count = services.len();
        for disk in disks.iter().filter(|disk| disk.reads_folder(&clone.dir)) {
            let Ok(name) = disk.name.parse() else { continue };
            let service = host.service(&name);
            if service.state()?.is_active {
                services.push(service);
            }
        }
        if services.len() == count {
            return Err(folder.refusal(clone.advice()).into());
        }
    }
    Ok(services)
}

fn refusal(name: &DiskName, reason: RenameRefusal) -> DiskError {
    DiskError::NotRenamed { name: name.clone(), reason }
}
