//! Finds the processes that keep a block device, or a file system, in use. Nothing here waits for the device.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dev, FileType, StatxFlags, major, makedev, minor, statx};
use rustix::process::Pid;

use crate::loop_device::LoopDevice;
use crate::mounts;

/// A process of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Process(pub Pid);

/// The first reason that was found why a device cannot end, and its remedy.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("it is mounted at {}: unmount that", .dir.display())]
    Mounted { dir: PathBuf },
    #[error("the device {name} is built on it: remove that, for LVM with `vgchange --activate n GROUP`")]
    Holder { name: String },
    #[error("process {process} ({name}) has it open, or a file on it: end that process")]
    Opened { process: Pid, name: String },
    #[error("process {process} ({name}) has it mounted in its own namespace: end that process, or its container")]
    MountedElsewhere { process: Pid, name: String },
    #[error("unmount it, and end the programs that have it open")]
    Unknown,
}

impl Obstacle {
    /// Finds out who uses a device.
    pub(crate) fn of(device: LoopDevice) -> Obstacle {
        let numbers = device.numbers();
        if let Some(mounted) = mounts::of_device(device).unwrap_or_default().pop() {
            return Obstacle::Mounted { dir: mounted.dir };
        }
        if let Some(process) = processes().find(|process| process.has_open(&numbers)) {
            return Obstacle::Opened { process: process.0, name: process.name() };
        }
        if let Some(process) = processes().find(|process| process.has_mounted(&numbers)) {
            return Obstacle::MountedElsewhere { process: process.0, name: process.name() };
        }
        match numbers.into_iter().find_map(mapper_name) {
            Some(name) => Obstacle::Holder { name },
            None => Obstacle::Unknown,
        }
    }

    /// Finds a process that has a regular file of this file system open.
    pub fn of_files_on(file_system: Dev) -> Option<Obstacle> {
        let is_user = |process: &Process| process.descriptors().any(|link| is_file_on(&link, file_system));
        let process = processes().find(is_user)?;
        Some(Obstacle::Opened { process: process.0, name: process.name() })
    }
}

/// The processes that this process sees.
pub(crate) fn processes() -> impl Iterator<Item = Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)).map(Process)
}

impl Process {
    /// The folder of the process in `/proc`.
    pub fn folder(self) -> PathBuf {
        Path::new("/proc").join(self.0.as_raw_pid().to_string())
    }

    /// The name of the process. Empty if the process has ended.
    pub fn name(self) -> String {
        let name = fs::read_to_string(self.folder().join("comm")).unwrap_or_default();
        name.trim_end().escape_debug().to_string()
    }

    /// The parent of the process, the parent of that one, and so on.
    pub fn ancestors(self) -> impl Iterator<Item = Process> {
        std::iter::successors(self.parent(), |process| process.parent())
    }

    fn parent(self) -> Option<Process> {
        let status = fs::read_to_string(self.folder().join("status")).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        Pid::from_raw(parent.trim().parse().ok()?).map(Process)
    }

    /// Whether the process has one of these devices open, or a file or folder on one of them.
    pub fn has_open(self, numbers: &[Dev]) -> bool {
        let folder = self.folder();
        let mut links = ["cwd", "root", "exe"].map(|name| folder.join(name)).into_iter().chain(self.descriptors());
        links.any(|link| device_of(&link).is_some_and(|number| numbers.contains(&number)))
    }

    /// The links to the open files of the process.
    fn descriptors(self) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(self.folder().join("fd")).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    /// Whether the namespace of the process has a mount of one of these devices.
    pub fn has_mounted(self, numbers: &[Dev]) -> bool {
        let table = mounts::of_process(&self.folder()).unwrap_or_default();
        table.iter().any(|mounted| mounted.is_on(numbers))
    }
}

/// The block device that a file stands for, or else the device on which the file is.
fn device_of(file: &Path) -> Option<Dev> {
    let found = statx(CWD, file, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    match FileType::from_raw_mode(found.stx_mode.into()) {
        FileType::BlockDevice => Some(makedev(found.stx_rdev_major, found.stx_rdev_minor)),
        _ => Some(makedev(found.stx_dev_major, found.stx_dev_minor)),
    }
}

/// Whether a path leads to a regular file on this file system.
fn is_file_on(path: &Path, file_system: Dev) -> bool {
    let Ok(found) = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE) else { return false };
    let is_regular = FileType::from_raw_mode(found.stx_mode.into()) == FileType::RegularFile;
    is_regular && makedev(found.stx_dev_major, found.stx_dev_minor) == file_system
}

/// The name of a device of the device mapper, such as a logical volume.
fn mapper_name(number: Dev) -> Option<String> {
    let name = fs::read_to_string(format!("/sys/dev/block/{}:{}/dm/name", major(number), minor(number))).ok()?;
    Some(name.trim_end().to_owned())
}
