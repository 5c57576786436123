//! The folder `layers` of a copy: makes, opens, checks, measures and removes its files.
//!
//! | file | what it is |
//! | --- | --- |
//! | `N`, `N.marks` | the sectors and marks of the file with this number |
//! | `next`, `next.marks` | the same for the next snapshot, made before the guest has to wait |
//! | `reserve` | room that is lent on a full disk: see [`reserve`](crate::reserve) |

use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, FlockOperation, SeekFrom};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::SnapshotError;
use super::file::LayerFile;
use super::files::Files;
use super::list::{FILES_PREPARED_MAX, LayerList};
use super::marks::Marks;
use crate::reserve::{Reserve, Share, allocate_whole};
use crate::{
    Cipher, DATA_FILE, SectorSize, Store, StoreError, give_to_owner, read_record, store_record, superblock_file,
};
use block_io::file::{BlockFile, Caching};
use block_io::holes::is_zero;
use model::{Layer, SnapshotName};

/// The space that the snapshots of a copy take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerUsage {
    /// Oldest first.
    pub snapshots: Vec<SnapshotUsage>,
    /// What merges have yet to move. None if all have ended.
    pub merging_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotUsage {
    pub name: SnapshotName,
    /// What was written between this snapshot and the next one, or since.
    pub changed_bytes: u64,
}

/// The snapshots of the copy in `dir`, and their files. Needs no lock, and opens only `volume.json`.
pub fn read_list(dir: &Path) -> Result<LayerList, StoreError> {
    Ok(read_record(dir)?.1)
}

/// Measures the snapshots of the copy in `dir`. Needs no lock.
pub fn usage(dir: &Path) -> Result<LayerUsage, StoreError> {
    let mut usage = LayerUsage::default();
    for entry in read_list(dir)?.0 {
        // A merge may just have ended.
        let bytes = sectors_path(dir, entry.layer).metadata().map_or(0, |file| allocated_bytes(&file));
        match entry.snapshot() {
            Some(snapshot) => usage.snapshots.push(SnapshotUsage { name: snapshot.name, changed_bytes: bytes }),
            None if entry.origin.is_some() => {}
            None => {
                *usage.merging_bytes.get_or_insert(0) += bytes;
                usage.snapshots.last_mut().into_iter().for_each(|before| before.changed_bytes += bytes);
            }
        }
    }
    Ok(usage)
}

/// Whether the copy in `dir` has files of deleted snapshots. Needs no lock.
pub fn needs_merge(dir: &Path) -> bool {
    dir.join(FOLDER).is_dir() && read_list(dir).is_ok_and(|list| list.needs_merge())
}

impl Store {
    /// The snapshots and their files, as they are stored now.
    pub fn layers(&self) -> Result<LayerList, StoreError> {
        read_list(self.dir())
    }

    /// Does all for a new snapshot that can fail or take long, while the guest goes on. Needs no lock.
    pub fn prepare_snapshot(&self) -> Result<(), SnapshotError> {
        let dir = self.dir();
        if self.superblock().cipher == Cipher::None {
            return Err(SnapshotError::NotEncrypted);
        }
        if self.layers()?.0.len() >= FILES_PREPARED_MAX {
            return Err(SnapshotError::TooManyMerges);
        }
        let room = rustix::fs::statvfs(dir).map_err(|errno| StoreError::io(dir, "measure")(errno.into()))?;
        let free_bytes = room.f_bavail.saturating_mul(room.f_frsize);
        // With room for the whole volume, this snapshot cannot fill the disk.
        let needed_bytes = (room.f_blocks.saturating_mul(room.f_frsize) / FREE_SHARE).min(self.length_bytes()?);
        if free_bytes < needed_bytes && self.device().is_none() {
            return Err(SnapshotError::LittleRoom { dir: dir.to_owned(), free_bytes, needed_bytes });
        }
        // The end of the last merge removes the folder.
        prepare(dir).or_else(|_| prepare(dir))
    }

    /// Makes the files for a layer that a view has begun, even on a full disk if the reserve allows that.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`]. The copy is unchanged then.
    pub fn prepare_layer(&self) -> Result<(), SnapshotError> {
        prepare_with_reserve(self.dir())
    }

    /// Removes what crashes and failed snapshots have left. The caller has the locks, with
    /// [`LockMode::Exclusive`](crate::LockMode::Exclusive).
    pub fn tidy_layers(&self) -> Result<(), StoreError> {
        tidy(self.dir(), &self.layers()?)
    }
}

/// Opens `data` and the first `count` files of the list.
pub(super) fn open(
    dir: &Path,
    sector_size: SectorSize,
    list: LayerList,
    count: usize,
    read_only: bool,
) -> Result<Files, StoreError> {
    let path = dir.join(DATA_FILE);
    let sector_bytes = sector_size.bytes() as usize;
    let data = open_data(&path, read_only, sector_bytes).map_err(StoreError::io(&path, "open"))?;
    let mode = OpenMode { caching: data.caching(), sector_bytes, read_only };
    let length_bytes = length_of(&path)?;
    let mut open = vec![Arc::new(LayerFile::new(Layer::LOWEST, Arc::new(data), None))];
    for entry in &list.0[..count] {
        check_file(dir, entry.layer, length_bytes)?;
        open.push(Arc::new(open_file(dir, entry.layer, mode)?));
    }
    let length_bytes = length_bytes - length_bytes % sector_bytes as u64;
    Ok(Files { list, open, sector_bytes, length_bytes, generation: 0 })
}

/// Opens the file `data` at `path`. That has direct I/O only if all files above it can have that, too: they may differ, as on XFS
/// when some have been reflinked.
pub(crate) fn open_data(path: &Path, read_only: bool, sector_bytes: usize) -> io::Result<BlockFile> {
    let data = BlockFile::open(path, read_only, sector_bytes)?;
    if data.caching() == Caching::Buffered {
        return Ok(data);
    }
    // Files that cannot be opened are reported by the caller that needs them.
    let above = path.parent().and_then(|dir| numbered(dir).ok()).unwrap_or_default();
    let needs_cache = |path: &Path| {
        !is_marks(path) && BlockFile::open(path, true, sector_bytes).is_ok_and(|file| file.caching() != Caching::Direct)
    };
    if above.iter().any(|(_, path)| needs_cache(path)) { BlockFile::open_buffered(path, read_only) } else { Ok(data) }
}

/// How the files of a stack are opened.
#[derive(Clone, Copy)]
struct OpenMode {
    /// That of `data`.
    caching: Caching,
    sector_bytes: usize,
    read_only: bool,
}

fn open_file(dir: &Path, layer: Layer, mode: OpenMode) -> Result<LayerFile, StoreError> {
    let path = sectors_path(dir, layer);
    let sectors = match mode.caching {
        Caching::Direct => BlockFile::open(&path, mode.read_only, mode.sector_bytes),
        Caching::Buffered => BlockFile::open_buffered(&path, mode.read_only),
    };
    let sectors = sectors.map_err(StoreError::io(&path, "open"))?;
    let path = marks_path(dir, layer);
    let marks = Marks::open(path.clone(), layer, Reserve::of(dir), mode.read_only);
    let marks = marks.map_err(StoreError::io(&path, "open"))?;
    Ok(LayerFile::new(layer, Arc::new(sectors), Some(marks)))
}

/// Makes an empty file with this number, durably, and opens it as the files `below` are.
pub(super) fn begin(dir: &Path, layer: Layer, below: &Files) -> Result<LayerFile, SnapshotError> {
    make(dir, layer)?;
    let caching = below.open[0].sectors.caching();
    Ok(open_file(dir, layer, OpenMode { caching, sector_bytes: below.sector_bytes, read_only: false })?)
}

/// Makes an empty file with this number, durably.
pub(crate) fn make(dir: &Path, layer: Layer) -> Result<(), SnapshotError> {
    prepare_with_reserve(dir)?;
    let folder = dir.join(FOLDER);
    for (next, path) in [(NEXT, sectors_path(dir, layer)), (NEXT_MARKS, marks_path(dir, layer))] {
        fs::rename(folder.join(next), &path).map_err(StoreError::io(&path, "create"))?;
    }
    Ok(sync(&folder)?)
}

fn prepare_with_reserve(dir: &Path) -> Result<(), SnapshotError> {
    // The end of the last merge removes the folder.
    Reserve::of(dir).lend(Share::All, || prepare(dir).or_else(|_| prepare(dir)))
}

/// Makes the files for the next snapshot. Does little if they are there.
fn prepare(dir: &Path) -> Result<(), SnapshotError> {
    let folder = dir.join(FOLDER);
    let data = dir.join(DATA_FILE);
    if let Ok(device) = data.read_link() {
        return Err(SnapshotError::OnDevice(device));
    }
    match DirBuilder::new().mode(0o700).create(&folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => {
            give_to_owner(dir, &made.and_then(|()| File::open(&folder)).map_err(StoreError::io(&folder, "create"))?);
        }
    }
    let length_bytes = length_of(&data)?;
    let lengths = [(NEXT_MARKS, Marks::file_bytes(length_bytes)), (NEXT, length_bytes)];
    for (name, length_bytes) in lengths {
        let path = folder.join(name);
        if length_of(&path).ok() == Some(length_bytes) {
            continue;
        }
        // Nothing here destroys content: another thread may just be making this the top file.
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = file.map_err(StoreError::io(&path, "create"))?;
        give_to_owner(dir, &file);
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if rustix::fs::fallocate(&file, punch, length_bytes, 1) == Err(Errno::OPNOTSUPP) {
            return Err(SnapshotError::NoHoles(dir.to_owned()));
        }
        file.set_len(length_bytes).and_then(|()| file.sync_all()).map_err(StoreError::io(&path, "write"))?;
    }
    let record = superblock_file(dir);
    record.keep_spare().map_err(StoreError::io(&record.spare_path(), "create"))?;
    allocate_whole(&folder.join(NEXT_MARKS));
    Reserve::of(dir).keep();
    Ok(sync(dir)?)
}

/// Stores the list in `volume.json`.
pub(super) fn store_list(dir: &Path, list: &LayerList) -> Result<(), StoreError> {
    store_record(dir, &read_record(dir)?.0, list)?;
    #[cfg(test)]
    super::tests::journal::note_list(dir);
    Ok(())
}

/// Sets the room aside that discards and deletions of snapshots need on a full disk, as far as there is some. It may have been
/// used, or the folder may come from a backup or from an earlier release.
pub(super) fn keep_room(dir: &Path, list: &LayerList) {
    if list.is_empty() {
        return;
    }
    if let Err(error) = superblock_file(dir).keep_spare() {
        log::debug!("{}: cannot make a spare for volume.json: {error}", dir.display());
    }
    Reserve::of(dir).keep();
    for entry in list.0.iter().rev() {
        allocate_whole(&marks_path(dir, entry.layer));
    }
}

/// Makes the files of the list long enough for a volume of this size.
pub(crate) fn lengthen(dir: &Path, list: &LayerList, size_bytes: u64) -> Result<(), StoreError> {
    for entry in &list.0 {
        for (path, wanted_bytes) in with_lengths(dir, entry.layer, size_bytes) {
            let lengthen = |file: File| {
                file.set_len(wanted_bytes.max(file.metadata()?.len()))?;
                file.sync_all()
            };
            match File::options().write(true).open(&path).and_then(lengthen) {
                // Its merge has just ended.
                Err(error) if error.kind() == io::ErrorKind::NotFound && entry.is_to_merge() => {}
                lengthened => lengthened.map_err(StoreError::io(&path, "lengthen"))?,
            }
        }
        allocate_whole(&marks_path(dir, entry.layer));
    }
    Ok(())
}

/// Fails if a file of the list is missing or cut short, or if one that it does not name has content. The caller has the locks.
pub(crate) fn check(dir: &Path, list: &LayerList, length_bytes: u64) -> Result<(), StoreError> {
    list.0.iter().try_for_each(|entry| check_file(dir, entry.layer, length_bytes))?;
    for path in unlisted(dir, list)? {
        if !is_empty(&path).map_err(StoreError::io(&path, "read"))? {
            return Err(StoreError::UnlistedLayer { path });
        }
    }
    Ok(())
}

fn check_file(dir: &Path, layer: Layer, size_bytes: u64) -> Result<(), StoreError> {
    with_lengths(dir, layer, size_bytes).into_iter().try_for_each(|(path, wanted_bytes)| match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(StoreError::NoLayer { path }),
        Err(error) => Err(StoreError::io(&path, "examine")(error)),
        Ok(file) if file.len() < wanted_bytes => Err(StoreError::LayerTooShort { path, wanted_bytes }),
        Ok(_) => Ok(()),
    })
}

/// Removes the files that the list does not name and that have no content, and with an empty list the whole folder.
pub(crate) fn tidy(dir: &Path, list: &LayerList) -> Result<(), StoreError> {
    for path in unlisted(dir, list)? {
        if is_empty(&path).map_err(StoreError::io(&path, "read"))? {
            remove_file(&path)?;
        }
    }
    if list.is_empty() { remove_folder(dir) } else { Ok(()) }
}

/// Removes a file that the list has dropped.
pub(super) fn remove(dir: &Path, layer: Layer) -> Result<(), StoreError> {
    remove_file(&sectors_path(dir, layer)).and_then(|()| remove_file(&marks_path(dir, layer)))
}

/// Removes the files of a volume that is being deleted.
pub(crate) fn remove_all(dir: &Path) -> Result<(), StoreError> {
    numbered(dir)?.iter().try_for_each(|(_, path)| remove_file(path))?;
    remove_folder(dir)
}

/// Files of others stay, and with them the folder.
fn remove_folder(dir: &Path) -> Result<(), StoreError> {
    let folder = dir.join(FOLDER);
    if folder.is_dir() {
        [NEXT, NEXT_MARKS, RESERVE].into_iter().try_for_each(|name| remove_file(&folder.join(name)))?;
        let _ = fs::remove_dir(folder);
        remove_file(&superblock_file(dir).spare_path())?;
    }
    Ok(())
}

/// The files with sectors or marks, each with its number.
pub(crate) fn numbered(dir: &Path) -> Result<Vec<(Layer, PathBuf)>, StoreError> {
    let folder = dir.join(FOLDER);
    let entries = match fs::read_dir(&folder) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(vec![]);
        }
        entries => {
            entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(StoreError::io(&folder, "read"))?
        }
    };
    let number = |name: &str| name.strip_suffix(MARKS).unwrap_or(name).parse().ok().map(Layer);
    Ok(entries.iter().filter_map(|entry| Some((number(entry.file_name().to_str()?)?, entry.path()))).collect())
}

/// Whether a file in `layers` has marks, and not sectors.
pub(crate) fn is_marks(path: &Path) -> bool {
    path.to_string_lossy().ends_with(MARKS)
}

/// The folder of the volume, if this is the path of a file in its `layers`.
pub(crate) fn volume_above(path: &Path) -> Option<&Path> {
    path.parent().filter(|folder| folder.ends_with(FOLDER))?.parent()
}

/// Shows a process that [merges at rest](super::merge_at_rest) that this one wants the lock, until the result is dropped.
pub(crate) fn want_lock(dir: &Path) -> Option<File> {
    let folder = File::open(dir.join(FOLDER)).ok()?;
    rustix::fs::flock(&folder, FlockOperation::NonBlockingLockShared).ok().map(|()| folder)
}

pub(super) fn is_lock_wanted(dir: &Path) -> bool {
    let probe = |folder| rustix::fs::flock(&folder, FlockOperation::NonBlockingLockExclusive);
    File::open(dir.join(FOLDER)).is_ok_and(|folder| probe(folder) == Err(Errno::WOULDBLOCK))
}

pub(super) fn sectors_path(dir: &Path, layer: Layer) -> PathBuf {
    dir.join(FOLDER).join(layer.to_string())
}

pub(crate) fn reserve_path(dir: &Path) -> PathBuf {
    dir.join(FOLDER).join(RESERVE)
}

fn marks_path(dir: &Path, layer: Layer) -> PathBuf {
    dir.join(FOLDER).join(format!("{layer}{MARKS}"))
}

/// The two files with this number, and how long they are for a volume of this size.
fn with_lengths(dir: &Path, layer: Layer, size_bytes: u64) -> [(PathBuf, u64); 2] {
    [(sectors_path(dir, layer), size_bytes), (marks_path(dir, layer), Marks::file_bytes(size_bytes))]
}

fn unlisted(dir: &Path, list: &LayerList) -> Result<Vec<PathBuf>, StoreError> {
    let is_listed = |layer: &Layer| list.0.iter().any(|entry| entry.layer == *layer);
    Ok(numbered(dir)?.into_iter().filter(|(layer, _)| !is_listed(layer)).map(|(_, path)| path).collect())
}

/// Whether a file has nothing but holes and zeros.
fn is_empty(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let mut bytes = vec![0; 1 << 20];
    let mut at = 0;
    loop {
        at = match rustix::fs::seek(&file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => return Ok(true),
            found => found?,
        };
        match file.read_at(&mut bytes, at)? {
            0 => return Ok(true),
            count if is_zero(&bytes[..count]) => at += count as u64,
            _ => return Ok(false),
        }
    }
}

pub(crate) fn allocated_bytes(file: &Metadata) -> u64 {
    file.blocks() * STAT_BLOCK_BYTES
}

fn length_of(path: &Path) -> Result<u64, StoreError> {
    Ok(path.metadata().map_err(StoreError::io(path, "measure"))?.len())
}

fn remove_file(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StoreError::io(path, "remove")(error)),
        _ => Ok(()),
    }
}

fn sync(folder: &Path) -> Result<(), StoreError> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(StoreError::io(folder, "sync"))
}

const FOLDER: &str = "layers";
const MARKS: &str = ".marks";
const NEXT: &str = "next";
const NEXT_MARKS: &str = "next.marks";
const RESERVE: &str = "reserve";
/// A new snapshot needs a tenth of its file system to be free.
const FREE_SHARE: u64 = 10;
/// The unit of `st_blocks`, whatever the file system's block size is.
const STAT_BLOCK_BYTES: u64 = 512;
