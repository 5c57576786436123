//! Finds the file systems on a guest's disk, and mounts one of them for reading.

use std::path::Path;

use crate::DeviceError;
use crate::loop_device::{LoopDevice, LoopSettings};
use crate::tools::{MOUNT, PARTX, Tools};

/// A partition, or the whole of a disk without a partition table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The number in the partition table. `None` for a whole disk.
    pub number: Option<u32>,
    offset: u64,
    pub size_bytes: u64,
    /// What `blkid` calls its content, such as `ext4` or `swap`.
    pub content: Option<String>,
}

/// Lists the partitions of a device.
pub fn list(device: LoopDevice) -> Result<Vec<Partition>, DeviceError> {
    let tools = Tools::default();
    let path = device.path();
    // The program fails for a device without a table.
    let table = tools.try_run(PARTX, &["--raw", "--noheadings", "--output", "NR,START,SECTORS", "-"], &[&path])?;
    let mut partitions: Vec<Partition> = String::from_utf8_lossy(&table.stdout).lines().filter_map(parse).collect();
    if partitions.is_empty() {
        partitions.push(Partition { number: None, offset: 0, size_bytes: device.size_bytes()?, content: None });
    }
    for partition in &mut partitions {
        // The table may name a place outside the disk.
        partition.content = tools.probe(&path, partition.offset).unwrap_or_default();
    }
    Ok(partitions)
}

/// Reads a line of `partx`, which counts in units of 512 bytes.
fn parse(line: &str) -> Option<Partition> {
    let mut fields = line.split(' ');
    let number = fields.next()?.parse().ok()?;
    let mut bytes = || fields.next()?.parse::<u64>().ok()?.checked_mul(512);
    Some(Partition { number: Some(number), offset: bytes()?, size_bytes: bytes()?, content: None })
}

impl Partition {
    /// The type of the file system, if the partition has one that may be mounted.
    ///
    /// A guest chooses what is on its disk, and must not make the host load the driver of any rare file system.
    pub fn file_system(&self) -> Option<&'static str> {
        let content = self.content.as_deref()?;
        FILE_SYSTEMS.into_iter().find(|known| *known == content)
    }

    /// Mounts the [file system](Self::file_system) read-only. Unmounting it releases the device.
    pub fn mount(&self, device: LoopDevice, file_system: &str, dir: &Path) -> Result<(), DeviceError> {
        let settings =
            LoopSettings { offset: self.offset, size_bytes: self.size_bytes, is_temporary: true, ..Default::default() };
        let part = device.stack(settings)?;
        let mut options = "ro,nosuid,nodev,noexec".to_owned();
        if file_system == "xfs" {
            // The disk itself, or another of its snapshots, may be mounted.
            options += ",nouuid";
        }
        let kernel_type = if file_system == "ntfs" { "ntfs3" } else { file_system };
        let arguments = ["--internal-only", "--types", kernel_type, "--options", &options, "--"];
        Tools::default().run(MOUNT, &arguments, &[&part.device.path(), dir]).map(drop)
    }
}

/// The file systems that are mounted from a guest's disk.
pub const FILE_SYSTEMS: [&str; 7] = ["ext4", "ext3", "ext2", "xfs", "btrfs", "vfat", "ntfs"];
