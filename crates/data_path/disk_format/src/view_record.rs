//! Stores the last view that a copy has accepted, as `view.json` in the copy's folder.
//!
//! This module treats the record as bytes, except for what a merge and the first release need of it. The region table
//! holds the number of the accepted view, and decides which views are refused. The record holds the rest of the view,
//! for the next process that opens the copy. So a caller must replace the record **before** it raises that number:
//! after a crash, the record may be of a later view than the accepted one, but never of an earlier one.

use std::io;
use std::path::Path;

use serde::Deserialize;

use super::record_file::RecordFile;
use super::reserve::Reserve;
use super::{RegionTableFile, StoreError, checksum};
use model::View;
use process::durable::ReplaceError;

/// The longest record.
pub const VIEW_RECORD_BYTES_MAX: usize = 64 * 1024;

/// Reads the record. Returns `None` if the copy has never accepted a view, and fails if the file is too long.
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

/// Reads the allowed writers of an unencrypted volume from a record of the first release. Later releases store them in
/// the superblock.
pub(super) fn writers_in_view(dir: &Path) -> Result<Vec<String>, StoreError> {
    let Some(content) = read_view_record(dir)? else { return Ok(Vec::new()) };
    if checksum::verify(&content).is_err() {
        return Ok(Vec::new());
    }
    match serde_json::from_slice::<Record<RecordedView>>(&content) {
        Ok(record) => Ok(record.view.writers),
        Err(_) => Ok(Vec::new()),
    }
}

/// The view in the record. `None` if there is no record that can be used.
pub(crate) fn last_view(dir: &Path) -> Option<View> {
    let content = read_view_record(dir).ok()??;
    checksum::verify(&content).ok()?;
    serde_json::from_slice::<Record<View>>(&content).ok().map(|record| record.view)
}

/// Durably replaces the record, even on a full disk. The caller must hold the [`Store`](super::Store) exclusively.
///
/// The error tells whether the old record is certainly still in force.
pub fn replace_view_record(dir: &Path, record: &[u8]) -> Result<(), ReplaceError> {
    let file = view_file(dir);
    if record.len() > VIEW_RECORD_BYTES_MAX {
        return Err(ReplaceError::Untouched { path: file.path(), source: too_long(io::ErrorKind::InvalidInput) });
    }
    file.replace(record)?;
    keep_room_for_views(dir);
    Ok(())
}

/// Reserves the space that later records need on a full disk, as far as space is free.
pub fn keep_room_for_views(dir: &Path) {
    if let Err(error) = view_file(dir).keep_spare() {
        log::debug!("{}: cannot make a spare for {VIEW_RECORD_FILE}: {error}", dir.display());
    }
    Reserve::of(dir).renew();
}

pub(crate) fn view_file(dir: &Path) -> RecordFile<'_> {
    RecordFile { dir, name: VIEW_RECORD_FILE, bytes_max: VIEW_RECORD_BYTES_MAX, is_current: has_accepted_view }
}

/// Whether a record has the view that the region table has accepted.
fn has_accepted_view(dir: &Path, content: &[u8]) -> bool {
    let Ok(Record { view }) = serde_json::from_slice::<Record<View>>(content) else { return false };
    RegionTableFile::peek_accepted(dir, view.volume).is_ok_and(|accepted| accepted == view.number.0)
}

fn too_long(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, format!("it has more than {VIEW_RECORD_BYTES_MAX} bytes"))
}

#[derive(Deserialize)]
struct Record<V> {
    view: V,
}

#[derive(Deserialize)]
struct RecordedView {
    #[serde(default)]
    writers: Vec<String>,
}

/// The file with the last view that a copy has accepted.
pub const VIEW_RECORD_FILE: &str = "view.json";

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
