//! The file `overwritten` of a copy: readable blocks that a repair has replaced, because other copies outvoted them.
//! A merge saves the remains of lost blocks here, too.
//!
//! A majority can be wrong, so a person may need such a block. Each one follows a line of text of 512 bytes, which says
//! where it was. A large file becomes `overwritten.old` when a new incident begins, and the earlier file of that name is
//! dropped. So the blocks of one incident stay together, however many they are.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::{Store, give_to_owner, with_reserve};
use model::Layer;
use process::durable::{OWNER_ONLY, sync_folder};

impl Store {
    /// Durably appends stored bytes of the copy to the file.
    pub fn save_overwritten(&self, layer: Layer, offset: u64, bytes: &[u8]) -> io::Result<()> {
        save(self.dir(), layer, offset, bytes)
    }
}

/// See [`Store::save_overwritten`].
pub(crate) fn save(dir: &Path, layer: Layer, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let saved_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let line = format!("sealblk: offset={offset} len={} layer={layer} saved={saved_s}", bytes.len());
    let record = [format!("{line:<0$}\n", LINE_BYTES - 1).as_bytes(), bytes].concat();
    with_reserve(dir, || append(dir, &record))
}

#[expect(clippy::disallowed_methods, reason = "one sync covers the rename and the new file")]
fn append(dir: &Path, record: &[u8]) -> io::Result<()> {
    let path = dir.join(SAVED_FILE);
    if path.metadata().is_ok_and(|file| file.len() >= FILE_BYTES_MAX && !is_recent(&file)) {
        fs::rename(&path, dir.join(OLD_SAVED_FILE))?;
    }
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
    let file = options.open(&path)?;
    give_to_owner(dir, &file);
    // A merge and a repair may save blocks at the same time. Not every file system has locks.
    let _ = file.lock();
    let length = file.metadata()?.len();
    // A crash may have left a part of a record.
    let end = length.next_multiple_of(LINE_BYTES as u64);
    file.write_all_at(record, end).inspect_err(|_| _ = file.set_len(length))?;
    file.sync_data()?;
    if length == 0 { sync_folder(dir) } else { Ok(()) }
}

/// Whether a file was written so lately that the next record belongs to the same incident.
fn is_recent(file: &fs::Metadata) -> bool {
    let age = file.modified().ok().and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age < INCIDENT_GAP)
}

pub(crate) const SAVED_FILE: &str = "overwritten";
pub(crate) const OLD_SAVED_FILE: &str = "overwritten.old";
const LINE_BYTES: usize = 512;
const FILE_BYTES_MAX: u64 = 64 << 20;
const INCIDENT_GAP: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_file_is_set_aside_only_between_incidents() {
        let dir = tempfile::tempdir().unwrap();
        let file = File::create(dir.path().join(SAVED_FILE)).unwrap();
        file.set_len(FILE_BYTES_MAX).unwrap();
        save(dir.path(), Layer::LOWEST, 0, &[1; 512]).unwrap();
        assert!(!dir.path().join(OLD_SAVED_FILE).exists());

        file.set_modified(SystemTime::now() - INCIDENT_GAP).unwrap();
        save(dir.path(), Layer::LOWEST, 0, &[2; 512]).unwrap();
        assert_eq!(dir.path().join(OLD_SAVED_FILE).metadata().unwrap().len(), FILE_BYTES_MAX + 1024);
        assert_eq!(dir.path().join(SAVED_FILE).metadata().unwrap().len(), 1024);
    }
}
