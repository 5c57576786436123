//! This host and its terminal, as the commands of [`host_disks`] need them.

use std::path::Path;
use std::sync::Arc;

use crate::cli::volume::create::check_device;
use crate::cli::volume::delete::delete_and_tell;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, config_check, disk_args};
use host_disks::{Caller, DiskError, Host, Root, Systemctl};
use manager::Handle;
use manager::installed::{self, DiskFile};
use manager::operations::Watcher;
use manager::operations::delete::KeyUse;
use model::DiskName;
use site_setup::SiteFiles;
use site_setup::dump_file::DumpFile;
use site_setup::record::HostRecord;

/// The host on which this process runs.
pub fn this_host() -> Host {
    Host { root: Root::new("/"), systemd: Arc::new(Systemctl), options: disk_args::options() }
}

/// Whether this machine has disks, a wrapping key, or a site of its own. In doubt it has.
pub fn is_host() -> bool {
    let host = this_host();
    let has_no_disks = installed::all_files(&host.root.disks()).is_ok_and(|files| files.is_empty());
    let has_no_key = !host.root.wrapping_key().exists() && matches!(host_disks::wrapping::ring(&host), Ok(None));
    let has_no_site = matches!(HostRecord::read(&SiteFiles::new(&host.root)), Ok(None));
    let has_no_drive = !DumpFile::path(&host.root.replica_root()).exists();
    !(has_no_disks && has_no_key && has_no_site && has_no_drive)
}

/// The host for a command that acts on an existing disk. Warns of a mistake in that disk's settings.
pub fn host_of(name: &DiskName) -> Host {
    let host = this_host();
    config_check::warn_of_mistake(&installed::disk_file(name));
    host
}

/// Reads the settings of a disk of this host.
pub fn read_disk(name: &DiskName) -> Result<DiskFile, CliError> {
    Ok(host_of(name).read_disk(name)?)
}

/// The [`Caller`] that shows its steps to the user, as the commands of `sealblk volume` do.
pub struct Terminal;

impl Caller for Terminal {
    fn progress(&self) -> Box<dyn Watcher> {
        Box::new(OperationProgress::default())
    }

    fn check_device(&self, device: &Path, dir: &Path) -> Result<(), DiskError> {
        check_device(Some(device), dir).map_err(for_library)
    }

    fn delete_volume(&self, volume: &Handle, key_use: KeyUse) -> Result<(), DiskError> {
        delete_and_tell(volume, key_use, true).map_err(for_library)
    }
}

/// Hands an error to the library, which acts on the errors of the manager and of the store of views.
fn for_library(error: CliError) -> DiskError {
    match error {
        CliError::Manager(error) => error.into(),
        CliError::ClusterVolume(error) => error.into(),
        error => DiskError::Caller(Box::new(error)),
    }
}
