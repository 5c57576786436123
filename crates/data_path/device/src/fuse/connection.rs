//! The FUSE connection to the kernel behind a mounted folder.
//!
//! A mount stays alive as long as some process holds its connection open. So the CSI driver keeps every connection that
//! it creates, and the mount survives the process that serves it: requests wait for the next process. Each process
//! needs its own clone of the connection ([`another`]). When a clone closes, the kernel fails only the requests that
//! its process has left unanswered.
//!
//! The kernel sends its greeting, FUSE_INIT, only to the process that mounts the folder. [`answer`] therefore replays
//! the greeting to itself.

use std::fs::{self, File};
use std::io::{self, Write};
use std::mem::{self, ManuallyDrop};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::thread;

use fuser::{Config, Filesystem, InitFlags, KernelConfig, MountOption, Request, Session, SessionACL};
use rustix::io::DupFlags;
use rustix::mount::{UnmountFlags, unmount};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::directory::Directory;

/// The users who may use a mounted folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedUsers {
    /// Users permitted by owner, group and mode. If an ordinary user mounts the folder, only that user.
    Permitted,
    /// All users, as for a folder that only one pod can reach.
    Everyone,
}

/// Mounts FUSE on an empty folder and returns the connection. Replaces a mount whose process has ended. After the
/// connection is closed, the mount stays and fails every access, so that nothing writes to the folder beneath by
/// mistake. Ordinary users need `fusermount3`.
pub fn mount(dir: &Path, access: AllowedUsers) -> io::Result<OwnedFd> {
    if fs::metadata(dir).is_err_and(|error| error.kind() == io::ErrorKind::NotConnected) {
        unmount(dir, UnmountFlags::DETACH)?;
    }
    if fs::read_dir(dir)?.next().is_some() {
        return Err(io::ErrorKind::DirectoryNotEmpty.into());
    }
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("sealblk".to_owned()), MountOption::NoExec];
    if access == AllowedUsers::Permitted {
        config.mount_options.push(MountOption::DefaultPermissions);
    }
    if access == AllowedUsers::Everyone || rustix::process::geteuid().is_root() {
        config.acl = SessionACL::All;
    }
    let session = Session::new(Greeting, dir, &config)?;
    let device = session.as_fd().as_raw_fd();
    // Dropping the session would unmount the folder.
    mem::forget(session);
    // SAFETY: the descriptor belonged to the session, which is forgotten and so never closes it.
    Ok(unsafe { OwnedFd::from_raw_fd(device) })
}

/// Clones a connection: the new descriptor serves the same mount.
pub fn another(connection: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let new = File::options().read(true).write(true).open(DEVICE)?;
    let present = connection.as_raw_fd() as u32;
    // SAFETY: the kernel reads one number from that address (FUSE_DEV_IOC_CLONE).
    match unsafe { libc::ioctl(new.as_raw_fd(), CLONE, &raw const present) } {
        0 => Ok(new.into()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Clones the FUSE connection of another process. Needs root's privileges.
///
/// # Errors
///
/// `NotFound` if the process has no FUSE connection.
pub fn of_process(process: Pid) -> io::Result<OwnedFd> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", process.as_raw_nonzero()))?.flatten();
    let mut open = descriptors.filter(|entry| fs::read_link(entry.path()).is_ok_and(|link| link == Path::new(DEVICE)));
    let number = open.find_map(|entry| entry.file_name().to_str()?.parse().ok()).ok_or(io::ErrorKind::NotFound)?;
    let process = pidfd_open(process, PidfdFlags::empty())?;
    another(pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?.as_fd())
}

/// Answers the kernel's requests for as long as this process runs and the folder is mounted, on threads of its own.
pub fn answer(connection: &OwnedFd, directory: Directory) -> io::Result<()> {
    let (greeting, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    File::from(greeting.try_clone()?).write_all(&greeting_bytes())?;
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    let session = Session::from_fd(directory, theirs, SessionACL::All, config)?;
    // From now on the session reads from the kernel.
    // SAFETY: the session owns the descriptor, and keeps it: it is not closed here.
    let mut descriptor = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(session.as_fd().as_raw_fd()) });
    rustix::io::dup3(connection, &mut descriptor, DupFlags::CLOEXEC)?;
    thread::Builder::new().name("disk.img".to_owned()).spawn(move || match session.run() {
        Ok(()) => log::info!("disk.img: its directory was unmounted"),
        Err(error) => log::error!("disk.img is no longer served: {error}"),
    })?;
    Ok(())
}

/// A file system that answers only the kernel's greeting (FUSE_INIT), which negotiates the connection's settings.
struct Greeting;

impl Filesystem for Greeting {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Settings that the kernel does not support are skipped.
        let _ = config.set_max_write(REQUEST_BYTES_MAX);
        let _ = config.set_max_background(REQUESTS_MAX);
        for wanted in [InitFlags::FUSE_ASYNC_DIO, InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP, InitFlags::FUSE_PARALLEL_DIROPS]
        {
            let _ = config.add_capabilities(wanted);
        }
        Ok(())
    }
}

/// FUSE_INIT as the kernel sends it (fuse_in_header and fuse_init_in), without capabilities that change how requests
/// are read.
fn greeting_bytes() -> Vec<u8> {
    const FUSE_INIT: u32 = 26;
    let len = 104u32;
    let unique = 1u32;
    let readahead = 128u32 << 10;
    let header = [len, FUSE_INIT, unique, 0, 0, 0, 0, 0, 0, 0];
    let body = [7, 31, readahead];
    let mut words = [0u32; 26];
    words[..10].copy_from_slice(&header);
    words[10..13].copy_from_slice(&body);
    words.into_iter().flat_map(u32::to_ne_bytes).collect()
}

const DEVICE: &str = "/dev/fuse";
/// `_IOR(229, 0, uint32_t)`.
const CLONE: libc::Ioctl = 0x8004_e500u32 as libc::Ioctl;
/// The largest write request. This is the kernel's own limit, unless an administrator raises it.
const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// How many requests a program such as QEMU can have in flight.
const REQUESTS_MAX: u16 = 64;
/// Threads that answer the kernel. There are several, so that requests go on while a close waits for the last flush.
const THREADS: usize = 4;
