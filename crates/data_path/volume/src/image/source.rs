//! Reads the disk in an image, whatever the format of the image is.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::unix::fs::{FileExt, FileTypeExt};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::format::Format;
use super::qcow2::{Qcow2, ReadAt};
use super::{BUFFER_BYTES, Image, ImageError, read_full};
use block_io::file::is_written_by_qemu;

/// The disk in an image. Unless its length is known, it can be read only once, from start to end.
pub trait ImageDisk: Send {
    /// The length, if it is known in advance.
    fn length_bytes(&self) -> Option<u64>;
    /// The next offset from `at` on that may have data. Everything before it is zeros.
    fn next_data(&mut self, at: u64) -> io::Result<u64>;
    /// Fills the buffer from `at`, which is the end of the last read or the result of `next_data`. Returns fewer bytes
    /// only at the end.
    fn read(&mut self, at: u64, buffer: &mut [u8]) -> io::Result<usize>;
}

/// Detects the format of an image and opens the disk in it. With `raw`, the image's bytes are the disk.
pub fn open<'a>(bytes: ImageBytes<'a>, raw: bool) -> Result<(Box<dyn ImageDisk + 'a>, Format), ImageError> {
    let image = bytes.image;
    let extent = bytes.extent;
    let (head, bytes) = peek(bytes).map_err(|error| image.read_error(error))?;
    if head.is_empty() {
        return Err(ImageError::Empty { path: image.name.clone() });
    }
    let format = if raw { Format::Raw } else { Format::of(&head, &image.name)? };
    let disk: Box<dyn ImageDisk + 'a> = match (format, extent) {
        (Format::Raw, Some(extent)) => {
            if !raw {
                let mut tail = [0; Format::TAIL_BYTES];
                let at = extent.length_bytes.saturating_sub(Format::TAIL_BYTES as u64);
                extent.read_at(&mut tail, at).map_err(|error| image.read_error(error))?;
                Format::check_tail(&tail, &image.name)?;
            }
            Box::new(extent)
        }
        (Format::Raw, None) => Box::new(Stream(bytes)),
        (Format::Qcow2, Some(extent)) => {
            let opened = Qcow2::open(extent);
            Box::new(opened.map_err(|source| ImageError::Qcow2 { path: image.name.clone(), source })?)
        }
        (Format::Qcow2, None) => return Err(Format::refuse_piped_qcow2(&image.name)),
        (Format::Compressed(compression), _) => {
            let (head, plain) = peek(compression.decode(bytes)).map_err(|error| image.read_error(error))?;
            Format::check_decompressed(&head, compression, &image.name)?;
            Box::new(Stream(plain))
        }
    };
    Ok((disk, format))
}

/// Reads enough of `bytes` to detect a format. Returns that beginning, and a reader that starts over from it.
fn peek<'a>(mut bytes: impl Read + Send + 'a) -> io::Result<(Vec<u8>, Box<dyn Read + Send + 'a>)> {
    let mut head = vec![0; Format::HEAD_BYTES];
    let length = read_full(&mut bytes, &mut head)?;
    head.truncate(length);
    Ok((head.clone(), Box::new(Cursor::new(head).chain(bytes))))
}

/// Reads the bytes of an image in order. Fails when the import has to stop.
pub struct ImageBytes<'a> {
    image: &'a Image,
    /// The range of the file or device that is the image. `None` for a pipe.
    extent: Option<FileExtent<'a>>,
    digest: Option<&'a mut Sha256>,
}

impl<'a> ImageBytes<'a> {
    pub fn new(image: &'a Image) -> Result<ImageBytes<'a>, ImageError> {
        let extent = FileExtent::of(&image.file).map_err(|error| image.read_error(error))?;
        // On a file system without locks, QEMU's cannot be seen. That is no reason to refuse the image.
        if extent.is_some() && is_written_by_qemu(&image.file).unwrap_or(false) {
            return Err(ImageError::Written { path: image.name.clone() });
        }
        Ok(ImageBytes { image, extent, digest: None })
    }

    /// Whether the image is a file or device, which can be read again.
    pub fn is_file(&self) -> bool {
        self.extent.is_some()
    }

    /// Adds all bytes that are read from now on to `digest`.
    pub fn digest_into(&mut self, digest: &'a mut Sha256) {
        self.digest = Some(digest);
    }

    /// Computes the digest of a file, and returns to its start.
    pub fn digest_of_file(&mut self) -> Result<Sha256, ImageError> {
        let mut read_all = || {
            let start = rustix::fs::tell(&self.image.file)?;
            let mut digest = Sha256::new();
            let mut buffer = vec![0; BUFFER_BYTES];
            loop {
                match read_full(self, &mut buffer)? {
                    0 => break,
                    length => digest.update(&buffer[..length]),
                }
            }
            rustix::fs::seek(&self.image.file, SeekFrom::Start(start))?;
            Ok(digest)
        };
        let digest = read_all();
        digest.map_err(|error| self.image.read_error(error))
    }
}

impl Read for ImageBytes<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.image.is_stopped(true)? {
            return Err(io::Error::other("interrupted"));
        }
        let length = (&self.image.file).read(buffer)?;
        if let Some(digest) = &mut self.digest {
            digest.update(&buffer[..length]);
        }
        Ok(length)
    }
}

/// A regular file or block device, from its current position to its end.
#[derive(Clone, Copy)]
struct FileExtent<'a> {
    file: &'a File,
    start: u64,
    length_bytes: u64,
}

impl<'a> FileExtent<'a> {
    fn of(file: &'a File) -> io::Result<Option<FileExtent<'a>>> {
        let kind = file.metadata()?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Ok(None);
        }
        let start = rustix::fs::tell(file)?;
        let end = rustix::fs::seek(file, SeekFrom::End(0))?;
        rustix::fs::seek(file, SeekFrom::Start(start))?;
        Ok(Some(FileExtent { file, start, length_bytes: end.saturating_sub(start) }))
    }
}

impl ReadAt for FileExtent<'_> {
    fn length_bytes(&self) -> u64 {
        self.length_bytes
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let start = self.start.saturating_add(at);
        let mut length = 0;
        while length < buffer.len() {
            match self.file.read_at(&mut buffer[length..], start.saturating_add(length as u64)) {
                Ok(0) => break,
                Ok(count) => length += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(length)
    }
}

impl ImageDisk for FileExtent<'_> {
    fn length_bytes(&self) -> Option<u64> {
        Some(self.length_bytes)
    }

    fn next_data(&mut self, at: u64) -> io::Result<u64> {
        match rustix::fs::seek(self.file, SeekFrom::Data(self.start + at)) {
            Ok(position) => Ok(position - self.start),
            Err(Errno::NXIO) => Ok(self.length_bytes),
            // Block devices do not support SEEK_DATA.
            Err(Errno::INVAL) => Ok(at),
            Err(errno) => Err(errno.into()),
        }
    }

    fn read(&mut self, at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_at(buffer, at)
    }
}

impl ImageDisk for Qcow2<FileExtent<'_>> {
    fn length_bytes(&self) -> Option<u64> {
        Some(self.size_bytes())
    }

    fn next_data(&mut self, at: u64) -> io::Result<u64> {
        Ok(Qcow2::next_data(self, at)?)
    }

    fn read(&mut self, at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(Qcow2::read(self, at, buffer)?)
    }
}

/// A disk that can only be read in order.
struct Stream<'a>(Box<dyn Read + Send + 'a>);

impl ImageDisk for Stream<'_> {
    fn length_bytes(&self) -> Option<u64> {
        None
    }

    fn next_data(&mut self, at: u64) -> io::Result<u64> {
        Ok(at)
    }

    fn read(&mut self, _at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        read_full(&mut self.0, buffer)
    }
}
