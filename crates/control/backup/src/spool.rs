//! Bytes that may be too many for memory, such as the list of a large disk.

use std::env;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;

use crate::BackupError;

/// Bytes that do not change. Few are kept in memory, and many in a temporary file without a name. A clone shares them.
#[derive(Clone)]
pub struct Spool(Content);

#[derive(Clone)]
enum Content {
    Memory(Bytes),
    File { file: Arc<File>, length_bytes: u64 },
}

impl Spool {
    pub fn length_bytes(&self) -> u64 {
        match &self.0 {
            Content::Memory(bytes) => bytes.len() as u64,
            Content::File { length_bytes, .. } => *length_bytes,
        }
    }

    /// All bytes, in memory.
    pub fn to_bytes(&self) -> Result<Bytes, BackupError> {
        self.part(0..self.length_bytes())
    }

    /// The bytes in a range, in memory. Panics if the range is not within the spool.
    pub fn part(&self, range: Range<u64>) -> Result<Bytes, BackupError> {
        match &self.0 {
            Content::Memory(bytes) => Ok(bytes.slice(range.start as usize..range.end as usize)),
            Content::File { file, .. } => {
                let mut part = vec![0; (range.end - range.start) as usize];
                file.read_exact_at(&mut part, range.start).map_err(BackupError::Spool)?;
                Ok(part.into())
            }
        }
    }

    /// All bytes, as consecutive parts of `part_bytes`. The last part may be shorter.
    pub fn parts(&self, part_bytes: usize) -> impl Iterator<Item = Result<Bytes, BackupError>> + use<> {
        let spool = self.clone();
        let end = self.length_bytes();
        (0..end).step_by(part_bytes).map(move |start| spool.part(start..end.min(start + part_bytes as u64)))
    }

    /// All bytes, as records of `record_bytes` that this process has written or checked.
    pub(crate) fn records<Record>(
        &self,
        record_bytes: usize,
        decode: fn(&[u8]) -> Option<Record>,
    ) -> impl Iterator<Item = Result<Record, BackupError>> + use<Record> {
        let changed = || BackupError::Spool(io::Error::other("its content has changed"));
        self.parts(record_bytes * RECORDS_IN_PART).flat_map(move |part| match part {
            Ok(part) => part.chunks(record_bytes).map(|record| decode(record).ok_or_else(changed)).collect(),
            Err(error) => vec![Err(error)],
        })
    }
}

impl From<Vec<u8>> for Spool {
    fn from(bytes: Vec<u8>) -> Spool {
        Spool(Content::Memory(bytes.into()))
    }
}

/// Collects the bytes of a [`Spool`].
#[derive(Default)]
pub struct SpoolWriter {
    memory: Vec<u8>,
    /// Has all bytes, once they have outgrown the memory.
    file: Option<BufWriter<File>>,
    length_bytes: u64,
}

impl SpoolWriter {
    pub fn length_bytes(&self) -> u64 {
        self.length_bytes
    }

    pub fn append(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        let had_room = self.length_bytes <= MEMORY_BYTES_MAX;
        self.length_bytes += bytes.len() as u64;
        if had_room && self.length_bytes > MEMORY_BYTES_MAX {
            self.move_to_file().map_err(BackupError::Spool)?;
        }
        match &mut self.file {
            Some(file) => file.write_all(bytes).map_err(BackupError::Spool)?,
            None => self.memory.extend_from_slice(bytes),
        }
        Ok(())
    }

    pub fn finish(self) -> Result<Spool, BackupError> {
        let Some(file) = self.file else { return Ok(self.memory.into()) };
        let file = file.into_inner().map_err(|error| BackupError::Spool(error.into_error()))?;
        Ok(Spool(Content::File { file: Arc::new(file), length_bytes: self.length_bytes }))
    }

    /// Moves the bytes to a temporary file. They stay in memory if this process can make no such file.
    fn move_to_file(&mut self) -> io::Result<()> {
        let Ok(file) = temporary_file() else { return Ok(()) };
        let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
        file.write_all(&std::mem::take(&mut self.memory))?;
        self.file = Some(file);
        Ok(())
    }
}

/// Makes a file in `TMPDIR`, or else in `/var/tmp`, because `/tmp` is often memory.
pub fn temporary_file() -> io::Result<File> {
    if env::var_os("TMPDIR").is_some() {
        return tempfile::tempfile();
    }
    tempfile::tempfile_in("/var/tmp").or_else(|_| tempfile::tempfile())
}

/// The list of 315 GiB of data fits.
const MEMORY_BYTES_MAX: u64 = 16 << 20;
const RECORDS_IN_PART: usize = 4096;
const BUFFER_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_beyond_the_memory_come_back_from_a_file() {
        let bytes: Vec<u8> = (0..MEMORY_BYTES_MAX + 1000).map(|number| (number % 251) as u8).collect();
        let mut writer = SpoolWriter::default();
        bytes.chunks(100_000).try_for_each(|part| writer.append(part)).unwrap();
        let spool = writer.finish().unwrap();
        assert!(matches!(spool.0, Content::File { .. }));
        assert!(spool.parts(3 << 20).map(Result::unwrap).collect::<Vec<_>>().concat() == bytes);
    }
}
