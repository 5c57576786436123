//! The disk that `sealblk backup restore` makes of a restored volume.

use std::path::PathBuf;

use uuid::Uuid;

use super::host::this_host;
use crate::cli::CliError;
use crypto::xts::XtsKey;
use host_disks::choose_nodes::choose_nodes;
use host_disks::restore::{Restoration, RestoreRequest};
use manager::VolumeOptions;
use model::{DiskName, NewMember};

/// A disk whose name is free and whose key is in its place.
pub struct RestoredDisk<'a> {
    name: &'a DiskName,
    restoration: Restoration,
}

impl<'a> RestoredDisk<'a> {
    /// Checks all that would keep the service from starting after a long restore. `key` comes from `options`.
    pub fn prepare(
        name: &'a DiskName,
        backup: &str,
        is_replicated: bool,
        options: &VolumeOptions,
        key: &XtsKey,
    ) -> Result<RestoredDisk<'a>, CliError> {
        let request = RestoreRequest { name, backup: Some(backup), is_replicated, options, key };
        let restoration = Restoration::prepare(&this_host(), &request)?;
        Ok(RestoredDisk { name, restoration })
    }

    /// Chooses the nodes for the copies of a disk.
    pub fn choose_nodes(name: &DiskName, count: usize) -> Result<Vec<NewMember>, CliError> {
        Ok(choose_nodes(&this_host(), name, Uuid::new_v4(), count)?)
    }

    /// Whether an interrupted restore of the same backup has made the volume.
    pub fn has_volume(&self) -> bool {
        self.restoration.has_volume()
    }

    /// The directory of the volume, unless it is replicated.
    pub fn folder(&self) -> PathBuf {
        self.restoration.folder()
    }

    /// Writes the settings and starts the service. `id` is that of a replicated volume. Returns a report for people.
    pub fn serve(self, id: Option<Uuid>, socket_group: Option<&str>) -> Result<String, CliError> {
        self.restoration.serve(id, socket_group)?;
        let name = self.name;
        let root = this_host().root;
        let socket = root.socket(name);
        let settings = root.disk_file(name);
        Ok(format!("disk {name} is served on {}\nsettings  {}\n", socket.display(), settings.display()))
    }
}
