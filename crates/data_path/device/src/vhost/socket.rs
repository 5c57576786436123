//! The Unix socket that front ends connect to.
//!
//! A stale socket file, on which no process listens any more, is replaced. A socket in use, or a file of another type,
//! is never touched. The file is removed when the listener is dropped.
//!
//! After bind(2) the file exists, but connections fail until listen(2). A program that waits for the file should be
//! able to connect at once. So the socket gets another name in the same folder first, and is renamed when it listens.
//! Tools such as `ss` show the first name.
//!
//! A process that can connect reads the decrypted disk. So a socket with a configured group or mode is created with
//! mode 0, and gets both before it listens: other processes can never connect.

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, RenameFlags};
use rustix::net::{AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType};

#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error(
        "socket {}: the path has {} bytes and a socket address holds {PATH_BYTES_MAX}: choose a shorter path, for \
         example relative to the working directory",
        path.display(), path.as_os_str().len()
    )]
    PathTooLong { path: PathBuf },
    #[error("socket {}: another file has this name: move it away or choose another path", path.display())]
    NotASocket { path: PathBuf },
    #[error("socket {}: another process listens on it: stop that one or choose another path", path.display())]
    InUse { path: PathBuf },
    #[error(
        "socket {}: cannot give it to group {group}: {source}: run sealblk as root, or as a member of that group",
        path.display()
    )]
    Group { path: PathBuf, group: u32, source: io::Error },
    #[error("socket {}: {source}: check that its directory exists and can be written", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Group and mode of the socket's file. A process needs write permission to connect.
#[derive(Clone, Copy, Debug, Default)]
pub struct SocketPermissions {
    /// The default is the group of the process.
    pub group: Option<u32>,
    /// The default is 0660 if there is a group, otherwise 0777 less the umask.
    pub mode: Option<u32>,
}

impl SocketPermissions {
    fn mode(self) -> Option<Mode> {
        self.mode.or(self.group.map(|_| GROUP_MODE)).map(Mode::from_raw_mode)
    }
}

/// Identifies a file, to tell it from another file that has taken its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileIdentity {
    pub device: u64,
    pub inode: u64,
}

#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
    /// Identifies the socket's file, so that no other file is removed at the end.
    identity: FileIdentity,
    /// Whether the file is removed with the listener.
    owns_file: AtomicBool,
}

impl Socket {
    /// Listens at `path`. Fails if `path` is taken or cannot be created.
    pub fn bind(path: &Path, permissions: SocketPermissions) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Io { path: path.to_owned(), source };
        let draft = Draft::new(path, permissions)?;
        let identity = identity(&draft.path()).map_err(failed)?;
        match draft.publish(path) {
            Ok(listener) => Ok(Self { listener, path: path.to_owned(), identity, owns_file: AtomicBool::new(true) }),
            // Another process was faster.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(SocketError::InUse { path: path.to_owned() })
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Checks that [`bind`](Self::bind) would succeed now, for callers with much to do before it.
    pub fn probe(path: &Path, permissions: SocketPermissions) -> Result<(), SocketError> {
        Draft::new(path, permissions).map(drop)
    }

    /// Wraps a listener at `path` that was received from another process. That process still owns the file.
    pub fn inherit(listener: UnixListener, path: &Path) -> Self {
        let identity = identity(path).unwrap_or_default();
        Self { listener: closed_first(listener), path: path.to_owned(), identity, owns_file: AtomicBool::new(false) }
    }

    /// Adopts the listener of an earlier process, which is bound to the file `bound`. The file gets the owner, group
    /// and mode that [`bind`](Self::bind) would give it.
    ///
    /// # Errors
    ///
    /// Fails if `path` is not the file `bound`, or its owner or mode cannot be changed.
    pub fn adopt(
        listener: UnixListener,
        bound: FileIdentity,
        path: &Path,
        permissions: SocketPermissions,
    ) -> io::Result<Self> {
        if identity(path)? != bound {
            return Err(io::Error::other("the last process listened on another file"));
        }
        let draft = Draft::beside(path, permissions).map_err(io::Error::other)?;
        let wanted = fs::symlink_metadata(draft.path())?;
        let present = fs::symlink_metadata(path)?;
        if present.uid() != wanted.uid() || present.gid() != wanted.gid() {
            // The new group must not have the old group's permissions for a moment.
            fs::set_permissions(path, fs::Permissions::from_mode(present.mode() & wanted.mode()))?;
            lchown(path, Some(wanted.uid()), Some(wanted.gid()))?;
        }
        fs::set_permissions(path, wanted.permissions())?;
        Ok(Self::inherit(listener, path))
    }

    pub fn identity(&self) -> FileIdentity {
        self.identity
    }

    /// Removes the file and refuses every further connection, also for other processes that have the listener.
    pub fn close(&self) {
        self.remove_file();
        let _ = rustix::net::shutdown(&self.listener, Shutdown::Both);
    }

    fn remove_file(&self) {
        // Another process may have put its own socket there since: leave that one.
        if identity(&self.path).is_ok_and(|identity| identity == self.identity) {
            let _ = fs::remove_file(&self.path);
        }
    }

    /// Sets whether the file is removed with the listener, as it is after [`bind`](Self::bind).
    pub fn own_file(&self, own: bool) {
        self.owns_file.store(own, Ordering::Relaxed);
    }

    /// Sets the group and mode of an inherited socket's file, as far as `permissions` specifies them.
    pub fn set_permissions(&self, permissions: SocketPermissions) -> io::Result<()> {
        if let Some(group) = permissions.group {
            rustix::fs::chownat(CWD, &self.path, None, Some(Gid::from_raw(group)), AtFlags::empty())?;
        }
        if let Some(mode) = permissions.mode() {
            rustix::fs::chmodat(CWD, &self.path, mode, AtFlags::empty())?;
        }
        Ok(())
    }

    /// The next connection, after poll(2) has announced it.
    ///
    /// # Errors
    ///
    /// `WouldBlock` if another process was faster: while a device is handed over, two listen on its sockets.
    pub fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept()?.0)
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.listener.as_raw_fd()
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.owns_file.load(Ordering::Relaxed) {
            self.remove_file();
        }
    }
}

/// A listening socket under a temporary name.
struct Draft {
    listener: UnixListener,
    place: DraftPlace,
}

/// The temporary name, which is removed when this is dropped.
struct DraftPlace {
    folder: OwnedFd,
    name: String,
}

impl Draft {
    /// Makes a socket for `path`, after checking that the path is free.
    fn new(path: &Path, permissions: SocketPermissions) -> Result<Self, SocketError> {
        if path.as_os_str().as_bytes().len() > PATH_BYTES_MAX {
            return Err(SocketError::PathTooLong { path: path.to_owned() });
        }
        remove_stale(path)?;
        Self::beside(path, permissions)
    }

    /// Makes a socket in the folder of `path`.
    fn beside(path: &Path, permissions: SocketPermissions) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Io { path: path.to_owned(), source };
        let (draft, socket) = Self::make(path, permissions).map_err(failed)?;
        if let Some(group) = permissions.group {
            let gid = Some(Gid::from_raw(group));
            let given = rustix::fs::chownat(&draft.folder, &draft.name, None, gid, AtFlags::empty());
            given.map_err(|error| SocketError::Group { path: path.to_owned(), group, source: error.into() })?;
        }
        Self::listen(draft, socket, permissions).map_err(failed)
    }

    /// Makes the file in the folder of `path`.
    fn make(path: &Path, permissions: SocketPermissions) -> io::Result<(DraftPlace, OwnedFd)> {
        let folder = match path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        };
        let folder = rustix::fs::open(folder, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(io::Error::other)?;
        let name = format!(".sealblk-{:016x}", u64::from_ne_bytes(random));
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        if permissions.group.is_some() || permissions.mode.is_some() {
            // bind(2) gives the file the mode of the socket, less the umask (unix(7), Linux).
            rustix::fs::fchmod(&socket, Mode::empty())?;
        }
        rustix::net::bind(&socket, &SocketAddrUnix::new(path_in(&folder, &name))?)?;
        Ok((DraftPlace { folder, name }, socket))
    }

    fn listen(place: DraftPlace, socket: OwnedFd, permissions: SocketPermissions) -> io::Result<Self> {
        if let Some(mode) = permissions.mode() {
            rustix::fs::chmodat(&place.folder, &place.name, mode, AtFlags::empty())?;
        }
        rustix::io::ioctl_fionbio(&socket, true)?;
        rustix::net::listen(&socket, BACKLOG)?;
        Ok(Self { listener: closed_first(socket.into()), place })
    }

    /// The temporary path.
    fn path(&self) -> PathBuf {
        path_in(&self.place.folder, &self.place.name)
    }

    /// Renames the socket to `path`, in the same folder. Fails if that exists.
    #[expect(clippy::disallowed_methods, reason = "must not replace a socket, which needs no sync")]
    fn publish(self, path: &Path) -> io::Result<UnixListener> {
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let DraftPlace { folder, name: draft } = &self.place;
        rustix::fs::renameat_with(folder, draft, folder, name, RenameFlags::NOREPLACE)?;
        Ok(self.listener)
    }
}

impl Drop for DraftPlace {
    fn drop(&mut self) {
        // The name is random, so this removes no other file. After `publish` it no longer exists.
        let _ = rustix::fs::unlinkat(&self.folder, &self.name, AtFlags::empty());
    }
}

/// Moves a listener to a descriptor above those of its connections. Linux releases the files of an ended process from
/// the highest descriptor down, so the listener closes first. A front end that reconnects after a crash is then
/// refused, rather than queued and reset.
fn closed_first(listener: UnixListener) -> UnixListener {
    rustix::io::fcntl_dupfd_cloexec(&listener, HIGH_DESCRIPTOR).map_or(listener, UnixListener::from)
}

/// A path that is short enough for a socket address, whatever the folder's own path is.
fn path_in(folder: &OwnedFd, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", folder.as_raw_fd()).into()
}

fn remove_stale(path: &Path) -> Result<(), SocketError> {
    let failed = |source| SocketError::Io { path: path.to_owned(), source };
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    if !metadata.file_type().is_socket() {
        return Err(SocketError::NotASocket { path: path.to_owned() });
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(SocketError::InUse { path: path.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path).map_err(failed),
        Err(error) => Err(failed(error)),
    }
}

fn identity(path: &Path) -> io::Result<FileIdentity> {
    fs::symlink_metadata(path).map(|metadata| FileIdentity { device: metadata.dev(), inode: metadata.ino() })
}

/// The most connections that wait to be accepted.
const BACKLOG: i32 = 128;
/// Below the usual limit of 1,024 open files.
const HIGH_DESCRIPTOR: RawFd = 1000;
/// The mode of a socket with a configured group but no mode: the owner and the group may connect.
const GROUP_MODE: u32 = 0o660;
/// `sun_path` of Linux holds 108 bytes, one of which ends the path.
const PATH_BYTES_MAX: usize = 107;

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: SocketPermissions = SocketPermissions { group: None, mode: None };

    #[test]
    fn stale_socket_is_replaced_and_live_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        drop(UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let socket = Socket::bind(&path, USUAL).unwrap();
        assert!(matches!(Socket::bind(&path, USUAL), Err(SocketError::InUse { .. })));
        drop(socket);
        assert!(!path.exists());
    }

    #[test]
    fn probe_finds_obstacles_and_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        Socket::probe(&path, USUAL).unwrap();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        let missing = folder.path().join("missing/s");
        assert!(matches!(Socket::probe(&missing, USUAL), Err(SocketError::Io { .. })));
        fs::write(&path, "kept").unwrap();
        assert!(matches!(Socket::probe(&path, USUAL), Err(SocketError::NotASocket { .. })));
        assert_eq!(fs::read(&path).unwrap(), b"kept");
        let socket = Socket::bind(&folder.path().join("other"), USUAL).unwrap();
        assert!(matches!(Socket::probe(&socket.path, USUAL), Err(SocketError::InUse { .. })));
        assert!(matches!(
            Socket::probe(&folder.path().join("x".repeat(200)), USUAL),
            Err(SocketError::PathTooLong { .. })
        ));
    }

    #[test]
    fn accept_returns_if_another_process_was_faster() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let socket = Socket::bind(&path, USUAL).unwrap();
        let other = Socket::inherit(socket.listener.try_clone().unwrap(), &path);
        let _front_end = UnixStream::connect(&path).unwrap();
        socket.accept().unwrap();
        assert_eq!(other.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn longest_path_works_and_leaves_no_other_file() {
        let folder = tempfile::tempdir().unwrap();
        let room = PATH_BYTES_MAX - folder.path().as_os_str().len() - 1;
        for name in ["x".repeat(room), format!("{}/s", "x".repeat(room - 2))] {
            let path = folder.path().join(name);
            let parent = path.parent().unwrap().to_owned();
            fs::create_dir_all(&parent).unwrap();
            assert_eq!(path.as_os_str().len(), PATH_BYTES_MAX);
            let socket = Socket::bind(&path, USUAL).unwrap();
            UnixStream::connect(&path).unwrap();
            socket.accept().unwrap();
            assert_eq!(fs::read_dir(&parent).unwrap().count(), 1);
            drop(socket);
            assert_eq!(fs::read_dir(&parent).unwrap().count(), 0);
        }
    }

    #[test]
    fn concurrent_binds_have_one_winner_and_leave_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let start = std::sync::Barrier::new(8);
        std::thread::scope(|scope| {
            let bind = || {
                start.wait();
                let socket = Socket::bind(&path, USUAL);
                start.wait();
                socket.is_ok()
            };
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(bind)).collect();
            let won = threads.into_iter().map(|thread| thread.join().unwrap()).filter(|won| *won).count();
            assert_eq!(won, 1);
        });
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn socket_accepts_connections_as_soon_as_its_file_exists() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let turn = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for round in 0..500 {
                    turn.wait();
                    let error = loop {
                        match UnixStream::connect(&path) {
                            Ok(_) => break None,
                            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                            Err(error) => break Some(error),
                        }
                    };
                    turn.wait();
                    assert!(error.is_none(), "round {round}: {error:?}");
                }
            });
            for _ in 0..500 {
                turn.wait();
                let socket = Socket::bind(&path, USUAL).unwrap();
                turn.wait();
                drop(socket);
            }
        });
    }

    #[test]
    fn other_files_and_long_paths_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "precious").unwrap();
        assert!(matches!(Socket::bind(&path, USUAL), Err(SocketError::NotASocket { .. })));
        assert_eq!(fs::read(&path).unwrap(), b"precious");
        let long = folder.path().join("x".repeat(108));
        assert!(matches!(Socket::bind(&long, USUAL), Err(SocketError::PathTooLong { .. })));
        let missing = folder.path().join("none/s");
        assert!(matches!(Socket::bind(&missing, USUAL), Err(SocketError::Io { .. })));
    }

    #[test]
    fn drop_does_not_remove_the_socket_of_another_process() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let first = Socket::bind(&path, USUAL).unwrap();
        fs::remove_file(&path).unwrap();
        let _second = UnixListener::bind(&path).unwrap();
        drop(first);
        assert!(path.exists());
    }

    /// A group to which this user may give a file. It differs from the user's own group unless the user has only that
    /// one.
    fn other_group() -> u32 {
        if rustix::process::geteuid().is_root() {
            return 4242;
        }
        let own = rustix::process::getegid();
        let groups = rustix::process::getgroups().unwrap();
        groups.into_iter().find(|group| *group != own).unwrap_or(own).as_raw()
    }

    #[test]
    fn socket_has_the_configured_group_and_mode() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let own = fs::metadata(folder.path()).unwrap().gid();
        let other = other_group();
        for (group, mode, expected) in [
            (Some(other), None, (other, 0o660)),
            (Some(other), Some(0o620), (other, 0o620)),
            (None, Some(0o666), (own, 0o666)),
            (None, Some(0o600), (own, 0o600)),
        ] {
            let socket = Socket::bind(&path, SocketPermissions { group, mode }).unwrap();
            let file = fs::symlink_metadata(&socket.path).unwrap();
            assert_eq!((file.gid(), file.permissions().mode() & 0o7777), expected, "{group:?}, {mode:?}");
        }
    }

    #[test]
    fn adopted_socket_gets_the_present_permissions_and_keeps_its_connections() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let first = Socket::bind(&path, SocketPermissions { group: Some(other_group()), mode: None }).unwrap();
        let adopt = |path: &Path| {
            let private = SocketPermissions { group: None, mode: Some(0o600) };
            Socket::adopt(first.listener.try_clone().unwrap(), first.identity(), path, private)
        };
        let _front_end = UnixStream::connect(&path).unwrap();
        adopt(&path).unwrap().accept().unwrap();
        let file = fs::symlink_metadata(&path).unwrap();
        assert_eq!(file.gid(), fs::metadata(folder.path()).unwrap().gid());
        assert_eq!(file.mode() & 0o7777, 0o600);

        let other = Socket::bind(&folder.path().join("other"), USUAL).unwrap();
        assert!(adopt(&other.path).is_err());
    }

    #[test]
    fn socket_never_has_more_permissions_than_configured() {
        let folder = tempfile::tempdir().unwrap();
        let permissions = SocketPermissions { group: Some(4242), mode: Some(0o660) };
        let (place, socket) = Draft::make(&folder.path().join("s"), permissions).unwrap();
        let mode =
            |place: &DraftPlace| fs::symlink_metadata(path_in(&place.folder, &place.name)).unwrap().mode() & 0o7777;
        assert_eq!(mode(&place), 0, "before it has its group");
        let draft = Draft::listen(place, socket, permissions).unwrap();
        assert_eq!(mode(&draft.place), 0o660, "before it has its name");
    }
}
