//! Reads the disk in an image file at any place, for as long as a clone needs it.
//!
//! The user may change the file at any time. A disk made of two images would be damaged without a sign. So the file is
//! looked at after each read, and a later process recognizes it by a digest of its length, its time of change and both its ends.
//!
//! An archive may round that time down, as `tar` does to whole seconds. So the clone's record has the nanoseconds, too.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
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
use replication_io::snapshot::Sought;

/// Any thread may read it.
pub struct FileDisk {
    bytes: FileBytes,
    /// As it was when it was opened.
    found: Metadata,
    digest: [u8; 32],
    qcow2: Option<Mutex<Qcow2<FileBytes>>>,
    size_bytes: u64,
}

#[derive(Clone)]
struct FileBytes {
    image: Arc<Image>,
    length_bytes: u64,
}

impl FileDisk {
    /// Opens an image for a new clone, and refuses what an import would.
    pub fn open(path: &Path, raw: bool, sector_size: SectorSize) -> Result<FileDisk, ImageError> {
        let (image, found) = open_file(path)?;
        let format = source::open(ImageBytes::new(&image)?, raw)?.1;
        if let Format::Compressed(compression) = format {
            return Err(Format::refuse_as_origin(path, &format!("compressed with {compression}")));
        }
        let disk = Self::of(image, found, format == Format::Raw)?;
        let path = path.to_owned();
        let length_bytes = disk.size_bytes;
        let volume_bytes = sector_size.bytes().into();
        let mut head = vec![0; HEAD_BYTES];
        disk.read(0, &mut head)?;
        match PartitionTable::find(&head, volume_bytes) {
            _ if length_bytes == 0 => Err(ImageError::Empty { path }),
            _ if raw => Ok(disk),
            _ if head.starts_with(UNFINISHED) => Err(ImageError::Unfinished { path }),
            Some(PartitionTable { sector_bytes: image_bytes, .. }) if image_bytes != volume_bytes => {
                Err(ImageError::SectorSize { path, image_bytes, volume_bytes })
            }
            Some(PartitionTable { disk_bytes, .. }) if disk.is_raw() && length_bytes < disk_bytes => {
                Err(ImageError::CutShort { path, length_bytes, disk_bytes })
            }
            _ if !length_bytes.is_multiple_of(512) => Err(ImageError::PartOfSector { path, length_bytes }),
            _ => Ok(disk),
        }
    }

    /// Opens the image that had this record and this [`digest`](Self::digest).
    pub fn open_again(path: &Path, record: &ImageFile, digest: &[u8; 32]) -> Result<FileDisk, ImageError> {
        let (image, found) = open_file(path).map_err(|error| match error {
            // The sandbox lets this process open only the file that had the path at its start. It does not hold for this call.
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

    /// Opens an image that cannot be recognized, because neither the file nor the record has its nanoseconds any more. None for
    /// every other image.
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
        let qcow2 = (!raw).then(|| Qcow2::open(bytes.clone())).transpose();
        let qcow2 = qcow2.map_err(|source| ImageError::Qcow2 { path: bytes.image.name.clone(), source })?;
        let size_bytes = qcow2.as_ref().map_or(found.len(), Qcow2::size_bytes);
        Ok(FileDisk { bytes, found, digest, qcow2: qcow2.map(Mutex::new), size_bytes })
    }

    pub fn is_raw(&self) -> bool {
        self.qcow2.is_none()
    }

    /// Of the disk.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// The nanoseconds of the file's time of change.
    pub fn nanoseconds(&self) -> u32 {
        nanoseconds_of(&self.found)
    }

    /// Waits until the second in which the file was last changed is over. Any later change then shows in a rounded time, too.
    pub fn await_next_second(&self) -> Result<(), ImageError> {
        let changed = self.found.modified().map_err(|error| self.bytes.image.read_error(error))?;
        let rest = Duration::from_secs(1) + CLOCK_LAG - Duration::from_nanos(self.nanoseconds().into());
        if let Ok(age) = SystemTime::now().duration_since(changed) {
            thread::sleep(rest.saturating_sub(age));
        }
        self.checked(Ok(()))
    }

    /// Beyond the end of the disk there are zeros. After an error the memory may have any content.
    pub fn read(&self, at: u64, buffer: &mut [u8]) -> Result<(), ImageError> {
        let read = match &self.qcow2 {
            Some(qcow2) => lock(qcow2).read(at, buffer).map_err(io::Error::from),
            None => self.bytes.read_at(buffer, at),
        };
        self.checked(read).map(|length| buffer[length..].fill(0))
    }

    /// The first byte from `at` on that is in data, or in a hole. `u64::MAX` if there is none.
    pub fn seek(&self, at: u64, sought: Sought) -> Result<u64, ImageError> {
        let file = &self.bytes.image.file;
        let found = match (&self.qcow2, sought) {
            (Some(qcow2), Sought::Data) => lock(qcow2).next_data(at).map_err(io::Error::from),
            (Some(qcow2), Sought::Hole) => lock(qcow2).next_hole(at).map_err(io::Error::from),
            (None, _) => {
                match rustix::fs::seek(
                    file,
                    if sought == Sought::Data { SeekFrom::Data(at) } else { SeekFrom::Hole(at) },
                ) {
                    Err(Errno::NXIO) => Ok(self.size_bytes),
                    found => found.map_err(io::Error::from),
                }
            }
        };
        self.checked(found).map(|found| if found < self.size_bytes { found } else { u64::MAX })
    }

    /// Fails unless the path still has the file as it was.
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
        self.image.file.read_exact_at(&mut buffer[..length], at).map(|()| length)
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

fn nanoseconds_of(file: &Metadata) -> u32 {
    file.mtime_nsec() as u32
}

/// Whether an archive or a file system with a coarser clock can have made `present` of `recorded`.
fn is_rounded_from(present: u32, recorded: u32) -> bool {
    RESOLUTIONS_NS.iter().any(|resolution| present == recorded - recorded % resolution)
}

fn may_have_lost_time(record: &ImageFile, file: &Metadata) -> bool {
    record.nanoseconds.is_none() && nanoseconds_of(file).is_multiple_of(RESOLUTIONS_NS[0])
}

/// Part of the disk format. A copy that keeps the time of change, as by `cp -p`, has the same.
fn digest_of(image: &Image, found: &Metadata, nanoseconds: u32) -> Result<[u8; 32], ImageError> {
    let mut digest = Sha256::new_with_prefix(format!("{} {} {nanoseconds}\n", found.len(), found.mtime()));
    let mut end = vec![0; found.len().min(HEAD_BYTES as u64) as usize];
    for at in [0, found.len() - end.len() as u64] {
        image.file.read_exact_at(&mut end, at).map_err(|error| image.read_error(error))?;
        digest.update(&end);
    }
    Ok(digest.finalize().into())
}

/// How exactly archives and file systems keep a time, the finest first: from SMB and NTFS to `tar`.
const RESOLUTIONS_NS: [u32; 5] = [100, 1_000, 1_000_000, 10_000_000, 1_000_000_000];
/// The kernel takes the times of files from a clock that is up to a tick behind.
const CLOCK_LAG: Duration = Duration::from_millis(20);
