//! What the commands for a disk need to know of that disk, and of the other disks of this host.

use std::io;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::cli::{CliError, disk_args};
use admin::client::volume_status;
use admin::discovery::SERVED;
use block_device::bridge::PROCESS_NAME;
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use keys::KeySource;
use manager::durable::remove_durably;
use manager::installed::{self, DISKS, DiskFile};
use manager::{Handle, ManagerError};
use model::DiskName;

/// Reads the settings of a disk.
pub fn read_disk(name: &DiskName) -> Result<DiskFile, CliError> {
    let file = installed::disk_file(name);
    if matches!(file.try_exists(), Ok(false)) {
        return Err(CliError::NoDisk { name: name.clone(), file });
    }
    Ok(DiskFile::read_absolute(&file)?)
}

/// The handle of a disk's volume. A replicated volume is reached by its id, so this node's copy may be gone.
pub fn volume_of(disk: &DiskFile) -> Result<Handle, CliError> {
    Ok(Handle::of_disk_by_id(disk.clone(), disk_args::options())?)
}

/// The other disks of this host, including parked ones such as `NAME.yaml.off`.
pub fn other_disks(own: &DiskFile) -> Result<Vec<DiskFile>, CliError> {
    let mut others = Vec::new();
    for file in installed::all_files(Path::new(DISKS))? {
        if file == own.file {
            continue;
        }
        let must_be_readable = matches!(file.extension().and_then(|end| end.to_str()), Some("yaml" | "off"));
        match DiskFile::read(&file) {
            // An editor's backup of the disk's own file.
            Ok(other) if other.name.starts_with(&format!("{}.yaml", own.name)) && other.has_volume_of(own) => {}
            Ok(other) => others.push(other),
            Err(error) if must_be_readable => return Err(error.into()),
            Err(_) => {}
        }
    }
    Ok(others)
}

/// Whether the settings of a disk name this key file.
pub fn has_key_file(disk: &DiskFile, path: &Path) -> bool {
    matches!(disk.key_file(), Some(key) if installed::is_same(&key, path))
}

/// Whether a file has this key. False if the file cannot be read.
pub fn is_key_in_file(key: &XtsKey, file: &Path) -> bool {
    match KeySource::File(file.to_owned()).load(None, &disk_args::options().cluster()) {
        Ok(found) => key_check(&found, Uuid::nil()) == key_check(key, Uuid::nil()),
        Err(_) => false,
    }
}

/// Says which block device or virtual machine uses a disk, as the reason why a command cannot go on.
pub fn user_in_the_way(disk: &DiskFile) -> Result<Option<String>, CliError> {
    if super::map::is_mapped(&disk.name) {
        return Ok(Some(format!("it is a block device of this host: run `sealblk disk unmap {}` first", disk.name)));
    }
    machine_in_the_way(disk)
}

/// Says which virtual machine is connected to a disk. Also finds a process that has another socket than the settings
/// say.
pub fn machine_in_the_way(disk: &DiskFile) -> Result<Option<String>, CliError> {
    for place in [disk.socket.clone(), disk.folder()].into_iter().flatten() {
        let status = volume_status(&place).map_err(|source| ManagerError::Silent { place, source })?;
        if let Some(status) = status
            && let Some(machine) = status.device.machine
        {
            let name = machine.name;
            let process = machine.process;
            if name == PROCESS_NAME {
                return Ok(Some(format!("`sealblk map` (process {process}) uses it: end that first")));
            }
            return Ok(Some(format!("virtual machine {name} (process {process}) uses it: shut that down first")));
        }
    }
    Ok(None)
}

/// The socket that `disk add` gives a disk.
pub fn usual_socket(name: &DiskName) -> PathBuf {
    Path::new(SERVED).join(name.as_str())
}

/// Fails for a name whose socket would be one of the other sockets of another disk.
pub fn check_socket_name(name: &DiskName) -> Result<(), CliError> {
    if OTHER_SOCKETS.iter().any(|end| name.as_str().ends_with(end)) {
        let what = "the other sockets of disks end in .writer and .replace: choose another name";
        return Err(CliError::Usage(what.to_owned()));
    }
    Ok(())
}

/// Whether a file or a living socket has this path. A path on a failing drive counts as taken.
pub fn is_taken(path: &Path) -> bool {
    match path.symlink_metadata() {
        Ok(_) => !is_dead_socket(path),
        Err(error) => {
            !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
        }
    }
}

/// Removes the sockets that a killed process has left: the one for its machine, and those beside it.
pub fn remove_dead_sockets(socket: &Path) -> Result<(), CliError> {
    for end in [""].into_iter().chain(OTHER_SOCKETS) {
        let mut path = socket.as_os_str().to_owned();
        path.push(end);
        if is_dead_socket(path.as_ref()) {
            remove_file(path.as_ref())?;
        }
    }
    Ok(())
}

/// Removes a file durably, if it exists.
pub fn remove_file(path: &Path) -> Result<(), CliError> {
    remove_durably(path).map_err(|source| CliError::Remove { path: path.to_owned(), source })
}

/// Makes the error for a failed change of a file.
pub fn not_changed(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    let path = path.to_owned();
    move |source| CliError::Change { path, source }
}

/// Whether a path is a socket on which no process listens. This sends a datagram, because a disk would take a
/// connection for a machine.
fn is_dead_socket(path: &Path) -> bool {
    let Ok(metadata) = path.symlink_metadata() else { return false };
    if !metadata.file_type().is_socket() {
        return false;
    }
    let sent = UnixDatagram::unbound().and_then(|socket| socket.send_to(&[], path));
    matches!(sent, Err(error) if error.kind() == io::ErrorKind::ConnectionRefused)
}

/// The suffixes of the sockets that a disk has beside the socket for its machine.
const OTHER_SOCKETS: [&str; 2] = [".writer", ".replace"];
