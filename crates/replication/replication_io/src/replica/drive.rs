//! One drive with its copies: the root, or a file system that is mounted below it.
//!
//! Each drive has its own table of open copies, its own threads and its own locks. A thread that others wait for does not
//! touch a mounted drive itself: it [asks](ask_each) another thread, or gives up its place for a [`Visit`].

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::drive_rot::DriveRot;
use super::handshake_limit::HandshakeSlot;
use super::open_copies::OpenCopies;
use super::refusal_log::Denied;
use super::trial::{DriveFault, Fault, Trials, read_mark};
use super::{ReplicaSettings, TICK};
use crate::measure;
use disk_format::node_root::{drive_dir, former_copies_in};
use model::{DriveId, DriveName, DriveReport};
use process::locks::lock;
use process::wait;

/// A drive whose id is known.
pub struct Drive {
    pub id: DriveId,
    /// The UUID in the drive's mark. It differs from the id only for the root.
    pub mark: Uuid,
    pub trials: Arc<Trials>,
    pub copies: Arc<OpenCopies>,
    pub rot: DriveRot,
    /// Held while a folder on the drive gets or loses the name of a copy, until the link agrees.
    pub naming: Mutex<()>,
    /// The size of each volume that has a copy here, or is about to get one.
    pub provisioned: Mutex<HashMap<Uuid, u64>>,
    /// The last [measurement](Self::measure).
    measured: Mutex<DriveReport>,
    visits: AtomicUsize,
    /// The threads that were asked, and have not answered in time.
    overdue: Mutex<Vec<JoinHandle<()>>>,
}

/// A drive's folder, which stays that drive's if the drive is unmounted meanwhile. So nothing is written to a bare mount
/// point, and no copy seems to be gone.
pub struct DriveFolder(pub File);

/// The right of a connection to wait for a drive.
pub struct Visit(pub Arc<Drive>);

impl Drive {
    /// `mark` is the content of the drive's file `.drive`.
    pub fn new(root: &Path, mark: Uuid, trials: Arc<Trials>, settings: &ReplicaSettings) -> Drive {
        let id = if trials.name == DriveName::Root { DriveId::ROOT } else { DriveId(mark) };
        let dir = drive_dir(root, &trials.name);
        Drive {
            id,
            mark,
            trials,
            rot: DriveRot::read(&dir, mark),
            copies: Arc::new(OpenCopies::new(dir, settings.engine, settings.write_behind_bytes).on_drive(root, id)),
            naming: Mutex::default(),
            provisioned: Mutex::default(),
            measured: Mutex::default(),
            visits: AtomicUsize::new(0),
            overdue: Mutex::default(),
        }
    }

    pub fn name(&self) -> &DriveName {
        &self.trials.name
    }

    pub fn with_fault(&self, fault: Fault) -> DriveFault {
        DriveFault { drive: self.name().clone(), fault }
    }

    /// Opens the drive's folder. Fails if the path leads elsewhere by now.
    pub fn open(&self) -> Result<DriveFolder, DriveFault> {
        let failing = |error: io::Error| self.with_fault(error.into());
        let folder = File::open(self.copies.root()).map_err(failing)?;
        if !self.id.is_root() && read_mark(&folder).map_err(failing)? != Some(self.id.0) {
            return Err(self.with_fault(Fault::Missing));
        }
        Ok(DriveFolder(folder))
    }

    /// Renews the figures of the drive's [report](Self::report).
    pub fn measure(&self, folder: &DriveFolder) {
        let Ok(space) = measure::file_system(&folder.path()) else { return };
        let Ok(former) = former_copies_in(&folder.path(), self.id) else { return };
        let mut measured = lock(&self.measured);
        measured.free_bytes = space.free_bytes;
        measured.total_bytes = space.total_bytes.unwrap_or(0);
        measured.former_copies = former.len();
    }

    /// What is known without a look at the drive. The state and the number of copies are left to the caller.
    pub fn report(&self) -> DriveReport {
        let measured = lock(&self.measured).clone();
        let provisioned_bytes = lock(&self.provisioned).values().fold(0, |sum: u64, size| sum.saturating_add(*size));
        let fault = self.trials.fault().map(|fault| fault.to_string());
        let is_rotting = self.rot.is_rotting();
        DriveReport { id: self.id, name: self.name().clone(), fault, provisioned_bytes, is_rotting, ..measured }
    }

    /// Lets a connection wait for this drive. For a mounted drive the connection gives up its `slot`, which the connections of
    /// other drives need. The root holds up the whole node in any case.
    pub fn visit(self: Arc<Self>, slot: &mut Option<HandshakeSlot>) -> Result<Visit, Denied> {
        let others = self.visits.fetch_add(1, Ordering::Relaxed);
        let visit = Visit(self);
        if visit.0.id.is_root() {
            return Ok(visit);
        }
        if others >= VISITS_MAX {
            return Err(Denied::Busy);
        }
        *slot = None;
        Ok(visit)
    }

    /// Starts the thread that closes idle copies, and opens those with pending merges. The thread ends with the drive.
    pub fn tend_idle_copies(&self) -> io::Result<()> {
        let copies = Arc::downgrade(&self.copies);
        let tend = move || {
            for tick in 1.. {
                let Some(copies) = copies.upgrade() else { return };
                copies.close_idle(Instant::now());
                if tick % MERGE_LOOK_TICKS == 0 {
                    copies.open_for_merges();
                }
                drop(copies);
                wait::pause(TICK);
            }
        };
        thread::Builder::new().name("idle-copies".to_owned()).spawn(tend).map(drop)
    }

    fn has_overdue_answer(&self) -> bool {
        let mut overdue = lock(&self.overdue);
        overdue.retain(|thread| !thread.is_finished());
        !overdue.is_empty()
    }
}

impl DriveFolder {
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.0.visits.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Asks all drives a question at once. A mounted drive that is faulty, or does not answer in time, is missing in the result.
pub fn ask_each<T: Send + 'static>(
    drives: &[Arc<Drive>],
    question: impl Fn(&Drive) -> T + Send + Sync + 'static,
) -> HashMap<DriveId, T> {
    let deadline = Instant::now() + ANSWER_TIME;
    let question = Arc::new(question);
    let mut asked = Vec::new();
    for drive in drives {
        if drive.id.is_root() || drive.trials.fault().is_some() || drive.has_overdue_answer() {
            continue;
        }
        let (sender, receiver) = mpsc::channel();
        let question = question.clone();
        let theirs = drive.clone();
        if let Ok(thread) =
            thread::Builder::new().name("ask-drive".to_owned()).spawn(move || _ = sender.send(question(&theirs)))
        {
            asked.push((drive, thread, receiver));
        }
    }
    let root = drives.iter().filter(|drive| drive.id.is_root());
    let mut answers: HashMap<DriveId, T> = root.map(|root| (root.id, question(root))).collect();
    for (drive, thread, receiver) in asked {
        match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(answer) => _ = answers.insert(drive.id, answer),
            Err(_) => lock(&drive.overdue).push(thread),
        }
    }
    answers
}

/// How many connections may be waiting for one drive before they are served.
const VISITS_MAX: usize = 256;
/// Upkeep waits three seconds for a whole node.
const ANSWER_TIME: Duration = Duration::from_secs(2);
const MERGE_LOOK_TICKS: u64 = 5;
