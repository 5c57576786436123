//! Errors of importing and exporting an image.
//!
//! ```text
//! ImportError     what the volume holds now
//! ExportError     what the image holds now
//! └── ImageError  the fault, and the file that has it
//! ```

use std::io;
use std::path::PathBuf;

use super::qcow2::Qcow2Error;
use crate::Location;
use crate::loss::{CannotMarkLost, Loss};
use crate::origin::OriginError;
use crate::room::LittleRoom;
use block_io::size::exact;

/// Why an import failed, and the state of the volume after it.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("{0}; nothing was written")]
    Refused(#[source] ImageError),
    #[error("{0}; the volume's old content is lost and the new one is not complete: import an image again")]
    Partial(#[source] ImageError),
}

/// Why an export failed, and the state of the image after it.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// Nothing was written.
    #[error(transparent)]
    Refused(#[from] ImageError),
    #[error("{source}; {remains}")]
    Failed { source: ImageError, remains: Remains },
}

/// What an export that has ended early leaves under the image's name.
#[derive(Debug, thiserror::Error)]
pub enum Remains {
    #[error("image {} was not written", .0.display())]
    Nothing(PathBuf),
    #[error("{} is as it was before", .0.display())]
    Earlier(PathBuf),
    #[error("image {} is incomplete: export it again", .0.display())]
    Part(PathBuf),
}

/// The cause of a failed import or export, or of an unusable origin image.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error(
        "image {} was changed or replaced since the volume was made of it: put it back with its time of change, as `cp -p` keeps that",
        .path.display()
    )]
    Changed { path: PathBuf },
    #[error(
        "image {} was changed or replaced since version 0.6 made the volume of it, or an archive has rounded its time of change: \
         if you know that its content is the same, run `sealblk disk fill --trust-image`",
        .path.display()
    )]
    ChangedOrRounded { path: PathBuf },
    #[error("the path of image {} is not UTF-8, which a volume with copies cannot record: rename it", .path.display())]
    PathNotText { path: PathBuf },
    #[error("image {} is empty: check the download, or the command that creates it", .path.display())]
    Empty { path: PathBuf },
    #[error(
        "image {} has a disk of {}, and the volume has {}: create a larger volume",
        .path.display(), exact(*.length_bytes), exact(*.size_bytes)
    )]
    TooLong {
        path: PathBuf,
        /// The length of the disk in the image.
        length_bytes: u64,
        size_bytes: u64,
    },
    /// The image is a stream of unknown length.
    #[error("image {} is longer than the {} of the volume: create a larger volume", .path.display(), exact(*.size_bytes))]
    Overflow { path: PathBuf, size_bytes: u64 },
    #[error("image {} is {what}: {advice}", .path.display())]
    Format {
        path: PathBuf,
        /// The format, with an article.
        what: String,
        advice: String,
    },
    #[error("qcow2 image {} {source}", .path.display())]
    Qcow2 { path: PathBuf, source: Qcow2Error },
    #[error(
        "image {} has a partition table for sectors of {image_bytes} bytes, and the volume has sectors of \
         {volume_bytes}: a guest would find no partitions. Create the volume with `--sector-size {image_bytes}` \
         (`--raw` imports a raw image all the same)",
        .path.display()
    )]
    SectorSize {
        path: PathBuf,
        /// The sector size of the partition table.
        image_bytes: u64,
        volume_bytes: u64,
    },
    #[error(
        "image {} is incomplete, as it ends after {}, within a sector: download it again (`--raw` imports it as it is, so \
         unpack a compressed image first)",
        .path.display(), exact(*.length_bytes)
    )]
    PartOfSector { path: PathBuf, length_bytes: u64 },
    #[error(
        "image {} is incomplete, as it ends after {} and its partition table describes a disk of {}: \
         download it again (`--raw` imports it as it is)",
        .path.display(), exact(*.length_bytes), exact(*.disk_bytes)
    )]
    CutShort {
        path: PathBuf,
        length_bytes: u64,
        /// The length of the disk according to its partition table.
        disk_bytes: u64,
    },
    #[error("image {} has the SHA-256 {found}, not the expected {expected}: download it again", .path.display())]
    Digest { path: PathBuf, found: String, expected: String },
    #[error("image {} is the disk of a running virtual machine, which writes to it: shut that down first", .path.display())]
    Written { path: PathBuf },
    #[error("image {} does not fit: {source}", .path.display())]
    LittleRoom { path: PathBuf, source: LittleRoom },
    #[error("the import of {} was interrupted", .path.display())]
    Stopped { path: PathBuf },
    #[error(transparent)]
    Interrupted(#[from] block_io::pass::Stopped),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("image {} is the volume's own data: name another file", .path.display())]
    Itself { path: PathBuf },
    #[error("{} is the image that the volume still reads: name another file", .path.display())]
    Origin { path: PathBuf },
    #[error("{} exists: name another file, or give `--force` to overwrite it", .path.display())]
    Exists { path: PathBuf },
    #[error(
        "device {} has {}, and the volume has {}: use a larger device",
        .path.display(), exact(*.length_bytes), exact(*.size_bytes)
    )]
    DeviceTooSmall { path: PathBuf, length_bytes: u64, size_bytes: u64 },
    #[error("image {} is an export that was interrupted or has failed: export it again (`--raw` imports it as it is, so \
             unpack a compressed image first)", .path.display())]
    Unfinished { path: PathBuf },
    #[error(
        "the export does not fit: in place of {} its file system has room for only {}: make room, or name another file",
        .path.display(), exact(*.room_bytes)
    )]
    NoRoom { path: PathBuf, room_bytes: u64 },
    #[error("another export is writing {}: wait until it ends, or name another file", .path.display())]
    Busy { path: PathBuf },
    #[error("cannot open {}: {source}: check its path and permissions", .path.display())]
    Open { path: PathBuf, source: io::Error },
    #[error("cannot read image {}: {source}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write image {}: {source}", .path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot use the data of volume {volume}: {source}: check the disk and try again")]
    Data { volume: Location, source: io::Error },
    #[error("cannot read {what}: {source}: see `sealblk disk status`")]
    LostBlock { what: Location, source: io::Error },
    #[error("the block at byte {offset} is lost (Input/output error), and {source}")]
    CannotMarkLost { offset: u64, source: CannotMarkLost },
    /// A snapshot or an origin could not be read. Its own message says what to do.
    #[error("cannot read {what}: {source}")]
    Unread { what: Location, source: io::Error },
}

impl ImageError {
    /// Wraps an I/O error of the volume or snapshot at `location`.
    pub(super) fn of_data(location: &Location, source: io::Error) -> ImageError {
        let is_of_origin = source.get_ref().is_some_and(|source| source.is::<OriginError>());
        if Loss::of_error(&source).is_some() {
            ImageError::LostBlock { what: location.clone(), source }
        } else if is_of_origin || matches!(location, Location::Snapshot { .. }) {
            ImageError::Unread { what: location.clone(), source }
        } else {
            ImageError::Data { volume: location.clone(), source }
        }
    }
}
