//! Tells whether a file system has stayed mounted.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};

/// One mount of a file system, from the first `mount` to the last `umount`. Unlike the kernel's mount ID, it is the same in
/// all mount namespaces.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountId {
    boot: String,
    /// The inode of the file system's folder in sysfs, which each mount makes anew.
    sysfs_inode: u64,
}

impl MountId {
    /// The mount that has a file. `None` except on ext4 and XFS.
    pub(crate) fn of(file: &File) -> Option<MountId> {
        let number = file.metadata().ok()?.dev();
        let device = fs::read_link(format!("/sys/dev/block/{}:{}", major(number), minor(number))).ok()?;
        let name = device.file_name()?;
        let in_sysfs = DRIVERS.iter().find_map(|driver| Path::new(driver).join(name).metadata().ok())?;
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        Some(MountId { boot: boot.trim().to_owned(), sysfs_inode: in_sysfs.ino() })
    }
}

const DRIVERS: [&str; 2] = ["/sys/fs/ext4", "/sys/fs/xfs"];
