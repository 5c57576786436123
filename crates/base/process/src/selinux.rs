//! SELinux labels that let a container use this process's socket and shared memory.
//!
//! The container policy lets `container_t` neither connect to a host service nor map that service's memory. It does
//! allow a socket that is labelled as a container's, and memory that is labelled as a container's file. With the level
//! `s0`, every container is allowed. Other pods are kept out only because they cannot see the socket.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::XattrFlags;

/// Turns labelling on for this process, if the host has SELinux and its policy defines the container types.
pub fn serve_containers() {
    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return;
    }
    match label_sockets(Path::new(SOCKET_LABELS), || ()) {
        Ok(()) => LABELS.store(true, Ordering::Relaxed),
        Err(error) => log::warn!("SELinux may keep pods from this disk: cannot label its socket {SOCKET}: {error}"),
    }
}

/// Whether labelling is on.
pub fn labels() -> bool {
    LABELS.load(Ordering::Relaxed)
}

/// Runs `make`. If labelling is on, the sockets that `make` creates on this thread get the container label.
pub fn with_sockets_for_containers<T>(make: impl FnOnce() -> T) -> io::Result<T> {
    if labels() { label_sockets(Path::new(SOCKET_LABELS), make) } else { Ok(make()) }
}

/// Labels a memory file so that containers can map it, if labelling is on.
pub fn label_memory(memory: &File) -> io::Result<()> {
    if labels() {
        rustix::fs::fsetxattr(memory, "security.selinux", MEMORY.as_bytes(), XattrFlags::empty())?;
    }
    Ok(())
}

fn label_sockets<T>(setting: &Path, make: impl FnOnce() -> T) -> io::Result<T> {
    fs::write(setting, SOCKET)?;
    let made = make();
    // An empty line restores the default: the thread's own label.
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
