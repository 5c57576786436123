//! The file system on a block device: formats it once, checks it, mounts it and grows it.

mod ext4;
mod format;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::DeviceError;
use crate::loop_device::LoopDevice;
use crate::tools::{MOUNT, RESIZE2FS, Tools, XFS_GROWFS};
pub use format::Past;

/// The file systems that sealblk makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystemType {
    Ext4,
    Xfs,
}

/// The file system on a device. The device need not be formatted yet.
pub struct FileSystem<'a> {
    pub kind: FileSystemType,
    pub device: LoopDevice,
    pub tools: &'a Tools,
}

impl FileSystemType {
    /// The name that the kernel and its tools use.
    pub fn name(self) -> &'static str {
        match self {
            FileSystemType::Ext4 => "ext4",
            FileSystemType::Xfs => "xfs",
        }
    }

    /// The smallest device that can be formatted with a journal.
    pub fn size_bytes_min(self) -> u64 {
        match self {
            FileSystemType::Ext4 => 16 << 20,
            FileSystemType::Xfs => 301 << 20,
        }
    }
}

impl FileSystem<'_> {
    /// Checks the file system, mounts it, and lets it fill a device that has grown.
    pub fn mount(&self, dir: &Path, options: &[String]) -> Result<(), DeviceError> {
        // systemd unmounts such a file system before it stops the network, on which the disk's copies are.
        let mut all = vec!["_netdev"];
        match self.kind {
            FileSystemType::Ext4 => self.prepare_ext4()?,
            // XFS checks itself while it is mounted. A clone has the UUID of its parent.
            FileSystemType::Xfs => all.push("nouuid"),
        }
        let can_grow = self.can_grow()?;
        all.extend(options.iter().map(String::as_str));
        let arguments = ["--types", self.kind.name(), "--options", &all.join(","), "--"];
        self.tools.run(MOUNT, &arguments, &[&self.device.path(), dir])?;
        // A mounted file system grows through its journal, so a crash does no harm. It can be used without the new
        // room, as it has to be if it is read-only.
        if can_grow && let Err(error) = self.grow(dir) {
            log::warn!("the file system at {} does not fill its volume: {error}", dir.display());
        }
        Ok(())
    }

    /// Lets the file system that is mounted at `dir` fill its device. Does nothing if it does so already.
    pub fn grow(&self, dir: &Path) -> Result<(), DeviceError> {
        match self.kind {
            FileSystemType::Ext4 => self.tools.run(RESIZE2FS, &[], &[&self.device.path()]).map(drop),
            FileSystemType::Xfs => self.tools.run(XFS_GROWFS, &["-d"], &[dir]).map(drop),
        }
    }

    /// Whether the device has much room behind the file system, as after it has grown.
    fn can_grow(&self) -> Result<bool, DeviceError> {
        Ok(self.size_bytes()?.saturating_add(UNUSABLE_BYTES_MAX) < self.device.size_bytes()?)
    }

    /// The size that the superblock states.
    fn size_bytes(&self) -> Result<u64, DeviceError> {
        let path = self.device.path();
        let mut start = [0; 2048];
        File::open(&path).and_then(|file| file.read_exact_at(&mut start, 0)).map_err(DeviceError::of("read", &path))?;
        let field = |offset: usize| -> [u8; 4] { std::array::from_fn(|index| start[offset + index]) };
        let (high, low, block_bytes) = match self.kind {
            // `s_blocks_count_hi`, `s_blocks_count_lo` and `s_log_block_size` of the superblock at byte 1024.
            FileSystemType::Ext4 => {
                let [high, low, shift] = [0x150, 0x4, 0x18].map(|offset| u32::from_le_bytes(field(1024 + offset)));
                (high, low, 1024 << shift.min(6))
            }
            // The two halves of `sb_dblocks`, and `sb_blocksize`.
            FileSystemType::Xfs => [8, 12, 4].map(|offset| u32::from_be_bytes(field(offset))).into(),
        };
        Ok((u64::from(high) << 32 | u64::from(low)).saturating_mul(block_bytes.into()))
    }
}

/// A file system may leave so much of its device unused, as a last group of blocks that is too small.
const UNUSABLE_BYTES_MAX: u64 = 15 << 20;
