//! A small file with one value as JSON, such as the position of a job or the last report of a service.
//!
//! No volume needs such a file to be read. So a file that is missing or damaged is no error, and has no value.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::marker::PhantomData;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::layers::folder::allocated_bytes;
use crate::{checksum, give_to_owner};
use process::durable::{Access, OWNER_ONLY, ReplaceError, replace_unsynced, replace_with, sync_folder};

/// The file for a value of the type `T`. Only one caller at a time may write it.
pub struct StateFile<T> {
    path: PathBuf,
    kind: StateKind,
    value: PhantomData<T>,
}

/// The way in which a [`StateFile`] is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateKind {
    /// Plain JSON that all users may read. A new file replaces the old one, and may be lost in a power cut.
    Report,
    /// A report that outlasts a power cut.
    DurableReport,
    /// A struct with a checksum in a volume's folder, which only the volume's owner may read. A new file durably replaces the old one.
    Record,
    /// A record in a volume's folder that is overwritten, and not synced. That leaves the folder unchanged, and
    /// usually works on a full drive.
    RecordInPlace,
}

impl<T: Serialize + DeserializeOwned> StateFile<T> {
    pub fn new(path: PathBuf, kind: StateKind) -> StateFile<T> {
        StateFile { path, kind, value: PhantomData }
    }

    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Reads the value. `None` if the file is missing, empty or damaged.
    pub fn read(&self) -> Option<T> {
        self.parse(&self.content()?)
    }

    /// Reads the value, or returns `if_damaged`. `None` if the file is missing or empty.
    pub(crate) fn read_or(&self, if_damaged: T) -> Option<T> {
        Some(self.parse(&self.content()?).unwrap_or(if_damaged))
    }

    /// Stores a value, whether the file exists or not.
    pub fn write(&self, value: &T) -> io::Result<()> {
        match self.kind {
            StateKind::Report | StateKind::DurableReport => self.replace(&serde_json::to_vec(value)?, READABLE_BY_ALL),
            StateKind::Record => self.replace(&checksum::render_line(value), Access::PRIVATE),
            StateKind::RecordInPlace => {
                // A power cut may keep a new content with the old length. So the length seldom changes.
                let mut content = checksum::render_line(value);
                content.resize(content.len().next_multiple_of(SECTOR_BYTES), b' ');
                self.overwrite(content)
            }
        }
    }

    /// Durably overwrites a record that exists, for a drive that has no room for a new file. A power cut may damage the record.
    pub(crate) fn write_without_room(&self, value: &T) -> io::Result<()> {
        let file = File::options().write(true).custom_flags(libc::O_NOFOLLOW).open(&self.path)?;
        let content = checksum::render_line(value);
        if content.len() as u64 > allocated_bytes(&file.metadata()?) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.overwrite(content)?;
        file.sync_all()
    }

    /// Removes the file if it exists, and the draft that a crash may have left.
    pub fn remove(&self) -> io::Result<()> {
        let _ = fs::remove_file(self.path.with_added_extension("new"));
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Ok(()) if self.is_durable() => sync_folder(self.dir()),
            removed => removed,
        }
    }

    /// Opens a record that is written in place, as for a lock or a sync. Creates an empty file if there is none.
    pub(crate) fn open(&self) -> io::Result<File> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
        let file = options.open(&self.path)?;
        give_to_owner(self.dir(), &file);
        Ok(file)
    }

    fn content(&self) -> Option<process::small_file::Content> {
        let content = process::small_file::read(&self.path, FILE_MEBIBYTES_MAX).ok()?;
        if content.is_empty() { None } else { Some(content) }
    }

    fn parse(&self, content: &[u8]) -> Option<T> {
        match self.kind {
            StateKind::Report | StateKind::DurableReport => serde_json::from_slice(content).ok(),
            StateKind::Record | StateKind::RecordInPlace => checksum::parse_line(content),
        }
    }

    fn replace(&self, content: &[u8], access: Access) -> io::Result<()> {
        let name = self.path.file_name().and_then(OsStr::to_str).ok_or(io::ErrorKind::InvalidFilename)?;
        let fill = |file: &mut File| {
            if self.kind == StateKind::Record {
                give_to_owner(self.dir(), file);
            }
            file.write_all(content)
        };
        let replaced = if self.is_durable() {
            replace_with(self.dir(), name, access, fill)
        } else {
            replace_unsynced(self.dir(), name, access, fill)
        };
        replaced.map_err(ReplaceError::into_source)
    }

    fn overwrite(&self, mut content: Vec<u8>) -> io::Result<()> {
        let file = self.open()?;
        let old_len = file.metadata()?.len() as usize;
        // One write replaces all, and readers see no rest of a longer text.
        content.resize(content.len().max(old_len), b' ');
        file.write_all_at(&content, 0)
    }

    fn is_durable(&self) -> bool {
        matches!(self.kind, StateKind::DurableReport | StateKind::Record)
    }

    fn dir(&self) -> &Path {
        match self.path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir,
            _ => Path::new("."),
        }
    }
}

const SECTOR_BYTES: usize = 512;
/// The umask of a service would keep other services from reading.
const READABLE_BY_ALL: Access = Access::Exactly(0o644);
/// The largest file is upkeep's report, which grows with the volumes of a site.
const FILE_MEBIBYTES_MAX: u64 = 64;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::StateKind::{DurableReport, Record, RecordInPlace, Report};
    use super::*;

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Job {
        position: u64,
    }

    #[test]
    fn record_in_place_keeps_its_length_while_it_fits_a_sector() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("record");
        let file = StateFile::new(path.clone(), RecordInPlace);
        let lengths = [1, 100].map(|count| {
            file.write(&std::collections::BTreeMap::from([("blocks".to_owned(), vec![7; count])])).unwrap();
            path.metadata().unwrap().len()
        });
        assert_eq!(lengths, [512, 512]);
    }

    #[test]
    fn each_kind_of_state_file_is_plain_json_to_earlier_releases_and_reads_theirs() {
        for (kind, mode) in [(Report, 0o644), (DurableReport, 0o644), (Record, 0o600), (RecordInPlace, 0o600)] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("job");
            let file = StateFile::new(path.clone(), kind);
            assert_eq!(file.read(), None);
            file.write(&Job { position: u64::MAX }).unwrap();
            let first = path.metadata().unwrap();
            assert_eq!(first.mode() & 0o777, mode);

            file.write(&Job { position: 1 }).unwrap();
            assert_eq!(file.read(), Some(Job { position: 1 }));
            assert_eq!(serde_json::from_slice(&fs::read(&path).unwrap()).ok(), file.read());
            assert_eq!(path.metadata().unwrap().ino() == first.ino(), kind == RecordInPlace);

            fs::write(&path, r#"{"position":2}"#).unwrap();
            assert_eq!(file.read(), Some(Job { position: 2 }));
            fs::write(&path, "{").unwrap();
            assert_eq!(file.read(), None);

            fs::write(folder.path().join("job.new"), "").unwrap();
            file.remove().unwrap();
            file.remove().unwrap();
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        }
    }
}
