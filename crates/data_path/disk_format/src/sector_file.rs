//! Questions about the files that store a copy's sectors: their space, their times and their identity.
//!
//! Other crates never open or examine `data` by name. They use these methods, which also cover the files in `layers`.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::layers::{folder, marks};
use super::{DATA_FILE, SUPERBLOCK_FILE, Store, StoreError, Superblock, await_writes, is_volume, sums};
use block_io::EngineKind;
use block_io::file::BlockFile;
use model::Layer;

impl Store {
    /// The data file, for code that reads and writes sectors.
    pub fn sector_file(&self) -> SectorFile {
        SectorFile(self.data_path.clone())
    }

    /// The space that the sectors take on disk, including all layers. A block device counts as a whole.
    pub fn allocated_bytes(&self) -> Result<u64, StoreError> {
        let data = self.data.metadata().map_err(StoreError::io(&self.data_path, "measure"))?;
        match allocated_bytes(&data) {
            Some(bytes) => Ok(bytes + in_layers(&self.dir)),
            None => self.length_bytes(),
        }
    }

    /// The size of the largest volume that the copy can store. It exceeds the superblock's size if the volume has
    /// grown.
    pub fn extent_bytes(&self) -> Result<u64, StoreError> {
        let Superblock { size_bytes, sector_size, .. } = self.superblock;
        let length_bytes = self.length_bytes()?;
        // A block device may have any length, and volumes on one do not grow.
        let is_file = self.data_path.is_file();
        Ok(if is_file { length_bytes - length_bytes % u64::from(sector_size.bytes()) } else { size_bytes })
    }

    /// The size up to which the volume can grow here: the length of the longest file that the file system allows.
    pub fn size_max_bytes(&self) -> Result<u64, StoreError> {
        if !self.data_path.is_file() {
            return self.extent_bytes();
        }
        // A file system refuses a position beyond its limit, so a search finds the limit and changes nothing.
        let file = File::open(&self.data_path).map_err(StoreError::io(&self.data_path, "open"))?;
        let mut size_bytes = 0;
        for bit in (0..i64::BITS - 1).rev() {
            let tried_bytes = size_bytes | 1 << bit;
            if rustix::fs::seek(&file, rustix::fs::SeekFrom::Start(tried_bytes)).is_ok() {
                size_bytes = tried_bytes;
            }
        }
        Ok(size_bytes)
    }

    /// The time of the last write to a sector. `None` for a block device, which does not keep that time.
    pub fn last_write(&self) -> Option<SystemTime> {
        let data = self.data_path.metadata().ok()?;
        if !data.is_file() {
            return None;
        }
        let files = layer_files(&self.dir).filter_map(|path| path.metadata().ok());
        files.chain([data]).filter_map(|file| file.modified().ok()).max()
    }

    /// Runs `change`, which must write no sector, and then restores the modification times of the files.
    ///
    /// Otherwise the process of a paused guest would take the new [`last_write`](Self::last_write) for writes of
    /// another machine, and refuse to go on.
    pub(crate) fn keep_last_write<T>(&self, change: impl FnOnce() -> T) -> T {
        let paths = layer_files(&self.dir).chain([self.data_path.clone()]).filter(|path| path.is_file());
        let mut times = Vec::new();
        for path in paths {
            if let Ok(modified) = path.metadata().and_then(|metadata| metadata.modified()) {
                times.push((path, modified));
            }
        }
        let changed = change();
        for (path, modified) in times {
            // Only the owner of a file may do this. The change is made all the same.
            if let Err(error) = File::open(&path).and_then(|file| file.set_modified(modified)) {
                log::debug!("cannot set the time of {} back: {error}", path.display());
            }
        }
        changed
    }

    /// A time that is not before the last change of the content: 1970 for a new volume, and `None` for a block device.
    pub fn modified(&self) -> Option<SystemTime> {
        if !self.data_path.is_file() {
            return None;
        }
        if self.is_new() {
            return Some(SystemTime::UNIX_EPOCH);
        }
        // A merge removes a layer, and its time with it. But it rewrites the superblock.
        let paths = layer_files(&self.dir).chain([self.data_path.clone(), self.dir.join(SUPERBLOCK_FILE)]);
        // Only an open file has the present attributes on NFS.
        let times = paths.filter_map(|path| File::open(path).and_then(|file| file.metadata()?.modified()).ok());
        times.max()
    }

    /// Returns true if nothing was written since the volume was created.
    pub fn is_new(&self) -> bool {
        let Ok(superblock) = self.dir.join(SUPERBLOCK_FILE).metadata() else { return false };
        let Ok(data) = self.data_path.metadata() else { return false };
        // Creation ends by renaming the superblock, which sets its ctime.
        let is_as_old = (data.mtime(), data.mtime_nsec()) <= (superblock.ctime(), superblock.ctime_nsec());
        allocated_bytes(&data) == Some(0) && is_as_old && layer_files(&self.dir).next().is_none()
    }

    /// Divides a volume of `size_bytes` into parts of `part_bytes`, and returns the indexes of those that contain data
    /// or marks.
    pub fn parts_with_data(&self, part_bytes: u64, size_bytes: u64) -> Result<Vec<u64>, StoreError> {
        let mut parts = BTreeSet::new();
        for (layer, path) in self.files_of_sectors()? {
            let found = self.find_parts(layer, &path, part_bytes, size_bytes);
            parts.extend(found.map_err(StoreError::io(&path, "find the holes of"))?);
        }
        Ok(parts.into_iter().collect())
    }

    /// Whether any sector was written, zeroed or discarded in the file of a layer above `data`.
    pub fn has_writes_in(&self, layer: Layer) -> Result<bool, StoreError> {
        for (number, path) in self.files_of_sectors()? {
            if number != layer {
                continue;
            }
            let size_bytes = self.superblock().size_bytes;
            let parts = self.find_parts(layer, &path, size_bytes, size_bytes);
            if !parts.map_err(StoreError::io(&path, "find the holes of"))?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the indexes of the parts of `part_bytes`, below `size_bytes`, in which one file has data or marks.
    fn find_parts(&self, layer: Layer, path: &Path, part_bytes: u64, size_bytes: u64) -> io::Result<Vec<u64>> {
        let file = BlockFile::open_buffered(path, true)?;
        sums::attach(&file, &self.dir, true)?;
        let mut parts = find_parts(&file, part_bytes, size_bytes)?;
        if layer != Layer::LOWEST {
            parts.extend(marks::marked_parts(&self.dir, layer, part_bytes, size_bytes)?);
        }
        Ok(parts)
    }

    /// Lists `data` and the files of sectors above it, each with its number.
    fn files_of_sectors(&self) -> Result<Vec<(Layer, PathBuf)>, StoreError> {
        let mut files = folder::numbered(&self.dir)?;
        files.retain(|(_, path)| !folder::is_marks(path));
        files.push((Layer::LOWEST, self.data_path.clone()));
        Ok(files)
    }

    /// Syncs all files of the copy, to make the writes of other processes durable.
    pub fn sync_sectors(&self) -> Result<(), StoreError> {
        for (_, path) in folder::numbered(&self.dir)? {
            match File::open(&path).and_then(|file| file.sync_all()) {
                // A merge has just removed the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                synced => synced.map_err(StoreError::io(&path, "sync"))?,
            }
        }
        self.data.sync_all().map_err(StoreError::io(&self.data_path, "sync"))
    }

    /// The block device or foreign file that stores the sectors. `None` if they are in the folder.
    pub fn device(&self) -> Option<PathBuf> {
        self.data_path.read_link().ok()
    }

    /// Waits until the writes of the last holder have ended. Returns false if that takes longer than `timeout`.
    pub fn await_writes(&self, timeout: Duration) -> bool {
        self.still_written(timeout).is_none()
    }

    /// Waits as [`await_writes`](Self::await_writes) does, and returns a file that is still being written, if any.
    pub(super) fn still_written(&self, timeout: Duration) -> Option<PathBuf> {
        [self.data_path.clone()].into_iter().chain(layer_files(&self.dir)).find(|path| !await_writes(path, timeout))
    }
}

/// The path of the file `data`, in which sector *n* is at offset *n* × sector size.
///
/// With snapshots it is only the lowest [layer](super::layers). The default value stands for no file: it cannot be
/// opened and takes no space.
#[derive(Clone, Debug, Default)]
pub struct SectorFile(PathBuf);

impl SectorFile {
    /// The file of the volume in `dir`, which need not be open.
    pub fn in_folder(dir: &Path) -> SectorFile {
        SectorFile(dir.join(DATA_FILE))
    }

    /// The path, for messages and for the sandbox.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Opens the file for an engine. It uses direct I/O if that works for single sectors, here and in all layers above.
    ///
    /// A process opens the file for writing only once at a time, because the file has only one holder of its sums.
    pub fn open(&self, read_only: bool, sector_bytes: u32) -> io::Result<BlockFile> {
        self.with_sums(folder::open_data(&self.0, read_only, sector_bytes as usize)?, read_only)
    }

    /// Opens the file for reads and writes through the page cache.
    pub fn open_buffered(&self, read_only: bool) -> io::Result<BlockFile> {
        self.with_sums(BlockFile::open_buffered(&self.0, read_only)?, read_only)
    }

    fn with_sums(&self, file: BlockFile, read_only: bool) -> io::Result<BlockFile> {
        if sums::has_sums(self.dir()).map_err(io::Error::other)? {
            sums::attach(&file, self.dir(), read_only)?;
        }
        Ok(file)
    }

    /// The best I/O engine for the file, and the error that ruled out a faster one, if any.
    pub fn suitable_engine(&self) -> (EngineKind, Option<io::Error>) {
        EngineKind::detect(&self.0)
    }

    /// The space that the file and the layers above it take. `None` for a block device, which is taken as a whole.
    pub fn allocated_bytes(&self) -> io::Result<Option<u64>> {
        let data = self.0.metadata()?;
        Ok(allocated_bytes(&data).map(|bytes| bytes + in_layers(self.dir())))
    }

    /// Returns true if `file` is this file, one of the layers above it, or the same device.
    pub fn is_same_as(&self, file: &File) -> io::Result<bool> {
        let Ok(data) = self.0.metadata() else { return Ok(false) };
        let file = file.metadata()?;
        let layers = layer_files(self.dir()).filter_map(|path| path.metadata().ok());
        Ok(layers.chain([data]).any(|own| is_same(&own, &file)))
    }

    fn dir(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }
}

/// Returns true if the volume in `dir`, which need not be open, stores its sectors in the file or on the device at
/// `path`.
pub fn has_sectors_on(dir: &Path, path: &Path) -> bool {
    let Ok(data) = dir.join(DATA_FILE).metadata() else { return false };
    let Ok(file) = path.metadata() else { return false };
    is_volume(dir) && is_same(&data, &file)
}

/// Returns true if both describe the same file, or the same device under two names.
fn is_same(one: &Metadata, other: &Metadata) -> bool {
    let both_devices = one.file_type().is_block_device() && other.file_type().is_block_device();
    (one.dev(), one.ino()) == (other.dev(), other.ino()) || (both_devices && one.rdev() == other.rdev())
}

/// Returns true if `path` is the `data` or a layer of some volume, which need not be open.
pub fn is_sector_file(path: &Path) -> bool {
    let dir = if path.ends_with(DATA_FILE) { path.parent() } else { None };
    dir.is_some_and(is_volume) || folder::volume_above(path).is_some_and(is_volume)
}

fn allocated_bytes(data: &Metadata) -> Option<u64> {
    if !data.is_file() {
        return None;
    }
    Some(folder::allocated_bytes(data))
}

fn in_layers(dir: &Path) -> u64 {
    layer_files(dir).filter_map(|path| path.metadata().ok()).map(|file| folder::allocated_bytes(&file)).sum()
}

fn layer_files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    folder::numbered(dir).unwrap_or_default().into_iter().map(|(_, path)| path)
}

/// Returns the indexes of the parts of `part_bytes`, below `size_bytes`, in which `file` has data.
fn find_parts(file: &BlockFile, part_bytes: u64, size_bytes: u64) -> io::Result<Vec<u64>> {
    let mut parts = Vec::new();
    let mut at = 0;
    loop {
        match file.seek(SeekFrom::Data(at)) {
            Ok(found) if found < size_bytes => {
                let part = found / part_bytes;
                parts.push(part);
                at = (part + 1) * part_bytes;
            }
            Ok(_) | Err(Errno::NXIO) => return Ok(parts),
            Err(errno) => return Err(errno.into()),
        }
    }
}
