//! Makes a restored volume a disk of this host, with its key, settings and service.
//!
//! The settings come last, so that no service ever serves half a restore.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::choose_nodes::choose_nodes;
use super::host::{check_socket_name, is_key_in_file, is_taken, usual_socket, volume_of};
use super::install::{NewSettings, NewVolume, absolute_source, check_defaults};
use super::unfinished::{NameLock, Unfinished};
use crate::cli::systemd::{self, Service};
use crate::cli::{CliError, disk_args};
use crypto::xts::XtsKey;
use keys::KeySource;
use manager::VolumeOptions;
use manager::durable::move_durably;
use manager::installed::{self, DiskFile, VOLUMES};
use manager::wrapped_keys::{self, WrappedKeys};
use model::{DiskName, NewMember};

/// A disk whose name is free and whose key is in its place. Its volume has yet to be restored.
pub struct RestoredDisk<'a> {
    name: &'a DiskName,
    /// The source of the key, as the service finds it.
    key_source: String,
    _lock: NameLock,
}

impl<'a> RestoredDisk<'a> {
    /// Checks all that would keep the service from starting after a long restore. `key` comes from `options`.
    pub fn prepare(
        name: &'a DiskName,
        is_replicated: bool,
        options: &VolumeOptions,
        key: &XtsKey,
    ) -> Result<RestoredDisk<'a>, CliError> {
        systemd::check_running()?;
        let lock = NameLock::take(name)?;
        Unfinished::check_none(name)?;
        check_socket_name(name)?;
        for path in [installed::disk_file(name), folder_of(name), usual_socket(name)] {
            if is_taken(&path) {
                return Err(CliError::NameTaken { name: name.clone(), path, remedy: REMEDY });
            }
        }
        if options.view.is_some() || options.root.is_some() {
            let what =
                "the service takes --view and --root from the host's settings: leave them out, or give --no-service";
            return Err(CliError::Usage(what.to_owned()));
        }
        if is_replicated {
            check_defaults()?;
        }
        let key_source = match options.key_source()? {
            Some(KeySource::File(file)) => format!("file:{}", install_key(name, &file, key)?.display()),
            _ => absolute_source(options.key.source.as_deref().unwrap_or_default())?,
        };
        Ok(RestoredDisk { name, key_source, _lock: lock })
    }

    /// Chooses the nodes for the copies of a disk.
    pub fn choose_nodes(name: &DiskName, count: usize) -> Result<Vec<NewMember>, CliError> {
        choose_nodes(name, Uuid::new_v4(), count)
    }

    /// The directory of the volume, unless it is replicated.
    pub fn folder(&self) -> PathBuf {
        folder_of(self.name)
    }

    /// Writes the settings and starts the service. `id` is that of a replicated volume. Returns a report for people.
    pub fn serve(self, id: Option<Uuid>, socket_group: Option<&str>) -> Result<String, CliError> {
        let name = self.name;
        let volume = id.map_or_else(|| NewVolume::Folder(self.folder()), NewVolume::Replicated);
        NewSettings { name, volume, socket_group, key: Some(&self.key_source), serial: None }.write()?;
        let settings = installed::disk_file(name);
        if id.is_some() && WrappedKeys::open(&disk_args::options())?.is_some() {
            wrapped_keys::store_if_missing(&volume_of(&DiskFile::read_absolute(&settings)?)?)?;
        }
        Service::of_disk(name).enable_and_start()?;
        let socket = usual_socket(name);
        Ok(format!("disk {name} is served on {}\nsettings  {}\n", socket.display(), settings.display()))
    }
}

fn folder_of(name: &DiskName) -> PathBuf {
    Path::new(VOLUMES).join(name.as_str())
}

/// Copies the user's key file to where the disk's service can read it, and returns that path.
fn install_key(name: &DiskName, source: &Path, key: &XtsKey) -> Result<PathBuf, CliError> {
    let file = installed::key_file(name);
    if is_taken(&file) {
        if is_key_in_file(key, &file) {
            return Ok(file);
        }
        return Err(CliError::NameTaken { name: name.clone(), path: file, remedy: REMEDY });
    }
    let draft = file.with_extension("restoring");
    copy_privately(source, &draft).map_err(|source| CliError::Open { path: draft.clone(), source })?;
    if !is_key_in_file(key, &draft) {
        let _ = fs::remove_file(&draft);
        let what = "the disk's service needs a file with the key itself, not a pipe or a wrapped key: give --dir or \
                    --no-service";
        return Err(CliError::Usage(what.to_owned()));
    }
    move_durably(&draft, &file).map_err(|source| CliError::Open { path: file.clone(), source })?;
    Ok(file)
}

fn copy_privately(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(to)?;
    if from.is_file() {
        io::copy(&mut File::open(from)?, &mut copy)?;
    }
    copy.sync_all()
}

const REMEDY: &str = "a restore overwrites nothing, so choose another name with --name";
