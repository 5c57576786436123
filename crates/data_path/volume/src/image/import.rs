//! Imports an image into a volume.

use std::io;
use std::thread;

use sha2::{Digest, Sha256};

use super::content::{Plaintext, VolumeContent, data_error};
use super::format::Format;
use super::partition_table::PartitionTable;
use super::reading::{ImagePiece, ImageReading};
use super::source::{self, ImageBytes, ImageDisk};
use super::target::{BLOCK_BYTES, is_allocated};
use super::{BUFFER_BYTES, HEAD_BYTES, Image, ImageError, ImportError, Target, UNFINISHED};
use crate::room::{LittleRoom, Room, RoomGuard};
use block_io::holes::is_zero;
use block_io::pass::{Flight, JobKind, Pass, Pieces, Watcher};
use model::Layer;

#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions {
    /// Import the image's bytes as they are, whatever their format.
    pub raw: bool,
    /// The expected SHA-256 of the image file as it was downloaded.
    pub sha256: Option<[u8; 32]>,
}

/// The result of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The length of the disk in the image.
    pub length_bytes: u64,
    pub format: Format,
}

/// Durably replaces the content of a volume by the disk in `image`, followed by zeros.
///
/// The progress counts the data in the image, or for a compressed file the bytes of that file. Errors in pipes and
/// compressed images may show only after a part was written. The volume then begins with zeros, so that it does not
/// look complete.
pub fn import(
    content: &mut dyn Target,
    image: Image,
    options: &ImportOptions,
    watcher: &mut dyn Watcher,
) -> Result<Imported, ImportError> {
    let mut digest = Sha256::new();
    let import = Import::begin(content, &image, options, &mut digest).map_err(ImportError::Refused)?;
    let without_head = import.copy_all_but_head(watcher).map_err(ImportError::Partial)?;
    let WithoutHead { head, piped_sha256, imported } = without_head;
    if let Some(expected) = piped_sha256 {
        check_digest(&image, digest, &expected).map_err(ImportError::Partial)?;
    }
    write_head(content, head).map_err(|error| ImportError::Partial(data_error(content.volume(), error)))?;
    Ok(imported)
}

/// An import that has passed all checks that are possible before the first write.
struct Import<'a> {
    content: &'a mut dyn Target,
    image: &'a Image,
    disk: Box<dyn ImageDisk + 'a>,
    format: Format,
    /// The disk's first [`HEAD_BYTES`], or all of it.
    head: Vec<u8>,
    /// True if the image's bytes are imported as they are: see [`ImportOptions::raw`].
    raw: bool,
    /// The length of the disk according to the partition table of a raw image. 0 if unknown.
    table_disk_bytes: u64,
    /// The expected digest, if the image is a pipe, whose digest can be checked only at its end.
    piped_sha256: Option<[u8; 32]>,
}

/// An import that has written everything except the head of the disk.
struct WithoutHead {
    head: Vec<u8>,
    piped_sha256: Option<[u8; 32]>,
    imported: Imported,
}

impl<'a> Import<'a> {
    /// Opens the image and runs all checks that need no write. If a pipe has an expected digest, its bytes are fed into
    /// `digest`.
    fn begin(
        content: &'a mut dyn Target,
        image: &'a Image,
        options: &ImportOptions,
        digest: &'a mut Sha256,
    ) -> Result<Import<'a>, ImageError> {
        image.refuse_data_of(content.volume())?;
        let mut bytes = ImageBytes::new(image)?;
        let mut piped_sha256 = None;
        match &options.sha256 {
            Some(expected) if bytes.is_file() => check_digest(image, bytes.digest_of_file()?, expected)?,
            Some(expected) => {
                bytes.digest_into(digest);
                piped_sha256 = Some(*expected);
            }
            None => {}
        }

        let (mut disk, format) = source::open(bytes, options.raw)?;
        let mut head = vec![0; HEAD_BYTES];
        let head_bytes = disk.read(0, &mut head).map_err(|error| image.read_error(error))?;
        head.truncate(head_bytes);
        if !options.raw && head.starts_with(UNFINISHED) {
            return Err(ImageError::Unfinished { path: image.name.clone() });
        }
        let mut length_bytes = disk.length_bytes();
        if length_bytes.is_none() && head_bytes < HEAD_BYTES {
            // The stream has already ended.
            length_bytes = Some(head_bytes as u64);
        }
        let raw = options.raw;
        let mut import = Import { content, image, disk, format, head, raw, table_disk_bytes: 0, piped_sha256 };
        import.check_size(length_bytes)?;
        import.check_partition_table()?;
        if let Some(length_bytes) = length_bytes {
            import.check_whole(length_bytes)?;
        }
        import.check_room()?;
        Ok(import)
    }

    fn check_size(&self, length_bytes: Option<u64>) -> Result<(), ImageError> {
        let path = || self.image.name.clone();
        let size_bytes = self.content.volume().size_bytes();
        match length_bytes {
            Some(0) => Err(ImageError::Empty { path: path() }),
            Some(length_bytes) if length_bytes > size_bytes => {
                Err(ImageError::TooLong { path: path(), length_bytes, size_bytes })
            }
            None if self.head.len() as u64 > size_bytes => Err(ImageError::Overflow { path: path(), size_bytes }),
            _ => Ok(()),
        }
    }

    fn check_partition_table(&mut self) -> Result<(), ImageError> {
        if self.raw {
            return Ok(());
        }
        let volume_bytes = self.content.volume().sector_size_bytes().into();
        let Some(table) = PartitionTable::find(&self.head, volume_bytes) else { return Ok(()) };
        let PartitionTable { sector_bytes: image_bytes, disk_bytes } = table;
        if image_bytes != volume_bytes {
            return Err(ImageError::SectorSize { path: self.image.name.clone(), image_bytes, volume_bytes });
        }
        // Other formats record the length of their disk.
        if self.format == Format::Raw {
            self.table_disk_bytes = disk_bytes;
        }
        Ok(())
    }

    /// Refuses an image whose length shows that it is truncated.
    fn check_whole(&self, length_bytes: u64) -> Result<(), ImageError> {
        let path = self.image.name.clone();
        let disk_bytes = self.table_disk_bytes;
        if length_bytes < disk_bytes {
            return Err(ImageError::CutShort { path, length_bytes, disk_bytes });
        }
        if !self.raw && !length_bytes.is_multiple_of(512) {
            return Err(ImageError::PartOfSector { path, length_bytes });
        }
        Ok(())
    }

    /// Refuses an image for which some copy lacks the space. A stream is not checked, because its size is not known in
    /// advance.
    fn check_room(&mut self) -> Result<(), ImageError> {
        let Some(length_bytes) = self.disk.length_bytes() else { return Ok(()) };
        let top = self.content.top_layer();
        let rooms = rooms(self.content);
        let check = |bytes: u64| -> Result<(), LittleRoom> {
            for room in &rooms {
                // Without snapshots, the new content takes the place of the old one.
                let replaced_bytes = if top == Layer::LOWEST { room.used_bytes() } else { 0 };
                room.check(bytes.saturating_sub(replaced_bytes))?;
            }
            Ok(())
        };
        // Try an upper bound first. An exact count takes as long as reading the image, and is rarely needed.
        let bytes_max = Pieces::of(0..length_bytes).total_bytes(|at| self.disk.next_data(at)).unwrap_or(length_bytes);
        if check(bytes_max).is_ok() {
            return Ok(());
        }
        let bytes = self.count_new_blocks(top, length_bytes)? * BLOCK_BYTES as u64;
        check(bytes).map_err(|source| ImageError::LittleRoom { path: self.image.name.clone(), source })
    }

    /// Counts the blocks of the image that need new space: those that are not zeros, and not already allocated in the
    /// `top` layer.
    fn count_new_blocks(&mut self, top: Layer, length_bytes: u64) -> Result<u64, ImageError> {
        let Import { content, image, disk, .. } = self;
        let read_error = |error| image.read_error(error);
        let sector_bytes = content.volume().sector_size_bytes() as usize;
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut stored = vec![0; BUFFER_BYTES];
        let mut count = 0;
        let mut pieces = Pieces::of(0..length_bytes);
        while let Some(piece) = pieces.next(1, |at| disk.next_data(at)).map_err(read_error)? {
            if image.is_stopped(false).map_err(read_error)? {
                return Err(ImageError::Stopped { path: image.name.clone() });
            }
            let at = piece.start;
            let length = disk.read(at, &mut buffer[..(piece.end - at) as usize]).map_err(read_error)?;
            if top != Layer::LOWEST && length > 0 {
                let stored = &mut stored[..length.next_multiple_of(sector_bytes)];
                content.read_top(top, at, stored).map_err(|error| data_error(content.volume(), error))?;
            }
            let blocks = buffer[..length].chunks(BLOCK_BYTES).zip(stored.chunks(BLOCK_BYTES));
            count += blocks.filter(|(block, stored)| !is_zero(block) && !is_allocated(stored)).count() as u64;
        }
        Ok(count)
    }

    /// Replaces the whole content of the volume, but leaves its first [`HEAD_BYTES`] as zeros.
    fn copy_all_but_head(mut self, watcher: &mut dyn Watcher) -> Result<WithoutHead, ImageError> {
        let Import { content, image, disk, head, .. } = &mut self;
        let mut reading = ImageReading::behind_head(image, disk.as_mut(), head.len(), content.volume());
        let mut pass = Pass::new(JobKind::Import, reading.total_bytes(), watcher);
        thread::scope(|scope| {
            let flight = Flight::start(scope, 1, &mut reading, Ok).map_err(ImageError::Thread)?;
            write_body(*content, image, &flight, &mut pass).inspect_err(|_| image.give_up())
        })?;
        let length_bytes = reading.length_bytes();
        self.check_whole(length_bytes)?;
        let imported = Imported { length_bytes, format: self.format };
        Ok(WithoutHead { head: self.head, piped_sha256: self.piped_sha256, imported })
    }
}

/// Durably replaces the whole content of a volume by the pieces of `flight`, with zeros around them.
fn write_body(
    content: &mut dyn Target,
    image: &Image,
    flight: &Flight<ImagePiece, ImageError>,
    pass: &mut Pass<'_>,
) -> Result<(), ImageError> {
    let location = content.volume().location().clone();
    let data_error = |source| ImageError::Data { volume: location.clone(), source };
    let size_bytes = content.volume().size_bytes();
    let mut guard = RoomGuard::replacing(rooms(content));

    // Durable before any other write: a power failure must not leave the old beginning in front of new data.
    let mut replaced = size_bytes.min(HEAD_BYTES as u64);
    content.zero(0..replaced).map_err(data_error)?;
    content.sync().map_err(data_error)?;

    while let Some(mut pieces) = pass.next_pieces(flight)? {
        let mut writes = Vec::new();
        let mut position = pass.position();
        let mut step_bytes = 0;
        let mut data_bytes = 0;
        for piece in &mut pieces {
            let range = piece.sectors.range.clone();
            content.clear(replaced..range.start).map_err(data_error)?;
            replaced = range.end;
            position = piece.position;
            step_bytes += piece.sectors.length_bytes();
            data_bytes += piece.data_bytes;
            writes.push(Plaintext { at: range.start, bytes: piece.sectors.bytes() });
        }
        if data_bytes > 0
            && let Err(source) = guard.allow(data_bytes, || rooms(content))
        {
            // A part of an image is of no use, and the guests need the room.
            content.clear(0..replaced).map_err(data_error)?;
            return Err(ImageError::LittleRoom { path: image.name.clone(), source });
        }
        content.write_pieces(writes).map_err(data_error)?;
        pass.advance_to(position, step_bytes)?;
        pass.limit_step(guard.step_bytes());
    }
    content.clear(replaced..size_bytes).map_err(data_error)?;
    content.sync().map_err(data_error)
}

/// Measures the room for an import. An image that fits is imported, even into the margin.
fn rooms(content: &dyn Target) -> Vec<Room> {
    content.rooms().into_iter().map(Room::without_margin).collect()
}

fn write_head(content: &mut dyn VolumeContent, mut head: Vec<u8>) -> io::Result<()> {
    head.resize(head.len().next_multiple_of(content.volume().sector_size_bytes() as usize), 0);
    content.write(0, &mut head)?;
    content.sync()
}

fn check_digest(image: &Image, digest: Sha256, expected: &[u8; 32]) -> Result<(), ImageError> {
    let found = digest.finalize();
    if found[..] == expected[..] {
        return Ok(());
    }
    let digits = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    Err(ImageError::Digest { path: image.name.clone(), found: digits(&found), expected: digits(expected) })
}
