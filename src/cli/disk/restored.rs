//! The disk that `sealblk backup restore` makes of a restored volume.

use std::path::PathBuf;

use uuid::Uuid;

use super::host::this_host;
use crate::cli::CliError;
use host_disks::choose_nodes::choose_nodes;
use host_disks::restore::{Restoration, RestoreRequest};
use model::{DiskName, DriveClass, NewMember};

/// A disk whose name is free and whose key is in its place.
pub struct RestoredDisk {
    name: DiskName,
    restoration: Restoration,
}

impl RestoredDisk {
    /// Checks all that would keep the service from starting after a long restore.
    pub fn prepare(request: &RestoreRequest<'_>) -> Result<RestoredDisk, CliError> {
        let restoration = Restoration::prepare(&this_host(), request)?;
        let usual = this_host().root.key_file(request.name).display().to_string();
        if request.options.key.source.is_some() && restoration.key_source().ends_with(&usual) {
            log::info!("this host keeps the key in {usual}, and wraps it like those of its other disks");
        } else if let Some(file) = restoration.key_source().strip_prefix("file:").filter(|file| *file != usual) {
            log::info!("the key stays off this host, so the disk needs {file} at each start");
        }
        Ok(RestoredDisk { name: request.name.clone(), restoration })
    }

    /// The nodes that were chosen for the copies.
    pub fn nodes(&self) -> &[NewMember] {
        self.restoration.nodes()
    }

    /// Chooses the nodes for the copies of a volume that becomes no disk of this host.
    pub fn choose_nodes(name: &DiskName, count: usize, class: &DriveClass) -> Result<Vec<NewMember>, CliError> {
        Ok(choose_nodes(&this_host(), name, Uuid::new_v4(), count, class)?)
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
        let name = &self.name;
        let root = this_host().root;
        let socket = root.socket(name);
        let settings = root.disk_file(name);
        Ok(format!("disk {name} is served on {}\nsettings  {}\n", socket.display(), settings.display()))
    }
}
