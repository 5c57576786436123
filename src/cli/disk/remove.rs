//! `sealblk disk remove`: stops the service of a disk, and deletes its volume, key and settings.
//!
//! The settings go last, so that the same command finishes what an interrupted one has begun.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;

use super::{OTHER_SOCKETS, is_dead_socket, volume_command};
use crate::cli::confirm::confirm;
use crate::cli::installed::{self, DISKS, DiskFile, VOLUMES};
use crate::cli::systemd::{self, Service, State};
use crate::cli::volume::delete::with_snapshots;
use crate::cli::volume::snapshots::named;
use crate::cli::{CliError, config, defaults, output, size, usage, volume};
use admin::client::volume_status;
use admin::discovery::{SERVED, walk};
use admin::snapshots::CloneStatus;
use crypto::derive;
use keys::{Cluster, KeySource};
use manager::ManagerError;
use model::DiskName;
use replication_io::copy::recorded_view;
use view_store::ViewStoreError;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RemoveArgs {
    /// Name of the disk, as of its file in /etc/sealblk/disks
    name: DiskName,
    /// Keep the key, which backups of the volume need
    #[arg(long)]
    keep_key: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk disk remove vm-7
  sealblk disk remove vm-7 --keep-key --yes";

pub fn run(args: &RemoveArgs) -> Result<(), CliError> {
    let (name, file) = (&args.name, installed::disk_file(&args.name));
    if matches!(file.try_exists(), Ok(false)) {
        return Err(CliError::NoDisk { name: name.clone(), file });
    }
    systemd::check_running()?;
    let disk = DiskFile::read_absolute(&file)?;
    let others = other_disks(&file, &disk)?;
    let kept = kept_copy(&disk);
    if let Some(other) = others.iter().find(|other| kept.is_none() && other.has_volume_of(&disk)) {
        return Err(CliError::DiskKept {
            name: name.clone(),
            reason: format!("disk {} has the same volume", other.name),
        });
    }
    check_unused(name, &disk)?;
    let service = Service::of_disk(name);
    let (key, changes) = (fate_of_key(args, &disk, &others), service.changes());
    let clones = if kept.is_some() { Vec::new() } else { clones_of(&file)? };
    output::show(&summary(&disk, &file, &key, changes.as_deref()))?;
    if !clones.is_empty() {
        output::show(&format!("clones    {}\n", named(&clones)))?;
    }
    let lost = match (kept, &key) {
        (Some(_), _) => "Its data stays.",
        _ if !clones.is_empty() => {
            "Its data stays for its clones, which can read it and its backups until they are filled."
        }
        (None, Ok(_)) => "All its data will be lost, also in backups.",
        (None, Err(_)) => "All its data will be lost.",
    };
    confirm(args.yes, &format!("{lost} Delete it?"))?;
    // A machine may have started while the user read the question.
    check_unused(name, &disk)?;

    let was = service.state()?;
    service.disable_and_stop()?;
    let was_there = match delete_volume(&file) {
        Err(CliError::ClusterVolume(ViewStoreError::NotFound { place })) if was.is_active || has_data(&disk) => {
            // The service would not find the view either.
            service.restore(State { is_active: false, ..was });
            let reason = format!(
                "{place} does not exist, although the volume does: check `view` in its settings and the defaults"
            );
            return Err(CliError::DiskKept { name: name.clone(), reason: format!("{reason}. Its service is stopped") });
        }
        // As after an interrupted `disk add`.
        Err(CliError::ClusterVolume(ViewStoreError::NotFound { place })) => {
            log::warn!("no copy was deleted, as {place} does not exist");
            false
        }
        // The volume is gone, so there is nothing to serve.
        Err(error @ CliError::Manager(ManagerError::CopiesLeft { .. })) => return Err(error),
        deleted => deleted.inspect_err(|_| service.restore(was))?,
    };
    match key {
        Ok(key) if was_there => remove_file(&key)?,
        // The volume may be on a file system that is not mounted.
        Ok(key) if key.exists() => log::warn!("the volume was not there, so its key is kept: {}", key.display()),
        _ => {}
    }
    let sockets = disk
        .socket
        .iter()
        .flat_map(|socket| [""].iter().chain(&OTHER_SOCKETS).map(move |end| format!("{}{end}", socket.display())));
    sockets.map(PathBuf::from).filter(|socket| is_dead_socket(socket)).try_for_each(|socket| remove_file(&socket))?;
    // A disk with a user of its own has its sockets in a folder of this name. One that has other files stays.
    let _ = fs::remove_dir(Path::new(SERVED).join(name.as_str()));
    if changes.is_some() {
        service.revert()?;
    }
    remove_file(&file)?;
    output::print(&format!("removed disk {name}\n"))
}

/// Deletes the volume that a disk's file names. False if it names none, or a folder that is not there or has to stay.
pub fn delete_volume(file: &Path) -> Result<bool, CliError> {
    let (disk, settings) = (DiskFile::read_absolute(file)?, config::read(file)?);
    let named: OsString = match (disk.replicated_id(), &disk.dir, &disk.object) {
        _ if kept_copy(&disk).is_some() => return Ok(false),
        (Some(id), ..) => id.to_string().into(),
        (None, Some(dir), _) if disk_format::is_volume(dir) || disk_format::is_interrupted(dir) => dir.into(),
        (None, None, Some(object)) => object.into(),
        _ => return Ok(false),
    };
    let options = defaults::of_disk(&settings, disk.is_replicated());
    let words = ["delete".into(), "--yes".into()].into_iter().chain(options).chain(["--".into(), named]);
    volume::run(volume_command(words)?).map(|()| true)
}

/// What stays because the disk only reads a replicated volume, or has a backup of one of its copies.
fn kept_copy(disk: &DiskFile) -> Option<String> {
    let copy = match &disk.dir {
        Some(dir) => installed::is_copy(dir).then(|| dir.display().to_string()),
        None => disk.id.map(|id| id.to_string()).or(disk.object.clone()),
    };
    copy.filter(|_| !disk.is_replicated())
}

/// The clones that need the disk's volume, as far as that can be found out.
fn clones_of(file: &Path) -> Result<Vec<CloneStatus>, CliError> {
    let volume = manager::Handle::of_disk(DiskFile::read_absolute(file)?, crate::cli::disk_args::options());
    let found = volume.ok().and_then(|volume| volume.clones());
    Ok(found.into_iter().flatten().map(|(_, clone)| clone).collect())
}

/// Whether this node has a copy of a volume that was created. In the view of an unfinished one no copy is in sync.
fn has_data(disk: &DiskFile) -> bool {
    let recorded = disk.folder().zip(disk.replicated_id()).and_then(|(dir, id)| recorded_view(&dir, id).ok()?);
    recorded.is_some_and(|view| view.in_sync().next().is_some())
}

/// The other disks of this host, including parked ones such as `NAME.yaml.off`.
fn other_disks(own_file: &Path, own: &DiskFile) -> Result<Vec<DiskFile>, CliError> {
    let mut others = Vec::new();
    for file in installed::all_files(Path::new(DISKS))?.iter().filter(|file| *file != own_file) {
        match DiskFile::read(file) {
            // An editor's backup of the disk's own file.
            Ok(other) if other.name.starts_with(&format!("{}.yaml", own.name)) && other.has_volume_of(own) => {}
            Ok(other) => others.push(other),
            Err(error) if file.extension().is_some_and(|end| end == "yaml" || end == "off") => return Err(error.into()),
            Err(_) => {}
        }
    }
    Ok(others)
}

/// Fails while a virtual machine is connected, also to a process that has another socket than the file says.
fn check_unused(name: &DiskName, disk: &DiskFile) -> Result<(), CliError> {
    for place in [disk.socket.clone(), disk.folder()].into_iter().flatten() {
        let status = volume_status(&place).map_err(|source| CliError::Status { place, source })?;
        if let Some(machine) = status.and_then(|status| status.device.machine) {
            let reason =
                format!("virtual machine {} (process {}) uses it: shut that down first", machine.name, machine.process);
            return Err(CliError::DiskKept { name: name.clone(), reason });
        }
    }
    Ok(())
}

/// The key file to delete, or why the key stays.
fn fate_of_key(args: &RemoveArgs, disk: &DiskFile, others: &[DiskFile]) -> Result<PathBuf, String> {
    let path = installed::key_file(&args.name);
    let is_this = |disk: &DiskFile| disk.key_file().is_some_and(|key| installed::is_same(&key, &path));
    if args.keep_key || kept_copy(disk).is_some() {
        return Err("stays".to_owned());
    }
    if !is_this(disk) {
        return Err(format!("stays, as it is not {}", path.display()));
    }
    if let Some(other) = others.iter().find(|other| is_this(other)) {
        return Err(format!("stays, as disk {} has it, too", other.name));
    }
    match other_volume_of(&path, disk) {
        Some(dir) => Err(format!("stays, as it opens {}, too", dir.display())),
        None => Ok(path),
    }
}

/// Another volume of this host that a key opens, such as a copy of the disk's folder.
fn other_volume_of(key: &Path, disk: &DiskFile) -> Option<PathBuf> {
    let cluster = Cluster { access: Default::default(), patience: Default::default(), stop: None };
    let key = KeySource::File(key.to_owned()).load(None, &cluster).ok()?;
    let is_own = |dir: &Path| disk.folder().is_some_and(|own| installed::is_same(&own, dir));
    let is_opened = |dir: &Path| {
        disk_format::read_superblock(dir).is_ok_and(|found| found.key_check == Some(derive::key_check(&key, found.id)))
    };
    walk(&[VOLUMES.into(), installed::replica_root()]).volumes.into_iter().find(|dir| !is_own(dir) && is_opened(dir))
}

fn summary(disk: &DiskFile, file: &Path, key: &Result<PathBuf, String>, changes: Option<&Path>) -> String {
    let replicated = disk.replicated_id().map(|id| id.to_string()).or(disk.object.clone());
    let volume = match (kept_copy(disk), replicated, &disk.dir) {
        (Some(copy), ..) => format!("{copy} stays, as it is one copy of a replicated volume, or a backup of one"),
        (None, Some(volume), _) => format!("{volume}, with its copies on all nodes and any snapshots"),
        (None, None, Some(dir)) => match disk_format::read_superblock(dir) {
            Ok(found) => {
                let snapshots = disk_format::layers::read_list(dir).map_or(0, |list| list.snapshots().len());
                format!("{}, {}{}", dir.display(), size::rounded(found.size_bytes), with_snapshots(snapshots))
            }
            Err(_) => format!("{}, which is not there", dir.display()),
        },
        (None, None, None) => "none".to_owned(),
    };
    let key = key.as_ref().map_or_else(String::clone, |path| path.display().to_string());
    let changes = changes.map_or(String::new(), |dir| format!("service   {}\n", dir.display()));
    format!("volume    {volume}\nkey       {key}\nsettings  {}\n{changes}", file.display())
}

fn remove_file(path: &Path) -> Result<(), CliError> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(CliError::Remove { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}
