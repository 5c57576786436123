//! `sealblk disk rename`: gives a disk another name, with its volume, settings, key, socket and service.
//!
//! A folder, a key file or a socket is renamed only if it is named after the disk. The command decides all that at
//! first, and stores it as [unfinished](super::unfinished). Each later step can be repeated.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::{Deserialize, Serialize};

use super::host::{
    check_socket_name, has_key_file, is_taken, not_changed, other_disks, read_disk, remove_dead_sockets, remove_file,
    user_in_the_way, usual_socket, volume_of,
};
use super::unfinished::{NameLock, Unfinished};
use crate::cli::systemd::{self, Service, State};
use crate::cli::{CliError, output, usage};
use manager::ManagerError;
use manager::durable::{is_mount_point, move_durably, sync_folder_of};
use manager::installed::{self, DISKS, DiskFile};
use manager::operations::rename::{self, FolderMove};
use manager::settings_edit::{self, Change};
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RenameArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// New name of the disk. The socket will be /run/sealblk/NEW, and the service sealblk@NEW
    new: DiskName,
}

const EXAMPLES: &str = "  \
  sealblk disk rename vm-7 mail
  sealblk disk rename golden debian-13";

pub fn run(args: &RenameArgs) -> Result<(), CliError> {
    rename(&args.name, &args.new)
}

/// Whether this rename has begun and not ended.
pub fn is_unfinished(old: &DiskName, new: &DiskName) -> bool {
    matches!(Unfinished::find(old), Ok(Some(Unfinished::Rename(rename))) if rename.is(old, new))
}

/// Renames a disk, or finishes a rename that was interrupted.
pub fn rename(old: &DiskName, new: &DiskName) -> Result<(), CliError> {
    systemd::check_running()?;
    if old == new {
        return Err(refusal(old, "that is its name already"));
    }
    let _locks = [NameLock::take(old)?, NameLock::take(new)?];
    let rename = match Unfinished::find(old)? {
        Some(Unfinished::Rename(rename)) if rename.is(old, new) => rename,
        Some(other) => return Err(other.in_the_way()),
        None => Rename::begin(old, new)?,
    };
    rename.carry_out()?;
    output::show(&rename.report()?)
}

/// All that a rename changes.
#[derive(Clone, Serialize, Deserialize)]
pub struct Rename {
    pub(super) old: DiskName,
    pub(super) new: DiskName,
    /// The state of the old service, which the new service gets.
    service: State,
    folder: Option<FolderMove>,
    /// Whether the key file gets the new name.
    moves_key: bool,
    old_socket: Option<PathBuf>,
    settings: Vec<Change>,
}

impl Rename {
    fn is(&self, old: &DiskName, new: &DiskName) -> bool {
        self.old == *old && self.new == *new
    }

    /// Checks that the disk can be renamed, renames a replicated volume, and stores the plan for the rest.
    fn begin(old: &DiskName, new: &DiskName) -> Result<Rename, CliError> {
        Unfinished::check_none(new)?;
        let disk = read_disk(old)?;
        if let Some(reason) = user_in_the_way(&disk)? {
            return Err(refusal(old, reason));
        }
        let planned = Rename::plan(old, new, &disk)?;
        planned.check_new_names()?;
        planned.check_service_changes()?;
        if let Some(folder) = &planned.folder {
            services_of_clones(folder)?;
        }
        settings_edit::check(&disk.file, &planned.settings).map_err(not_changed(&disk.file))?;
        // This comes first, because another host may refuse it. The disk works with any name in its view.
        if disk.is_replicated() {
            rename::rename(&volume_of(&disk)?, new.as_str().as_ref())?;
        }
        Unfinished::Rename(planned.clone()).store()?;
        Ok(planned)
    }

    fn plan(old: &DiskName, new: &DiskName, disk: &DiskFile) -> Result<Rename, CliError> {
        let others = other_disks(disk)?;
        if let Some(other) = others.iter().find(|other| other.reads_volume_of(disk)) {
            return Err(refusal(old, format!("disk {} has the same volume", other.name)));
        }
        let mut settings = Vec::new();

        let mut folder = None;
        if let Some(dir) = &disk.dir
            && is_named_after(dir, old)
        {
            let new_dir = dir.with_file_name(new.as_str());
            folder = Some(FolderMove::plan(dir, &new_dir)?);
            settings.push(Change::set("dir", new_dir.display()));
        }

        let old_key = installed::key_file(old);
        let is_key_shared = others.iter().any(|other| has_key_file(other, &old_key));
        let moves_key = has_key_file(disk, &old_key) && old_key.exists() && !is_key_shared;
        if moves_key {
            settings.push(Change::set("key", format!("file:{}", installed::key_file(new).display())));
        }

        if disk.socket == Some(usual_socket(old)) {
            settings.push(Change::set("socket", usual_socket(new).display()));
        }
        Ok(Rename {
            old: old.clone(),
            new: new.clone(),
            service: Service::of_disk(old).state()?,
            folder,
            moves_key,
            old_socket: disk.socket.clone(),
            settings,
        })
    }

    fn check_new_names(&self) -> Result<(), CliError> {
        check_socket_name(&self.new)?;
        let mut paths = vec![installed::disk_file(&self.new), Service::of_disk(&self.new).changes_folder()];
        if self.old_socket == Some(usual_socket(&self.old)) {
            paths.push(usual_socket(&self.new));
        }
        if self.moves_key {
            paths.push(installed::key_file(&self.new));
        }
        match paths.iter().find(|path| is_taken(path)) {
            Some(path) => Err(refusal(&self.old, format!("{} exists: choose another name", path.display()))),
            None => Ok(()),
        }
    }

    /// Fails if what `systemctl edit` has changed in the service would mean something else under the new name.
    fn check_service_changes(&self) -> Result<(), CliError> {
        let Some(dir) = Service::of_disk(&self.old).changes() else { return Ok(()) };
        for file in installed::all_files(&dir)? {
            let text = fs::read_to_string(&file).unwrap_or_default();
            if ["%i", "%I", "%n", "%N"].iter().any(|specifier| text.contains(specifier)) {
                let reason = format!("{} depends on the name of the service: write its values out", file.display());
                return Err(refusal(&self.old, reason));
            }
        }
        Ok(())
    }

    fn carry_out(&self) -> Result<(), CliError> {
        self.stop_and_move_folder()?;
        self.move_files().map_err(|error| self.interrupted(error))?;
        let started = Service::of_disk(&self.new).enter(self.service);
        self.tell_clones().map_err(|error| self.interrupted(error))?;
        // A service that does not start needs other help than this command.
        Unfinished::remove(&self.old)?;
        started
    }

    /// If the folder cannot move, nothing else has changed yet, and the rename is called off.
    fn stop_and_move_folder(&self) -> Result<(), CliError> {
        // The old service may have been started again after an interruption.
        if let Ok(disk) = read_disk(&self.old)
            && let Some(reason) = user_in_the_way(&disk)?
        {
            return Err(self.interrupted(refusal(&self.old, reason)));
        }
        let old_service = Service::of_disk(&self.old);
        old_service.disable_and_stop().map_err(|error| self.interrupted(error))?;
        let Some(folder) = &self.folder else { return Ok(()) };
        let Err(error) = folder.carry_out() else { return Ok(()) };
        // A folder that is at neither path may be on a file system that is not mounted.
        if folder.has_moved() || !folder.from.exists() {
            return Err(error.into());
        }
        folder.finish()?;
        old_service.restore(self.service);
        Unfinished::remove(&self.old)?;
        Err(error.into())
    }

    /// Gives the key, the settings and the changes of the service their new names.
    fn move_files(&self) -> Result<(), CliError> {
        let old_key = installed::key_file(&self.old);
        let new_key = installed::key_file(&self.new);
        // The key has both names while the settings change.
        if self.moves_key && !is_taken(&new_key) {
            fs::hard_link(&old_key, &new_key).map_err(not_changed(&new_key))?;
        }
        if self.moves_key {
            sync_folder_of(&new_key).map_err(not_changed(&new_key))?;
        }
        let old_file = installed::disk_file(&self.old);
        let new_file = installed::disk_file(&self.new);
        if !is_taken(&new_file) {
            settings_edit::rewrite(&old_file, &self.settings).map_err(not_changed(&old_file))?;
            move_durably(&old_file, &new_file).map_err(not_changed(&old_file))?;
        }
        if self.moves_key && is_same_file(&old_key, &new_key) {
            remove_file(&old_key)?;
        }
        if let Some(socket) = &self.old_socket {
            remove_dead_sockets(socket)?;
        }
        let new_service = Service::of_disk(&self.new);
        if let Some(changes) = Service::of_disk(&self.old).changes() {
            move_durably(&changes, &new_service.changes_folder()).map_err(not_changed(&changes))?;
        }
        if new_service.changes().is_some() {
            new_service.read_files_again()?;
        }
        Ok(())
    }

    /// Reloads the services of the disk's clones, which have read the old path of its folder. Their machines go on.
    fn tell_clones(&self) -> Result<(), CliError> {
        let Some(folder) = &self.folder else { return Ok(()) };
        for service in services_of_clones(folder)? {
            service.reload()?;
        }
        Ok(folder.finish()?)
    }

    fn interrupted(&self, error: CliError) -> CliError {
        match error {
            CliError::Manager(ManagerError::HalfRenamed { .. }) => error,
            _ => CliError::Interrupted { source: Box::new(error), command: Unfinished::Rename(self.clone()).command() },
        }
    }

    fn report(&self) -> Result<String, CliError> {
        let disk = read_disk(&self.new)?;
        let mut text = format!("renamed disk {} to {}\n", self.old, self.new);
        if let Some(socket) = &disk.socket
            && disk.socket != self.old_socket
        {
            text += &format!("socket    {}. Change it in the virtual machine's configuration\n", socket.display());
        }
        text += &format!("settings  {}\n", disk.file.display());
        if self.moves_key {
            text += &format!("key       {}\n", installed::key_file(&self.new).display());
        }
        if disk.is_replicated() {
            text += "Give the same command on other hosts that have settings for this disk\n";
        }
        Ok(text)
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
fn services_of_clones(folder: &FolderMove) -> Result<Vec<Service>, CliError> {
    let files = installed::disk_files(Path::new(DISKS))?;
    let disks: Vec<DiskFile> = files.iter().filter_map(|file| DiskFile::read(file).ok()).collect();
    let mut services = Vec::new();
    for clone in folder.open_clones()? {
        let count = services.len();
        for disk in disks.iter().filter(|disk| disk.reads_folder(&clone.dir)) {
            let Ok(name) = disk.name.parse() else { continue };
            let service = Service::of_disk(&name);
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

/// Whether two paths are names of one file.
fn is_same_file(one: &Path, other: &Path) -> bool {
    match (one.symlink_metadata(), other.symlink_metadata()) {
        (Ok(one), Ok(other)) => one.dev() == other.dev() && one.ino() == other.ino(),
        _ => false,
    }
}

fn refusal(name: &DiskName, reason: impl ToString) -> CliError {
    ManagerError::NotRenamed { place: format!("disk {name}"), reason: reason.to_string() }.into()
}
