//! Checks an ext4 before it is mounted, and grows it then on a host that may not grow it later.
//!
//! An ext4 that is not mounted grows without its journal. So the last block of the device holds a **marker** meanwhile,
//! which says that the file system was sound before, and that any error in it comes from the growth.

use rustix::thread::{CapabilitySet, capabilities};

use super::FileSystem;
use super::format::BLOCK_BYTES;
use crate::DeviceError;
use crate::tools::{E2FSCK, RESIZE2FS, last_words};

/// The result of a check that has left no error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checked {
    Sound,
    /// The file system has features that this host's tools do not know, and no error is recorded in it.
    TooNew,
}

impl FileSystem<'_> {
    /// Makes the ext4 fit to be mounted.
    pub(super) fn prepare_ext4(&self) -> Result<(), DeviceError> {
        if self.device.is_mounted() {
            // An unmount has left the file system to a user in another namespace, and the new mount joins that one.
            return Ok(());
        }
        if self.is_growth_interrupted()? {
            self.repair_growth()?;
        }
        // This replays the journal, and reads everything only if the file system is marked as damaged.
        if self.check_ext4(&["-p"])? == Checked::Sound && !may_grow_mounted() && self.can_grow()? {
            self.grow_unmounted()?;
        }
        Ok(())
    }

    fn grow_unmounted(&self) -> Result<(), DeviceError> {
        self.check_ext4(&["-p", "-f"])?;
        self.write_last_block(&marker())?;
        let size = format!("{}K", self.last_block()? / 1024);
        self.tools.run(RESIZE2FS, &[&self.device.path().to_string_lossy(), &size], &[])?;
        self.write_last_block(&[0; BLOCK_BYTES])
    }

    fn is_growth_interrupted(&self) -> Result<bool, DeviceError> {
        let last_block = self.last_block()?;
        // Inside the file system, the block could belong to any file.
        Ok(self.size_bytes()? <= last_block && self.read(last_block, BLOCK_BYTES)? == marker())
    }

    fn repair_growth(&self) -> Result<(), DeviceError> {
        if self.check_ext4(&["-f", "-y"])? == Checked::TooNew {
            return Err(DeviceError::OldTools);
        }
        self.write_last_block(&[0; BLOCK_BYTES])
    }

    fn check_ext4(&self, options: &[&str]) -> Result<Checked, DeviceError> {
        let device = self.device.path();
        let output = self.tools.try_run(E2FSCK, options, &[&device])?;
        let said = last_words(&output);
        match output.status.code() {
            Some(0) => {}
            Some(1..=3) => log::warn!("e2fsck has repaired {}: {said}", device.display()),
            _ if !said.contains(TOO_NEW) => return Err(DeviceError::Damaged { device, reason: said }),
            _ if self.has_recorded_error()? => return Err(DeviceError::OldTools),
            _ => {
                log::warn!("only the kernel checks {}, as this host's e2fsck is too old: {said}", device.display());
                return Ok(Checked::TooNew);
            }
        }
        Ok(Checked::Sound)
    }

    fn has_recorded_error(&self) -> Result<bool, DeviceError> {
        Ok(self.read(STATE_OFFSET, 1)?[0] & STATE_HAS_ERRORS != 0)
    }
}

/// Whether this process may grow a mounted ext4. Root on a node in a container often may not.
fn may_grow_mounted() -> bool {
    capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_RESOURCE))
}

fn marker() -> Vec<u8> {
    let mut block = b"sealblk is growing a sound file system\n".to_vec();
    block.resize(BLOCK_BYTES, 0);
    block
}

/// What e2fsck says of a file system with unknown features.
const TOO_NEW: &str = "Get a newer version of e2fsck";
/// The low byte of `s_state`, in the superblock at byte 1024.
const STATE_OFFSET: u64 = 1024 + 0x3a;
const STATE_HAS_ERRORS: u8 = 2;
