//! Moves a copy to another drive of this node while the copy stays in sync, for a volume that cannot do without it.
//!
//! A thread [mirrors](Mirror) the copy into a draft until a pass is short. The volume's writer then orders the switch, for which
//! the copy is closed during one last pass. The old folder stays as a former copy. A crash before that leaves only a draft.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::create::{remove_draft, unique_draft};
use super::drive::{Drive, DriveFolder};
use super::drives::Drives;
use super::refusal_log::Denied;
use super::renew::{install, while_locked};
use crate::copy::recorded_view;
use crate::drive_choice::FULL_BYTES;
use crate::measure::{self, margin_bytes};
use crate::wire::{MirrorStage, Report};
use disk_format::mirror::{Mirror, MirrorError};
use disk_format::node_root::copy_dir;
use model::{DriveId, ViewNumber};
use process::locks::lock;
use process::wait;

/// The mirrors under way, by volume.
#[derive(Default)]
pub struct Mirrors(Mutex<HashMap<Uuid, Entry>>);

struct Entry {
    stage: MirrorStage,
    switches: Sender<SwitchOrder>,
}

struct SwitchOrder {
    /// When the guest has waited long enough.
    deadline: Instant,
    result: Sender<Result<(), Denied>>,
}

/// The work of the thread of one mirror.
struct Job<'a> {
    drives: &'a Drives,
    volume: Uuid,
    from: Arc<Drive>,
    to: Arc<Drive>,
    folder: DriveFolder,
    draft: PathBuf,
}

impl Mirrors {
    pub fn stage_of(&self, volume: Uuid) -> Option<MirrorStage> {
        lock(&self.0).get(&volume).map(|entry| entry.stage)
    }

    fn set_stage(&self, volume: Uuid, stage: MirrorStage) {
        lock(&self.0).entry(volume).and_modify(|entry| entry.stage = stage);
    }
}

/// Carries out [`Order::Mirror`](crate::wire::Order::Mirror), whose sender was checked.
pub fn begin(drives: &Arc<Drives>, volume: Uuid, from: DriveId, to: DriveId) -> Result<Report, Denied> {
    if drives.links.find(volume) != Some(from) || from == to {
        return Err(Denied::Mismatch("the present copy is not on that drive"));
    }
    let mut mirrors = lock(&drives.mirrors.0);
    if mirrors.contains_key(&volume) {
        return Ok(Report::Done);
    }
    let (switches, orders) = mpsc::channel();
    let drives = drives.clone();
    let work = move || {
        if let Err(error) = Job::new(&drives, volume, from, to).and_then(|job| job.run(orders)) {
            let target = drives.get(to).map_or("its new drive".to_owned(), |drive| format!("drive {}", drive.name()));
            log::error!("the copy of volume {volume} cannot move to {target}: {error}");
            drives.mirrors.set_stage(volume, MirrorStage::Failed);
            wait::pause(RETRY_PAUSE);
        }
        lock(&drives.mirrors.0).remove(&volume);
    };
    thread::Builder::new().name("mirror".to_owned()).spawn(work).map_err(Denied::Resources)?;
    mirrors.insert(volume, Entry { stage: MirrorStage::Copying, switches });
    Ok(Report::Done)
}

/// Carries out [`Order::SwitchToMirror`](crate::wire::Order::SwitchToMirror), whose sender was checked.
pub fn switch(drives: &Drives, volume: Uuid) -> Result<Report, Denied> {
    let (result, answer) = mpsc::channel();
    let order = SwitchOrder { deadline: Instant::now() + SWITCH_TIME, result };
    match lock(&drives.mirrors.0).get(&volume) {
        Some(Entry { stage: MirrorStage::Ready, switches }) => switches.send(order).map_err(|_| Denied::Busy)?,
        _ => return Err(Denied::Busy),
    }
    answer.recv_timeout(2 * SWITCH_TIME).map_err(|_| Denied::Busy)??;
    Ok(Report::Done)
}

impl Job<'_> {
    fn new(drives: &Drives, volume: Uuid, from: DriveId, to: DriveId) -> Result<Job<'_>, Denied> {
        let to = drives.sound(to)?;
        let folder = to.open()?;
        let draft = unique_draft(&folder.path());
        Ok(Job { drives, volume, from: drives.sound(from)?, to, folder, draft })
    }

    /// Makes passes until the switch, or until the copy need not move any more.
    fn run(self, orders: Receiver<SwitchOrder>) -> Result<(), Denied> {
        log::info!("copying the copy of volume {} to drive {}", self.volume, self.to.name());
        let source = self.from.open()?;
        let mut mirror = Mirror::new(&copy_dir(&source.path(), self.volume), &self.draft);
        for passes in 1.. {
            let began = Instant::now();
            let passed = mirror.pass(&mut self.while_possible());
            if !self.is_wanted() {
                break;
            }
            passed.map_err(|error| denial(error, Denied::Mismatch("the new drive has too little room")))?;
            let stage = match passes {
                _ if began.elapsed() <= SHORT_PASS => MirrorStage::Ready,
                ..PASSES_USUAL => MirrorStage::Copying,
                _ => MirrorStage::Outpaced,
            };
            self.drives.mirrors.set_stage(self.volume, stage);
            let Ok(order) = orders.recv_timeout(PASS_PAUSE) else { continue };
            let switched = self.switch(&mut mirror, order.deadline);
            if matches!(switched, Ok(()) | Err(Denied::Busy | Denied::InUse { .. })) {
                let _ = order.result.send(switched);
            } else {
                return switched;
            }
            if !self.is_wanted() {
                break;
            }
        }
        Ok(())
    }

    fn switch(&self, mirror: &mut Mirror, deadline: Instant) -> Result<(), Denied> {
        // The writer may have its session with the copy again.
        if Instant::now() >= deadline {
            return Err(Denied::Busy);
        }
        self.to.trials.check()?;
        while_locked(self.drives, &self.from, self.volume, ViewNumber::MAX, || {
            mirror.finish(&mut |_| Instant::now() < deadline).map_err(|error| denial(error, Denied::Busy))?;
            let _naming = lock(&self.to.naming);
            install(self.drives, &self.to, &self.folder, &self.draft, self.volume, Some(self.from.id))
        })?;
        log::info!("moved the copy of volume {} to drive {}", self.volume, self.to.name());
        Ok(())
    }

    /// The test by which a pass goes on.
    fn while_possible(&self) -> impl FnMut(u64) -> bool {
        let mut looked = Instant::now();
        move |_| {
            if looked.elapsed() < LOOK_INTERVAL {
                return true;
            }
            looked = Instant::now();
            self.is_wanted() && self.has_room()
        }
    }

    /// Whether the copy still has to leave its drive, and the new drive is still one for it.
    fn is_wanted(&self) -> bool {
        if self.drives.links.find(self.volume) != Some(self.from.id) {
            return false;
        }
        let Ok(Some(view)) = recorded_view(&self.from.copies.dir(self.volume), self.volume) else { return false };
        let suits =
            |drive: &Drive| !self.drives.state_of(drive.id).is_leaving() && drive.name().class() == view.class();
        let is_displaced = self.from.id.is_root() && self.drives.displaced.has(self.volume);
        (is_displaced || !suits(&self.from)) && suits(&self.to)
    }

    fn has_room(&self) -> bool {
        let Ok(space) = measure::file_system(&self.folder.path()) else { return false };
        space.free_bytes > FULL_BYTES.max(margin_bytes(space.total_bytes.unwrap_or(0)) / 2)
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        if let Err(error) = remove_draft(&self.draft) {
            log::warn!("the next start removes an unfinished copy: {error}");
        }
    }
}

fn denial(error: MirrorError, if_stopped: Denied) -> Denied {
    match error {
        MirrorError::Store(error) => error.into(),
        MirrorError::Stopped => if_stopped,
    }
}

/// After a pass that has taken no longer, the switch is likely to end in time.
const SHORT_PASS: Duration = Duration::from_secs(4);
/// The longest time for which a switch copies while the guest waits.
const SWITCH_TIME: Duration = Duration::from_secs(10);
const PASSES_USUAL: u64 = 10;
const PASS_PAUSE: Duration = Duration::from_secs(1);
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(60);
