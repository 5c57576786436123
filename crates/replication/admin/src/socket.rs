//! Creates and connects to admin sockets: Unix sockets that only their owner can use.
//!
//! The address of a Unix socket holds 107 bytes, and the path of a folder may be longer. So the folder is opened first,
//! and the socket is addressed through `/proc/self/fd`.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::fs::{RenameFlags, renameat_with};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};
use rustix::process::Pid;
use uuid::Uuid;

/// The folder and the file name of an admin socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketPlace {
    dir: PathBuf,
    name: OsString,
}

impl SocketPlace {
    /// The socket of a serving process in the folder of its volume or copy.
    pub fn of_copy(dir: &Path) -> SocketPlace {
        SocketPlace { dir: dir.to_owned(), name: "writer.sock".into() }
    }

    /// The socket of a serving process beside its virtual machine's `socket`: the same name, with `.writer` appended.
    ///
    /// Fails with `InvalidInput` if the path does not end with a file name.
    pub fn beside(socket: &Path) -> io::Result<SocketPlace> {
        let mut name = socket.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
        name.push(BESIDE);
        let dir = match socket.parent() {
            Some(dir) if dir != Path::new("") => dir,
            _ => Path::new("."),
        };
        Ok(SocketPlace { dir: dir.to_owned(), name })
    }

    /// The socket of the replica that keeps its copies in `root`.
    pub fn of_replica(root: &Path) -> SocketPlace {
        SocketPlace { dir: root.to_owned(), name: ".control".into() }
    }

    /// The full path of the socket.
    pub fn path(&self) -> PathBuf {
        self.dir.join(&self.name)
    }

    /// Creates the socket, as a non-blocking listener. Fails with `AddrInUse` if another process listens on it.
    ///
    /// A socket that a dead process has left is replaced. With `replaces` any socket is: the caller then knows that no
    /// process answers on it.
    #[expect(clippy::disallowed_methods, reason = "must not replace a socket, which needs no sync")]
    pub fn listen(&self, replaces: bool) -> io::Result<UnixListener> {
        let folder = open(&self.dir)?;
        // Bind under a random name, because another process may be doing the same at this moment.
        let draft = format!(".sealblk-{}", &Uuid::new_v4().simple().to_string()[..16]);
        let draft_path = within(&folder, &draft);
        let listener = UnixListener::bind(&draft_path)?;
        let publish = || {
            // The socket gets its real name when only its owner can use it.
            fs::set_permissions(&draft_path, fs::Permissions::from_mode(0o600))?;
            while let Err(error) = renameat_with(&folder, &draft, &folder, &self.name, RenameFlags::NOREPLACE) {
                match error {
                    Errno::EXIST if replaces || !self.is_in_use()? => remove(&within(&folder, &self.name))?,
                    Errno::EXIST => return Err(io::ErrorKind::AddrInUse.into()),
                    error => return Err(error.into()),
                }
            }
            listener.set_nonblocking(true)
        };
        if let Err(error) = publish() {
            let _ = fs::remove_file(&draft_path);
            return Err(error);
        }
        Ok(listener)
    }

    /// Returns true if a process listens on the socket.
    ///
    /// It probes with a datagram instead of connecting, which the sandbox of some processes forbids.
    pub fn is_in_use(&self) -> io::Result<bool> {
        let send = |folder: File| UnixDatagram::unbound()?.send_to(&[], within(&folder, &self.name));
        match open(&self.dir).and_then(send) {
            // A live socket exists, and is not for datagrams.
            Err(error) if error.raw_os_error() == Some(libc::EPROTOTYPE) => Ok(true),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                Ok(false)
            }
            sent => sent.map(|_| true),
        }
    }

    /// The process that listens on the socket, if this process can see it.
    pub(crate) fn listener(&self) -> Option<Pid> {
        process_behind(&self.connect().ok()??)
    }

    /// Connects to the socket. Returns `None` if no process listens.
    ///
    /// Fails for another user's socket, and with `WouldBlock` if the process has stopped accepting clients.
    pub fn connect(&self) -> io::Result<Option<UnixStream>> {
        match open(&self.dir).and_then(|folder| connect(&within(&folder, &self.name))) {
            Ok(stream) => Ok(Some(stream)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// The process at the other end of a connection, if this process can see it.
pub(crate) fn process_behind(stream: &UnixStream) -> Option<Pid> {
    Pid::from_raw(getsockopt(stream, PeerCredentials).ok()?.pid())
}

/// Whether a process has exited, and is still there. Its sockets stay open while one of its threads waits for a hung drive.
pub(crate) fn waits_to_exit(process: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero()));
    status.is_ok_and(|status| status.contains("\nState:\tZ"))
}

/// The suffix that turns the name of a virtual machine's socket into that of the admin socket beside it.
pub(super) const BESIDE: &str = ".writer";

/// Connects with a timeout. Clients that have given up stay in the backlog of a hanging process, and once that is full,
/// a connection without a timeout would wait forever.
fn connect(path: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::from(socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?);
    stream.set_write_timeout(Some(CONNECT_TIME))?;
    rustix::net::connect(&stream, &SocketAddrUnix::new(path)?)?;
    Ok(stream)
}

const CONNECT_TIME: Duration = Duration::from_secs(1);

/// Removes a file, unless another process has already done so.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn open(dir: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(dir)
}

/// A short path to the entry `name` of an open folder.
fn within(folder: &File, name: impl AsRef<Path>) -> PathBuf {
    Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn the_path_of_the_folder_may_be_longer_than_a_socket_address() {
        let folder = tempfile::tempdir().unwrap();
        let long = folder.path().join("d".repeat(200));
        let place = SocketPlace::of_copy(&long);
        assert!(place.connect().unwrap().is_none(), "there is no directory");
        fs::create_dir(&long).unwrap();
        assert!(place.connect().unwrap().is_none(), "there is no socket");
        assert!(!place.is_in_use().unwrap());
        let listener = place.listen(false).unwrap();
        assert!(place.is_in_use().unwrap());
        assert_eq!(listener.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock, "that was no client");
        let _client = place.connect().unwrap().unwrap();
        listener.accept().unwrap();
        drop(listener);
        assert!(place.connect().unwrap().is_none(), "the socket is dead");
        assert!(!place.is_in_use().unwrap());
    }

    #[test]
    fn only_the_owner_can_connect_and_a_dead_socket_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let place = SocketPlace::of_replica(folder.path());
        drop(place.listen(false).unwrap());
        assert!(UnixStream::connect(place.path()).is_err(), "no process listens");
        let listener = place.listen(false).unwrap();
        assert_eq!(fs::metadata(place.path()).unwrap().permissions().mode() & 0o777, 0o600);
        let _client = UnixStream::connect(place.path()).unwrap();
        listener.accept().unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn connecting_to_a_process_with_a_full_queue_ends() {
        let folder = tempfile::tempdir().unwrap();
        let place = SocketPlace::of_replica(folder.path());
        let listener = place.listen(false).unwrap();
        rustix::net::listen(&listener, 1).unwrap();
        let error = (0..10).find_map(|_| place.connect().err()).unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn a_writer_without_a_copy_listens_beside_the_socket_of_its_virtual_machine() {
        let path = |socket: &str| SocketPlace::beside(Path::new(socket)).map(|place| place.path());
        assert_eq!(path("disk.sock").unwrap(), Path::new("./disk.sock.writer"));
        assert_eq!(path("/run/vm/a").unwrap(), Path::new("/run/vm/a.writer"));
        assert!(path("/").is_err());
    }

    /// As after two upgrades in a row, when the process between them has not ended.
    #[test]
    fn one_of_several_processes_listens_and_keeps_its_socket() {
        for _ in 0..100 {
            let folder = tempfile::tempdir().unwrap();
            let place = SocketPlace::of_replica(folder.path());
            let listeners: Vec<_> = thread::scope(|scope| {
                let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| place.listen(false))).collect();
                threads.into_iter().map(|thread| thread.join().unwrap()).collect()
            });
            let (listening, others): (Vec<_>, Vec<_>) = listeners.into_iter().partition(Result::is_ok);
            assert_eq!(listening.len(), 1);
            assert!(others.iter().all(|other| other.as_ref().unwrap_err().kind() == io::ErrorKind::AddrInUse));
            let _client = place.connect().unwrap().unwrap();
            listening[0].as_ref().unwrap().accept().unwrap();
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        }
    }
}
