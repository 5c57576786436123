//! What a command checks before it overwrites the content of a volume.

use crate::cli::CliError;
use crate::cli::disk::host::this_host;
use crate::cli::disk::map;
use host_disks::users;
use manager::Handle;

/// Fails if a block device or a VM of this host has the volume. The claim finds only those that have used it.
pub fn check_unused(volume: &Handle) -> Result<(), CliError> {
    map::check_not_mapped(volume)?;
    match volume.served_as()?.and_then(|disk| users::libvirt_vm_of(&this_host().root, &disk)) {
        Some(user) => Err(CliError::InUse { volume: volume.to_string(), user }),
        None => Ok(()),
    }
}
