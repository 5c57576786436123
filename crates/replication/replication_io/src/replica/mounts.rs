//! Follows the file systems that are mounted below `ROOT/_drives`.
//!
//! One thread reads the kernel's table of mounts each second, and keeps the link of each drive right. It never touches a drive.
//! Each mount gets a thread of its own, which learns the drive's id, tries the drive, and tidies it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::drive::{Drive, DriveFolder};
use super::drives::Drives;
use super::trial::{self, Fault, Trials};
use super::{STOP_TIMEOUT, TICK, create, tidy};
use disk_format::node_root::{DRIVES, KnownDrive, RootLink, drive_dir, drives_of_copies};
use model::{DriveId, DriveName, DriveState};
use process::locks::lock;
use process::mount_table::{self, Mounted};
use process::wait::{self, FOREVER, poll_until};

/// The mounts that a replica has found.
#[derive(Default)]
pub struct Mounts {
    mounts: Mutex<Vec<Arc<Mount>>>,
    unused: Mutex<Vec<String>>,
    is_watched: AtomicBool,
}

/// A file system at the place of a drive.
pub struct Mount {
    entry: Mounted,
    pub trials: Arc<Trials>,
    /// Set once the drive's id is known, and its link leads here.
    pub drive: OnceLock<Arc<Drive>>,
    /// The id that the drive gets if it has none.
    pub spare_id: Uuid,
    /// True once another file system, or none, is at this place.
    is_gone: AtomicBool,
}

/// What the kernel lists below `ROOT/_drives`.
#[derive(Default)]
pub struct MountTable {
    /// The uppermost mount at each place.
    pub drives: BTreeMap<DriveName, Mounted>,
    unused: Vec<String>,
}

impl MountTable {
    /// `None` if the table cannot be read now.
    pub fn read(root: &Path) -> Option<MountTable> {
        let mut table = MountTable::default();
        let Ok(base) = root.join(DRIVES).canonicalize() else { return Some(table) };
        for mount in mount_table::read(Path::new("/proc/self/mountinfo")).ok()? {
            let Ok(place) = mount.dir.strip_prefix(&base) else { continue };
            match place.to_str().and_then(|place| place.parse().ok()) {
                Some(name @ DriveName::Mounted { .. }) if table.drives.len() < DRIVES_MAX => {
                    table.drives.insert(name, mount);
                }
                _ => table.unused.push(mount.dir.display().to_string()),
            }
        }
        Some(table)
    }
}

impl Mounts {
    pub fn all(&self) -> Vec<Arc<Mount>> {
        lock(&self.mounts).clone()
    }

    /// The mount points that do not count as drives.
    pub fn unused(&self) -> Vec<String> {
        lock(&self.unused).clone()
    }

    /// The mount at a place, if its id is not known.
    pub fn unidentified_at(&self, name: &DriveName) -> Option<Arc<Mount>> {
        self.all().into_iter().find(|mount| mount.trials.name == *name && mount.drive.get().is_none())
    }

    fn with_id(&self, id: DriveId) -> Option<Arc<Mount>> {
        self.all().into_iter().find(|mount| mount.drive.get().is_some_and(|drive| drive.id == id))
    }
}

/// Begins to follow the mounts, unless that has begun. Returns when each drive has had its first trial, or takes too long.
pub fn watch(drives: &Arc<Drives>) -> io::Result<()> {
    if drives.mounts.is_watched.swap(true, Ordering::Relaxed) || drives.root.trials.check_presence().is_err() {
        return Ok(());
    }
    follow_table(drives);
    poll_until(START_LOOK, FOREVER, || !drives.mounts.all().iter().any(|mount| mount.trials.is_undecided()));
    keep_links(drives);
    let watched = Arc::downgrade(drives);
    let follow = move || {
        loop {
            wait::pause(TICK);
            let Some(drives) = watched.upgrade().filter(|drives| !drives.links.is_stopped()) else { return };
            follow_table(&drives);
            keep_links(&drives);
        }
    };
    thread::Builder::new().name("mounts".to_owned()).spawn(follow).map(drop)
}

fn follow_table(drives: &Arc<Drives>) {
    let Some(mut table) = MountTable::read(drives.root_dir()) else { return };
    let known_unused = std::mem::replace(&mut *lock(&drives.mounts.unused), table.unused.clone());
    for place in table.unused.iter().filter(|place| !known_unused.contains(place)) {
        log::warn!(
            "{place} is not used: mount up to {DRIVES_MAX} drives at {DRIVES}/CLASS/NAME, such as {DRIVES}/default/a"
        );
    }
    let mut mounts = lock(&drives.mounts.mounts);
    mounts.retain(|mount| {
        let is_same = |entry: &Mounted| entry.id == mount.entry.id && entry.device == mount.entry.device;
        if !mount.is_gone.load(Ordering::Relaxed) && table.drives.get(&mount.trials.name).is_some_and(is_same) {
            table.drives.remove(&mount.trials.name);
            return true;
        }
        log::info!("drive {} was unmounted", mount.trials.name);
        mount.is_gone.store(true, Ordering::Relaxed);
        false
    });
    for (name, entry) in table.drives {
        let trials = Arc::new(Trials::new(name));
        let mount = Arc::new(Mount {
            entry,
            trials,
            drive: OnceLock::new(),
            spare_id: Uuid::new_v4(),
            is_gone: AtomicBool::new(false),
        });
        let theirs = mount.clone();
        let drives = Arc::downgrade(drives);
        if thread::Builder::new().name("drive".to_owned()).spawn(move || theirs.tend(&drives)).is_ok() {
            mounts.push(mount);
        }
    }
}

/// Bars the links of the drives that hang or are away, opens the others, and forgets removed drives.
fn keep_links(drives: &Drives) {
    let Ok(editor) = drives.links.edit() else { return };
    for known in KnownDrive::all(drives.root_dir()) {
        if drives.mounts.unidentified_at(&known.name).is_some_and(|mount| mount.trials.is_undecided()) {
            continue;
        }
        let fault = drives.get(known.id).err().map(|found| found.fault);
        let is_unneeded = || drives.of_copies().is_ok_and(|copies| copies.values().all(|drive| *drive != known.id));
        let kept = if fault == Some(Fault::Missing) && drives.state_of(known.id) == DriveState::Removed && is_unneeded()
        {
            log::info!("drive {} is removed", known.name);
            editor.unlink_drive(known.id).and_then(|()| drives.set_state(known.id, DriveState::Active))
        } else if known.is_barred != fault.is_some() {
            match &fault {
                Some(fault) => log::warn!("drive {} {fault}: its copies are not used", known.name),
                None => log::info!("drive {} answers again", known.name),
            }
            editor.make(&RootLink::Drive(KnownDrive { is_barred: fault.is_some(), ..known }))
        } else {
            Ok(())
        };
        if let Err(error) = kept {
            log::debug!("cannot change the link of a drive: {error}");
        }
    }
}

impl Mount {
    /// The body of the mount's thread.
    fn tend(&self, drives: &Weak<Drives>) {
        let mut due = Instant::now();
        while !self.is_gone.load(Ordering::Relaxed) {
            let Some(drives) = drives.upgrade() else { return };
            if Instant::now() >= due {
                self.trials.run(|| match self.drive.get() {
                    Some(drive) => trial::excused(self.try_again(&drives, drive)),
                    None => self.identify(&drives),
                });
                due = Instant::now() + trial::INTERVAL.duration();
            }
            drop(drives);
            wait::pause(TICK);
        }
        // The paths of these copies lead nowhere, and their locks would be in the way if the drive returns.
        if let Some(drive) = self.drive.get()
            && let Err(error) = drive.copies.close_all(Instant::now() + STOP_TIMEOUT)
        {
            log::warn!("drive {}: {error}", drive.name());
        }
    }

    /// Opens the top of this file system. It is open only during a trial, so that the drive can be unmounted.
    fn open(&self, drives: &Drives) -> Result<DriveFolder, Fault> {
        let folder = File::open(drive_dir(drives.root_dir(), &self.trials.name))?;
        let facts = fs::read_to_string(format!("/proc/self/fdinfo/{}", folder.as_raw_fd()))?;
        let mount = facts.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
        if mount == Some(self.entry.id) { Ok(DriveFolder(folder)) } else { Err(Fault::Missing) }
    }

    fn try_again(&self, drives: &Drives, drive: &Drive) -> Result<(), Fault> {
        let folder = self.open(drives)?;
        // The kernel gives the numbers of a mount to the next one.
        if trial::read_mark(&folder.0)? != Some(drive.id.0) || KnownDrive::read(drives.root_dir(), drive.id).is_none() {
            self.is_gone.store(true, Ordering::Relaxed);
            return Err(Fault::Missing);
        }
        trial::excused(trial::write_mark(&folder.0, drive.id.0).map_err(Fault::from))?;
        tidy::run(drives, drive, &folder);
        Ok(())
    }

    /// Reads the drive's id or gives it one, and makes the drive one of the node's.
    fn identify(&self, drives: &Drives) -> Result<(), Fault> {
        let folder = self.open(drives)?;
        let marked = trial::read_mark(&folder.0)?;
        let is_known = marked.is_some_and(|id| KnownDrive::read(drives.root_dir(), DriveId(id)).is_some());
        let mark = match marked {
            Some(id) if id == drives.root_mark => return Err(Fault::MountedTwice { of: DriveName::Root }),
            Some(id) if is_known => id,
            Some(id) => Self::id_before_rot(drives, &folder).unwrap_or(id),
            None => {
                let earlier = Self::id_before_rot(drives, &folder).or_else(|| self.earlier_id(drives, &folder));
                earlier.unwrap_or(self.spare_id)
            }
        };
        if marked != Some(mark) {
            trial::write_mark(&folder.0, mark)?;
            folder.0.sync_all()?;
        }
        let drive = Arc::new(Drive::new(drives.root_dir(), mark, self.trials.clone(), &drives.settings));
        drive.measure(&folder);
        drive.tend_idle_copies()?;
        let naming = lock(&drive.naming);
        self.enlist(drives, &drive)?;
        log::info!("drive {} is mounted", drive.name());
        if let Err(error) = create::clear(&folder.path()) {
            log::warn!("drive {}: cannot remove unfinished copies: {error}", drive.name());
        }
        drop(naming);
        disk_format::keep_node_reserve(&folder.path());
        trial::excused(self.try_again(drives, &drive))
    }

    /// The id of the node's drive that this one's garbled id resembles.
    fn id_before_rot(drives: &Drives, folder: &DriveFolder) -> Option<Uuid> {
        let mut ids = KnownDrive::all(drives.root_dir()).into_iter().map(|known| known.id.0);
        ids.find(|id| trial::mark_resembles(&folder.0, *id))
    }

    /// The id of a drive that is away, if this one has copies of that drive. The drive has then only lost its file `.drive`.
    fn earlier_id(&self, drives: &Drives, folder: &DriveFolder) -> Option<Uuid> {
        let volumes = drives_of_copies(&folder.path()).ok()?;
        let mut linked =
            volumes.into_keys().filter_map(|volume| KnownDrive::read(drives.root_dir(), drives.links.drive_of(volume)));
        let earlier =
            linked.find(|known| known.name == self.trials.name && drives.mounts.with_id(known.id).is_none())?;
        Some(earlier.id.0)
    }

    /// Turns the link of a drive to this mount, unless another mount has the same id.
    fn enlist(&self, drives: &Drives, drive: &Arc<Drive>) -> Result<(), Fault> {
        let here = KnownDrive { id: drive.id, name: drive.name().clone(), is_barred: false };
        // Of a drive and its clone, the one at the known place comes first. Two drives that have swapped wait for each other.
        if let Some(known) = KnownDrive::read(drives.root_dir(), drive.id).filter(|known| known.name != here.name) {
            poll_until(START_LOOK, TICK, || drives.mounts.unidentified_at(&known.name).is_none());
        }
        let editor = drives.links.edit()?;
        if let Some(other) = drives.mounts.with_id(drive.id) {
            let of = other.trials.name.clone();
            return Err(if other.entry.device == self.entry.device {
                Fault::MountedTwice { of }
            } else {
                Fault::Clone { of }
            });
        }
        if self.is_gone.load(Ordering::Relaxed) {
            return Err(Fault::Missing);
        }
        if KnownDrive::read(drives.root_dir(), drive.id).as_ref() != Some(&here) {
            editor.make(&RootLink::Drive(here))?;
        }
        self.drive.get_or_init(|| drive.clone());
        Ok(())
    }
}

/// The most drives of a node. All have to fit into one report.
const DRIVES_MAX: usize = 128;
const START_LOOK: Duration = Duration::from_millis(5);
