//! Finds the volumes of this host, and the processes that serve them, by searching folders.
//!
//! A search also reports each folder that it cannot read and each process that does not answer. So a caller can tell a
//! host without volumes from one on which it lacks permissions.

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
use disk_format::node_root::{DRIVES, KnownDrive, drive_dir, drive_of, in_root, is_former};

/// The usual folder for the sockets of virtual machines.
pub const SERVED: &str = "/run/sealblk";

/// The result of a [`search`].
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

/// A folder or socket that could not be examined, and so may hide a volume.
#[derive(Debug)]
pub struct Unseen {
    pub path: PathBuf,
    pub error: io::Error,
}

/// The result of a [`walk`]: the sockets and folders that belong to sealblk. The process behind a socket may have died.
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

/// Searches `dirs` and their subfolders, and asks each process that serves a volume there for its status.
pub fn search(dirs: &[PathBuf]) -> Discovered {
    let Files { sockets, volumes, unread, .. } = walk(dirs);
    let mut found = Discovered { volumes, unread, ..Discovered::default() };
    let answers = sockets.chunks(ASKED_MAX).flat_map(ask_at_once);
    for (socket, answer) in sockets.iter().cloned().zip(answers) {
        match answer {
            Ok(Some(status)) => found.served.push((socket, status)),
            Ok(None) => {}
            Err(error) => found.unanswered.push(Unseen { path: socket, error }),
        }
    }
    found.served.sort_by(|(_, one), (_, other)| one.device.name.cmp(&other.device.name));
    found
}

/// Searches `dirs` and their subfolders without asking any process. A folder that does not exist counts as empty.
pub fn walk(dirs: &[PathBuf]) -> Files {
    let mut files = Files::default();
    let mounts = DiskMounts::read();
    for dir in dirs {
        files.add(dir, DEPTH_MAX, &mounts);
    }
    files.sockets.sort();
    files.unread.sort_by(|one, other| one.path.cmp(&other.path));
    files
}

/// The mount points for drives below a node's root, except those of drives that the replica has barred. This touches no drive.
pub fn drive_dirs(root: &Path) -> Vec<PathBuf> {
    let known = KnownDrive::all(root);
    let mut dirs: Vec<PathBuf> = subfolders(&root.join(DRIVES)).iter().flat_map(|class| subfolders(class)).collect();
    dirs.retain(|dir| {
        // A drive that is away may have a successor at its place.
        let here: Vec<&KnownDrive> = known.iter().filter(|drive| drive_dir(root, &drive.name) == *dir).collect();
        here.is_empty() || here.iter().any(|drive| !drive.is_barred)
    });
    dirs
}

fn subfolders(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

/// Asks the process that serves a virtual machine's socket for its status. Returns `None` if no process serves it.
pub fn ask(socket: &Path) -> io::Result<Option<VolumeStatus>> {
    // Use the admin socket's own path: `socket` may be a link into one of the `DiskMounts`, which can hang.
    volume_status(&SocketPlace::beside(socket)?.path())
}

/// Asks all `sockets` in parallel, so that the timeouts of hanging processes do not add up.
fn ask_at_once(sockets: &[PathBuf]) -> Vec<io::Result<Option<VolumeStatus>>> {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for socket in sockets {
            threads.push(thread::Builder::new().spawn_scoped(scope, move || ask(socket)));
        }
        let mut answers = Vec::new();
        for (thread, socket) in threads.into_iter().zip(sockets) {
            answers.push(match thread {
                Ok(thread) => thread.join().expect("asking does not panic"),
                Err(_) => ask(socket),
            });
        }
        answers
    })
}

impl Files {
    /// Adds what is in `dir`, and in up to `depth` levels of subfolders.
    fn add(&mut self, dir: &Path, depth: usize, mounts: &DiskMounts) {
        if is_former(dir) || mounts.contains(dir) {
            return;
        }
        if is_volume(dir) {
            // A copy on a drive is known by its link in the root.
            let link = in_root(dir);
            self.volumes.push(if drive_of(&link).is_root() { dir.to_owned() } else { link });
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
                Ok(kind) if kind.is_dir() && name == DRIVES => {
                    for drive in drive_dirs(dir) {
                        self.add(&drive, 1, mounts);
                    }
                }
                // Only root may read `lost+found`, which is not worth a warning.
                Ok(kind) if kind.is_dir() && depth > 0 && name != "lost+found" => self.add(&path, depth - 1, mounts),
                Ok(kind) if kind.is_socket() && path == SocketPlace::of_replica(dir).path() => {
                    self.replicas.push(dir.to_owned());
                }
                Ok(kind) if kind.is_socket() => {
                    if let Some(socket) = name.as_bytes().strip_suffix(BESIDE.as_bytes()) {
                        self.sockets.push(dir.join(OsStr::from_bytes(socket)));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The FUSE mounts in which `sealblk serve` shows a volume as a file, by their device numbers.
///
/// A search skips them, because reading such a folder waits for the serving process, which may hang.
struct DiskMounts(Vec<String>);

impl DiskMounts {
    fn read() -> DiskMounts {
        let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
        let table = String::from_utf8_lossy(&table);
        let lines = table.lines().filter(|line| line.contains(" - fuse sealblk "));
        DiskMounts(lines.filter_map(|line| line.split(' ').nth(2)).map(str::to_owned).collect())
    }

    fn contains(&self, dir: &Path) -> bool {
        if self.0.is_empty() {
            return false;
        }
        // With this flag the kernel answers without asking the process.
        let Ok(status) = statx(CWD, dir, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()) else { return false };
        self.0.contains(&format!("{}:{}", status.stx_dev_major, status.stx_dev_minor))
    }
}

const DEPTH_MAX: usize = 3;
/// How many processes are asked at once. Each takes a thread and two file descriptors.
const ASKED_MAX: usize = 256;
