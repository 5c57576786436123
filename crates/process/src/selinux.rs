//! Labels by which a container may use what this process makes for it, on a host with SELinux.
//!
//! The policy for containers lets `container_t` neither connect to a service of the host nor map that service's memory.
//! It does allow a socket that is labelled as a container's, and memory that is labelled as a container's file. With
//! the level `s0`, that holds for every container. What keeps other pods out is that they do not see the socket.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::XattrFlags;

/// Has the other functions label, if this host has SELinux and its policy knows containers.
pub fn serve_containers() {
    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return;
    }
    match label_sockets(Path::new(SOCKET_LABELS), || ()) {
        Ok(()) => LABELS.store(true, Ordering::Relaxed),
        Err(error) => log::warn!("SELinux may keep pods from this disk: cannot label its socket {SOCKET}: {error}"),
    }
}

/// Whether this process labels.
pub fn labels() -> bool {
    LABELS.load(Ordering::Relaxed)
}

/// Labels the sockets that `make` makes on this thread.
pub fn with_sockets_for_containers<T>(make: impl FnOnce() -> T) -> io::Result<T> {
    if labels() { label_sockets(Path::new(SOCKET_LABELS), make) } else { Ok(make()) }
}

/// Labels memory of this process.
pub fn label_memory(memory: &File) -> io::Result<()> {
    if labels() {
        rustix::fs::fsetxattr(memory, "security.selinux", MEMORY.as_bytes(), XattrFlags::empty())?;
    }
    Ok(())
}

fn label_sockets<T>(setting: &Path, make: impl FnOnce() -> T) -> io::Result<T> {
    fs::write(setting, SOCKET)?;
    let made = make();
    // An empty line stands for the thread's own label.
    fs::write(setting, "\n").map(|()| made)
}

static LABELS: AtomicBool = AtomicBool::new(false);

const SOCKET_LABELS: &str = "/proc/thread-self/attr/sockcreate";
const SOCKET: &str = "system_u:system_r:container_t:s0";
const MEMORY: &str = "system_u:object_r:container_file_t:s0";

#[cfg(test)]
mod tests {
    use super::*;

    /// Prevents pods from being let to the sockets for administration, which are made afterwards.
    #[test]
    fn label_holds_only_while_the_socket_is_made() {
        let setting = tempfile::NamedTempFile::new().unwrap();
        let read = || fs::read_to_string(setting.path()).unwrap();
        assert_eq!(label_sockets(setting.path(), read).unwrap(), SOCKET);
        assert_eq!(read(), "\n");
    }
}
