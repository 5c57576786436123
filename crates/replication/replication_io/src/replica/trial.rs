//! The trial of a drive, which shows whether the drive works.
//!
//! A replica on a dead drive still answers pings, and lists its copies from the kernel's caches. So a thread writes a
//! small file every few seconds, syncs it and reads it. While that fails or hangs, the drive takes no new copies, and its copies do not
//! count. Copies that are in use are left to their writers, as one of them may be the last.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use uuid::Uuid;

use block_io::buffer::{BUFFER_ALIGN, Scratch};
use model::DriveName;
use process::locks::lock;
use process::wait::Wait;

/// What the trials of one drive have shown.
pub struct Trials {
    pub name: DriveName,
    state: Mutex<TrialState>,
}

#[derive(Default)]
struct TrialState {
    /// What the last trial has found.
    fault: Option<Fault>,
    /// When the trial that is under way began.
    tried_since: Option<Instant>,
    has_verdict: bool,
}

/// Why a drive can keep no copies. The messages follow the name of the drive.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("is not mounted: mount it or a new one. To do without it, delete {} and restart the replica", .note.display())]
    RootMissing { note: PathBuf },
    #[error("is not mounted")]
    Missing,
    #[error("fails: {}", io::Error::from_raw_os_error(*.errno))]
    Failing { errno: i32 },
    #[error("hangs")]
    Hanging,
    #[error("is a clone of drive {of}: unmount it, or delete its file {MARK_FILE}")]
    Clone { of: DriveName },
    #[error("is drive {of} once more")]
    MountedTwice { of: DriveName },
    #[error("lacks the copy")]
    LacksCopy,
}

/// A drive with its fault. The message follows the name of a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct DriveFault {
    pub drive: DriveName,
    pub fault: Fault,
}

impl Trials {
    pub fn new(name: DriveName) -> Trials {
        Trials { name, state: Mutex::default() }
    }

    /// Runs one trial, stores its result, and logs a change.
    pub fn run(&self, trial: impl FnOnce() -> Result<(), Fault>) {
        lock(&self.state).tried_since = Some(Instant::now());
        let fault = trial().err();
        let next = TrialState { fault: fault.clone(), tried_since: None, has_verdict: true };
        let before = std::mem::replace(&mut *lock(&self.state), next).fault;
        match (&self.name, &fault) {
            _ if fault == before => {}
            (DriveName::Root, Some(fault)) => log::error!("this node takes no copies, as its drive {fault}"),
            (DriveName::Root, None) => log::info!("the drive works again"),
            (name, Some(fault @ Fault::MountedTwice { .. })) => log::info!("drive {name} {fault}"),
            (name, Some(fault)) => log::error!("drive {name} {fault}"),
            (name, None) => log::info!("drive {name} works again"),
        }
    }

    pub fn fault(&self) -> Option<Fault> {
        let state = lock(&self.state);
        let patience = if state.has_verdict { HANG_TIME } else { FIRST_TRIAL_TIME };
        if state.tried_since.is_some_and(|since| since.elapsed() > patience) {
            return Some(Fault::Hanging);
        }
        state.fault.clone()
    }

    /// Whether the first trial has neither ended nor taken too long.
    pub fn is_undecided(&self) -> bool {
        let has_verdict = lock(&self.state).has_verdict;
        !has_verdict && self.fault().is_none()
    }

    /// Whether the drive may have begun to hang.
    pub fn is_slow(&self) -> bool {
        lock(&self.state).tried_since.is_some_and(|since| since.elapsed() > SLOW_TIME)
    }

    /// Fails if the drive is missing, has failed its last trial, or hangs.
    pub fn check(&self) -> Result<(), DriveFault> {
        match self.fault() {
            Some(fault) => Err(DriveFault { drive: self.name.clone(), fault }),
            None => Ok(()),
        }
    }

    /// Fails if the drive is missing. The replica then cannot say that a copy does not exist.
    pub fn check_presence(&self) -> Result<(), DriveFault> {
        match self.check() {
            Err(DriveFault { fault: Fault::Failing { .. } | Fault::Hanging, .. }) => Ok(()),
            checked => checked,
        }
    }
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        Fault::Failing { errno: error.raw_os_error().unwrap_or(libc::EIO) }
    }
}

impl fmt::Display for DriveFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.drive {
            DriveName::Root => write!(f, "its drive {}", self.fault),
            name => write!(f, "its drive {name} {}", self.fault),
        }
    }
}

/// Drops a fault that is not the drive's: a lack of room, descriptors, memory or rights.
pub fn excused(tried: Result<(), Fault>) -> Result<(), Fault> {
    match tried {
        Err(Fault::Failing { errno }) if OTHER_CAUSES.contains(&errno) => Ok(()),
        tried => tried,
    }
}

/// Reads the id of a drive. `None` if the drive has none, or a garbled one.
pub fn read_mark(folder: &File) -> io::Result<Option<Uuid>> {
    let text = read_text_of_mark(folder)?;
    Ok(Uuid::try_parse_ascii(&text).ok().filter(|id| !id.is_nil()))
}

/// Whether the drive has this id, apart from rot.
pub fn mark_resembles(folder: &File, id: Uuid) -> bool {
    let found = read_text_of_mark(folder).unwrap_or_default();
    let known = id.to_string();
    let equal = known.bytes().zip(found).filter(|(known, found)| known == found).count();
    known.len() - equal <= GARBLED_CHARACTERS_MAX
}

fn read_text_of_mark(folder: &File) -> io::Result<Vec<u8>> {
    let file = match rustix::fs::openat(folder, MARK_FILE, OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::NOENT) => return Ok(Vec::new()),
        opened => File::from(opened?),
    };
    let mut text = Vec::new();
    file.take(uuid::fmt::Hyphenated::LENGTH as u64).read_to_end(&mut text)?;
    Ok(text)
}

/// Writes the drive's id over itself, which needs no room, waits until the drive has it, and reads it back.
pub fn write_mark(folder: &File, id: Uuid) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(folder, MARK_FILE, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all_at(format!("{id}\n").as_bytes(), 0)?;
    file.sync_data()?;
    read_back(folder)
}

/// Reads the drive's id past the kernel's cache, if the file system can do that.
fn read_back(folder: &File) -> io::Result<()> {
    let flags = OFlags::DIRECT | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(folder, MARK_FILE, flags, Mode::empty());
    match opened.and_then(|file| rustix::io::pread(file, Scratch::default().bytes(BUFFER_ALIGN), 0)) {
        Ok(_) | Err(rustix::io::Errno::INVAL) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// The file in the folder of the copies that has the drive's id.
const MARK_FILE: &str = ".drive";
/// Two random ids differ in 29 characters on average, and in so few about twice in a billion times.
const GARBLED_CHARACTERS_MAX: usize = 16;
const OTHER_CAUSES: [i32; 8] =
    [libc::ENOSPC, libc::EDQUOT, libc::EFBIG, libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EACCES, libc::EPERM];
/// The pause between two trials.
pub const INTERVAL: Wait = Wait { real: Duration::from_secs(5), short: Duration::from_secs(1) };
/// How long a trial may take. A busy drive needs some seconds for a sync.
const HANG_TIME: Duration = Duration::from_secs(20);
/// How long a drive may delay the start of the replica.
const FIRST_TRIAL_TIME: Duration = Duration::from_secs(3);
const SLOW_TIME: Duration = Duration::from_secs(1);
