//! Random reads from an image file that is the origin of a clone.
//!
//! The user may change the file at any time, and a disk mixed from two images would be silently corrupt. So the file's
//! metadata is checked after each read. A later process recognizes the file by a digest of its length, its modification
//! time, and its first and last MiB.
//!
//! An archive may round the modification time down, as `tar` does to whole seconds. So the clone's record stores the
//! nanoseconds separately.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use rustix::fs::{Access, SeekFrom, access};
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::format::Format;
use super::partition_table::PartitionTable;
use super::qcow2::{Qcow2, ReadAt};
use super::source::{self, ImageBytes};
use super::{HEAD_BYTES, Image, ImageError, UNFINISHED};
use disk_format::SectorSize;
use model::ImageFile;
use process::locks::lock;
use process::wait;
use replication_io::snapshot::Sought;

/// A raw or qcow2 image, opened for random reads. Thread-safe.
pub struct FileDisk {
    bytes: FileBytes,
    /// The file's metadata when it was opened.
    found: Metadata,
    digest: [u8; 32],
    qcow2: Option<Mutex<Qcow2<FileBytes>>>,
    size_bytes: u64,
}

/// The bytes of an image file, up to the length that it had when it was opened.
#[derive(Clone)]
struct FileBytes {
    image: Arc<Image>,
    length_bytes: u64,
}

impl FileDisk {
    /// Opens an image for a new clone. It refuses everything that an import would, and compressed images.
    pub fn open(path: &Path, raw: bool, sector_size: SectorSize) -> Result<FileDisk, ImageError> {
        let (image, found) = open_file(path)?;
        let (_, format) = source::open(ImageBytes::new(&image)?, raw)?;
        if let Format::Compressed(compression) = format {
            return Err(Format::refuse_as_origin(path, &format!("compressed with {compression}")));
        }
        let disk = Self::of(image, found, format == Format::Raw)?;
        let path = path.to_owned();
        let length_bytes = disk.size_bytes;
        let volume_bytes = sector_size.bytes().into();
        let mut head = vec![0; HEAD_BYTES];
        disk.read(0, &mut head)?;
        if length_bytes == 0 {
            return Err(ImageError::Empty { path });
        }
        if raw {
            return Ok(disk);
        }
        if head.starts_with(UNFINISHED) {
            return Err(ImageError::Unfinished { path });
        }
        if let Some(table) = PartitionTable::find(&head, volume_bytes) {
            if table.sector_bytes != volume_bytes {
                return Err(ImageError::SectorSize { path, image_bytes: table.sector_bytes, volume_bytes });
            }
            if disk.is_raw() && length_bytes < table.disk_bytes {
                return Err(ImageError::CutShort { path, length_bytes, disk_bytes: table.disk_bytes });
            }
        }
        if !length_bytes.is_multiple_of(512) {
            return Err(ImageError::PartOfSector { path, length_bytes });
        }
        Ok(disk)
    }

    /// Opens the image of an existing clone. Fails unless the file still has the recorded [`digest`](Self::digest).
    pub fn open_again(path: &Path, record: &ImageFile, digest: &[u8; 32]) -> Result<FileDisk, ImageError> {
        let (image, found) = open_file(path).map_err(|error| match error {
            // The sandbox lets this process open only the file that had the path at its start, but does not restrict
            // `access`. So the file was replaced.
            ImageError::Read { source, path }
                if source.kind() == io::ErrorKind::PermissionDenied && access(&path, Access::READ_OK).is_ok() =>
            {
                ImageError::Changed { path }
            }
            error => error,
        })?;
        let nanoseconds = match record.nanoseconds {
            Some(recorded) if is_rounded_from(nanoseconds_of(&found), recorded) => recorded,
            _ => nanoseconds_of(&found),
        };
        if digest_of(&image, &found, nanoseconds)? == *digest {
            Self::of(image, found, record.raw)
        } else if may_have_lost_time(record, &found) {
            Err(ImageError::ChangedOrRounded { path: path.to_owned() })
        } else {
            Err(ImageError::Changed { path: path.to_owned() })
        }
    }

    /// Opens an image that cannot be recognized, because neither the file nor the record has the nanoseconds of its
    /// modification time. Returns `None` for any other image.
    pub fn open_unrecognizable(path: &Path, record: &ImageFile) -> Result<Option<FileDisk>, ImageError> {
        let (image, found) = open_file(path)?;
        if !may_have_lost_time(record, &found) {
            return Ok(None);
        }
        Self::of(image, found, record.raw).map(Some)
    }

    fn of(image: Image, found: Metadata, raw: bool) -> Result<FileDisk, ImageError> {
        let digest = digest_of(&image, &found, nanoseconds_of(&found))?;
        let bytes = FileBytes { image: Arc::new(image), length_bytes: found.len() };
        if raw {
            let size_bytes = found.len();
            return Ok(FileDisk { bytes, found, digest, qcow2: None, size_bytes });
        }
        let qcow2 = Qcow2::open(bytes.clone());
        let qcow2 = qcow2.map_err(|source| ImageError::Qcow2 { path: bytes.image.name.clone(), source })?;
        let size_bytes = qcow2.size_bytes();
        Ok(FileDisk { bytes, found, digest, qcow2: Some(Mutex::new(qcow2)), size_bytes })
    }

    pub fn is_raw(&self) -> bool {
        self.qcow2.is_none()
    }

    /// The size of the disk in the image.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// The nanoseconds of the file's modification time.
    pub fn nanoseconds(&self) -> u32 {
        nanoseconds_of(&self.found)
    }

    /// Waits until the second of the file's last modification is over, so that any later change shows even in a rounded
    /// time.
    pub fn await_next_second(&self) -> Result<(), ImageError> {
        let changed = self.found.modified().map_err(|error| self.bytes.image.read_error(error))?;
        let rest = Duration::from_secs(1) + CLOCK_LAG - Duration::from_nanos(self.nanoseconds().into());
        if let Ok(age) = SystemTime::now().duration_since(changed) {
            wait::pause(rest.saturating_sub(age));
        }
        self.checked(Ok(()))
    }

    /// Reads from the disk, with zeros beyond its end. After an error the content of `buffer` is undefined.
    pub fn read(&self, at: u64, buffer: &mut [u8]) -> Result<(), ImageError> {
        let read = match &self.qcow2 {
            Some(qcow2) => lock(qcow2).read(at, buffer).map_err(io::Error::from),
            None => self.bytes.read_at(buffer, at),
        };
        let length = self.checked(read)?;
        buffer[length..].fill(0);
        Ok(())
    }

    /// Finds the next data or hole from `at` on. Returns `u64::MAX` if there is none.
    pub fn seek(&self, at: u64, sought: Sought) -> Result<u64, ImageError> {
        let file = &self.bytes.image.file;
        let found = match (&self.qcow2, sought) {
            (Some(qcow2), Sought::Data) => lock(qcow2).next_data(at).map_err(io::Error::from),
            (Some(qcow2), Sought::Hole) => lock(qcow2).next_hole(at).map_err(io::Error::from),
            (None, _) => {
                let place = if sought == Sought::Data { SeekFrom::Data(at) } else { SeekFrom::Hole(at) };
                match rustix::fs::seek(file, place) {
                    Err(Errno::NXIO) => Ok(self.size_bytes),
                    found => found.map_err(io::Error::from),
                }
            }
        };
        let found = self.checked(found)?;
        Ok(if found < self.size_bytes { found } else { u64::MAX })
    }

    /// Passes on the result of a read only if the path still names the same, unmodified file.
    fn checked<T>(&self, done: io::Result<T>) -> Result<T, ImageError> {
        let image = &self.bytes.image;
        let identity = |file: &Metadata| (file.dev(), file.ino(), file.len(), file.mtime(), file.mtime_nsec());
        let now = image.name.metadata().map_err(|error| image.read_error(error))?;
        if identity(&now) != identity(&self.found) {
            return Err(ImageError::Changed { path: image.name.clone() });
        }
        done.map_err(|error| image.read_error(error))
    }
}

impl ReadAt for FileBytes {
    fn length_bytes(&self) -> u64 {
        self.length_bytes
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let length = self.length_bytes.saturating_sub(at).min(buffer.len() as u64) as usize;
        self.image.file.read_exact_at(&mut buffer[..length], at)?;
        Ok(length)
    }
}

fn open_file(path: &Path) -> Result<(Image, Metadata), ImageError> {
    let unread = |source| ImageError::Read { path: path.to_owned(), source };
    // Opening a pipe would wait.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).map_err(unread)?;
    let found = file.metadata().map_err(unread)?;
    if found.is_file() {
        Ok((Image::new(file, path), found))
    } else {
        Err(Format::refuse_as_origin(path, "no regular file"))
    }
}

/// Fails if the image of an existing clone is missing, or has another modification time. This needs no key.
pub fn check_in_place(path: &Path, record: &ImageFile) -> Result<(), ImageError> {
    let (_, found) = open_file(path)?;
    let present = nanoseconds_of(&found);
    match record.nanoseconds {
        Some(recorded) if present != recorded && !is_rounded_from(present, recorded) => {
            Err(ImageError::Changed { path: path.to_owned() })
        }
        _ => Ok(()),
    }
}

fn nanoseconds_of(file: &Metadata) -> u32 {
    file.mtime_nsec() as u32
}

/// Returns true if `present` can result from `recorded` by the rounding of an archive or a file system.
fn is_rounded_from(present: u32, recorded: u32) -> bool {
    RESOLUTIONS_NS.iter().any(|resolution| present == recorded - recorded % resolution)
}

fn may_have_lost_time(record: &ImageFile, file: &Metadata) -> bool {
    record.nanoseconds.is_none() && nanoseconds_of(file).is_multiple_of(RESOLUTIONS_NS[0])
}

/// Computes the digest that identifies an image. It is part of the disk format.
///
/// A copy of the file that keeps the modification time, as `cp -p` does, has the same digest.
fn digest_of(image: &Image, found: &Metadata, nanoseconds: u32) -> Result<[u8; 32], ImageError> {
    let mut digest = Sha256::new_with_prefix(format!("{} {} {nanoseconds}\n", found.len(), found.mtime()));
    let mut end = vec![0; found.len().min(HEAD_BYTES as u64) as usize];
    for at in [0, found.len() - end.len() as u64] {
        image.file.read_exact_at(&mut end, at).map_err(|error| image.read_error(error))?;
        digest.update(&end);
    }
    Ok(digest.finalize().into())
}

/// The resolutions at which archives and file systems store a time, the finest first: from SMB and NTFS to `tar`.
const RESOLUTIONS_NS: [u32; 5] = [100, 1_000, 1_000_000, 10_000_000, 1_000_000_000];
/// How far the clock behind file times may lag: up to one kernel tick.
const CLOCK_LAG: Duration = Duration::from_millis(20);
