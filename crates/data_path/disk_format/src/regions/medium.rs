//! The storage of a region table.
//!
//! A guest's write may wait for a row, and an `fdatasync` makes the drive flush all that its cache holds. So the file is
//! opened for direct I/O where the drive takes single blocks. The kernel then sends a durable write with the flag
//! *force unit access*, which leaves the guest's data in the cache, if the drive knows that flag.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use rustix::io::{Errno, ReadWriteFlags};

use super::block::BLOCK_BYTES;
use crate::reserve::{Reserve, Share};
use block_io::buffer::Scratch;
use block_io::file::BlockFile;

/// The storage of a table: a file, or in tests a disk that fails on request. It moves whole blocks.
pub(super) trait Medium: fmt::Debug + Send {
    fn length_bytes(&self) -> io::Result<u64>;
    fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;

    /// The open file, if the medium is one.
    fn file(&self) -> Option<Arc<File>> {
        None
    }

    /// Writes bytes and makes them durable. Earlier writes may not be.
    fn write_durably(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes, offset)?;
        self.sync()
    }
}

/// The file of a table.
#[derive(Debug)]
pub(super) struct TableFile {
    file: Arc<File>,
    reserve: Reserve,
}

impl TableFile {
    /// Opens the file at `path`, in the folder `dir` of a copy, for its owner.
    pub(super) fn open(dir: &Path, path: &Path) -> io::Result<TableFile> {
        let file = match BlockFile::open_direct(path, false) {
            Ok(direct) if direct.offset_align() <= BLOCK_BYTES => direct.into_file(),
            _ => OpenOptions::new().read(true).write(true).open(path)?,
        };
        Ok(TableFile { file: Arc::new(file), reserve: Reserve::of(dir) })
    }

    /// Opens the file for a look, while another process may own it.
    pub(super) fn open_to_read(dir: &Path, path: &Path) -> io::Result<TableFile> {
        Ok(TableFile { file: Arc::new(File::open(path)?), reserve: Reserve::of(dir) })
    }

    fn write_with(&self, bytes: &[u8], offset: u64, flags: ReadWriteFlags) -> io::Result<()> {
        let mut scratch = Scratch::default();
        let aligned = scratch.bytes(bytes.len());
        aligned.copy_from_slice(bytes);
        #[cfg(test)]
        crate::damage_tests::bad_sector::write(&self.file, offset, bytes.len());
        self.reserve.lend(Share::All, || {
            let mut done = 0;
            while done < aligned.len() {
                let rest = [IoSlice::new(&aligned[done..])];
                match rustix::io::pwritev2(&self.file, &rest, offset + done as u64, flags) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(written) => done += written,
                    Err(Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Ok(())
        })
    }
}

impl Medium for TableFile {
    fn file(&self) -> Option<Arc<File>> {
        Some(self.file.clone())
    }

    fn length_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        #[cfg(test)]
        crate::damage_tests::bad_sector::read(&self.file, offset, bytes.len())?;
        let mut scratch = Scratch::default();
        let aligned = scratch.bytes(bytes.len());
        self.file.read_exact_at(aligned, offset)?;
        bytes.copy_from_slice(aligned);
        Ok(())
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_with(bytes, offset, ReadWriteFlags::empty())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write_durably(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_with(bytes, offset, ReadWriteFlags::DSYNC)
    }
}
