//! Imports an image into a volume.

use std::io;

use sha2::{Digest, Sha256};

use super::content::{VolumeContent, data_error};
use super::format::Format;
use super::partition_table::PartitionTable;
use super::source::{self, ImageBytes, ImageDisk};
use super::target::{BLOCK_BYTES, is_allocated};
use super::{BUFFER_BYTES, HEAD_BYTES, Image, ImageError, ImportError, Progress, Target, UNFINISHED, data_bytes};
use crate::room::{LittleRoom, Room, RoomGuard};
use block_io::holes::is_zero;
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
/// `progress` counts the data in the image, or for a compressed file the bytes of that file. Errors in pipes and
/// compressed images may show only after a part was written. The volume then begins with zeros, so that it does not
/// look complete.
pub fn import(
    content: &mut dyn Target,
    image: Image,
    options: &ImportOptions,
    progress: &mut dyn FnMut(Progress),
) -> Result<Imported, ImportError> {
    let mut digest = Sha256::new();
    let import = Import::begin(content, &image, options, &mut digest).map_err(ImportError::Refused)?;
    let without_head = import.copy_all_but_head(progress).map_err(ImportError::Partial)?;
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
        let bytes_max = data_bytes(0..length_bytes, |at| self.disk.next_data(at)).unwrap_or(length_bytes);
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
        let mut at = 0;
        while at < length_bytes {
            if image.is_stopped(false).map_err(read_error)? {
                return Err(ImageError::Stopped { path: image.name.clone() });
            }
            let next = disk.next_data(at).map_err(read_error)?;
            at = at.max(next - next % BLOCK_BYTES as u64);
            let length = disk.read(at, &mut buffer).map_err(read_error)?;
            if top != Layer::LOWEST && length > 0 {
                let stored = &mut stored[..length.next_multiple_of(sector_bytes)];
                content.read_top(top, at, stored).map_err(|error| data_error(content.volume(), error))?;
            }
            let blocks = buffer[..length].chunks(BLOCK_BYTES).zip(stored.chunks(BLOCK_BYTES));
            count += blocks.filter(|(block, stored)| !is_zero(block) && !is_allocated(stored)).count() as u64;
            at += BUFFER_BYTES as u64;
        }
        Ok(count)
    }

    /// Replaces the whole content of the volume, but leaves its first [`HEAD_BYTES`] as zeros.
    fn copy_all_but_head(mut self, progress: &mut dyn FnMut(Progress)) -> Result<WithoutHead, ImageError> {
        let Import { content, image, disk, head, .. } = &mut self;
        let location = content.volume().location().clone();
        let data_error = |source| ImageError::Data { volume: location.clone(), source };
        let read_error = |error| image.read_error(error);
        let size_bytes = content.volume().size_bytes();
        let head_bytes = head.len() as u64;
        // The copy below reports an image that cannot be read.
        let rest = disk.length_bytes().and_then(|length| data_bytes(head_bytes..length, |at| disk.next_data(at)).ok());
        let mut done_bytes = head_bytes;
        let total_bytes = rest.map(|rest| head_bytes + rest);
        let mut guard = RoomGuard::replacing(rooms(*content));
        // Durable before any other write: a power failure must not leave the old beginning in front of new data.
        content.zero(0..size_bytes.min(HEAD_BYTES as u64)).map_err(data_error)?;
        content.sync().map_err(data_error)?;

        let unit_bytes = content.volume().sector_size_bytes() as usize;
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut length_bytes = head.len() as u64;
        let mut at = length_bytes.next_multiple_of(unit_bytes as u64);
        let mut is_end = head.len() < HEAD_BYTES;
        let mut write_back_from = at;
        while !is_end {
            if image.is_stopped(false).map_err(read_error)? {
                return Err(ImageError::Stopped { path: image.name.clone() });
            }
            let next = disk.next_data(at).map_err(read_error)?;
            let next = (next / unit_bytes as u64 * unit_bytes as u64).max(at);
            content.zero(at..next.min(size_bytes)).map_err(data_error)?;
            at = next;
            let length = disk.read(at, &mut buffer).map_err(read_error)?;
            if length as u64 > size_bytes.saturating_sub(at) {
                return Err(ImageError::Overflow { path: image.name.clone(), size_bytes });
            }
            let padded = length.next_multiple_of(unit_bytes);
            buffer[length..padded].fill(0);
            let blocks = buffer[..padded].chunks(BLOCK_BYTES).filter(|block| !is_zero(block)).count();
            if blocks > 0
                && let Err(source) = guard.allow((blocks * BLOCK_BYTES) as u64, || rooms(*content))
            {
                // A part of an image is of no use, and the guests need the room.
                content.zero(0..at).map_err(data_error)?;
                return Err(ImageError::LittleRoom { path: image.name.clone(), source });
            }
            content.write(at, &mut buffer[..padded]).map_err(data_error)?;
            length_bytes = at + length as u64;
            at += padded as u64;
            is_end = length < buffer.len();
            done_bytes += length as u64;
            let counted = Progress { done_bytes, total_bytes: total_bytes.map(|total| total.max(done_bytes)) };
            progress(if total_bytes.is_some() { counted } else { position_in_file(image).unwrap_or(counted) });
            if at - write_back_from >= WRITE_BACK_BYTES {
                content.start_write_back(write_back_from..at).map_err(data_error)?;
                write_back_from = at;
            }
        }
        content.zero(at.min(size_bytes)..size_bytes).map_err(data_error)?;
        content.sync().map_err(data_error)?;
        self.check_whole(length_bytes)?;
        let imported = Imported { length_bytes, format: self.format };
        Ok(WithoutHead { head: self.head, piped_sha256: self.piped_sha256, imported })
    }
}

/// Measures the room for an import. An image that fits is imported, even into the margin.
fn rooms(content: &dyn Target) -> Vec<Room> {
    content.rooms().into_iter().map(Room::without_margin).collect()
}

/// How much of an image file has been read. `None` for a pipe.
fn position_in_file(image: &Image) -> Option<Progress> {
    let file = image.file.metadata().ok().filter(|file| file.is_file())?;
    Some(Progress { done_bytes: rustix::fs::tell(&image.file).ok()?, total_bytes: Some(file.len()) })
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

/// How much is written between two starts of write-back: enough to avoid many small extents on the disk.
const WRITE_BACK_BYTES: u64 = 16 << 20;
