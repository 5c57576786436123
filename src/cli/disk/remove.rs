//! `sealblk disk remove`: stops the service of a disk, and deletes its volume, key and settings.
//!
//! The settings go last, so that the same command finishes what an interrupted one has begun. A replicated disk may
//! have settings on several hosts. The first removal deletes its volume, and the later ones find it deleted.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use super::host::{
    has_key_file, other_disks, read_disk, remove_dead_sockets, remove_file, user_in_the_way, usual_socket, volume_of,
};
use super::unfinished::{NameLock, Unfinished};
use crate::cli::confirm::confirm;
use crate::cli::systemd::{self, Service, State};
use crate::cli::volume::delete::{delete_and_tell, with_snapshots};
use crate::cli::volume::snapshots::named;
use crate::cli::{CliError, disk_args, output, size, usage};
use admin::discovery::walk;
use admin::snapshots::CloneStatus;
use crypto::derive::key_check;
use keys::KeySource;
use manager::ManagerError;
use manager::installed::{self, DiskFile, VOLUMES};
use manager::operations::delete::KeyUse;
use model::DiskName;
use replication_io::copy::recorded_view;
use view_store::ViewStoreError;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RemoveArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// Keep the key, which backups of the volume need
    #[arg(long)]
    keep_key: bool,
    /// Keep the volume and its key, for example because another host continues to serve the disk
    #[arg(long)]
    keep_volume: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk disk remove vm-7
  sealblk disk remove vm-7 --keep-key --yes";

pub fn run(args: &RemoveArgs) -> Result<(), CliError> {
    let name = &args.name;
    let disk = read_disk(name)?;
    systemd::check_running()?;
    let _lock = NameLock::take(name)?;
    Unfinished::check_none(name)?;
    let removal = Removal::plan(args, disk)?;
    removal.check_unused()?;
    output::show(&removal.summary())?;
    confirm(args.yes, &format!("{} Delete it?", removal.consequence()))?;
    // A machine may have started while the user read the question.
    removal.check_unused()?;
    removal.carry_out()?;
    output::print(&format!("removed disk {name}\n"))
}

/// Deletes the volume of a disk without a question. Returns false if the settings name no volume, or a folder that is
/// not there.
pub fn delete_volume(disk: &DiskFile) -> Result<bool, CliError> {
    let is_there = match &disk.dir {
        _ if disk.replicated_id().is_some() => true,
        Some(dir) => disk_format::is_volume(dir) || disk_format::is_interrupted(dir),
        None => disk.object.is_some(),
    };
    if is_there {
        delete_and_tell(&volume_of(disk)?.without_pvc(), KeyUse::Load, true)?;
    }
    Ok(is_there)
}

/// A disk that is to be removed.
pub struct Removal<'a> {
    name: &'a DiskName,
    disk: DiskFile,
    service: Service,
    /// Why the volume stays. `None` if it is deleted.
    volume_stays: Option<String>,
    key: KeyFate,
    /// The clones that need the volume.
    clones: Vec<CloneStatus>,
}

/// What becomes of the disk's key file.
pub enum KeyFate {
    /// The file is deleted with the volume.
    Deleted(PathBuf),
    /// The file is deleted, and the key stays wrapped beside the view.
    OnlyWrapped(PathBuf),
    /// With the words that say so in the summary.
    Stays(String),
}

impl Removal<'_> {
    /// The removal of a disk from this host alone.
    pub fn keeping_volume(name: &DiskName, disk: DiskFile, key: KeyFate) -> Removal<'_> {
        let volume_stays = Some("stays".to_owned());
        Removal { name, service: Service::of_disk(name), disk, volume_stays, key, clones: Vec::new() }
    }

    fn plan(args: &RemoveArgs, disk: DiskFile) -> Result<Removal<'_>, CliError> {
        let others = other_disks(&disk)?;
        let volume_stays = if args.keep_volume { Some("stays".to_owned()) } else { why_copy_stays(&disk) };
        let mut clones = Vec::new();
        let mut key = KeyFate::Stays("stays".to_owned());
        if volume_stays.is_none() {
            if let Some(other) = others.iter().find(|other| other.has_volume_of(&disk)) {
                let reason = format!("disk {} has the same volume", other.name);
                return Err(CliError::DiskKept { name: args.name.clone(), reason });
            }
            if let Ok(volume) = volume_of(&disk)
                && let Some(found) = volume.clones()
            {
                clones = found.into_iter().map(|(_, clone)| clone).collect();
            }
            if !args.keep_key {
                key = fate_of_key(&args.name, &disk, &others);
            }
        }
        Ok(Removal { name: &args.name, service: Service::of_disk(&args.name), disk, volume_stays, key, clones })
    }

    /// Fails while a virtual machine or a block device uses the disk.
    pub fn check_unused(&self) -> Result<(), CliError> {
        match user_in_the_way(&self.disk) {
            Ok(None) => Ok(()),
            Ok(Some(reason)) => Err(self.kept(reason)),
            // A process on standby has no status once another host has deleted the volume, and can have no machine.
            Err(_) if self.is_deleted_elsewhere() => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn is_deleted_elsewhere(&self) -> bool {
        match volume_of(&self.disk) {
            Ok(volume) => matches!(volume.is_deleted(), Ok(true)),
            Err(_) => false,
        }
    }

    /// Lists what is deleted and what stays.
    pub fn summary(&self) -> String {
        let mut text = format!("volume    {}\n", self.describe_volume());
        match &self.key {
            KeyFate::Deleted(path) => text += &format!("key       {}\n", path.display()),
            KeyFate::OnlyWrapped(path) => {
                text += &format!("key       {} is deleted; the wrapped key beside the view stays\n", path.display());
            }
            KeyFate::Stays(words) => text += &format!("key       {words}\n"),
        }
        text += &format!("settings  {}\n", self.disk.file.display());
        if let Some(changes) = self.service.changes() {
            text += &format!("service   {}\n", changes.display());
        }
        if !self.clones.is_empty() {
            text += &format!("clones    {}\n", named(&self.clones));
        }
        text
    }

    fn describe_volume(&self) -> String {
        if let Some(words) = &self.volume_stays {
            return words.clone();
        }
        let id = self.disk.replicated_id().map(|id| id.to_string());
        if let Some(volume) = id.or(self.disk.object.clone()) {
            return format!("{volume}, with its copies on all nodes and any snapshots");
        }
        let Some(dir) = &self.disk.dir else { return "none".to_owned() };
        let Ok(superblock) = disk_format::read_superblock(dir) else {
            return format!("{}, which is not there", dir.display());
        };
        let snapshots = disk_format::layers::read_list(dir).unwrap_or_default().snapshots();
        format!("{}, {}{}", dir.display(), size::rounded(superblock.size_bytes), with_snapshots(snapshots.len()))
    }

    fn consequence(&self) -> &'static str {
        if self.volume_stays.is_some() {
            return "Its data stays.";
        }
        if !self.clones.is_empty() {
            return "Its data stays for its clones, which can read it and its backups until they are filled.";
        }
        match self.key {
            KeyFate::Deleted(_) => "All its data will be lost, also in backups.",
            KeyFate::OnlyWrapped(_) | KeyFate::Stays(_) => "All its data will be lost.",
        }
    }

    /// Stops the service, and deletes what the [summary](Self::summary) lists.
    pub fn carry_out(&self) -> Result<(), CliError> {
        let state = self.service.state()?;
        self.service.disable_and_stop()?;
        let is_deleted = self.volume_stays.is_none() && self.delete_volume(state)?;
        if let KeyFate::Deleted(key) = &self.key {
            if is_deleted {
                remove_file(key)?;
            } else if key.exists() {
                // The volume may be on a file system that is not mounted.
                log::warn!("the volume was not there, so its key is kept: {}", key.display());
            }
        }
        if let KeyFate::OnlyWrapped(key) = &self.key {
            remove_file(key)?;
        }
        if let Some(socket) = &self.disk.socket {
            remove_dead_sockets(socket)?;
        }
        // A disk with a user of its own has its sockets in a folder of this name. A folder with other files stays.
        let _ = fs::remove_dir(usual_socket(self.name));
        if self.service.changes().is_some() {
            self.service.revert()?;
        }
        remove_file(&self.disk.file)
    }

    /// Deletes the volume, and returns whether it was there. If the volume stays, the service returns to `state`.
    fn delete_volume(&self, state: State) -> Result<bool, CliError> {
        match delete_volume(&self.disk) {
            Ok(was_there) => Ok(was_there),
            Err(CliError::ClusterVolume(ViewStoreError::NotFound { place })) => {
                if !state.is_active && !has_data(&self.disk) {
                    // As after an interrupted `disk add`.
                    log::warn!("no copy was deleted, as {place} does not exist");
                    return Ok(false);
                }
                // The service would not find the view either.
                self.service.restore(State { is_active: false, ..state });
                Err(self.kept(format!(
                    "{place} does not exist, although the volume does: check `view` in its settings and the defaults. \
                     Its service is stopped"
                )))
            }
            // The volume is deleted, so there is nothing to serve.
            Err(error @ CliError::Manager(ManagerError::CopiesLeft { .. })) => Err(error),
            Err(error @ CliError::Manager(ManagerError::Served { .. })) => {
                self.service.restore(state);
                Err(self.kept(format!("{error}. To remove the disk from this host alone, give --keep-volume")))
            }
            Err(error) => {
                self.service.restore(state);
                Err(error)
            }
        }
    }

    fn kept(&self, reason: String) -> CliError {
        CliError::DiskKept { name: self.name.clone(), reason }
    }
}

/// Why the volume stays if the disk only reads one copy of a replicated volume, or has the backup of a copy.
fn why_copy_stays(disk: &DiskFile) -> Option<String> {
    if disk.is_replicated() {
        return None;
    }
    let copy = match (&disk.dir, disk.id) {
        (Some(dir), _) if installed::is_copy(dir) => dir.display().to_string(),
        (Some(_), _) => return None,
        (None, Some(id)) => id.to_string(),
        (None, None) => disk.object.clone()?,
    };
    Some(format!("{copy} stays, as it is one copy of a replicated volume, or a backup of one"))
}

/// Whether this node has a copy of a volume whose creation has ended. Until then no copy is in sync.
fn has_data(disk: &DiskFile) -> bool {
    let Some(dir) = disk.folder() else { return false };
    let Some(id) = disk.replicated_id() else { return false };
    matches!(recorded_view(&dir, id), Ok(Some(view)) if view.in_sync().next().is_some())
}

/// The key is deleted only if `disk add` could have made it, and nothing else on this host needs it.
pub fn fate_of_key(name: &DiskName, disk: &DiskFile, others: &[DiskFile]) -> KeyFate {
    let path = installed::key_file(name);
    if !has_key_file(disk, &path) {
        return KeyFate::Stays(format!("stays, as it is not {}", path.display()));
    }
    if let Some(other) = others.iter().find(|other| has_key_file(other, &path)) {
        return KeyFate::Stays(format!("stays, as disk {} has it, too", other.name));
    }
    if let Some(dir) = other_volume_with_key(&path, disk) {
        return KeyFate::Stays(format!("stays, as it opens {}, too", dir.display()));
    }
    KeyFate::Deleted(path)
}

/// Finds another volume of this host that a key opens, such as a backup of the disk's folder.
fn other_volume_with_key(key_file: &Path, disk: &DiskFile) -> Option<PathBuf> {
    let key = KeySource::File(key_file.to_owned()).load(None, &disk_args::options().cluster()).ok()?;
    let own_folder = disk.folder();
    for dir in walk(&[VOLUMES.into(), installed::replica_root()]).volumes {
        if matches!(&own_folder, Some(own) if installed::is_same(own, &dir)) {
            continue;
        }
        if let Ok(superblock) = disk_format::read_superblock(&dir)
            && superblock.key_check == Some(key_check(&key, superblock.id))
        {
            return Some(dir);
        }
    }
    None
}
