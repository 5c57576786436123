//! Formats a device, but only one that was never written.
//!
//! A missing signature proves nothing: a damaged superblock looks the same, and the rest may be all that a user has.
//! So a device is formatted only if it reads as zeros throughout.
//!
//! An interrupted `mkfs` leaves a device that is neither empty nor usable. Therefore the last block holds a **marker**
//! while `mkfs` works on the other blocks, and a device with the marker is formatted again. The marker contains the
//! volume's id, which applications do not know. So no file can pass for the marker once the file system has grown.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::{FileSystem, FileSystemType};
use crate::DeviceError;
use crate::loop_device::LoopSettings;
use crate::tools::{MKFS_EXT4, MKFS_XFS};

/// What is known of a device's past.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Past {
    /// The volume has no origin, and its copies store no byte.
    Unwritten,
    /// Only reading all of the device can tell whether it is empty.
    Unknown,
}

impl FileSystem<'_> {
    /// Makes sure that the device has this file system. Returns true if it was formatted now.
    ///
    /// `volume` is the volume's id. `past` is called only for a device without a known content.
    pub fn format_if_empty(&self, volume: &str, past: impl FnOnce() -> Past) -> Result<bool, DeviceError> {
        let marker = marker(volume);
        if self.read(self.last_block()?, BLOCK_BYTES)? != marker {
            match self.tools.probe(&self.device.path(), 0)? {
                Some(found) if found == self.kind.name() => return Ok(false),
                Some(found) => return Err(DeviceError::OtherContent { found, expected: self.kind.name() }),
                None => self.check_empty(past())?,
            }
            self.write_last_block(&marker)?;
        }
        self.make()?;
        self.write_last_block(&[0; BLOCK_BYTES])?;
        Ok(true)
    }

    fn check_empty(&self, past: Past) -> Result<(), DeviceError> {
        let size_bytes = self.device.size_bytes()?;
        let mut end = size_bytes.min(PIECE_BYTES as u64);
        if past == Past::Unknown {
            let device = self.device.path();
            log::info!("{} has no file system: reading all of it, to see whether it is empty", device.display());
            end = size_bytes;
        }
        let zeros = vec![0; PIECE_BYTES];
        for offset in (0..end).step_by(PIECE_BYTES) {
            let len = (end - offset).min(PIECE_BYTES as u64) as usize;
            if self.read(offset, len)? != zeros[..len] {
                return Err(DeviceError::Unformatted { device: self.device.path() });
            }
        }
        Ok(())
    }

    /// Runs `mkfs` on all blocks but the last.
    fn make(&self) -> Result<(), DeviceError> {
        let settings = LoopSettings { size_bytes: self.last_block()?, is_temporary: true, ..LoopSettings::default() };
        let part = self.device.stack(settings)?;
        let path = part.device.path();
        // Blocks have the size of the copies' blocks. A volume has no room to spare for root, and needs no discard.
        match self.kind {
            FileSystemType::Ext4 => {
                let layout = ["-q", "-F", "-T", "default", "-b", "4096", "-I", "256", "-m", "0", "-E", "nodiscard"];
                self.tools.run(MKFS_EXT4, &[&layout[..], &["-O", EXT4_FEATURES]].concat(), &[&path])?
            }
            FileSystemType::Xfs => {
                let layout = ["-q", "-f", "-K", "-s", "size=4096"];
                self.tools.run(MKFS_XFS, &[&layout[..], &self.xfs_features()?].concat(), &[&path])?
            }
        };
        // The file system has to be durable before the marker goes.
        File::open(&path).and_then(|file| file.sync_all()).map_err(DeviceError::of("flush", &path))
    }

    /// The options for those of [`XFS_FEATURES`] that this host's `mkfs.xfs` knows.
    fn xfs_features(&self) -> Result<Vec<&'static str>, DeviceError> {
        // Without a device the program prints its options.
        let usage = self.tools.try_run(MKFS_XFS, &[], &[])?;
        Ok(known_xfs_features(&String::from_utf8_lossy(&usage.stderr)))
    }

    /// The offset of the last block.
    pub(super) fn last_block(&self) -> Result<u64, DeviceError> {
        Ok(self.device.size_bytes()?.saturating_sub(BLOCK_BYTES as u64))
    }

    pub(super) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, DeviceError> {
        let path = self.device.path();
        let mut bytes = vec![0; len];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, offset));
        read.map_err(DeviceError::of("read", &path))?;
        Ok(bytes)
    }

    pub(super) fn write_last_block(&self, block: &[u8]) -> Result<(), DeviceError> {
        let path = self.device.path();
        let offset = self.last_block()?;
        let written = File::options().write(true).open(&path).and_then(|file| {
            file.write_all_at(block, offset)?;
            file.sync_all()
        });
        written.map_err(DeviceError::of("write", &path))
    }
}

fn known_xfs_features(usage: &str) -> Vec<&'static str> {
    let is_known = |setting: &str| usage.contains(setting.trim_end_matches(['0', '1']));
    XFS_FEATURES.into_iter().filter(|[_, setting]| is_known(setting)).flatten().collect()
}

fn marker(volume: &str) -> Vec<u8> {
    let mut block = format!("sealblk is formatting volume {volume}\n").into_bytes();
    block.resize(BLOCK_BYTES, 0);
    block
}

/// The features of a new ext4, whatever the host's defaults are: a volume moves to nodes with older tools. e2fsprogs
/// has known all of these since version 1.43.
const EXT4_FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,\
                             sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
/// The features of a new XFS, which Linux 5.10 mounts.
const XFS_FEATURES: [[&str; 2]; 9] = [
    ["-m", "bigtime=1"],
    ["-m", "inobtcount=1"],
    ["-m", "reflink=1"],
    ["-m", "rmapbt=0"],
    ["-m", "metadir=0"],
    ["-i", "sparse=1"],
    ["-i", "nrext64=0"],
    ["-i", "exchange=0"],
    ["-n", "parent=0"],
];
pub(super) const BLOCK_BYTES: usize = 4096;
/// How much is read at a time.
const PIECE_BYTES: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mkfs_gets_only_the_features_that_it_knows() {
        let usage = "/* metadata */ [-m crc=0|1,reflink=0|1]\n/* inode size */ [-i size=num,nrext64=0|1]";
        assert_eq!(known_xfs_features(usage), ["-m", "reflink=1", "-i", "nrext64=0"]);
    }
}
