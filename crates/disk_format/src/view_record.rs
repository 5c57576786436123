//! The record of the view that a copy accepted last: `view.json` in the volume's folder.
//!
//! This module does not look into the record, except for one member that the first release had there. The region table
//! has the number of the accepted view, and decides which views are refused. The record has the rest of the view, for the
//! next process that opens the copy. So a caller replaces it **before** it raises that number: after a crash, the record
//! can be of a later view than the accepted one, and never of an earlier one.

use std::io;
use std::path::Path;

use serde::Deserialize;

use super::record_file::RecordFile;
use super::reserve::Reserve;
use super::{StoreError, checksum};
use block_io::replace::ReplaceError;

/// The longest record.
pub const VIEW_RECORD_BYTES_MAX: usize = 64 * 1024;

/// Reads the record. `None` if the copy has never accepted a view.
///
/// # Errors
///
/// [`StoreError::Io`], also for a file that is too long.
pub fn read_view_record(dir: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    let file = view_file(dir);
    let error = match file.read() {
        Ok(content) if content.len() <= VIEW_RECORD_BYTES_MAX => return Ok(Some(content)),
        Ok(_) => too_long(io::ErrorKind::InvalidData),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => error,
    };
    Err(StoreError::io(&file.path(), "read")(error))
}

/// The nodes that may write a volume without encryption beside its members, if the first release has written the record. Today the
/// superblock has them.
pub(super) fn writers_in_view(dir: &Path) -> Result<Vec<String>, StoreError> {
    let record = read_view_record(dir)?.filter(|record| checksum::verify(record).is_ok()).unwrap_or_default();
    Ok(serde_json::from_slice::<Record>(&record).map(|record| record.view.writers).unwrap_or_default())
}

/// Replaces the record durably, also on a full disk. The caller has the [`Store`](super::Store) with exclusive access.
///
/// # Errors
///
/// [`ReplaceError`], which tells whether the old record is certainly still in force.
pub fn replace_view_record(dir: &Path, record: &[u8]) -> Result<(), ReplaceError> {
    let file = view_file(dir);
    if record.len() > VIEW_RECORD_BYTES_MAX {
        return Err(ReplaceError::Untouched { path: file.path(), source: too_long(io::ErrorKind::InvalidInput) });
    }
    file.replace(record)?;
    keep_room_for_views(dir);
    Ok(())
}

/// Sets the room aside that later records need on a full disk, as far as there is some.
pub fn keep_room_for_views(dir: &Path) {
    if let Err(error) = view_file(dir).keep_spare() {
        log::debug!("{}: cannot make a spare for {VIEW_RECORD_FILE}: {error}", dir.display());
    }
    Reserve::of(dir).renew();
}

fn view_file(dir: &Path) -> RecordFile<'_> {
    RecordFile { dir, name: VIEW_RECORD_FILE, bytes_max: VIEW_RECORD_BYTES_MAX }
}

fn too_long(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, format!("it has more than {VIEW_RECORD_BYTES_MAX} bytes"))
}

#[derive(Deserialize)]
struct Record {
    view: RecordedView,
}

#[derive(Deserialize)]
struct RecordedView {
    #[serde(default)]
    writers: Vec<String>,
}

const VIEW_RECORD_FILE: &str = "view.json";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_record_is_in_force() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_view_record(dir.path()).unwrap(), None);
        for record in [b"{\"number\": 1}".to_vec(), vec![b' '; VIEW_RECORD_BYTES_MAX], b"{}".to_vec()] {
            replace_view_record(dir.path(), &record).unwrap();
            assert_eq!(read_view_record(dir.path()).unwrap(), Some(record));
        }
    }

    #[test]
    fn a_record_that_is_too_long_is_neither_written_nor_read() {
        let dir = tempfile::tempdir().unwrap();
        replace_view_record(dir.path(), b"old").unwrap();
        let long = vec![b' '; VIEW_RECORD_BYTES_MAX + 1];
        let error = replace_view_record(dir.path(), &long).unwrap_err();
        assert!(error.to_string().contains("view.json"), "{error}");
        assert_eq!(read_view_record(dir.path()).unwrap(), Some(b"old".to_vec()));

        std::fs::write(dir.path().join(VIEW_RECORD_FILE), long).unwrap();
        assert!(read_view_record(dir.path()).is_err());
    }
}
