//! Tries the drive of the copies every few seconds.
//!
//! A replica on a dead drive still answers pings, and lists its copies from the kernel's caches. So a thread writes a
//! small file and syncs it. While that fails or hangs, the replica lists no copies and takes no new ones. Copies that
//! are in use are left to their writers, as one of them may be the last.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use uuid::Uuid;

use super::drive_note::NotePlace;
use super::drive_rot::DriveRot;
use process::locks::lock;
use process::wait::Wait;

/// The drive on which a replica keeps its copies.
pub struct Drive {
    pub rot: DriveRot,
    state: Mutex<DriveState>,
}

#[derive(Default)]
struct DriveState {
    /// The fault that the last trial has found.
    fault: Option<DriveFault>,
    /// When the trial that is under way began.
    tried_since: Option<Instant>,
}

/// Why a drive can keep no copies. The messages follow the name of a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriveFault {
    #[error(
        "its drive is not mounted: mount it or a new one. To do without it, delete {} and restart the replica",
        .note.display()
    )]
    Missing { note: PathBuf },
    #[error("its drive fails: {}", io::Error::from_raw_os_error(*.errno))]
    Failing { errno: i32 },
    #[error("its drive hangs")]
    Hanging,
}

impl Drive {
    /// Checks that the drive of `root` is there, and starts the thread that tries it. The thread ends with the drive.
    pub fn watch(root: &Path, state_dir: Option<&Path>) -> io::Result<Arc<Drive>> {
        let marked = std::fs::read_to_string(root.join(MARK_FILE)).unwrap_or_default();
        let id = marked.trim().parse().unwrap_or_else(|_| Uuid::new_v4());
        let drive = Arc::new(Drive { rot: DriveRot::read(root, id), state: Mutex::default() });
        let place = NotePlace::of(root, state_dir)?;
        if place.is_drive_missing(id) {
            drive.note(Some(DriveFault::Missing { note: place.file }));
            return Ok(drive);
        }
        if let Err(error) = place.write(id) {
            log::warn!("a start without the drive will go unnoticed: cannot write {}: {error}", place.file.display());
        }

        // After a mount, the path leads to another drive, which must not get this drive's id.
        let folder = File::open(root)?;
        drive.try_once(&folder, id);
        let watched = Arc::downgrade(&drive);
        let keep_trying = move || {
            loop {
                thread::sleep(INTERVAL.duration());
                let Some(drive) = watched.upgrade() else { return };
                drive.try_once(&folder, id);
            }
        };
        thread::Builder::new().name("drive".to_owned()).spawn(keep_trying)?;
        Ok(drive)
    }

    /// Fails if the drive is missing, has failed its last trial, or hangs.
    pub fn check(&self) -> Result<(), DriveFault> {
        let state = lock(&self.state);
        if let Some(fault) = &state.fault {
            return Err(fault.clone());
        }
        if state.tried_since.is_some_and(|since| since.elapsed() > HANG_TIME) {
            return Err(DriveFault::Hanging);
        }
        Ok(())
    }

    /// Fails if the drive is missing. The replica then cannot say that a copy does not exist.
    pub fn check_presence(&self) -> Result<(), DriveFault> {
        match self.check() {
            Err(fault @ DriveFault::Missing { .. }) => Err(fault),
            _ => Ok(()),
        }
    }

    fn try_once(&self, folder: &File, id: Uuid) {
        lock(&self.state).tried_since = Some(Instant::now());
        let errno = write_mark(folder, id).err().and_then(|error| error.raw_os_error());
        match errno {
            Some(errno) if !OTHER_CAUSES.contains(&errno) => self.note(Some(DriveFault::Failing { errno })),
            _ => self.note(None),
        }
    }

    /// Stores the result of a trial, and logs a change.
    fn note(&self, fault: Option<DriveFault>) {
        let mut state = lock(&self.state);
        match &fault {
            _ if fault == state.fault => {}
            Some(fault) => log::error!("this node takes no copies, as {fault}"),
            None => log::info!("the drive works again"),
        }
        *state = DriveState { fault, tried_since: None };
    }
}

/// Writes the drive's id over itself, which needs no room, and waits until the drive has it.
fn write_mark(folder: &File, id: Uuid) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(folder, MARK_FILE, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all_at(format!("{id}\n").as_bytes(), 0)?;
    file.sync_data()
}

/// The file in the folder of the copies that has the drive's id.
const MARK_FILE: &str = ".drive";
/// Errors that are not the drive's: a lack of room, descriptors, memory or rights.
const OTHER_CAUSES: [i32; 8] =
    [libc::ENOSPC, libc::EDQUOT, libc::EFBIG, libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EACCES, libc::EPERM];
const INTERVAL: Wait = Wait { real: Duration::from_secs(5), short: Duration::from_secs(1) };
/// How long a trial may take. A busy drive needs some seconds for a sync.
const HANG_TIME: Duration = Duration::from_secs(20);
