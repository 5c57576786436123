//! Points a volume at another device, to which its sectors were copied.
//!
//! A wrong device would be overwritten by the guest, and an outdated copy would lose its last writes. So the new device is
//! first [compared](DeviceChange::compare) with the old device, or else with the volume's sums.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::create::Device;
use super::device::{self, DEVICE_FILE};
use super::{DATA_FILE, LockMode, StoreError, delete, layers, lock, lock_folder, open_data, open_folder};
use super::{read_superblock, sums};
use block_io::pass::{JobKind, Watcher};
use block_io::sums::{BLOCK_BYTES, StoredSums};
use process::durable;

/// A change of a volume's device that is not made yet. The volume and both devices are locked.
pub struct DeviceChange {
    dir: PathBuf,
    folder: File,
    size_bytes: u64,
    new: Device,
    /// `None` if the volume's link leads to nothing, or to a device that is not known to be the volume's.
    old: Option<File>,
}

/// What is known of the sectors on the new device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The device is the volume's own, under another name.
    SameDevice,
    OldDevice(Tally),
    Sums(Tally),
    /// The old device is gone, and the volume has no sums.
    None,
}

/// The result of a comparison. Blocks that could not be compared are in neither figure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The bytes that are equal, and not zero. Any blank device has the zeros.
    pub equal_bytes: u64,
    pub differing_bytes: u64,
}

impl DeviceChange {
    /// Locks the volume in `dir`, and the new device. Changes nothing.
    pub fn prepare(dir: &Path, new: &Path) -> Result<DeviceChange, StoreError> {
        let folder = open_folder(dir)?;
        lock_folder(&folder, LockMode::Exclusive, dir)?;
        if let Some(pid) = delete::user_of(dir) {
            return Err(StoreError::Open { dir: dir.to_owned(), pid });
        }
        let size_bytes = read_superblock(dir)?.size_bytes;
        let link = dir.join(DATA_FILE);
        if !link.is_symlink() {
            return Err(StoreError::NotOnDevice { dir: dir.to_owned() });
        }
        let new = Device::hold(new, size_bytes)?;
        let is_own = |old: &File| {
            old.metadata().is_ok_and(|metadata| metadata.is_file()) || device::is_recorded(dir, old).unwrap_or(false)
        };
        let old = open_data(&link).ok().filter(is_own);
        if let Some(old) = &old
            && !is_same_file(old, &new.file)
        {
            lock(old, LockMode::Exclusive, &link)?;
        }
        Ok(DeviceChange { dir: dir.to_owned(), folder, size_bytes, new, old })
    }

    /// Reads the new device.
    pub fn compare(&self, watcher: &mut dyn Watcher) -> Result<Evidence, StoreError> {
        if let Some(old) = &self.old
            && !is_same_file(old, &self.new.file)
        {
            let mut content = [0; BLOCK_BYTES as usize];
            let tally = self.tally(watcher, |offset, block| {
                // The old device may be failing, which is why its sectors were copied.
                old.read_exact_at(&mut content[..block.len()], offset).ok()?;
                Some(content[..block.len()] == *block)
            })?;
            return Ok(Evidence::OldDevice(tally));
        }
        if device::is_exactly_recorded(&self.dir, &self.new.file)? {
            return Ok(Evidence::SameDevice);
        }
        let Some(stored) = self.stored_sums()? else { return Ok(Evidence::None) };
        Ok(Evidence::Sums(self.tally(watcher, |offset, block| stored.matches(offset, block))?))
    }

    /// Makes the new device that of the volume. After a crash the volume refuses to start, until this is repeated.
    pub fn commit(self) -> Result<(), StoreError> {
        let draft = self.dir.join(LINK_DRAFT);
        layers::folder::remove_file(&draft)?;
        symlink(&self.new.path, &draft).map_err(StoreError::io(&draft, "create"))?;
        let link = self.dir.join(DATA_FILE);
        if let Ok(old) = link.symlink_metadata() {
            // The link's owner gets the volume's new files. Only root may set it, and others have no need to.
            let _ = std::os::unix::fs::lchown(&draft, Some(old.uid()), Some(old.gid()));
        }
        let renamed = durable::rename(&draft, &link).map_err(StoreError::io(&link, "replace"))?;
        renamed.sync(&self.folder).map_err(StoreError::io(&self.dir, "sync"))?;
        crate::links::name_own(&self.dir, read_superblock(&self.dir)?.id);
        layers::folder::remove_file(&self.dir.join(DEVICE_FILE))?;
        device::record(&self.dir, &self.new.file)?;
        self.folder.sync_all().map_err(StoreError::io(&self.dir, "sync"))
    }

    /// Reads all blocks of the new device. `is_equal` returns `None` for a block that it cannot judge.
    fn tally(
        &self,
        watcher: &mut dyn Watcher,
        mut is_equal: impl FnMut(u64, &[u8]) -> Option<bool>,
    ) -> Result<Tally, StoreError> {
        let mut tally = Tally::default();
        let mut buffer = vec![0; READ_BYTES];
        for start in (0..self.size_bytes).step_by(READ_BYTES) {
            let part = &mut buffer[..(self.size_bytes - start).min(READ_BYTES as u64) as usize];
            self.new.file.read_exact_at(part, start).map_err(StoreError::io(&self.new.path, "read"))?;
            for (offset, block) in (start..).step_by(BLOCK_BYTES as usize).zip(part.chunks(BLOCK_BYTES as usize)) {
                match is_equal(offset, block) {
                    Some(false) => tally.differing_bytes += block.len() as u64,
                    Some(true) if block.iter().any(|byte| *byte != 0) => tally.equal_bytes += block.len() as u64,
                    Some(true) | None => {}
                }
            }
            watcher.advanced(JobKind::Compare.at(start + part.len() as u64, self.size_bytes));
        }
        Ok(tally)
    }

    fn stored_sums(&self) -> Result<Option<StoredSums>, StoreError> {
        let link = self.dir.join(DATA_FILE);
        if !sums::has_sums(&self.dir)? {
            return Ok(None);
        }
        match sums::open_for_reading(&link).and_then(StoredSums::open) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            opened => opened.map_err(StoreError::io(&link, "read the checksums of")),
        }
    }
}

fn is_same_file(one: &File, other: &File) -> bool {
    let (Ok(one), Ok(other)) = (one.metadata(), other.metadata()) else { return false };
    let is_same_device = one.rdev() != 0 && one.rdev() == other.rdev();
    is_same_device || (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// The link that is about to replace `data`.
pub(crate) const LINK_DRAFT: &str = "data.new";
const READ_BYTES: usize = 1 << 20;
