//! Questions about the files of a disk, and changes to them that survive a power cut.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use uuid::Uuid;

use crate::error::{UsageError, not_changed};
use crate::{DiskError, Root, crash, lock};
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use keys::generate::disk_key_manifest;
use keys::{Cluster, KeySource};
use manager::settings_edit::{self, Change};
use model::DiskName;
use process::durable::{self, Access, FolderSync, OWNER_ONLY, move_durably, remove_durably, shred, sync_folder_of};

/// Whether a file or a living socket has this path. A path on a failing drive counts as taken.
pub fn is_taken(path: &Path) -> bool {
    match path.symlink_metadata() {
        Ok(_) => !is_dead_socket(path),
        Err(error) => {
            !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
        }
    }
}

/// Whether a path is a file without content, as after a command that was killed in [`write_new`].
pub fn is_empty_file(path: &Path) -> bool {
    matches!(path.symlink_metadata(), Ok(found) if found.is_file() && found.len() == 0)
}

/// Whether two paths are names of one file.
pub fn are_links_of_one_file(one: &Path, other: &Path) -> bool {
    let (Ok(one), Ok(other)) = (one.symlink_metadata(), other.symlink_metadata()) else { return false };
    one.dev() == other.dev() && one.ino() == other.ino()
}

/// Writes a file that does not exist yet. After an error there is no new file.
pub fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    crash::point();
    durable::create(path, Access::AtMost(mode), FolderSync::Required, |file| {
        crash::point();
        file.write_all(content)
    })
}

/// Removes a file, if it exists.
pub fn remove_file(path: &Path) -> Result<(), DiskError> {
    crash::point();
    remove_durably(path).map_err(|source| DiskError::Remove { path: path.to_owned(), source })
}

/// Removes a file with a key, if it exists, and overwrites its content.
pub fn shred_file(path: &Path) -> Result<(), DiskError> {
    crash::point();
    shred(path).map_err(|source| DiskError::Remove { path: path.to_owned(), source })
}

/// Renames a file or a folder.
pub fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    crash::point();
    move_durably(from, to)
}

/// Gives a file a second name. Fails if another file has that name.
pub fn link(file: &Path, second: &Path) -> Result<(), DiskError> {
    crash::point();
    // An earlier attempt may have made the link.
    if !are_links_of_one_file(file, second) {
        fs::hard_link(file, second).map_err(not_changed(second))?;
    }
    sync_folder_of(second).map_err(not_changed(second))
}

/// Changes settings in a file, all at one instant.
pub fn change_settings(file: &Path, changes: &[Change]) -> Result<(), DiskError> {
    crash::point();
    settings_edit::rewrite(file, changes).map_err(not_changed(file))
}

/// Writes a key to a new file that only its owner can read.
pub fn write_key(root: &Root, file: &Path, key: &XtsKey) -> Result<(), DiskError> {
    let manifest = disk_key_manifest(key)?;
    write_key_file(root, file, manifest.as_bytes())
}

/// As [`write_key`], for the plain content of a key file.
pub fn write_key_file(root: &Root, file: &Path, plain: &[u8]) -> Result<(), DiskError> {
    let stored = lock::stored_form(root, file, plain)?;
    write_new(file, &stored, OWNER_ONLY).map_err(|source| DiskError::KeyFile { path: file.to_owned(), source })
}

/// The key in a file. `None` if the file cannot be read.
pub fn key_in(file: &Path) -> Option<XtsKey> {
    KeySource::File(file.to_owned()).load(None, &Cluster::default()).ok()
}

/// Whether a file has this key. False if the file cannot be read.
pub fn is_key_in_file(key: &XtsKey, file: &Path) -> bool {
    matches!(key_in(file), Some(found) if fingerprint(&found) == fingerprint(key))
}

/// Bytes that tell a key from all other keys, and do not reveal it.
pub fn fingerprint(key: &XtsKey) -> [u8; 32] {
    key_check(key, Uuid::nil())
}

/// Whether a key opens the volume in a folder.
pub fn opens_folder(key: &XtsKey, dir: &Path) -> bool {
    let Ok(superblock) = disk_format::read_superblock(dir) else { return false };
    superblock.key_check == Some(key_check(key, superblock.id))
}

/// A key file as the source of a key, for a disk's settings.
pub fn source_of(file: &Path) -> String {
    format!("file:{}", file.display())
}

/// Fails for a name whose socket would be one of the other sockets of another disk.
pub fn check_socket_name(name: &DiskName) -> Result<(), UsageError> {
    if OTHER_SOCKETS.iter().any(|end| name.as_str().ends_with(end)) {
        return Err(UsageError::SocketName);
    }
    Ok(())
}

/// Removes the sockets that a killed process has left: the one for its machine, and those beside it.
pub fn remove_dead_sockets(socket: &Path) -> Result<(), DiskError> {
    for end in [""].into_iter().chain(OTHER_SOCKETS) {
        let mut path = socket.as_os_str().to_owned();
        path.push(end);
        if is_dead_socket(path.as_ref()) {
            remove_file(path.as_ref())?;
        }
    }
    Ok(())
}

/// Whether a path is a socket on which no process listens. This sends a datagram, because a disk would take a
/// connection for a machine.
fn is_dead_socket(path: &Path) -> bool {
    let Ok(metadata) = path.symlink_metadata() else { return false };
    if !metadata.file_type().is_socket() {
        return false;
    }
    let sent = UnixDatagram::unbound().and_then(|socket| socket.send_to(&[], path));
    matches!(sent, Err(error) if error.kind() == ErrorKind::ConnectionRefused)
}

/// The suffixes of the sockets that a disk has beside the socket for its machine.
const OTHER_SOCKETS: [&str; 2] = [".writer", ".replace"];
