//! The stored bytes of a copy's records. Comparing them with earlier ones is far quicker than parsing them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::SUPERBLOCK_FILE;
use super::regions::{HEADERS_BYTES, REGIONS_FILE};
use super::superblock::SUPERBLOCK_BYTES_MAX;
use super::view_record::{VIEW_RECORD_BYTES_MAX, VIEW_RECORD_FILE};

/// The bytes of all records that say what a copy contains, unchecked.
#[derive(Debug, PartialEq, Eq)]
pub struct RecordBytes {
    superblock: Option<Vec<u8>>,
    view: Option<Vec<u8>>,
    table_headers: Option<Vec<u8>>,
}

impl RecordBytes {
    pub(crate) fn read(dir: &Path) -> io::Result<RecordBytes> {
        Ok(RecordBytes {
            superblock: read_start(&dir.join(SUPERBLOCK_FILE), SUPERBLOCK_BYTES_MAX + 1)?,
            view: read_start(&dir.join(VIEW_RECORD_FILE), VIEW_RECORD_BYTES_MAX + 1)?,
            table_headers: read_start(&dir.join(REGIONS_FILE), HEADERS_BYTES)?,
        })
    }
}

/// Reads at most `bytes_max` of a file. Returns `None` if the file does not exist.
fn read_start(path: &Path, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut content = Vec::with_capacity(USUAL_BYTES_MAX);
    file.take(bytes_max as u64).read_to_end(&mut content)?;
    Ok(Some(content))
}

/// The room that lets one read get all of a usual record.
const USUAL_BYTES_MAX: usize = 4096;
