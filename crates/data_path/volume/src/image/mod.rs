//! Imports a disk image into a volume, and exports a volume to a raw image.
//!
//! An import replaces the whole content of the volume: by the disk in the image, followed by zeros. An export has
//! exactly the volume's size. Both keep holes: blocks of zeros take no space at the target, and ranges that the file
//! system or the image marks as empty are not even read.
//!
//! Most checks come before the first write. A copy that fails later, or is interrupted by a signal or a power failure,
//! must not leave half a disk that looks complete. So the first `HEAD_BYTES` of a disk, with its partition table, boot
//! loader or superblock, are written last. A file that an export writes gets its name only when it is complete: see
//! [`ExportFile`].
//!
//! An image may come from an untrusted source, and this process holds the volume's key. So images are decoded by safe
//! Rust only, in bounded memory, and an image cannot make sealblk open another file.

mod compression;
pub mod content;
mod draft;
mod error;
mod export;
mod export_file;
pub(crate) mod file;
mod format;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../../fuzz/harness/image.rs"]
pub mod fuzz;
mod import;
mod partition_table;
mod qcow2;
mod reading;
pub mod revert;
mod source;
mod sparse_write;
mod target;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read};
use std::net::Shutdown;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;

pub use error::{ExportError, ImageError, ImportError, Remains};
#[cfg(test)]
pub(crate) use export::export;
pub use export_file::ExportFile;
pub use file::check_in_place;
pub use import::{ImportOptions, Imported, import};
pub use target::Target;

use super::Volume;

/// An open image to read or write, and its name in errors.
#[derive(Debug)]
pub struct Image {
    file: File,
    name: PathBuf,
    stop: Option<UnixStream>,
}

impl Image {
    /// Wraps `file`, which is a regular file, a pipe or a block device. An import reads it from its current position.
    pub fn new(file: File, name: &Path) -> Image {
        Image { file, name: name.to_owned(), stop: None }
    }

    /// Makes the import end with [`ImageError::Stopped`] as soon as `stop` is readable.
    pub fn until(self, stop: UnixStream) -> Image {
        Image { stop: Some(stop), ..self }
    }

    /// Returns true if the import has to stop. With `wait`, first blocks until it has to stop or the image is readable.
    fn is_stopped(&self, wait: bool) -> io::Result<bool> {
        let Some(stop) = &self.stop else { return Ok(false) };
        let mut polled = [PollFd::new(stop, PollFlags::IN), PollFd::from_borrowed_fd(self.file.as_fd(), PollFlags::IN)];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        loop {
            match rustix::event::poll(&mut polled, if wait { None } else { Some(&now) }) {
                Ok(_) => return Ok(!polled[0].revents().is_empty()),
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Ends a read that waits for a pipe, and all later ones.
    fn give_up(&self) {
        if let Some(stop) = &self.stop {
            // After a failure, the read ends with the next bytes.
            let _ = stop.shutdown(Shutdown::Read);
        }
    }

    fn read_error(&self, source: io::Error) -> ImageError {
        match self.is_stopped(false) {
            Ok(true) => ImageError::Stopped { path: self.name.clone() },
            _ => ImageError::Read { path: self.name.clone(), source },
        }
    }

    fn write_error(&self, source: io::Error) -> ImageError {
        ImageError::Write { path: self.name.clone(), source }
    }

    fn refuse_data_of(&self, volume: &Volume) -> Result<(), ImageError> {
        if volume.is_stored_in(&self.file).map_err(|error| self.read_error(error))? {
            return Err(ImageError::Itself { path: self.name.clone() });
        }
        Ok(())
    }
}

/// Splits a range into pieces of at most `length_max` bytes, each with its start and length.
fn pieces(range: Range<u64>, length_max: usize) -> impl Iterator<Item = (u64, usize)> {
    let starts = range.clone().step_by(length_max);
    starts.map(move |start| (start, (range.end - start).min(length_max as u64) as usize))
}

/// Reads until the buffer is full or the source ends.
fn read_full(source: &mut (impl Read + ?Sized), buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match source.read(&mut buffer[length..]) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

/// The length of a read or write: a multiple of every sector size.
const BUFFER_BYTES: usize = block_io::pass::PIECE_BYTES as usize;

/// Size of the part of a disk that is written last.
const HEAD_BYTES: usize = BUFFER_BYTES;

/// The mark that an export begins with until it is complete. The next export may overwrite such a file, and an import
/// refuses it.
const UNFINISHED: &[u8] = b"This export of sealblk is not complete. Do not use it as a disk.\n";
