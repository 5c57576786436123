//! The definitions of VMs that go with the backups of their disks.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use super::Domain;
use crate::error::not_changed;
use crate::{DiskError, Root};
use manager::Handle;
use manager::operations::backup::VmDefinition;
use process::durable::{self, Access, FolderSync, sync_folder_of};

/// The definition of the VM that has a disk: of the one that runs, or else of the one that was defined first.
pub fn of_volume(root: &Root, volume: &Handle) -> Option<VmDefinition> {
    let socket = volume.disk()?.socket.as_deref()?;
    let users = Domain::all(root).into_iter().filter(|domain| domain.disk_at(socket).is_some());
    let domain = users.min_by_key(|domain| (!domain.is_active, domain.defined_at(root)))?;
    Some(VmDefinition { xml: domain.definition(root)?, name: domain.name })
}

/// Writes a restored definition into a file, and returns its path. A file with other content stays.
pub fn give_back(root: &Root, vm: &VmDefinition) -> Result<PathBuf, DiskError> {
    let dir = root.settings().join("vms");
    fs::create_dir_all(&dir).map_err(not_changed(&dir))?;
    sync_folder_of(&dir).map_err(not_changed(&dir))?;
    let name = vm.name.replace(|char: char| !char.is_alphanumeric() && !"-_".contains(char), "_");
    let mut file = dir.join(format!("{name}.xml"));
    for number in 2.. {
        // The definition may have passwords.
        match durable::create(&file, Access::PRIVATE, FolderSync::IfPossible, |new| new.write_all(vm.xml.as_bytes())) {
            Ok(()) => break,
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(not_changed(&file)(error)),
            Err(_) if fs::read_to_string(&file).is_ok_and(|text| text == vm.xml) => break,
            Err(_) => file = dir.join(format!("{name}.{number}.xml")),
        }
    }
    Ok(file)
}
