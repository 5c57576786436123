//! What a process gives up when it has started.
//!
//! A guest or another node may find a mistake in this program and take the process over. So before the process reads
//! their first byte, [`enter`] leaves it only what it needs from then on:
//!
//! | | ends the use of |
//! | --- | --- |
//! | capabilities | root's privileges, but for those over other users' files that it needs |
//! | `no_new_privs` | privileges of setuid programs |
//! | Landlock ([`files`]) | files outside the volume; on newer kernels also TCP, and signals to other processes |
//! | seccomp ([`syscalls`]) | system calls that the process does not need, such as `execve` |
//!
//! What a replica needs later, and these forbid, its [`helper`] does.
//!
//! The process cannot be dumped or traced from its very start (`keys::protection`).
//!
//! Invariant: every thread is restricted alike, as each can write to the memory of all. If the kernel lacks one of
//! these, the log says so, and the process goes on. `docs/decisions/0034-what-a-process-gives-up.md` has the reasons.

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

use rustix::fs::{Access, AtFlags, CWD};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What a process does after its start.
#[derive(Debug)]
pub struct Needs {
    /// Folders in which it changes files, and files and devices that it writes to.
    pub writes: Vec<PathBuf>,
    /// The same for a folder that may not exist yet.
    pub writes_later: Option<PathBuf>,
    /// The same for a folder over which another file system may be mounted.
    pub writes_mounted: Option<PathBuf>,
    /// Files and folders that it reads.
    pub reads: Vec<PathBuf>,
    /// The folder where it makes and removes sockets.
    pub sockets: Option<PathBuf>,
    pub network: Network,
    /// It runs programs of the user's, whose needs are unknown. Then it only gives up its capabilities.
    pub runs_programs: bool,
}

/// How a process talks with other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// Processes of this host connect to it, and it connects to none.
    Local,
    /// Other nodes connect to it, too. It can ask processes of this host, and end them.
    Listening,
    /// It connects to other nodes and servers by name. For that it reads `/etc/resolv.conf` and other files, which are
    /// replaced while it runs. So it can read every file that its user can read.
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
    #[error("the helper of this replica was ended: start the replica again")]
    HelperEnded,
}

impl Needs {
    /// Those of a process that uses no files.
    pub fn of(network: Network) -> Needs {
        let writes = Vec::new();
        let reads = Vec::new();
        Needs { writes, writes_later: None, writes_mounted: None, reads, sockets: None, network, runs_programs: false }
    }

    /// Files that this process cannot do without, and what it does with them.
    fn files(&self) -> impl Iterator<Item = (&PathBuf, Access)> {
        let writes = self.writes.iter().chain(&self.writes_mounted);
        writes.map(|path| (path, READ | WRITE)).chain(self.reads.iter().map(|path| (path, READ)))
    }

    /// Root's privileges over other users' files, if one that this process needs is such a file. Root's replica then
    /// also has to end a `serve` of that user that was replaced.
    fn capabilities(&self) -> u32 {
        let folders = self.writes_later.iter().chain(&self.sockets).map(|path| (path.clone(), WRITE));
        let files = self.files().flat_map(|(path, access)| inside(path).map(move |path| (path, access)));
        let all: Vec<_> = files.chain(folders).collect();
        let are_usable = || all.iter().all(|(path, access)| check_access(path, *access).is_ok());
        let user = rustix::process::geteuid().as_raw();
        // Only its owner can be told by the kernel whether another program still writes to a file.
        let is_owner = |path: &PathBuf| path.metadata().is_ok_and(|found| found.uid() == user || !found.is_file());
        if self.writes.iter().all(is_owner) && threads::with_capabilities(0, are_usable).unwrap_or(false) {
            return 0;
        }
        let to_end = if self.network == Network::Listening { threads::CAP_KILL } else { 0 };
        threads::CAP_DAC_OVERRIDE | threads::CAP_LEASE | to_end
    }
}

/// Restricts this process for good. Logs which restrictions are not possible here.
///
/// # Errors
///
/// [`SandboxError`] if the process could not do its work any more.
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
    needs.files().try_for_each(|(path, access)| check_access(path, access))?;
    if needs.runs_programs {
        log::warn!(
            "this process can use all files and run programs, as the kubeconfig names a program that gets credentials: use a \
             certificate or a token"
        );
    } else if let Err(error) = syscalls::restrict(needs.network) {
        log::warn!("cannot restrict the system calls of this process: {error}");
    }
    Ok(())
}

/// The answer of `look`, in a thread with no more privileges than a process has after [`enter`].
///
/// # Errors
///
/// There is no such thread.
pub fn with_last_privileges<T: Send>(look: impl FnOnce() -> T + Send) -> io::Result<T> {
    threads::with_capabilities(capability_to_lock(), look)
}

/// Raises the limit of locked memory, against which the rings of io_uring count. Where that is not allowed, the process
/// keeps the capability to exceed the limit.
fn capability_to_lock() -> u32 {
    let unlimited = Rlimit { current: None, maximum: None };
    if setrlimit(Resource::Memlock, unlimited).is_ok() {
        return 0;
    }
    let Rlimit { maximum, .. } = getrlimit(Resource::Memlock);
    // The maximum is always allowed.
    let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    if maximum.is_none() { 0 } else { threads::CAP_IPC_LOCK }
}

/// A file, or a folder and what is in it.
fn inside(path: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    [path.to_owned()].into_iter().chain(entries.map(|entry| entry.path()))
}

fn check_access(path: &Path, access: Access) -> Result<(), SandboxError> {
    match rustix::fs::accessat(CWD, path, access, AtFlags::EACCESS) {
        Err(error @ (rustix::io::Errno::ACCESS | rustix::io::Errno::PERM)) => {
            Err(SandboxError::Access { path: path.to_owned(), source: error.into() })
        }
        // What else is wrong shows when the file is used.
        _ => Ok(()),
    }
}

const READ: Access = Access::READ_OK;
const WRITE: Access = Access::WRITE_OK;
