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
use crate::cli::systemd::{self, Service};
use crate::cli::{CliError, config, defaults, output, size, usage, volume};
use admin::client::volume_status;
use admin::discovery::search;
use crypto::derive;
use keys::{Cluster, KeySource};
use replication::view::DiskName;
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
    let disk = DiskFile::read(&file)?;
    let others = other_disks(&file)?;
    if let Some(other) = others.iter().find(|other| other.has_volume_of(&disk)) {
        return Err(CliError::DiskKept {
            name: name.clone(),
            reason: format!("disk {} has the same volume", other.name),
        });
    }
    check_unused(name, &disk)?;
    let key = fate_of_key(args, &disk, &others);
    output::show(&summary(&disk, &file, &key))?;
    let lost = if key.is_ok() { "All its data will be lost, also in backups." } else { "All its data will be lost." };
    confirm(args.yes, &format!("{lost} Delete it?"))?;
    // A machine may have started while the user read the question.
    check_unused(name, &disk)?;

    let service = Service::of_disk(name);
    let was = service.state()?;
    service.disable_and_stop()?;
    let was_there = delete_volume(&file).inspect_err(|_| service.restore(was))?;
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
    remove_file(&file)?;
    output::print(&format!("removed disk {name}\n"))
}

/// Deletes the volume that a disk's file names. False if there is none.
pub fn delete_volume(file: &Path) -> Result<bool, CliError> {
    let (disk, settings) = (DiskFile::read(file)?, config::read(file)?);
    let is_copy = |dir: &Path| store::read_view_record(dir).is_ok_and(|record| record.is_some());
    let (named, is_replicated): (OsString, bool) = match (&disk.dir, disk.id, &disk.object) {
        (Some(dir), ..) if !store::is_volume(dir) && !store::is_interrupted(dir) => return Ok(false),
        (Some(dir), ..) => (dir.into(), is_copy(dir)),
        (None, Some(id), _) => (id.to_string().into(), true),
        (None, None, Some(object)) => (object.into(), true),
        (None, None, None) => return Ok(false),
    };
    let options = defaults::of_disk(&settings, is_replicated);
    let words = ["delete".into(), "--yes".into()].into_iter().chain(options).chain(["--".into(), named]);
    match volume::run(volume_command(words)?) {
        Err(CliError::ClusterVolume(ViewStoreError::NotFound { .. })) => Ok(false),
        deleted => deleted.map(|()| true),
    }
}

fn other_disks(own: &Path) -> Result<Vec<DiskFile>, CliError> {
    let files = installed::disk_files(Path::new(DISKS))?;
    files.iter().filter(|file| *file != own).map(|file| DiskFile::read(file)).collect()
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
    if args.keep_key {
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
        store::read_superblock(dir).is_ok_and(|found| found.key_check == Some(derive::key_check(&key, found.id)))
    };
    search(&[VOLUMES.into()]).volumes.into_iter().find(|dir| !is_own(dir) && is_opened(dir))
}

fn summary(disk: &DiskFile, file: &Path, key: &Result<PathBuf, String>) -> String {
    let found = disk.folder().and_then(|dir| store::read_superblock(&dir).ok());
    let volume = match (&disk.dir, disk.id, &disk.object) {
        (Some(dir), ..) if found.is_none() => format!("{}, which is not there", dir.display()),
        (Some(dir), ..) => format!("{}, {}", dir.display(), size::rounded(found.map_or(0, |found| found.size_bytes))),
        (None, Some(id), _) => format!("{id}, with its copies on all nodes"),
        (None, None, Some(object)) => format!("{object}, with its copies on all nodes"),
        (None, None, None) => "none".to_owned(),
    };
    let key = key.as_ref().map_or_else(String::clone, |path| path.display().to_string());
    format!("volume    {volume}\nkey       {key}\nsettings  {}\n", file.display())
}

fn remove_file(path: &Path) -> Result<(), CliError> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(CliError::Remove { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}
