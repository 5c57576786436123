//! The folder in which the volume is the file `disk.img`.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use super::DiskArgs;
use crate::cli::CliError;
use device::Disk;
use device::fuse::connection::{self, AllowedUsers};
use device::fuse::directory::{Directory, Permissions, SocketFile};

/// Mounts the folder, unless the CSI driver has done that. Returns its connection, or None if there is to be no such
/// folder.
pub fn connect(args: &DiskArgs) -> Result<Option<OwnedFd>, CliError> {
    let Some(dir) = &args.mount else { return Ok(None) };
    let connection = if args.mounted {
        io::stdout().as_fd().try_clone_to_owned()
    } else {
        connection::mount(dir, AllowedUsers::Permitted)
    };
    connection.map(Some).map_err(|source| CliError::Mount { dir: dir.clone(), source })
}

/// Begins to answer the kernel's requests for the mounted folder. `was_answered` says that an earlier process has done
/// so.
pub fn answer(
    args: &DiskArgs,
    connection: Option<&OwnedFd>,
    disk: &Arc<Disk>,
    was_answered: bool,
) -> Result<(), CliError> {
    let Some(dir) = &args.mount else { return Ok(()) };
    let Some(connection) = connection else { return Ok(()) };
    let socket = match (args.mounted, was_answered) {
        (false, _) => SocketFile::Elsewhere,
        (true, false) => SocketFile::Expected,
        (true, true) => SocketFile::Present,
    };
    let directory = Directory::new(disk.clone(), permissions(args), socket);
    let answered = directory.and_then(|directory| connection::answer(connection, directory));
    answered.map_err(|source| CliError::Mount { dir: dir.clone(), source })
}

/// The permissions of `disk.img`. They follow those of the socket, as both give access to the decrypted disk.
fn permissions(args: &DiskArgs) -> Permissions {
    if args.mounted {
        return OF_KUBEVIRT;
    }
    let mode = match args.socket_mode {
        Some(mode) => mode as u16 & 0o666,
        None if args.socket_group.is_some() => 0o660,
        None => 0o600,
    };
    let user = rustix::process::geteuid().as_raw();
    let group = args.socket_group.unwrap_or(rustix::process::getegid().as_raw());
    Permissions { user, group, mode }
}

/// The permissions in a pod. KubeVirt's programs run as this user, and the pod's other users may use the file, too.
const OF_KUBEVIRT: Permissions = Permissions { user: 107, group: 107, mode: 0o660 };
