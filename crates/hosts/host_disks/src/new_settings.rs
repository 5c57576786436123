//! The settings file of a new disk.

use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::Group;
use uuid::Uuid;

use crate::error::not_opened;
use crate::files::{source_of, write_new};
use crate::{DiskError, Host, Root, hidden};
use keys::KeySource;
use manager::installed::VOLUMES;
use manager::settings_edit::Change;
use manager::{ManagerError, settings};
use model::DiskName;

/// The settings of a new disk.
pub(crate) struct NewSettings<'a> {
    pub name: &'a DiskName,
    pub place: Place,
    pub socket_group: Option<&'a str>,
    /// The source of the key. `None` for a volume that is not encrypted.
    pub key: Option<&'a str>,
    pub serial: Option<&'a str>,
}

/// Where the volume of a disk is.
pub(crate) enum Place {
    Folder(PathBuf),
    /// On several nodes. With the id in its settings, the service starts whether or not this host has a copy.
    Copies(Uuid),
}

impl NewSettings<'_> {
    /// Creates the settings file, and checks that the service can use its paths. After an error there is no new file.
    pub fn write(&self, host: &Host) -> Result<(), DiskError> {
        self.write_with(host, &[])
    }

    /// As [`write`](Self::write), with further settings.
    pub fn write_with(&self, host: &Host, more: &[Change]) -> Result<(), DiskError> {
        let file = host.root.disk_file(self.name);
        let mut text = self.text(&host.root)?;
        text.extend(more.iter().map(Change::line));
        write_new(&file, text.as_bytes(), 0o644).map_err(not_opened(&file))?;
        let check = || hidden::check(&file, &settings::read(&file)?, &host.service(self.name));
        if let Err(error) = check() {
            let _ = fs::remove_file(&file);
            return Err(error.into());
        }
        Ok(())
    }

    fn text(&self, root: &Root) -> Result<String, DiskError> {
        let mut text = String::new();
        match &self.place {
            Place::Folder(dir) => text += &settings::line("dir", &dir.display().to_string()),
            Place::Copies(id) => {
                text += &settings::line("id", &id.to_string());
                if let Some(replica_root) = unusual_replica_root(&root.replica_file())? {
                    text += &settings::line("root", &replica_root);
                }
            }
        }
        text += &settings::line("socket", &root.socket(self.name).display().to_string());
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

/// The group that may connect to a new disk unless the user names one: that of Debian's QEMU, if this host has it.
pub fn default_group() -> Option<&'static str> {
    match Group::from_name(QEMU_GROUP) {
        Ok(Some(_)) => Some(QEMU_GROUP),
        Ok(None) | Err(_) => None,
    }
}

/// The source of a key with an absolute path, as a service does not run in this process's folder.
pub(crate) fn absolute_source(text: &str) -> Result<String, DiskError> {
    let KeySource::File(path) = text.parse()? else { return Ok(text.to_owned()) };
    let path = std::path::absolute(&path).unwrap_or(path);
    Ok(source_of(&path))
}

/// The folder in which this node's replica keeps its copies, unless that is the default.
fn unusual_replica_root(replica_file: &Path) -> Result<Option<String>, ManagerError> {
    if !replica_file.exists() {
        return Ok(None);
    }
    let replica = settings::read(replica_file)?;
    match settings::value(&replica, "root") {
        None | Some(VOLUMES) => Ok(None),
        Some(root) => Ok(Some(root.to_owned())),
    }
}

/// The group that Debian's QEMU runs in.
const QEMU_GROUP: &str = "kvm";
