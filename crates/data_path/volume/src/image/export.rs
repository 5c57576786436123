//! Exports a volume to a raw image.

use std::fs::File;
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use rustix::fs::{Advice, FlockOperation, OFlags, SeekFrom};
use rustix::io::Errno;

use super::content::VolumeContent;
use super::{HEAD_BYTES, Image, ImageError, UNFINISHED};
use crate::Volume;
use crate::origin::OriginReader;
use block_io::file::is_written_by_qemu;
use block_io::holes;
use block_io::pass::{Flight, JobKind, Pass, PieceBuffer, PieceBuffers, Pieces, Watcher};

/// Writes the whole content of a volume to `image`, and makes it durable.
///
/// A regular file gets exactly the volume's size, with holes where the volume has zeros. A block device must be large
/// enough. A pipe gets a stream of all bytes; so does a file that is open for appending or not at its start.
///
/// The old content of a file is removed before the new one is written, so an interrupted export leaves no mixture of
/// both. Until the last write, a file or device begins with [`UNFINISHED`], and until shortly before that, a file is
/// shorter than the volume.
///
/// It first runs [`check`] on the target.
pub fn export(
    content: &mut dyn VolumeContent,
    image: Image,
    overwrite: bool,
    watcher: &mut dyn Watcher,
) -> Result<(), ImageError> {
    let target = ImageTarget { file: &image.file, kind: check(content.volume(), &image, overwrite)? };
    let location = content.volume().location().clone();
    let data_error = |source| ImageError::of_data(&location, source);
    let write_error = |error| image.write_error(error);
    let size_bytes = content.volume().size_bytes();
    let head_end = size_bytes.min(HEAD_BYTES as u64);
    let first_end = size_bytes.min(FIRST_BYTES);
    let tail_start = size_bytes.saturating_sub(HEAD_BYTES as u64).max(head_end);
    let middle = head_end..tail_start;
    let tail = tail_start..size_bytes;
    let head = first_end..head_end;

    let mut total_bytes = size_bytes;
    if target.kind == TargetKind::Sparse {
        total_bytes = 0;
        for range in [&middle, &tail, &head] {
            total_bytes +=
                Pieces::of(range.clone()).total_bytes(|at| content.next_data(at, range.end)).map_err(data_error)?;
        }
    }
    let mut pass = Pass::new(JobKind::Export, Some(total_bytes), watcher);
    let mut copy = |range| copy(content, range, &target, &image, &mut pass);
    if target.kind == TargetKind::Stream {
        copy(0..size_bytes)?;
        return target.sync().map_err(write_error);
    }
    target.begin(head_end).map_err(write_error)?;
    copy(middle)?;
    target.sync().map_err(write_error)?;
    copy(tail)?;
    copy(head)?;
    let first = &mut vec![0; first_end as usize];
    content.read(0, first).map_err(data_error)?;
    target.finish(first, size_bytes).map_err(write_error)
}

/// Copies a range of a volume. This thread reads the next piece while another one writes.
fn copy(
    content: &mut dyn VolumeContent,
    range: Range<u64>,
    target: &ImageTarget<'_>,
    image: &Image,
    pass: &mut Pass<'_>,
) -> Result<(), ImageError> {
    let location = content.volume().location().clone();
    let data_error = |source| ImageError::of_data(&location, source);
    let write = |mut piece: PieceBuffer| {
        target.write(piece.range.start, piece.bytes()).map_err(|error| image.write_error(error))?;
        Ok::<_, ImageError>(piece.length_bytes())
    };
    thread::scope(|scope| {
        let (to_write, read) = mpsc::channel();
        let flight = Flight::start(scope, 1, read.into_iter().map(Ok), write).map_err(ImageError::Thread)?;
        let mut reading = Reading::new(content, range, target.kind != TargetKind::Sparse);
        let mut is_writing = false;
        let ended = loop {
            let piece = match reading.next(pass.step_pieces()) {
                Ok(Some(piece)) => piece,
                ended => break ended,
            };
            // After a failure the flight has the reason.
            let _ = to_write.send(piece);
            if std::mem::replace(&mut is_writing, true)
                && let Some(bytes) = pass.next_piece(&flight)?
            {
                pass.advance_by(bytes)?;
            }
        };
        drop(to_write);
        while let Some(bytes) = pass.next_piece(&flight)? {
            pass.advance_by(bytes)?;
        }
        ended.map(drop).map_err(data_error)
    })
}

/// Reads the pieces of a range of a volume.
struct Reading<'a> {
    content: &'a mut dyn VolumeContent,
    end: u64,
    pieces: Pieces,
    buffers: PieceBuffers,
    /// True if holes are pieces, too. They are not read.
    has_zeros: bool,
    /// Then, where the last search has found data.
    next_data: u64,
}

impl Reading<'_> {
    fn new(content: &mut dyn VolumeContent, range: Range<u64>, has_zeros: bool) -> Reading<'_> {
        Reading {
            content,
            end: range.end,
            pieces: Pieces::of(range),
            buffers: PieceBuffers::default(),
            has_zeros,
            next_data: 0,
        }
    }

    /// Reads up to `count` pieces as one.
    fn next(&mut self, count: usize) -> io::Result<Option<PieceBuffer>> {
        let next_data = |at| if self.has_zeros { Ok(at) } else { self.content.next_data(at, self.end) };
        let Some(range) = self.pieces.next(count, next_data)? else { return Ok(None) };
        if self.has_zeros && self.next_data < range.start {
            self.next_data = self.content.next_data(range.start, self.end)?;
        }
        let mut piece = self.buffers.take(range.clone());
        if range.end <= self.next_data {
            piece.bytes().fill(0);
        } else {
            self.content.read(range.start, piece.bytes())?;
        }
        Ok(Some(piece))
    }
}

/// Checks that an export may write to `image`, and returns what kind of target it is.
///
/// Without `overwrite`, a block device is refused, and a file must be empty or look like an earlier export: as long as
/// the volume, or unfinished.
pub fn check(volume: &Volume, image: &Image, overwrite: bool) -> Result<TargetKind, ImageError> {
    image.refuse_data_of(volume)?;
    let path = image.name.clone();
    let size_bytes = volume.size_bytes();
    if let Some(origin) = volume.origin()
        && is_read_by(&origin, &image.file)
    {
        return Err(ImageError::Origin { path });
    }
    let (kind, length_bytes) = TargetKind::of(&image.file).map_err(|error| image.write_error(error))?;
    match kind {
        TargetKind::Device if length_bytes < size_bytes => {
            return Err(ImageError::DeviceTooSmall { path, length_bytes, size_bytes });
        }
        _ if overwrite || length_bytes == 0 => {}
        TargetKind::Sparse
            if length_bytes == size_bytes || File::open(&path).is_ok_and(|file| is_unfinished(&file)) =>
        {
            refuse_disk(image)?;
        }
        TargetKind::Device | TargetKind::Sparse => return Err(ImageError::Exists { path }),
        TargetKind::Stream => {}
    }
    Ok(kind)
}

/// Returns true if a clone reads `file`: as its own origin, or as that of an ancestor.
fn is_read_by(origin: &OriginReader, file: &File) -> bool {
    let Ok(own) = file.metadata() else { return false };
    let is_same_file = |path: &Path| match path.metadata() {
        Ok(other) => other.dev() == own.dev() && other.ino() == own.ino(),
        Err(_) => false,
    };
    if origin.path().is_some_and(is_same_file) {
        return true;
    }
    origin.open_paths().unwrap_or_default().iter().any(|path| is_same_file(path))
}
/// Returns true if an export to a regular file takes at most `room_bytes`. It reads the volume to find out.
pub fn fits(content: &mut dyn VolumeContent, room_bytes: u64) -> io::Result<bool> {
    let size_bytes = content.volume().size_bytes();
    let mut reading = Reading::new(content, 0..size_bytes, false);
    let mut needed_bytes = 0;
    while needed_bytes <= room_bytes
        && let Some(mut piece) = reading.next(1)?
    {
        let written = holes::runs(piece.bytes(), SPARSE_BLOCK_BYTES).filter(|run| !run.hole);
        needed_bytes += written.map(|run| run.range.len() as u64).sum::<u64>();
    }
    Ok(needed_bytes <= room_bytes)
}

/// Returns true if `file` is an export that was interrupted.
pub fn is_unfinished(file: &File) -> bool {
    let mut start = [0; UNFINISHED.len()];
    file.read_exact_at(&mut start, 0).is_ok() && start == UNFINISHED
}

/// Refuses to replace the disk of a virtual machine or of another volume, which may well be as long as this one.
fn refuse_disk(image: &Image) -> Result<(), ImageError> {
    if is_written_by_qemu(&image.file).unwrap_or(false) || is_open_volume(&image.file) {
        return Err(ImageError::Written { path: image.name.clone() });
    }
    let file = image.name.canonicalize().unwrap_or_else(|_| image.name.clone());
    if disk_format::is_sector_file(&file) {
        return Err(ImageError::Exists { path: image.name.clone() });
    }
    Ok(())
}

/// Returns true if another process holds a lock on `file`, as it does on the data of an open volume.
fn is_open_volume(file: &File) -> bool {
    match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {
            let _ = rustix::fs::flock(file, FlockOperation::Unlock);
            false
        }
        // Not every file system has locks.
        Err(error) => error == Errno::WOULDBLOCK,
    }
}

/// The target of an export.
struct ImageTarget<'a> {
    file: &'a File,
    kind: TargetKind,
}

/// The kind of file that an export writes to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TargetKind {
    /// A regular file, written from its start, with holes.
    Sparse,
    /// A block device, written from its start.
    Device,
    /// Anything else, written as a stream.
    Stream,
}

impl TargetKind {
    /// Returns the kind of `file`, and the length of its present content.
    fn of(file: &File) -> io::Result<(TargetKind, u64)> {
        let metadata = file.metadata()?;
        if metadata.file_type().is_block_device() {
            return Ok((TargetKind::Device, rustix::fs::seek(file, SeekFrom::End(0))?));
        }
        // With a shell's `>>`, or after another command in a group, the file has content before its position.
        let is_whole_file = metadata.is_file()
            && !rustix::fs::fcntl_getfl(file)?.contains(OFlags::APPEND)
            && rustix::fs::tell(file)? == 0;
        Ok((if is_whole_file { TargetKind::Sparse } else { TargetKind::Stream }, metadata.len()))
    }
}

impl ImageTarget<'_> {
    /// Marks a file or device as unfinished, and removes old content, which would otherwise show in a file's holes or
    /// look like the beginning of the new disk.
    fn begin(&self, head_bytes: u64) -> io::Result<()> {
        let mut head = UNFINISHED.to_vec();
        match self.kind {
            TargetKind::Sparse => self.file.set_len(0)?,
            _ => head.resize(head_bytes as usize, 0),
        }
        self.file.write_all_at(&head, 0)?;
        self.sync()
    }

    /// Syncs all that was written, and then replaces the mark by `first`, the first bytes of the disk.
    fn finish(&self, first: &[u8], size_bytes: u64) -> io::Result<()> {
        if self.kind == TargetKind::Sparse {
            self.file.set_len(size_bytes)?;
        }
        self.sync()?;
        self.file.write_all_at(first, 0)?;
        self.sync()
    }

    fn write(&self, at: u64, piece: &[u8]) -> io::Result<()> {
        match self.kind {
            TargetKind::Sparse => {
                for run in holes::runs(piece, SPARSE_BLOCK_BYTES).filter(|run| !run.hole) {
                    self.file.write_all_at(&piece[run.range.clone()], at + run.range.start as u64)?;
                }
            }
            TargetKind::Device => self.file.write_all_at(piece, at)?,
            TargetKind::Stream => return (&mut &*self.file).write_all(piece),
        }
        // This begins to write the piece back, and frees the cache of earlier ones. The sync at the end reports any failure.
        let start = at.saturating_sub(CACHED_BYTES);
        let _ =
            rustix::fs::fadvise(self.file, start, NonZeroU64::new(at + piece.len() as u64 - start), Advice::DontNeed);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        match self.kind {
            TargetKind::Sparse | TargetKind::Device => self.file.sync_all(),
            // fsync(2) fails on a pipe, which has nothing to make durable.
            TargetKind::Stream => match rustix::fs::fsync(self.file) {
                Err(Errno::INVAL | Errno::ROFS) => Ok(()),
                synced => Ok(synced?),
            },
        }
    }
}

/// The size of a hole in an exported file: the usual block size of a file system.
const SPARSE_BLOCK_BYTES: usize = 4096;
/// How far behind a write the page cache is freed.
const CACHED_BYTES: u64 = 64 << 20;
/// The size of the last write, which replaces [`UNFINISHED`]. It is a multiple of every sector size.
const FIRST_BYTES: u64 = 4096;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::super::content::DataFile;
    use super::*;
    use crate::Creation;
    use disk_format::{LockMode, SectorSize};

    const SIZE_BYTES: u64 = 4 << 20;

    /// A volume whose sectors have no zeros.
    fn volume(dir: &Path) -> Volume {
        let creation = Creation { size_bytes: SIZE_BYTES, sector_size: SectorSize::Bytes512, device: None };
        Volume::create(dir, creation, None).unwrap();
        fs::write(dir.join("data"), vec![b'n'; SIZE_BYTES as usize]).unwrap();
        Volume::open(dir, None, LockMode::Exclusive).unwrap()
    }

    fn export_to(volume: &Volume, path: &Path) -> Result<(), ImageError> {
        let image = Image::new(File::options().write(true).open(path).unwrap(), path);
        export(&mut DataFile::read_only(volume).unwrap(), image, false, &mut |_| {})
    }

    /// The disk fails in its middle.
    struct Failing<'a>(DataFile<'a>);

    impl VolumeContent for Failing<'_> {
        fn next_data(&mut self, at: u64, _: u64) -> io::Result<u64> {
            Ok(at)
        }

        fn volume(&self) -> &Volume {
            self.0.volume()
        }

        fn read(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
            if at < SIZE_BYTES / 2 { self.0.read(at, plain) } else { Err(Errno::IO.into()) }
        }

        fn write_data(&mut self, _: u64, _: &mut [u8]) -> io::Result<()> {
            unreachable!("an export does not write")
        }

        fn zero(&mut self, _: Range<u64>) -> io::Result<()> {
            unreachable!("an export does not write")
        }

        fn sync(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn failed_export_over_an_earlier_one_is_no_mixture_of_both() {
        let folder = tempfile::tempdir().unwrap();
        let (volume, backup) = (volume(&folder.path().join("disk")), folder.path().join("backup"));
        fs::write(&backup, vec![b'o'; SIZE_BYTES as usize]).unwrap();
        let image = Image::new(File::options().write(true).open(&backup).unwrap(), &backup);
        let mut failing = Failing(DataFile::read_only(&volume).unwrap());
        export(&mut failing, image, false, &mut |_| {}).unwrap_err();
        let left = fs::read(&backup).unwrap();
        let rest = left.strip_prefix(UNFINISHED).expect("the mark");
        assert!(!rest.contains(&b'o'), "the file has old sectors");
        assert!(rest[..HEAD_BYTES / 2].iter().all(|byte| *byte == 0), "the file begins like a whole disk");
        assert!(left.len() < SIZE_BYTES as usize, "the file is as long as a whole disk");

        // The next one needs no `--force`.
        export_to(&volume, &backup).unwrap();
        assert!(fs::read(&backup).unwrap().iter().all(|byte| *byte == b'n'));
    }

    #[test]
    fn disks_in_use_and_data_of_other_volumes_are_not_taken_for_an_earlier_export() {
        let folder = tempfile::tempdir().unwrap();
        let exported = volume(&folder.path().join("disk"));
        let other = volume(&folder.path().join("other"));
        let data = folder.path().join("other/data");
        assert!(matches!(export_to(&exported, &data), Err(ImageError::Written { .. })), "it is open");
        drop(other);
        assert!(matches!(export_to(&exported, &data), Err(ImageError::Exists { .. })));

        let path = folder.path().join("running");
        fs::write(&path, vec![b'o'; SIZE_BYTES as usize]).unwrap();
        let running = File::options().read(true).write(true).open(&path).unwrap();
        rustix::fs::fcntl_lock(&running, FlockOperation::NonBlockingLockShared).unwrap();
        assert!(matches!(export_to(&exported, &path), Err(ImageError::Written { .. })), "QEMU has it open");
        assert!(fs::read(&path).unwrap().iter().all(|byte| *byte == b'o'));
    }
}
