//! Finds the volumes of this host, and the processes that serve them, by the names of files.
//!
//! A search reports each folder that it cannot read and each process that does not answer, so that a caller can tell an
//! empty host from one that it may not see.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::thread;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::client::volume_status;
use super::socket::{BESIDE, SocketPlace};
use super::volume_status::VolumeStatus;
use disk_format::is_volume;

/// Where the sockets of virtual machines are by convention.
pub const SERVED: &str = "/run/sealblk";

/// What was found.
#[derive(Default)]
pub struct Discovered {
    /// The sockets of virtual machines, with the status of the process that serves each.
    pub served: Vec<(PathBuf, VolumeStatus)>,
    /// Folders of volumes.
    pub volumes: Vec<PathBuf>,
    /// Folders that could not be read.
    pub unread: Vec<Unseen>,
    /// The sockets of virtual machines whose process could not be asked, or gave no status.
    pub unanswered: Vec<Unseen>,
}

/// A file, folder or socket that may hide a volume.
#[derive(Debug)]
pub struct Unseen {
    pub path: PathBuf,
    pub error: io::Error,
}

/// The files below a folder that belong to sealblk. The process of a socket may have died.
#[derive(Default)]
pub struct Files {
    /// The sockets of virtual machines that have an admin socket beside them.
    pub sockets: Vec<PathBuf>,
    /// Folders with the admin socket of a replica.
    pub replicas: Vec<PathBuf>,
    /// Folders of volumes.
    pub volumes: Vec<PathBuf>,
    /// Folders that could not be read.
    pub unread: Vec<Unseen>,
}

/// Looks in these folders and those below, and asks the processes that serve volumes there.
pub fn search(dirs: &[PathBuf]) -> Discovered {
    let Files { sockets, volumes, unread, .. } = walk(dirs);
    let mut found = Discovered { volumes, unread, ..Discovered::default() };
    let answers = sockets.chunks(ASKED_MAX).flat_map(ask_at_once);
    for (socket, answer) in sockets.iter().cloned().zip(answers) {
        match answer {
            Ok(status) => found.served.extend(status.map(|status| (socket, status))),
            Err(error) => found.unanswered.push(Unseen { path: socket, error }),
        }
    }
    found.served.sort_by(|(_, one), (_, other)| one.device.name.cmp(&other.device.name));
    found
}

/// Looks in these folders and those below, and asks no process. A folder that does not exist is empty.
pub fn walk(dirs: &[PathBuf]) -> Files {
    let mut files = Files::default();
    let mounts = DiskMounts::read();
    dirs.iter().for_each(|dir| files.add(dir, DEPTH_MAX, &mounts));
    files.sockets.sort();
    files.unread.sort_by(|one, other| one.path.cmp(&other.path));
    files
}

/// The status of the process that serves the socket of a virtual machine. `None` if no process does.
pub fn ask(socket: &Path) -> io::Result<Option<VolumeStatus>> {
    // The socket itself may be a link into one of the `DiskMounts`.
    volume_status(&SocketPlace::beside(socket)?.path())
}

/// Each process that hangs costs the time for an answer, and these times must not add up.
fn ask_at_once(sockets: &[PathBuf]) -> Vec<io::Result<Option<VolumeStatus>>> {
    thread::scope(|scope| {
        let begin = |socket| thread::Builder::new().spawn_scoped(scope, move || ask(socket));
        let threads: Vec<_> = sockets.iter().map(PathBuf::as_path).map(begin).collect();
        let answer = |(thread, socket): (io::Result<thread::ScopedJoinHandle<'_, _>>, &PathBuf)| match thread {
            Ok(thread) => thread.join().expect("asking does not panic"),
            Err(_) => ask(socket),
        };
        threads.into_iter().zip(sockets).map(answer).collect()
    })
}

impl Files {
    fn add(&mut self, dir: &Path, depth: usize, mounts: &DiskMounts) {
        if mounts.contains(dir) {
            return;
        }
        if is_volume(dir) {
            self.volumes.push(dir.to_owned());
            return;
        }
        match self.add_entries(dir, depth, mounts) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                self.unread.push(Unseen { path: dir.to_owned(), error });
            }
            _ => {}
        }
    }

    fn add_entries(&mut self, dir: &Path, depth: usize, mounts: &DiskMounts) -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let path = entry.path();
            let name = entry.file_name();
            match entry.file_type() {
                // Only root may read `lost+found`, which is not worth a warning.
                Ok(kind) if kind.is_dir() && depth > 0 && name != "lost+found" => self.add(&path, depth - 1, mounts),
                Ok(kind) if kind.is_socket() && path == SocketPlace::of_replica(dir).path() => {
                    self.replicas.push(dir.to_owned());
                }
                Ok(kind) if kind.is_socket() => {
                    let socket = name.as_bytes().strip_suffix(BESIDE.as_bytes());
                    self.sockets.extend(socket.map(|socket| dir.join(OsStr::from_bytes(socket))));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The device numbers of the folders in which `sealblk serve` shows its volume as a file. Reading such a folder waits for
/// that process, which may hang.
struct DiskMounts(Vec<String>);

impl DiskMounts {
    fn read() -> DiskMounts {
        let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
        let table = String::from_utf8_lossy(&table);
        let lines = table.lines().filter(|line| line.contains(" - fuse sealblk "));
        DiskMounts(lines.filter_map(|line| line.split(' ').nth(2)).map(str::to_owned).collect())
    }

    fn contains(&self, dir: &Path) -> bool {
        // With this flag the kernel answers without asking the process.
        let examine = || statx(CWD, dir, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        !self.0.is_empty()
            && examine().is_ok_and(|dir| self.0.contains(&format!("{}:{}", dir.stx_dev_major, dir.stx_dev_minor)))
    }
}

const DEPTH_MAX: usize = 3;
/// Each takes a thread and two descriptors.
const ASKED_MAX: usize = 256;
