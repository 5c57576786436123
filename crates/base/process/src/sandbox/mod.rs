//! The sandbox: drops the privileges that a process no longer needs after startup.
//!
//! A guest or another node may exploit a bug in this program and take over the process. So before the process reads any
//! input from them, [`enter`] leaves it only what it needs from then on:
//!
//! | | ends the use of |
//! | --- | --- |
//! | capabilities | root's privileges, except those needed to use other users' files |
//! | `no_new_privs` | privileges of setuid programs |
//! | Landlock ([`files`]) | files outside the volume; on newer kernels also TCP, and signals to other processes |
//! | seccomp ([`syscalls`]) | system calls that the process does not need, such as `execve` |
//!
//! A [`helper`] does what a replica or upkeep needs later but the sandbox forbids.
//!
//! The process cannot be dumped or traced from its very start (`keys::protection`).
//!
//! Invariant: all threads are restricted alike, because they share their memory. If the kernel lacks one of these
//! mechanisms, the process logs a warning and goes on. `docs/decisions/0034-what-a-process-gives-up.md` has the
//! reasons.

#[cfg(debug_assertions)]
mod escape;
mod files;
pub mod helper;
mod syscalls;
mod threads;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{Access, AtFlags, CWD};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The access that a process needs after startup.
#[derive(Debug)]
pub struct Needs {
    /// Folders in which the process changes files, and files and devices that it writes to.
    pub writes: Vec<PathBuf>,
    /// A writable folder that may not exist yet.
    pub writes_later: Option<PathBuf>,
    /// A writable folder over which another file system may be mounted.
    pub writes_mounted: Option<PathBuf>,
    /// Files and folders that the process reads.
    pub reads: Vec<PathBuf>,
    /// The folder in which the process creates and removes sockets.
    pub sockets: Option<PathBuf>,
    pub network: Network,
    /// True if the process runs programs chosen by the user, whose needs are unknown. Landlock and seccomp are then not
    /// applied.
    pub runs_programs: bool,
    /// True if the process looks after the disks of other processes, which may belong to any user and may begin later.
    pub looks_after_others: bool,
    /// True if a [connecting](Network::Connecting) process reads only `reads`, `writes` and the system's files. A file directly in
    /// /etc is lost to it once that file is replaced.
    pub reads_only_listed: bool,
}

/// How a process talks with other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// The process accepts connections from this host, and makes no connections itself.
    Local,
    /// The process also accepts connections from other nodes. It can connect to local processes, and kill them.
    Listening,
    /// The process connects to other nodes and servers by name. Name resolution reads `/etc/resolv.conf` and other
    /// files, which are replaced at run time. So the process may read every file that its user can read.
    Connecting,
}

#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error(
        "cannot use {}: {source}: run sealblk as the owner of that file, change its owner, or let root have the capabilities \
         CAP_DAC_OVERRIDE and CAP_LEASE",
        path.display()
    )]
    Access { path: PathBuf, source: io::Error },
    #[error("the helper of this process was ended: start the service again")]
    HelperEnded,
}

impl Needs {
    /// Returns the needs of a process that uses no files.
    pub fn of(network: Network) -> Needs {
        let writes = Vec::new();
        let reads = Vec::new();
        Needs {
            writes,
            writes_later: None,
            writes_mounted: None,
            reads,
            sockets: None,
            network,
            runs_programs: false,
            looks_after_others: false,
            reads_only_listed: false,
        }
    }

    /// The files that the process requires, each with the access that it needs.
    fn files(&self) -> impl Iterator<Item = (&PathBuf, Access)> {
        let writes = self.writes.iter().chain(&self.writes_mounted);
        writes.map(|path| (path, READ | WRITE)).chain(self.reads.iter().map(|path| (path, READ)))
    }

    /// The capabilities to keep: none, unless the process needs another user's file. Then it keeps root's privileges
    /// over such files, and a replica also keeps `CAP_KILL`, to stop that user's `serve` after a takeover.
    fn capabilities(&self) -> u32 {
        if self.looks_after_others {
            return threads::CAP_DAC_OVERRIDE | threads::CAP_LEASE;
        }
        let folders = self.writes_later.iter().chain(&self.sockets).map(|path| (path.clone(), WRITE));
        let files = self.files().flat_map(|(path, access)| inside(path).map(move |path| (path, access)));
        let all: Vec<_> = files.chain(folders).collect();
        let are_usable = || all.iter().all(|(path, access)| check_access(path, *access).is_ok());
        let user = rustix::process::geteuid().as_raw();
        // The kernel tells only a file's owner whether another program still writes to the file.
        let is_owner = |path: &PathBuf| path.metadata().is_ok_and(|found| found.uid() == user || !found.is_file());
        if self.writes.iter().all(is_owner) && threads::with_capabilities(0, are_usable).unwrap_or(false) {
            return 0;
        }
        let to_end = if self.network == Network::Listening { threads::CAP_KILL } else { 0 };
        // A disk with a user of its own reads the node's certificate by this.
        let to_read = if user == 0 { 0 } else { threads::CAP_DAC_READ_SEARCH };
        threads::CAP_DAC_OVERRIDE | threads::CAP_LEASE | to_end | to_read
    }
}

/// Restricts this process irreversibly. Logs the restrictions that are not available on this host.
///
/// # Errors
///
/// [`SandboxError`] if the restricted process cannot access a file that it needs.
pub fn enter(needs: &Needs) -> Result<(), SandboxError> {
    #[cfg(debug_assertions)]
    let _until_restricted = escape::prepare();
    let files = if needs.runs_programs { Ok(None) } else { files::ruleset(needs) };
    let files = files.unwrap_or_else(|error| {
        log::warn!("cannot restrict which files this process can use: {error}");
        None
    });
    if let Err(error) = threads::restrict_all(files, needs.capabilities() | capability_to_lock()) {
        log::warn!("cannot restrict every thread of this process: {error}");
    }
    HAS_ENTERED.store(true, Ordering::Release);
    let usable = needs.files().try_for_each(|(path, access)| check_access(path, access));
    if needs.runs_programs {
        log::warn!(
            "this process can use all files and run programs, as the kubeconfig names a program that gets credentials: use a \
             certificate or a token"
        );
    } else if let Err(error) = syscalls::restrict(needs.network) {
        log::warn!("cannot restrict the system calls of this process: {error}");
    }
    usable
}

/// Runs `look` in a thread with no more capabilities than a process has after [`enter`], and returns the result.
///
/// # Errors
///
/// Fails if the thread cannot be started or restricted, or if it panics.
pub fn with_last_privileges<T: Send>(look: impl FnOnce() -> T + Send) -> io::Result<T> {
    if HAS_ENTERED.load(Ordering::Acquire) {
        // The process has its last privileges already, and may no longer ask about them.
        return Ok(look());
    }
    threads::with_capabilities(capability_to_lock(), look)
}

/// Raises the limit of locked memory, against which the rings of io_uring count. Returns the capability to keep:
/// `CAP_IPC_LOCK` if the limit cannot be removed, otherwise none.
fn capability_to_lock() -> u32 {
    let unlimited = Rlimit { current: None, maximum: None };
    if setrlimit(Resource::Memlock, unlimited).is_ok() {
        return 0;
    }
    let Rlimit { maximum, .. } = getrlimit(Resource::Memlock);
    // Raising the soft limit to the hard limit is always allowed.
    let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    if maximum.is_none() { 0 } else { threads::CAP_IPC_LOCK }
}

/// Yields `path` and, if it is a folder, its direct entries.
fn inside(path: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    [path.to_owned()].into_iter().chain(entries.map(|entry| entry.path()))
}

fn check_access(path: &Path, access: Access) -> Result<(), SandboxError> {
    match rustix::fs::accessat(CWD, path, access, AtFlags::EACCESS) {
        Err(error @ (rustix::io::Errno::ACCESS | rustix::io::Errno::PERM)) => {
            Err(SandboxError::Access { path: path.to_owned(), source: error.into() })
        }
        // Other errors surface when the file is used.
        _ => Ok(()),
    }
}

const READ: Access = Access::READ_OK;
const WRITE: Access = Access::WRITE_OK;

/// True once [`enter`] has dropped the privileges of this process.
static HAS_ENTERED: AtomicBool = AtomicBool::new(false);
