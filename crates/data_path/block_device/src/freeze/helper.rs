//! The process that keeps file systems frozen: `sealblk freeze`. Its standard input and output are the socket to its
//! caller.

use std::fs::{self, File};
use std::io::{self, BufRead, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{AtFlags, StatxAttributes, StatxFlags};

use super::messages::{Report, Request, Task};
use super::search::{self, FileSystem};
use super::{Freezer, MAPPED_DISKS, MARKER_EXTENSION, is_abandoned};
use crate::lock_file;
use crate::mapping::Mapping;
use process::poll::first_ready;

/// Reads the caller's request, and carries it out.
pub fn serve() {
    ignore_signals();
    let mut line = Vec::new();
    let _ = io::stdin().lock().take(REQUEST_BYTES_MAX).read_until(b'\n', &mut line);
    let Some(Request { task, device, marker }) = Request::parse(&line) else {
        return tell(Report::Failed("the helper has got no request for a device of sealblk".to_owned()));
    };
    let file_systems = search::open_all(device);
    thaw_if_abandoned(&file_systems, &marker);
    match task {
        Task::Freeze => freeze_for_caller(&file_systems, &marker),
        Task::Thaw => tell(Report::Thawed),
    }
}

/// Freezes the file system at `dir`, for a caller of release 0.7.0.
pub fn serve_folder(dir: &Path, marker: &Path) {
    ignore_signals();
    freeze_for_caller(&[FileSystem { dir: dir.to_owned(), folder: open_mount_point(dir) }], marker);
}

/// Thaws all disks of `sealblk disk map` whose helper was killed.
pub fn thaw_mapped_disks() {
    for entry in fs::read_dir(MAPPED_DISKS).into_iter().flatten().flatten() {
        let marker = entry.path();
        if marker.extension().is_some_and(|extension| extension == MARKER_EXTENSION)
            && let Some(Freezer { device, .. }) = Freezer::of(&Mapping::new(marker.with_extension("")))
        {
            thaw_if_abandoned(&search::open_all(device), &marker);
        }
    }
}

/// Thaws the file system at `dir`, if it is frozen.
pub(crate) fn thaw_folder(dir: &Path) {
    if let Err(error) = open_mount_point(dir).and_then(|folder| thaw(&folder)) {
        log::debug!("cannot thaw {}: {error}", dir.display());
    }
}

/// Makes this process outlast the signals that end its caller's service. The caller's end then brings the thaw.
fn ignore_signals() {
    for signal in (1..=libc::SIGRTMAX()).filter(|signal| *signal != libc::SIGCHLD) {
        // SAFETY: this installs no handler. The call fails for the signals that cannot be ignored.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

fn freeze_for_caller(file_systems: &[FileSystem], marker: &Path) {
    // Applications go on while most changes are written.
    let synced: Vec<Synced<'_>> = file_systems.iter().filter_map(Synced::of).collect();
    if has_caller_left(Duration::ZERO) {
        return;
    }
    let marker_lock = match lock_marker(marker) {
        Ok(Some(lock)) => Some(lock),
        Ok(None) => return tell(Report::Failed("another snapshot has frozen it: try again".to_owned())),
        Err(error) => {
            synced.iter().for_each(|file_system| file_system.warn(&error));
            None
        }
    };
    let mut frozen = Vec::new();
    if marker_lock.is_some() {
        frozen.extend(synced.iter().filter(|file_system| file_system.freeze()));
    }
    tell(Report::Frozen);

    let is_in_time = has_caller_left(FROZEN_TIME_MAX);
    let mut report = Report::Thawed;
    if !is_in_time && !frozen.is_empty() {
        let seconds = FROZEN_TIME_MAX.as_secs();
        report = Report::Warning(format!("the file systems were thawed after {seconds} s, before the snapshot's end"));
    }
    for Synced { dir, folder } in frozen {
        if let Err(error) = thaw(folder) {
            report = Report::Failed(format!("{} is still frozen: {error}: run `fsfreeze --unfreeze`", dir.display()));
        }
    }
    if marker_lock.is_some() {
        let _ = fs::remove_file(marker);
    }
    tell(report);
}

/// A file system whose changes were written a moment ago.
struct Synced<'a> {
    dir: &'a Path,
    folder: &'a File,
}

impl Synced<'_> {
    /// Writes the changes of a file system. After a failure it warns the caller, and returns `None`.
    fn of(file_system: &FileSystem) -> Option<Synced<'_>> {
        let dir = &file_system.dir;
        let folder = match &file_system.folder {
            Ok(folder) => folder,
            Err(error) => {
                rustix::fs::sync();
                warn_of_sync_only(dir, error);
                return None;
            }
        };
        if let Err(error) = rustix::fs::syncfs(folder) {
            tell(Report::Warning(format!("the snapshot may lack the latest writes to {}: {error}", dir.display())));
            return None;
        }
        Some(Synced { dir, folder })
    }

    /// Returns true if this process has frozen the file system.
    fn freeze(&self) -> bool {
        let Err(error) = command(self.folder, FIFREEZE) else { return true };
        // Another program has frozen it.
        if error.raw_os_error() != Some(libc::EBUSY) {
            self.warn(&error);
        }
        false
    }

    fn warn(&self, error: &io::Error) {
        warn_of_sync_only(self.dir, error);
    }
}

fn warn_of_sync_only(dir: &Path, error: &io::Error) {
    tell(Report::Warning(format!("{} was synced, and not frozen: {error}", dir.display())));
}

/// Locks the marker, and writes the id of this process into it. `None` if another helper has it.
fn lock_marker(marker: &Path) -> io::Result<Option<File>> {
    let Some(mut file) = lock_file::lock(marker)? else { return Ok(None) };
    writeln!(file, "{}", std::process::id())?;
    Ok(Some(file))
}

fn thaw_if_abandoned(file_systems: &[FileSystem], marker: &Path) {
    if !is_abandoned(marker) {
        return;
    }
    let Ok(Some(_lock)) = lock_file::lock(marker) else { return };
    let folders = file_systems.iter().flat_map(|file_system| &file_system.folder);
    // The marker stays for a helper with more rights.
    if folders.filter(|folder| thaw(folder).is_err()).count() == 0 {
        let _ = fs::remove_file(marker);
    }
}

/// Waits at most `time` for the caller to close its side of the socket.
fn has_caller_left(time: Duration) -> bool {
    !matches!(first_ready(&[io::stdin().as_fd()], Some(time)), Ok(None))
}

/// Sends a report. A caller that has gone needs none.
fn tell(report: Report) {
    let _ = writeln!(io::stdout(), "{report}");
}

/// Opens a mount point. After an unmount the same path would lead to another file system, such as the host's root.
fn open_mount_point(dir: &Path) -> io::Result<File> {
    let folder = File::open(dir)?;
    let found = rustix::fs::statx(&folder, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
    if !found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        return Err(io::Error::other("it is not mounted any more"));
    }
    Ok(folder)
}

fn thaw(folder: &File) -> io::Result<()> {
    match command(folder, FITHAW) {
        // It is not frozen.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        thawed => thawed,
    }
}

fn command(folder: &File, request: libc::Ioctl) -> io::Result<()> {
    // SAFETY: both requests ignore their argument.
    match unsafe { libc::ioctl(folder.as_raw_fd(), request, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

const REQUEST_BYTES_MAX: u64 = 8192;
/// The longest time that a file system stays frozen. A disk gives a snapshot up before that.
const FROZEN_TIME_MAX: Duration = Duration::from_secs(30);
/// `_IOWR('X', 119, int)` and `_IOWR('X', 120, int)` of `linux/fs.h`.
const FIFREEZE: libc::Ioctl = 0xc004_5877u32 as libc::Ioctl;
const FITHAW: libc::Ioctl = 0xc004_5878u32 as libc::Ioctl;
