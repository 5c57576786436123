//! Finds the mounts of a volume that give I/O errors for good.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use crate::node::disks::NodeDisk;
use crate::request::file_system_of;
use block_device::loop_device::{LoopDevice, LoopFiles};
use block_device::mapping::MappingState;
use block_device::mounts::{self, Mounted};

/// The node's mounts and loop devices at one moment.
pub struct Tables {
    mounts: Vec<Mounted>,
    files: LoopFiles,
}

/// The failed mounts of a volume.
pub struct FailedMounts {
    pub cause: Cause,
    pub dirs: BTreeSet<PathBuf>,
}

/// What has failed.
#[derive(Clone, Copy)]
pub enum Cause {
    Device,
    FileSystem,
}

impl Tables {
    pub fn read() -> Tables {
        Tables { mounts: mounts::all().unwrap_or_default(), files: LoopFiles::read() }
    }

    /// Finds the failed mounts of a disk. This may wait for the disk.
    pub fn failed_mounts(&self, disk: &NodeDisk<'_>) -> Option<FailedMounts> {
        let mapping = disk.mapping();
        let has_file_system = file_system_of(disk.kind()).is_some();
        let mut cause = Cause::Device;
        let mut devices = mapping.failed_devices(&self.files);
        if let MappingState::Working(device) = mapping.state()
            && has_file_system
            && self.has_failed_file_system(device)
        {
            cause = Cause::FileSystem;
            devices.push(device);
        }
        let dirs: BTreeSet<PathBuf> = devices.into_iter().flat_map(|device| self.mount_points(device)).collect();
        if dirs.is_empty() { None } else { Some(FailedMounts { cause, dirs }) }
    }

    fn has_failed_file_system(&self, device: LoopDevice) -> bool {
        let numbers = device.numbers();
        // The first mount is the driver's own. A pod's mount may be read-only, and would hide a failure.
        self.mounts.iter().find(|mounted| mounted.is_on(&numbers)).is_some_and(Mounted::has_failed)
    }

    /// The places at which the device's file system, the device itself or its read-only twin is mounted.
    fn mount_points(&self, device: LoopDevice) -> Vec<PathBuf> {
        let numbers = device.numbers();
        let twins = self.files.stacked_on(device);
        let is_device = |file: LoopDevice| file == device || twins.contains(&file);
        let shows_it =
            |mounted: &&Mounted| mounted.is_on(&numbers) || mounts::device_file(mounted).is_some_and(is_device);
        self.mounts.iter().filter(shows_it).map(|mounted| mounted.dir.clone()).collect()
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Cause::Device => "the block device has failed",
            Cause::FileSystem => "the file system has shut down after an error",
        })
    }
}
