//! The drives of this node: which one has a copy, which one gets a new copy, and what each is meant for.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::displaced::Displaced;
use super::drive::{Drive, DriveFolder};
use super::drive_note::NotePlace;
use super::links::Links;
use super::mirrors::Mirrors;
use super::mounts::{MountTable, Mounts};
use super::refusal_log::Denied;
use super::trial::{self, DriveFault, Fault, Trials};
use super::{ReplicaError, ReplicaSettings, tidy};
use crate::drive_choice;
use disk_format::node_root::{self, DRIVES, KnownDrive};
use disk_format::{StateFile, StateKind, StoreError};
use model::{DriveClass, DriveId, DriveName, DriveReport, DriveState, View};
use process::locks::lock;
use process::wait;

/// The root of a replica, and the drives below it.
pub struct Drives {
    pub root: Arc<Drive>,
    /// The content of the root's file `.drive`.
    pub root_mark: Uuid,
    pub mounts: Mounts,
    pub links: Links,
    pub mirrors: Mirrors,
    pub displaced: Displaced,
    pub settings: ReplicaSettings,
    /// True if the root is the top of a file system, and so not a folder of the system's drive.
    is_root_a_drive: bool,
    /// The drives that are not active, and the root if a person has opened it beside other drives.
    states: Mutex<BTreeMap<DriveId, DriveState>>,
    /// Held while a drive is chosen, so that each choice sees those before it.
    choosing: Mutex<()>,
}

impl Drives {
    /// Checks that the drive of `root` is there, and starts the thread that tries it. No other drive is touched yet.
    pub fn new(root: &Path, settings: ReplicaSettings) -> io::Result<Arc<Drives>> {
        // After a mount, the path leads to another drive, which must not get this drive's id.
        let folder = DriveFolder(File::open(root)?);
        let mark = trial::read_mark(&folder.0).ok().flatten().unwrap_or_else(Uuid::new_v4);
        let place = NotePlace::of(root, settings.state_dir.as_deref())?;
        let drives = Arc::new(Drives {
            root: Arc::new(Drive::new(root, mark, Arc::new(Trials::new(DriveName::Root)), &settings)),
            root_mark: mark,
            mounts: Mounts::default(),
            links: Links::new(root),
            mirrors: Mirrors::default(),
            displaced: Displaced::read(root),
            settings,
            is_root_a_drive: place.is_top_of_file_system(),
            states: Mutex::new(states_file(root).read().unwrap_or_default()),
            choosing: Mutex::default(),
        });
        // The drive that was the root may be mounted below the root now.
        if place.is_drive_missing(mark) && MountTable::read(root).is_none_or(|table| table.drives.is_empty()) {
            drives.root.trials.run(|| Err(Fault::RootMissing { note: place.file }));
            return Ok(drives);
        }
        if let Err(error) = place.write(mark) {
            log::warn!("a start without the drive will go unnoticed: cannot write {}: {error}", place.file.display());
        }
        drives.try_root(&folder);
        let watched = Arc::downgrade(&drives);
        let keep_trying = move || {
            loop {
                wait::pause(trial::INTERVAL.duration());
                let Some(drives) = watched.upgrade() else { return };
                drives.try_root(&folder);
            }
        };
        thread::Builder::new().name("drive".to_owned()).spawn(keep_trying)?;
        Ok(drives)
    }

    fn try_root(&self, folder: &DriveFolder) {
        self.root.trials.run(|| trial::excused(trial::write_mark(&folder.0, self.root_mark).map_err(Fault::from)));
        tidy::run(self, &self.root, folder);
    }

    pub fn root_dir(&self) -> &Path {
        self.root.copies.root()
    }

    /// The root, and the mounted drives whose ids are known.
    pub fn present(&self) -> Vec<Arc<Drive>> {
        let mounted = self.mounts.all().into_iter().filter_map(|mount| mount.drive.get().cloned());
        [self.root.clone()].into_iter().chain(mounted).collect()
    }

    /// The drive that has the copy of a volume, or the root if the node has none. See [`get`](Self::get).
    pub fn of(&self, volume: Uuid) -> Result<Arc<Drive>, DriveFault> {
        self.get(self.links.drive_of(volume))
    }

    /// Finds a drive. Fails for a mounted drive that hangs or is away. One that only fails may still give its data.
    pub fn get(&self, id: DriveId) -> Result<Arc<Drive>, DriveFault> {
        if id.is_root() {
            return Ok(self.root.clone());
        }
        let Some(drive) = self.present().into_iter().find(|drive| drive.id == id) else { return Err(self.absence(id)) };
        match drive.trials.fault() {
            None | Some(Fault::Failing { .. }) => Ok(drive),
            Some(fault) => Err(drive.with_fault(fault)),
        }
    }

    /// Finds a drive that has passed its last trial.
    pub fn sound(&self, id: DriveId) -> Result<Arc<Drive>, DriveFault> {
        let drive = self.get(id)?;
        drive.trials.check()?;
        Ok(drive)
    }

    /// Why a drive is not [present](Self::present). A drive at its place may be unable to tell its id.
    fn absence(&self, id: DriveId) -> DriveFault {
        let unnamed = || DriveName::Mounted { class: DriveClass::default(), name: id.0.to_string() };
        let name = KnownDrive::read(self.root_dir(), id).map_or_else(unnamed, |known| known.name);
        let fault = match self.mounts.unidentified_at(&name).and_then(|mount| mount.trials.fault()) {
            Some(fault @ (Fault::Failing { .. } | Fault::Hanging)) => fault,
            _ => Fault::Missing,
        };
        DriveFault { drive: name, fault }
    }

    /// The drive of each copy, by the links in the root.
    pub fn of_copies(&self) -> Result<BTreeMap<Uuid, DriveId>, StoreError> {
        let unread = |source| StoreError::Io { action: "list", path: self.root_dir().to_owned(), source };
        node_root::drives_of_copies(self.root_dir()).map_err(unread)
    }

    /// Describes all drives, also those that are away, and touches only the root. `copies` is [`of_copies`](Self::of_copies).
    pub fn reports(&self, copies: &BTreeMap<Uuid, DriveId>) -> Vec<DriveReport> {
        if let Ok(folder) = self.root.open() {
            self.root.measure(&folder);
        }
        let faulty = |id, DriveFault { drive, fault }| DriveReport {
            id,
            name: drive,
            fault: Some(fault.to_string()),
            ..DriveReport::default()
        };
        let mut reports: Vec<DriveReport> = self.present().iter().map(|drive| drive.report()).collect();
        for id in KnownDrive::all(self.root_dir()).iter().map(|known| known.id).chain(copies.values().copied()) {
            if reports.iter().all(|report| report.id != id) {
                reports.push(faulty(id, self.absence(id)));
            }
        }
        for mount in self.mounts.all() {
            if let Err(found) = mount.trials.check()
                && !matches!(found.fault, Fault::MountedTwice { .. })
                && reports.iter().all(|report| report.name != found.drive)
            {
                reports.push(faulty(DriveId(mount.spare_id), found));
            }
        }
        let is_root_open = self.is_root_a_drive || lock(&self.states).get(&DriveId::ROOT) == Some(&DriveState::Active);
        let is_root_closed = !is_root_open && (reports.len() > 1 || self.has_mount_point());
        for report in &mut reports {
            report.copies = copies.values().filter(|drive| **drive == report.id).count();
            report.state = match self.state_of(report.id) {
                DriveState::Active if report.id.is_root() && is_root_closed => DriveState::Closed,
                state => state,
            };
        }
        reports.sort_by(|one, other| one.name.cmp(&other.name));
        reports
    }

    /// Whether the root has a place for a drive. The node may have been installed anew, and not have seen its drives yet.
    fn has_mount_point(&self) -> bool {
        let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let is_class = |entry: &fs::DirEntry| !entry.file_name().to_string_lossy().starts_with('.');
        let mut classes = entries(self.root_dir().join(DRIVES)).filter(is_class);
        !self.mounts.unused().is_empty() || classes.any(|class| entries(class.path()).next().is_some())
    }

    /// Chooses the drive for a new copy, and counts the copy there.
    pub fn choose(&self, view: &View, except: Option<DriveId>) -> Result<Arc<Drive>, Denied> {
        let _alone = lock(&self.choosing);
        let mut reports = self.reports(&BTreeMap::new());
        reports.retain(|report| Some(report.id) != except);
        let mut quick = reports.clone();
        quick.retain(|report| self.get(report.id).is_ok_and(|drive| !drive.trials.is_slow()));
        let fits = |drive: &&DriveReport| drive_choice::room_beside(drive, view.size_bytes).is_some();
        let chosen = drive_choice::choose(&quick, view).filter(fits).or_else(|| drive_choice::choose(&reports, view));
        let drive = self.get(chosen.ok_or_else(|| Denied::NoDrive { class: view.class().clone() })?.id)?;
        lock(&drive.provisioned).insert(view.volume, view.size_bytes);
        Ok(drive)
    }

    pub fn state_of(&self, id: DriveId) -> DriveState {
        lock(&self.states).get(&id).copied().unwrap_or_default()
    }

    /// Stores durably what a drive is meant for.
    pub fn set_state(&self, id: DriveId, state: DriveState) -> io::Result<()> {
        self.store_state(id, (state != DriveState::Active).then_some(state))
    }

    /// Stores durably that the root takes copies although the node has other drives.
    pub fn open_root(&self) -> io::Result<()> {
        self.store_state(DriveId::ROOT, Some(DriveState::Active))
    }

    fn store_state(&self, id: DriveId, state: Option<DriveState>) -> io::Result<()> {
        let mut states = lock(&self.states);
        let mut next = states.clone();
        match state {
            Some(state) => next.insert(id, state),
            None => next.remove(&id),
        };
        disk_format::with_node_reserve(self.root_dir(), || {
            fs::create_dir_all(self.root_dir().join(DRIVES))?;
            states_file(self.root_dir()).write(&next)
        })?;
        *states = next;
        Ok(())
    }

    /// Closes the copies of all drives at once, and does not wait for a mounted drive that hangs.
    pub fn close_all(&self, deadline: Instant) -> Result<(), ReplicaError> {
        self.links.stop();
        let mut closing = Vec::new();
        for drive in self.present().into_iter().filter(|drive| !drive.id.is_root()) {
            let copies = drive.copies.clone();
            let thread =
                thread::Builder::new().name("close-drive".to_owned()).spawn(move || copies.close_all(deadline));
            closing.push((drive, thread.map_err(ReplicaError::Network)?));
        }
        let mut result = self.root.copies.close_all(deadline);
        for (drive, thread) in closing {
            let mut may_end = true;
            while may_end && !thread.is_finished() {
                may_end = Instant::now() < deadline && drive.trials.fault() != Some(Fault::Hanging);
                wait::pause(CLOSING_LOOK);
            }
            let closed = if thread.is_finished() { thread.join().ok() } else { None };
            result =
                result.and(closed.unwrap_or_else(|| Err(ReplicaError::DriveHangs { drive: drive.name().clone() })));
        }
        result
    }
}

fn states_file(root: &Path) -> StateFile<BTreeMap<DriveId, DriveState>> {
    StateFile::new(root.join(DRIVES).join(".states"), StateKind::DurableReport)
}

const CLOSING_LOOK: Duration = Duration::from_millis(20);
