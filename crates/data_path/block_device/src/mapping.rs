//! The record of a block device, by which other processes find the device and end it.
//!
//! | file | contents |
//! | --- | --- |
//! | `LINK` | a symbolic link to the loop device |
//! | `LINK.lock` | the id of the bridge's process, which keeps the file locked |
//!
//! The kernel reuses the numbers of loop devices, so a link that a killed process has left may lead to a stranger's
//! device. A device counts only if its file has the name that follows from the link's place. People follow links
//! without that check, so the link of a failed device is [removed](Mapping::unlink_if_failed).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::loop_device::{LoopDevice, LoopFiles};
use crate::users::Obstacle;
use crate::{DeviceError, lock_file};
use process::wait::{self, poll_until, poll_while};

/// The place of one block device. The device need not exist.
#[derive(Clone, Debug)]
pub struct Mapping {
    link: PathBuf,
}

/// What there is at the place of a block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MappingState {
    Absent,
    /// A bridge runs, and has no device yet or no device any more.
    Changing,
    Working(LoopDevice),
    /// The bridge has ended, so all requests to the device fail.
    Broken(LoopDevice),
}

impl Mapping {
    pub fn new(link: PathBuf) -> Mapping {
        Mapping { link }
    }

    pub fn link(&self) -> &Path {
        &self.link
    }

    /// Finds the state without a request to the device, so this never waits for the disk.
    pub fn state(&self) -> MappingState {
        match (self.linked_device(), self.has_bridge()) {
            (None, true) => MappingState::Changing,
            (Some(device), true) => MappingState::Working(device),
            (Some(device), false) => MappingState::Broken(device),
            (None, false) if !self.lock_path().exists() => MappingState::Absent,
            (None, false) => self.devices(&LoopFiles::read()).pop().map_or(MappingState::Absent, MappingState::Broken),
        }
    }

    /// The mappings that have a record in a folder.
    pub fn all_in(folder: &Path) -> Vec<Mapping> {
        let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let locks = paths.filter(|path| path.extension().is_some_and(|extension| extension == LOCK_EXTENSION));
        locks.map(|lock| Mapping::new(lock.with_extension(""))).collect()
    }

    /// Whether a bridge has ended without removing its record. This needs neither `/dev` nor `/sys`.
    pub fn has_failed(&self) -> bool {
        self.lock_path().exists() && !self.has_bridge()
    }

    /// The devices whose bridges have ended, and which still exist. A later bridge may have made a working one.
    pub fn failed_devices(&self, files: &LoopFiles) -> Vec<LoopDevice> {
        let mut devices = self.devices(files);
        match self.state() {
            MappingState::Working(working) => devices.retain(|device| *device != working),
            MappingState::Changing => devices.clear(),
            MappingState::Absent | MappingState::Broken(_) => {}
        }
        devices
    }

    /// Removes the link if its bridge has ended.
    pub fn unlink_if_failed(&self) -> Result<(), DeviceError> {
        if !self.is_link_to_loop() {
            return Ok(());
        }
        lock_file::while_unlocked(&self.lock_path(), || self.unlink()).unwrap_or(Ok(()))
    }

    /// Ends the device, and waits for the end of its bridge. [`DeviceError::InUse`] if a working device has users.
    pub fn remove(&self) -> Result<(), DeviceError> {
        // udev opens a device for a moment after each change.
        let deadline = Instant::now() + USER_PATIENCE;
        while let MappingState::Working(device) = self.state()
            && !device.detach_if_unused()?
        {
            if Instant::now() >= deadline {
                return Err(DeviceError::InUse { device: device.path(), obstacle: Obstacle::of(device) });
            }
            wait::pause(POLL_INTERVAL * 10);
        }
        self.await_bridge_end(USER_PATIENCE);
        self.abandon()
    }

    /// Kills the bridge, so that all requests to the device fail. The device ends when its last user closes it.
    pub fn abandon(&self) -> Result<(), DeviceError> {
        if let Some(process) = self.bridge() {
            // This fails only if the process has just ended.
            let _ = kill_process(process, Signal::KILL);
        }
        if !self.await_bridge_end(KILL_PATIENCE) {
            return Err(DeviceError::Busy { device: self.link.clone() });
        }
        self.forget_device()?;
        remove_file(&self.lock_path())
    }

    /// The id of the bridge's process, if that runs.
    pub fn bridge(&self) -> Option<Pid> {
        let text = fs::read_to_string(self.lock_path()).ok()?;
        let process = Pid::from_raw(text.trim().parse().ok()?)?;
        self.has_bridge().then_some(process)
    }

    /// Makes this process the bridge of the mapping, until the returned file is closed.
    pub(crate) fn occupy(&self) -> Result<File, DeviceError> {
        let taken = || DeviceError::Taken { link: self.link.clone() };
        if self.link.symlink_metadata().is_ok() && !self.is_link_to_loop() {
            return Err(taken());
        }
        let path = self.lock_path();
        // A look at the state locks the file for a moment.
        let try_lock = || lock_file::lock(&path);
        let locked = poll_while(POLL_INTERVAL, LOOK_PATIENCE, try_lock, |locked| matches!(locked, Ok(None)));
        let Some(mut file) = locked.map_err(DeviceError::of("create", &path))? else { return Err(taken()) };
        let written = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        written.map_err(DeviceError::of("write", &path))?;
        self.forget_device()?;
        Ok(file)
    }

    /// Points the link to a device, to which the link of no failed device in this folder leads then.
    pub(crate) fn link_to(&self, device: LoopDevice) -> Result<(), DeviceError> {
        for other in Mapping::all_in(self.folder()) {
            if fs::read_link(&other.link).is_ok_and(|target| target == device.path()) {
                other.unlink_if_failed()?;
            }
        }
        self.unlink()?;
        symlink(device.path(), &self.link).map_err(DeviceError::of("create", &self.link))
    }

    /// Removes the link. No other bridge may run.
    pub(crate) fn unlink(&self) -> Result<(), DeviceError> {
        remove_file(&self.link)
    }

    /// Removes the record of a device that has ended. Only the bridge may call this.
    pub(crate) fn vacate(&self) -> Result<(), DeviceError> {
        self.unlink()?;
        remove_file(&self.lock_path())
    }

    /// The name of the device's file, which `losetup --list` shows. No other mapping of this kernel has that name.
    pub(crate) fn file_name(&self) -> io::Result<String> {
        let folder = fs::metadata(self.folder())?;
        let name = self.link.file_name().unwrap_or_default().to_string_lossy();
        Ok(format!("sealblk:{name}:{}-{}", folder.dev(), folder.ino()))
    }

    /// The folder that contains the link.
    pub fn folder(&self) -> &Path {
        match self.link.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        }
    }

    /// Removes the link. A device without a bridge ends when its last user closes it.
    fn forget_device(&self) -> Result<(), DeviceError> {
        for device in self.devices(&LoopFiles::read()) {
            device.detach_when_unused()?;
        }
        if self.is_link_to_loop() { self.unlink() } else { Ok(()) }
    }

    fn linked_device(&self) -> Option<LoopDevice> {
        let device = LoopDevice::at(&self.link)?;
        let is_own = device.backing_file()? == self.file_path()?;
        is_own.then_some(device)
    }

    /// All devices that bridges of this mapping have made, and that still exist.
    fn devices(&self, files: &LoopFiles) -> Vec<LoopDevice> {
        self.file_path().map(|path| files.devices_of(&path)).unwrap_or_default()
    }

    /// The path that the kernel gives for the file of a device.
    fn file_path(&self) -> Option<String> {
        Some(format!("/{}", self.file_name().ok()?))
    }

    fn is_link_to_loop(&self) -> bool {
        fs::read_link(&self.link).is_ok_and(|target| target.to_string_lossy().starts_with("/dev/loop"))
    }

    fn has_bridge(&self) -> bool {
        lock_file::is_locked(&self.lock_path())
    }

    /// Returns false if the bridge still runs after this time.
    fn await_bridge_end(&self, time: Duration) -> bool {
        poll_until(POLL_INTERVAL, time, || !self.has_bridge())
    }

    fn lock_path(&self) -> PathBuf {
        self.link.with_added_extension(LOCK_EXTENSION)
    }
}

fn remove_file(path: &Path) -> Result<(), DeviceError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DeviceError::of("remove", path)(error)),
        _ => Ok(()),
    }
}

const LOCK_EXTENSION: &str = "lock";
/// How long the last user of a device may take to close it.
const USER_PATIENCE: Duration = Duration::from_secs(3);
const KILL_PATIENCE: Duration = Duration::from_secs(30);
const LOOK_PATIENCE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
