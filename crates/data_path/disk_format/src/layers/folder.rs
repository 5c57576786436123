//! The folder `layers` of a copy: creates, opens, checks, measures and removes its files.
//!
//! | file | what it is |
//! | --- | --- |
//! | `N`, `N.marks` | the sectors and marks of the file with this number |
//! | `N.marks.twin`, `N.marks.changing`, `0.marks` | a second file with the same marks: see [`twin`] |
//! | `N.sums`, `N.zones` | its checksums: see [`sums`] |
//! | `next`, `next.marks` | the files for the next snapshot, created in advance so that the guest does not wait for that |
//! | `reserve` | space that is given up temporarily on a full disk: see [`reserve`](crate::reserve) |

use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, FlockOperation, SeekFrom};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::file::LayerFile;
use super::files::Files;
use super::list::{FILES_PREPARED_MAX, LayerList};
use super::marks::Marks;
use super::{SnapshotError, twin};
use crate::reserve::{Reserve, Share, allocate_whole};
use crate::{
    Cipher, DATA_FILE, SectorSize, Store, StoreError, give_to_owner, read_record, store_record, sums, superblock_file,
};
use block_io::file::{BlockFile, Caching};
use block_io::holes::is_zero;
use model::{Layer, SnapshotName};
use process::durable::sync_folder;

/// The space that the snapshots of a copy take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerUsage {
    /// The space of each snapshot, oldest first.
    pub snapshots: Vec<SnapshotUsage>,
    /// The bytes that merges of deleted snapshots still have to move. `None` if no merge is pending.
    pub merging_bytes: Option<u64>,
}

/// The space that one snapshot takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotUsage {
    pub name: SnapshotName,
    /// The bytes written between this snapshot and the next one, or since this snapshot if it is the newest.
    pub changed_bytes: u64,
}

/// Reads the list of layer files and snapshots of the copy in `dir`. Needs no lock, and opens only `volume.json`.
pub fn read_list(dir: &Path) -> Result<LayerList, StoreError> {
    let (_, list) = read_record(dir)?;
    Ok(list)
}

/// Measures the snapshots of the copy in `dir`. Needs no lock.
pub fn usage(dir: &Path) -> Result<LayerUsage, StoreError> {
    let mut usage = LayerUsage::default();
    for entry in read_list(dir)?.0 {
        let bytes = match sectors_path(dir, entry.layer).metadata() {
            Ok(file) => allocated_bytes(&file),
            // A merge may just have removed the file.
            Err(_) => 0,
        };
        match entry.snapshot() {
            Some(snapshot) => usage.snapshots.push(SnapshotUsage { name: snapshot.name, changed_bytes: bytes }),
            None if entry.origin.is_some() => {}
            None => {
                *usage.merging_bytes.get_or_insert(0) += bytes;
                if let Some(before) = usage.snapshots.last_mut() {
                    before.changed_bytes += bytes;
                }
            }
        }
    }
    Ok(usage)
}

/// Returns true if the copy in `dir` has files that wait to be merged. Needs no lock.
pub fn needs_merge(dir: &Path) -> bool {
    dir.join(FOLDER).is_dir() && read_list(dir).is_ok_and(|list| list.needs_merge())
}

impl Store {
    /// Reads the list of layer files and snapshots, as it is stored now.
    pub fn layers(&self) -> Result<LayerList, StoreError> {
        read_list(self.dir())
    }

    /// Does the parts of taking a snapshot that can fail or take long, while the guest keeps running. Needs no lock.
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
        prepare(dir)
    }

    /// Creates the files for a layer that a view has begun. On a full disk it borrows space from the reserve.
    ///
    /// After an error the copy is unchanged.
    pub fn prepare_layer(&self) -> Result<(), SnapshotError> {
        prepare_with_reserve(self.dir())
    }

    /// Removes the files that crashes and failed snapshots have left, and brings the spare of `volume.json` up to date.
    /// The caller must have opened the store with [`LockMode::Exclusive`](crate::LockMode::Exclusive).
    pub fn tidy_layers(&self) -> Result<(), StoreError> {
        tidy(self.dir(), &self.layers()?)
    }
}

/// Opens `data` and the first `count` files of the list. `data` is given if this process has that file open already.
pub(super) fn open(
    dir: &Path,
    sector_size: SectorSize,
    list: LayerList,
    count: usize,
    read_only: bool,
    data: Option<&Arc<BlockFile>>,
) -> Result<Files, StoreError> {
    let path = dir.join(DATA_FILE);
    let sector_bytes = sector_size.bytes() as usize;
    let has_sums = sums::has_sums(dir)?;
    let data = match data {
        Some(data) => data.for_a_queue(),
        None => open_data(&path, read_only, sector_bytes).and_then(|data| with_sums(data, dir, has_sums, read_only)),
    };
    let data = data.map_err(StoreError::io(&path, "open"))?;
    let mode = OpenMode { caching: data.caching(), sector_bytes, read_only, has_sums };
    let length_bytes = length_of(&path)?;
    if !read_only {
        twin::forget_outdated(dir, &list)?;
    }
    let mut open = vec![Arc::new(LayerFile::new(Layer::LOWEST, data, None))];
    for entry in &list.0[..count] {
        check_file(dir, entry.layer, length_bytes)?;
        open.push(Arc::new(open_file(dir, entry.layer, mode)?));
    }
    let length_bytes = length_bytes - length_bytes % sector_bytes as u64;
    Ok(Files { list, open, sector_bytes, length_bytes, generation: 0, reads_unproven: false })
}

/// Opens the file `data` at `path`.
///
/// It uses direct I/O only if all files above it support that, too. They can differ, for example on XFS when some have
/// been reflinked.
pub(crate) fn open_data(path: &Path, read_only: bool, sector_bytes: usize) -> io::Result<BlockFile> {
    let data = BlockFile::open(path, read_only, sector_bytes)?;
    if data.caching() == Caching::Buffered {
        return Ok(data);
    }
    let Some(dir) = path.parent() else { return Ok(data) };
    // Files that cannot be listed or opened are reported by the caller that needs them.
    for (_, above) in numbered(dir).unwrap_or_default() {
        if is_marks(&above) {
            continue;
        }
        let needs_cache =
            BlockFile::open(&above, true, sector_bytes).is_ok_and(|file| file.caching() != Caching::Direct);
        if needs_cache {
            return BlockFile::open_buffered(path, read_only);
        }
    }
    Ok(data)
}

/// How the files of a stack are opened.
#[derive(Clone, Copy)]
struct OpenMode {
    /// The caching of `data`, which all files must share.
    caching: Caching,
    sector_bytes: usize,
    read_only: bool,
    has_sums: bool,
}

fn with_sums(file: BlockFile, dir: &Path, has_sums: bool, read_only: bool) -> io::Result<Arc<BlockFile>> {
    if has_sums {
        sums::attach(&file, dir, read_only)?;
    }
    Ok(Arc::new(file))
}

fn open_file(dir: &Path, layer: Layer, mode: OpenMode) -> Result<LayerFile, StoreError> {
    let path = sectors_path(dir, layer);
    let sectors = match mode.caching {
        Caching::Direct => BlockFile::open(&path, mode.read_only, mode.sector_bytes),
        Caching::Buffered => BlockFile::open_buffered(&path, mode.read_only),
    };
    let sectors = sectors.and_then(|sectors| with_sums(sectors, dir, mode.has_sums, mode.read_only));
    let sectors = sectors.map_err(StoreError::io(&path, "open"))?;
    let marks = Marks::open(dir, layer, length_of(&dir.join(DATA_FILE))?, mode.read_only);
    let marks = marks.map_err(StoreError::io(&marks_path(dir, layer), "open"))?;
    Ok(LayerFile::new(layer, sectors, Some(marks)))
}

/// Durably creates the empty file of a new layer, and opens it in the same way as the files `below`.
pub(super) fn begin(dir: &Path, layer: Layer, below: &Files) -> Result<LayerFile, SnapshotError> {
    let has_sums = sums::has_sums(dir)?;
    make(dir, layer, has_sums)?;
    let caching = below.open[0].sectors.caching();
    Ok(open_file(dir, layer, OpenMode { caching, sector_bytes: below.sector_bytes, read_only: false, has_sums })?)
}

/// Durably creates the empty file of a new layer, and its file of marks.
#[expect(clippy::disallowed_methods, reason = "one sync covers both renames, and the guest waits for it")]
pub(crate) fn make(dir: &Path, layer: Layer, has_sums: bool) -> Result<(), SnapshotError> {
    prepare_with_reserve(dir)?;
    let folder = dir.join(FOLDER);
    for (next, path) in [(NEXT, sectors_path(dir, layer)), (NEXT_MARKS, marks_path(dir, layer))] {
        let next = folder.join(next);
        empty_if_damaged(&next).map_err(StoreError::io(&next, "write"))?;
        fs::rename(next, &path).map_err(StoreError::io(&path, "create"))?;
    }
    let path = sectors_path(dir, layer);
    // An earlier layer of this number may have left its sums.
    sums::remove(&path)?;
    twin::remove(dir, layer)?;
    sync(&folder)?;
    if has_sums {
        sums::create(dir, &path, length_of(&path)?, block_io::sums::Content::Zeros);
    }
    Ok(())
}

/// Durably empties a prepared file that has got some content while it waited for its snapshot.
fn empty_if_damaged(path: &Path) -> io::Result<()> {
    if allocated_bytes(&path.metadata()?) == 0 || is_empty(path).unwrap_or(false) {
        return Ok(());
    }
    let file = File::options().write(true).open(path)?;
    let length_bytes = file.metadata()?.len();
    file.set_len(0)?;
    file.set_len(length_bytes)?;
    file.sync_all()
}

fn prepare_with_reserve(dir: &Path) -> Result<(), SnapshotError> {
    Reserve::of(dir).lend(Share::All, || prepare(dir))
}

/// Creates the files `next` and `next.marks` for the next snapshot, unless they exist.
fn prepare(dir: &Path) -> Result<(), SnapshotError> {
    // The end of the last merge removes the folder, which can make one attempt fail.
    if try_prepare(dir).is_ok() {
        return Ok(());
    }
    try_prepare(dir)
}

fn try_prepare(dir: &Path) -> Result<(), SnapshotError> {
    let folder = dir.join(FOLDER);
    let data = dir.join(DATA_FILE);
    if let Ok(device) = data.read_link() {
        return Err(SnapshotError::OnDevice(device));
    }
    match DirBuilder::new().mode(0o700).create(&folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => {
            made.map_err(StoreError::io(&folder, "create"))?;
            let opened = File::open(&folder).map_err(StoreError::io(&folder, "create"))?;
            give_to_owner(dir, &opened);
        }
    }
    let length_bytes = length_of(&data)?;
    let lengths = [(NEXT_MARKS, Marks::file_bytes(length_bytes)), (NEXT, length_bytes)];
    for (name, length_bytes) in lengths {
        let path = folder.join(name);
        if length_of(&path).ok() == Some(length_bytes) {
            continue;
        }
        // Never truncate: another thread may just be making this the top file.
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = file.map_err(StoreError::io(&path, "create"))?;
        give_to_owner(dir, &file);
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if rustix::fs::fallocate(&file, punch, length_bytes, 1) == Err(Errno::OPNOTSUPP) {
            return Err(SnapshotError::NoHoles(dir.to_owned()));
        }
        file.set_len(length_bytes).map_err(StoreError::io(&path, "write"))?;
        file.sync_all().map_err(StoreError::io(&path, "write"))?;
    }
    let record = superblock_file(dir);
    record.keep_spare().map_err(StoreError::io(&record.spare_path(), "create"))?;
    allocate_whole(&folder.join(NEXT_MARKS));
    Reserve::of(dir).keep();
    Ok(sync(dir)?)
}

/// Stores the list in `volume.json`.
pub(super) fn store_list(dir: &Path, list: &LayerList) -> Result<(), StoreError> {
    let (superblock, _) = read_record(dir)?;
    store_record(dir, &superblock, list)?;
    #[cfg(test)]
    super::tests::journal::note_list(dir);
    Ok(())
}

/// Reserves the space that discards and deletions of snapshots need on a full disk, as far as space is free.
///
/// The reserve may be missing because it was used, or because the folder comes from a backup or an earlier release.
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
        allocate_whole(&twin::twin_path(dir, entry.layer));
    }
}

/// Extends the files of the list to fit a volume of `size_bytes`.
pub(crate) fn lengthen(dir: &Path, list: &LayerList, size_bytes: u64) -> Result<(), StoreError> {
    for entry in &list.0 {
        let twin_path = twin::twin_path(dir, entry.layer);
        let twin = twin::is_current(dir, entry.layer).then(|| (twin_path, Marks::file_bytes(size_bytes)));
        for (path, wanted_bytes) in with_lengths(dir, entry.layer, size_bytes).into_iter().chain(twin) {
            let lengthen = |file: File| {
                file.set_len(wanted_bytes.max(file.metadata()?.len()))?;
                file.sync_all()
            };
            match File::options().write(true).open(&path).and_then(lengthen) {
                // A merge has just removed the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound && entry.is_to_merge() => {}
                lengthened => lengthened.map_err(StoreError::io(&path, "lengthen"))?,
            }
        }
        allocate_whole(&marks_path(dir, entry.layer));
    }
    Ok(())
}

/// Checks the folder against the list. The caller must hold the locks.
///
/// Fails if a listed file is missing or too short, or if an unlisted file contains data.
pub(crate) fn check(dir: &Path, list: &LayerList, length_bytes: u64) -> Result<(), StoreError> {
    for entry in &list.0 {
        check_file(dir, entry.layer, length_bytes)?;
    }
    for path in unlisted(dir, list)? {
        if !is_empty(&path).map_err(StoreError::io(&path, "read"))? {
            return Err(StoreError::UnlistedLayer { path });
        }
    }
    Ok(())
}

/// Fails if a listed file is missing or too short. Files that a merge may be removing do not count.
pub(crate) fn check_presence(dir: &Path, list: &LayerList, size_bytes: u64) -> Result<(), StoreError> {
    for entry in list.0.iter().filter(|entry| !list.takes_part_in_merge(entry.layer)) {
        check_file(dir, entry.layer, size_bytes)?;
    }
    Ok(())
}

fn check_file(dir: &Path, layer: Layer, size_bytes: u64) -> Result<(), StoreError> {
    let has_whole_twin = |wanted_bytes| {
        twin::is_current(dir, layer) && length_of(&twin::twin_path(dir, layer)).is_ok_and(|bytes| bytes >= wanted_bytes)
    };
    for (path, wanted_bytes) in with_lengths(dir, layer, size_bytes) {
        match path.metadata() {
            Ok(file) if file.len() >= wanted_bytes => {}
            _ if is_marks(&path) && has_whole_twin(wanted_bytes) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(StoreError::NoLayer { path }),
            Err(error) => return Err(StoreError::io(&path, "examine")(error)),
            Ok(_) => return Err(StoreError::LayerTooShort { path, wanted_bytes }),
        }
    }
    Ok(())
}

/// Removes the unlisted files that contain no data. If the list is empty, removes the folder, too. Then brings the spare
/// of `volume.json` up to date.
pub(crate) fn tidy(dir: &Path, list: &LayerList) -> Result<(), StoreError> {
    for path in unlisted(dir, list)? {
        if is_empty(&path).map_err(StoreError::io(&path, "read"))? {
            sums::remove(&path)?;
            remove_file(&path)?;
        }
    }
    if list.is_empty() {
        remove_folder(dir)?;
    }
    superblock_file(dir).refresh_spare();
    Ok(())
}

/// Removes the sectors and the marks of a file that is no longer in the list.
pub(super) fn remove(dir: &Path, layer: Layer) -> Result<(), StoreError> {
    twin::remove(dir, layer)?;
    sums::remove(&sectors_path(dir, layer))?;
    remove_file(&sectors_path(dir, layer))?;
    remove_file(&marks_path(dir, layer))
}

/// Removes the files of a volume that is being deleted.
pub(crate) fn remove_all(dir: &Path) -> Result<(), StoreError> {
    for (_, path) in numbered(dir)? {
        sums::remove(&path)?;
        remove_file(&path)?;
    }
    remove_folder(dir)
}

/// Removes the folder `layers`, and the spare of `volume.json` with its room for a long list. The folder stays if it
/// contains foreign files.
fn remove_folder(dir: &Path) -> Result<(), StoreError> {
    let folder = dir.join(FOLDER);
    if folder.is_dir() {
        twin::remove_all(dir)?;
        for (name, _) in entries(dir)? {
            // An earlier release deletes a layer without all the files of its checksums.
            if let Some(number) = name.split('.').next().and_then(|digits| digits.parse().ok()) {
                sums::remove(&sectors_path(dir, Layer(number)))?;
            }
        }
        for name in [NEXT, NEXT_MARKS, RESERVE] {
            remove_file(&folder.join(name))?;
        }
        let _ = fs::remove_dir(folder);
        remove_file(&superblock_file(dir).spare_path())?;
    }
    Ok(())
}

/// Lists the files of sectors and of marks in the folder, each with its number.
pub(crate) fn numbered(dir: &Path) -> Result<Vec<(Layer, PathBuf)>, StoreError> {
    let mut files = Vec::new();
    for (name, path) in entries(dir)? {
        let digits = name.strip_suffix(MARKS).unwrap_or(&name);
        // The number 0 belongs to the seal of the twins.
        if let Ok(number @ 1..) = digits.parse() {
            files.push((Layer(number), path));
        }
    }
    Ok(files)
}

/// Lists the names and paths of all files in the folder.
pub(super) fn entries(dir: &Path) -> Result<Vec<(String, PathBuf)>, StoreError> {
    let folder = dir.join(FOLDER);
    let entries = match fs::read_dir(&folder) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(vec![]);
        }
        entries => entries.map_err(StoreError::io(&folder, "read"))?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(StoreError::io(&folder, "read"))?;
        if let Ok(name) = entry.file_name().into_string() {
            files.push((name, entry.path()));
        }
    }
    Ok(files)
}

/// Returns true if a file in `layers` contains marks, and false if it contains sectors.
pub(crate) fn is_marks(path: &Path) -> bool {
    path.to_string_lossy().ends_with(MARKS)
}

/// Returns the volume's folder if `path` is a file in its `layers`.
pub(crate) fn volume_above(path: &Path) -> Option<&Path> {
    let folder = path.parent()?;
    if !folder.ends_with(FOLDER) {
        return None;
    }
    folder.parent()
}

/// Asks a process that [merges at rest](super::merge_at_rest) to give up the volume's lock.
///
/// The request is a shared `flock` on the folder `layers`, and lasts until the returned file is dropped.
pub(crate) fn want_lock(dir: &Path) -> Option<File> {
    let folder = File::open(dir.join(FOLDER)).ok()?;
    rustix::fs::flock(&folder, FlockOperation::NonBlockingLockShared).ok()?;
    Some(folder)
}

/// Returns true while another process asks for the volume's lock with [`want_lock`].
pub(super) fn is_lock_wanted(dir: &Path) -> bool {
    let Ok(folder) = File::open(dir.join(FOLDER)) else { return false };
    rustix::fs::flock(&folder, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
}

/// The path of the folder `layers` of the copy in `dir`.
pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join(FOLDER)
}

pub(super) fn sectors_path(dir: &Path, layer: Layer) -> PathBuf {
    dir.join(FOLDER).join(layer.to_string())
}

pub(crate) fn reserve_path(dir: &Path) -> PathBuf {
    dir.join(FOLDER).join(RESERVE)
}

pub(super) fn marks_path(dir: &Path, layer: Layer) -> PathBuf {
    dir.join(FOLDER).join(format!("{layer}{MARKS}"))
}

/// The paths of a layer's sectors and marks, each with the length that a volume of `size_bytes` needs.
fn with_lengths(dir: &Path, layer: Layer, size_bytes: u64) -> [(PathBuf, u64); 2] {
    [(sectors_path(dir, layer), size_bytes), (marks_path(dir, layer), Marks::file_bytes(size_bytes))]
}

/// Lists the numbered files in the folder that the list does not name.
fn unlisted(dir: &Path, list: &LayerList) -> Result<Vec<PathBuf>, StoreError> {
    let mut paths = Vec::new();
    for (layer, path) in numbered(dir)? {
        if !list.has(layer) {
            paths.push(path);
        }
    }
    Ok(paths)
}

/// Returns true if a file contains only holes and zeros.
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

pub(super) fn length_of(path: &Path) -> Result<u64, StoreError> {
    Ok(path.metadata().map_err(StoreError::io(path, "measure"))?.len())
}

pub(crate) fn remove_file(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StoreError::io(path, "remove")(error)),
        _ => Ok(()),
    }
}

fn sync(folder: &Path) -> Result<(), StoreError> {
    sync_folder(folder).map_err(StoreError::io(folder, "sync"))
}

pub(crate) const FOLDER: &str = "layers";
pub(super) const MARKS: &str = ".marks";
const NEXT: &str = "next";
const NEXT_MARKS: &str = "next.marks";
const RESERVE: &str = "reserve";
/// A new snapshot needs one part in this many of its file system to be free.
const FREE_SHARE: u64 = 10;
/// The unit of `st_blocks`, whatever the file system's block size is.
const STAT_BLOCK_BYTES: u64 = 512;
