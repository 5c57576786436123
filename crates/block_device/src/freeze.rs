//! Freezes a file system for the instant of a snapshot, and always thaws it.
//!
//! A frozen file system stops its applications, and stays frozen when the process that froze it dies. So three parties
//! can thaw it:
//!
//! 1. A **helper** process freezes the file system. It thaws when its caller lets go or dies, and after a time limit.
//! 2. The helper keeps a **marker** file locked meanwhile. If the helper is killed, its caller finds the marker, and thaws.
//! 3. If both are killed, the next [`thaw_if_abandoned`] does that.
//!
//! A file system that another program has frozen, such as a hook of a backup, is left to that program.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use rustix::fs::{AtFlags, StatxAttributes, StatxFlags};

use crate::{DeviceError, lock_file};
use device::vhost::server::first_ready;

/// A file system that is frozen until this is dropped.
pub struct Frozen {
    helper: UnixStream,
    dir: PathBuf,
    marker: PathBuf,
}

impl Frozen {
    /// Writes out and freezes the file system at `dir`, within this time. `program` is sealblk, for the helper.
    pub fn new(program: &Path, dir: &Path, marker: &Path, time: Duration) -> Result<Frozen, DeviceError> {
        let failed = |reason: String| DeviceError::NotFrozen { dir: dir.to_owned(), reason };
        let helper = start_helper(program, dir, marker).map_err(|error| failed(error.to_string()))?;
        let mut answer = String::new();
        let read = helper.set_read_timeout(Some(time)).and_then(|()| BufReader::new(&helper).read_line(&mut answer));
        // Without a Frozen the socket is closed, and so a late helper thaws at once.
        match read {
            Ok(_) if answer == FROZEN => Ok(Frozen { helper, dir: dir.to_owned(), marker: marker.to_owned() }),
            Ok(0) => Err(failed("its helper has ended".to_owned())),
            Ok(_) => Err(failed(answer.trim_end().to_owned())),
            Err(_) => Err(failed(format!("its changes were not written within {} s", time.as_secs()))),
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = self.helper.shutdown(Shutdown::Write);
        // The helper's end closes the socket.
        let _ = first_ready(&[self.helper.as_fd()], Some(THAW_PATIENCE));
        thaw_if_abandoned(&self.dir, &self.marker);
    }
}

/// Starts the helper, and returns the socket that is its standard input and output.
fn start_helper(program: &Path, dir: &Path, marker: &Path) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new(program);
    command.args(["freeze", "--"]).arg(dir).arg(marker).env_remove("NOTIFY_SOCKET");
    command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs)).stderr(Stdio::null());
    // Ctrl-C ends the caller alone.
    let mut helper = command.process_group(0).spawn()?;
    thread::Builder::new().name("freeze".to_owned()).spawn(move || helper.wait())?;
    Ok(ours)
}

/// Does the helper's work, with standard input and output as the socket to its caller.
pub fn help(dir: &Path, marker: &Path) {
    if let Err(error) = freeze_for_caller(dir, marker) {
        let _ = writeln!(io::stdout(), "{error}");
    }
}

fn freeze_for_caller(dir: &Path, marker: &Path) -> io::Result<()> {
    let await_caller = |time| first_ready(&[io::stdin().as_fd()], Some(time)).map(|ready| ready.is_some());
    let root = open_root(dir)?;
    // Applications go on while most changes are written.
    rustix::fs::syncfs(&root)?;
    if await_caller(Duration::ZERO)? {
        return Ok(());
    }
    let Some(_lock) = lock_file::lock(marker)? else {
        return Err(io::Error::other("another snapshot has frozen it: try again"));
    };
    let frozen = command(&root, FIFREEZE);
    if let Err(error) = &frozen {
        fs::remove_file(marker)?;
        if error.raw_os_error() != Some(libc::EBUSY) {
            return frozen;
        }
    }
    let _ = io::stdout().write_all(FROZEN.as_bytes()).and_then(|()| await_caller(FROZEN_TIME_MAX));
    if frozen.is_ok() {
        thaw_open(&root)?;
        fs::remove_file(marker)?;
    }
    Ok(())
}

/// Whether a killed helper may have left its file system frozen. This never waits for the device.
pub fn is_abandoned(marker: &Path) -> bool {
    marker.exists() && !lock_file::is_locked(marker)
}

/// Thaws the file system at `dir` if its helper was killed. Waits for the device.
pub fn thaw_if_abandoned(dir: &Path, marker: &Path) {
    if is_abandoned(marker)
        && let Ok(Some(_lock)) = lock_file::lock(marker)
    {
        log::warn!("{} is thawed, as the process that froze it has ended", dir.display());
        thaw(dir);
        let _ = fs::remove_file(marker);
    }
}

/// Thaws the file system at `dir`, if it is frozen.
pub(crate) fn thaw(dir: &Path) {
    if let Err(error) = open_root(dir).and_then(|root| thaw_open(&root)) {
        log::debug!("cannot thaw {}: {error}", dir.display());
    }
}

/// Opens a mount point. After an unmount the same path would lead to another file system, such as the host's root.
fn open_root(dir: &Path) -> io::Result<File> {
    let root = File::open(dir)?;
    let found = rustix::fs::statx(&root, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
    if !found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        return Err(io::Error::other("it is not mounted any more"));
    }
    Ok(root)
}

fn thaw_open(root: &File) -> io::Result<()> {
    match command(root, FITHAW) {
        // It is not frozen.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        thawed => thawed,
    }
}

fn command(root: &File, request: libc::Ioctl) -> io::Result<()> {
    // SAFETY: both requests ignore their argument.
    match unsafe { libc::ioctl(root.as_raw_fd(), request, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The helper's answer once the file system is frozen. Any other line is an error.
const FROZEN: &str = "frozen\n";
/// The longest time that a file system stays frozen. A disk gives a snapshot up before that.
const FROZEN_TIME_MAX: Duration = Duration::from_secs(30);
/// How long the caller waits for the thaw, which needs the disk.
const THAW_PATIENCE: Duration = Duration::from_secs(10);
/// `_IOWR('X', 119, int)` and `_IOWR('X', 120, int)` of `linux/fs.h`.
const FIFREEZE: libc::Ioctl = 0xc004_5877u32 as libc::Ioctl;
const FITHAW: libc::Ioctl = 0xc004_5878u32 as libc::Ioctl;
