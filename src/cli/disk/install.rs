//! The settings file of a new disk, which `disk add` and `disk attach` write.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nix::unistd::Group;
use uuid::Uuid;

use super::host::usual_socket;
use crate::cli::check_config::hidden;
use crate::cli::systemd::Service;
use crate::cli::{CliError, serve};
use keys::KeySource;
use manager::durable::sync_folder_of;
use manager::installed::{self, REPLICA, VOLUMES};
use manager::{ManagerError, defaults, settings};
use model::DiskName;

/// The option for the socket of a new disk.
#[derive(Args)]
pub struct SocketGroupArg {
    /// Group that may connect, and so read the disk: the group that QEMU runs as [default: kvm, if this host has it]
    #[arg(long, value_name = "GROUP", value_parser = existing_group)]
    socket_group: Option<String>,
}

impl SocketGroupArg {
    /// The group that the user has named, or else the default.
    pub fn group(&self) -> Option<&str> {
        self.given().or(default_group())
    }

    /// The group that the user has named.
    pub fn given(&self) -> Option<&str> {
        self.socket_group.as_deref()
    }
}

/// The group of Debian's QEMU, if this host has it.
pub fn default_group() -> Option<&'static str> {
    match Group::from_name(QEMU_GROUP) {
        Ok(Some(_)) => Some(QEMU_GROUP),
        Ok(None) | Err(_) => None,
    }
}

fn existing_group(name: &str) -> Result<String, String> {
    serve::group(name)?;
    Ok(name.to_owned())
}

/// The settings of a new disk.
pub struct NewSettings<'a> {
    pub name: &'a DiskName,
    pub volume: NewVolume,
    pub socket_group: Option<&'a str>,
    /// The source of the key. `None` for a volume that is not encrypted.
    pub key: Option<&'a str>,
    pub serial: Option<&'a str>,
}

/// How the settings name their volume.
pub enum NewVolume {
    Folder(PathBuf),
    /// By its id, so that the service starts whether or not this host has a copy.
    Replicated(Uuid),
}

impl NewSettings<'_> {
    /// Creates the settings file, and checks that the service can use its paths. After an error there is no new file.
    pub fn write(&self) -> Result<(), CliError> {
        let file = installed::disk_file(self.name);
        write_new(&file, &self.text()?).map_err(|source| CliError::Open { path: file.clone(), source })?;
        let check = || hidden::check(&file, &settings::read(&file)?, &Service::of_disk(self.name));
        let checked = check();
        if checked.is_err() {
            let _ = fs::remove_file(&file);
        }
        checked
    }

    fn text(&self) -> Result<String, CliError> {
        let mut text = String::new();
        match &self.volume {
            NewVolume::Folder(dir) => text += &settings::line("dir", &dir.display().to_string()),
            NewVolume::Replicated(id) => {
                text += &settings::line("id", &id.to_string());
                if let Some(root) = unusual_replica_root()? {
                    text += &settings::line("root", &root);
                }
            }
        }
        text += &settings::line("socket", &usual_socket(self.name).display().to_string());
        if let Some(group) = self.socket_group {
            text += &settings::line("socket-group", group);
        }
        match self.key {
            Some(source) => text += &settings::line("key", source),
            None => text += &settings::line("no-encryption", "true"),
        }
        if let Some(serial) = self.serial {
            text += &settings::line("serial", serial);
        }
        Ok(text)
    }
}

/// Fails unless the service of a replicated disk finds its view and its certificate in the host's defaults.
pub fn check_defaults() -> Result<(), CliError> {
    if defaults::view_of_services()?.is_none() {
        let mut what = format!("a disk with copies needs `view` and this node's certificate in {}", defaults::DEFAULTS);
        if std::env::var_os(defaults::VARIABLE).is_some() {
            what += &format!(", which its service reads: unset {}", defaults::VARIABLE);
        }
        return Err(CliError::Usage(what));
    }
    Ok(())
}

/// The source of a key with an absolute path, as a service does not run in this process's folder.
pub fn absolute_source(text: &str) -> Result<String, CliError> {
    let KeySource::File(path) = text.parse()? else { return Ok(text.to_owned()) };
    let path = std::path::absolute(&path).unwrap_or(path);
    Ok(format!("file:{}", path.display()))
}

/// The folder in which this node's replica keeps its copies, unless that is the default.
fn unusual_replica_root() -> Result<Option<String>, ManagerError> {
    if !Path::new(REPLICA).exists() {
        return Ok(None);
    }
    let replica = settings::read(Path::new(REPLICA))?;
    match settings::value(&replica, "root") {
        None | Some(VOLUMES) => Ok(None),
        Some(root) => Ok(Some(root.to_owned())),
    }
}

/// Writes a file that does not exist yet, durably. After an error there is no new file.
fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o644).open(path)?;
    let mut write = || {
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        sync_folder_of(path)
    };
    let written = write();
    if written.is_err() {
        let _ = fs::remove_file(path);
    }
    written
}

/// The group that Debian's QEMU runs in.
const QEMU_GROUP: &str = "kvm";
