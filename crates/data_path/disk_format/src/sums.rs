//! The files with the [sums](block_io::sums) of a copy: `NAME.sums`, `NAME.zones` and `NAME.flight` beside `data` and each layer.
//!
//! The feature [`FEATURE`] in `volume.json` keeps away the releases that would write a file past its sums.
//!
//! Invariant: a table is deleted durably before its file is written without sums. A table that is missing is made anew,
//! with all zones in doubt. So the files need not be durable when they are created.
//!
//! `data` gets the files when it is first opened for writing. Until then, other programs may fill it.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::layers::folder;
use super::reserve::RoomError;
use super::{
    Cipher, DATA_FILE, ScrubFile, Store, StoreError, Superblock, give_to_owner, read_record, read_superblock,
    read_view_record, superblock_file,
};
use crate::features::Features;
use block_io::Errno;
use block_io::file::BlockFile;
use block_io::sums::{Content, Holding, LENGTH_BYTES_MAX, OnUnproven, Rules, SumFiles};
use model::AcceptedBlocks;
use process::durable::{OWNER_ONLY, sync_folder};

/// The feature flag of a `volume.json` whose copy has sums.
pub const FEATURE: &str = "sums";

/// Whether the copy in `dir` has sums. Needs no lock.
pub fn has_sums(dir: &Path) -> Result<bool, StoreError> {
    let file = superblock_file(dir);
    let content = file.read().map_err(StoreError::io(&file.path(), "read"))?;
    Superblock::parse(&content).map_err(|reason| StoreError::Superblock { path: file.path(), reason })?;
    Ok(serde_json::from_slice::<Features>(&content).is_ok_and(|features| features.has(FEATURE)))
}

/// Whether some file of the copy in `dir` goes without checksums, although it has data or a process holds it. That is so
/// if they were deleted, or if the file system had no room for them or cannot map them. Needs no lock.
pub fn are_missing(dir: &Path) -> Result<bool, StoreError> {
    let is_held = crate::LockHolder::read(dir).is_ok_and(|holder| holder.is_some_and(|holder| holder.is_alive()));
    for path in sector_files(dir)? {
        let has_files = beside(&path, TABLE).exists() && beside(&path, MAP).exists();
        let has_data = path.metadata().is_ok_and(|file| !file.is_file() || folder::allocated_bytes(&file) > 0);
        if !has_files && (has_data || (is_held && path.ends_with(DATA_FILE))) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// How many stored bytes of the copy in `dir` no sum protects, at most. Needs no lock.
pub fn unchecked_bytes(dir: &Path) -> Result<u64, StoreError> {
    let has_sums = has_sums(dir)?;
    let mut unchecked_bytes = 0;
    for path in sector_files(dir)? {
        let measured = || {
            let metadata = path.metadata()?;
            let length_bytes = summed_bytes(dir, &path)?;
            let stored_bytes = if metadata.is_file() { folder::allocated_bytes(&metadata) } else { length_bytes };
            let unchecked_bytes = match File::open(beside(&path, TABLE)) {
                Ok(table) if has_sums => {
                    block_io::sums::unchecked_bytes(table, &beside(&path, FLIGHT_LOG), length_bytes)?
                }
                _ => length_bytes,
            };
            io::Result::Ok(unchecked_bytes.min(stored_bytes))
        };
        match measured() {
            Ok(bytes) => unchecked_bytes += bytes,
            // A merge has just removed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(StoreError::io(&path, "examine the checksums of")(error)),
        }
    }
    Ok(unchecked_bytes)
}

impl Store {
    /// Gives the copy sums, or takes them away. The caller must hold the exclusive locks.
    ///
    /// `open` are all files of the copy that this process has open. Requests may be in flight on them. New sums are
    /// computed in the background, whenever the copy is open for writing.
    pub fn set_sums(&self, is_wanted: bool, open: &[&BlockFile]) -> Result<(), StoreError> {
        set(self.dir(), is_wanted, open)
    }

    /// Has the sums of a device computed anew, because another host may have written it from a folder of its own. Does
    /// nothing for a volume in its own folder. The caller must hold the exclusive locks, and must not have the data open.
    pub fn forget_sums_of_device(&self) -> Result<(), StoreError> {
        let path = self.dir().join(DATA_FILE);
        if !path.is_symlink() || !beside(&path, TABLE).exists() {
            return Ok(());
        }
        remove(&path)?;
        sync_folder_of(&path).map_err(StoreError::io(&path, "remove the checksums of"))
    }
}

/// See [`Store::set_sums`].
pub(crate) fn set(dir: &Path, is_wanted: bool, open: &[&BlockFile]) -> Result<(), StoreError> {
    if has_sums(dir)? == is_wanted {
        return Ok(());
    }
    for path in sector_files(dir)? {
        remove(&path)?;
        sync_folder_of(&path).map_err(StoreError::io(&path, "remove the checksums of"))?;
    }
    for file in open {
        file.drop_sums();
    }
    let (superblock, list) = read_record(dir)?;
    superblock_file(dir).replace(&superblock.render_with(&list, is_wanted))?;
    for file in open.iter().filter(|_| is_wanted) {
        hold(file, dir).map_err(StoreError::io(file.path(), "create the checksums of"))?;
    }
    Ok(())
}

/// Creates the sums of a new file at `path`. If that fails, the next holder of the file creates them.
pub(crate) fn create(dir: &Path, path: &Path, length_bytes: u64, content: Content) {
    if length_bytes > LENGTH_BYTES_MAX {
        return;
    }
    if let Err(error) = open_for_writing(dir, path).and_then(|files| files.format(length_bytes, content)) {
        log::debug!("{}: cannot create its checksums: {error}", path.display());
    }
}

/// Makes a file of the copy in `dir` use its sums. The caller knows that the copy has sums, and has no write in flight.
pub(crate) fn attach(file: &BlockFile, dir: &Path, read_only: bool) -> io::Result<()> {
    let path = file.path();
    if read_only {
        return match open_for_reading(path).and_then(|files| file.read_sums(files, rules(dir))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound || is_unsupported(&error) => Ok(()),
            attached => attached,
        };
    }
    if !beside(path, TABLE).exists() && is_empty(file)? {
        create(dir, path, summed_bytes(dir, path)?, Content::Zeros);
    }
    hold(file, dir)
}

/// Whether a file stores nothing, so that its sums are known without reading it.
fn is_empty(file: &BlockFile) -> io::Result<bool> {
    let metadata = file.path().symlink_metadata()?;
    // ZFS counts the blocks of a write only after some seconds.
    let has_data = || file.knows_holes() && file.next_data(0..u64::MAX) != Ok(None);
    Ok(metadata.is_file() && folder::allocated_bytes(&metadata) == 0 && !has_data())
}

fn is_unsupported(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|errno| Errno(errno).is_unsupported())
}

/// Makes this process the holder of a file's sums.
///
/// The file is written without sums if its file system has no room for them, or cannot map them into memory.
fn hold(file: &BlockFile, dir: &Path) -> io::Result<()> {
    let path = file.path();
    let length_bytes = summed_bytes(dir, path)?;
    let growth = if path.is_symlink() { Content::Unknown } else { Content::Zeros };
    let held = if length_bytes > LENGTH_BYTES_MAX {
        Err(rustix::io::Errno::OPNOTSUPP.into())
    } else {
        let folder = dir.to_owned();
        let record_accepted = Box::new(move |ranges: &[Range<u64>]| record_accepted(&folder, ranges));
        let holding = Holding { length_bytes, growth, rules: rules(dir), record_accepted };
        open_for_writing(dir, path).and_then(|files| file.hold_sums(files, holding))
    };
    match held {
        Err(error) if error.lacks_room() || is_unsupported(&error) => {
            log::warn!(
                "{}: reads are not checked, because the file cannot have checksums now: {error}",
                path.display()
            );
            remove(path).map_err(io::Error::other)?;
            sync_folder_of(path)
        }
        held => held,
    }
}

/// How the files of the copy in `dir` are judged. A copy of a replicated volume leaves its unproven blocks to the writer.
fn rules(dir: &Path) -> Rules {
    let is_ciphertext = read_superblock(dir).is_ok_and(|superblock| superblock.cipher != Cipher::None);
    let is_alone = matches!(read_view_record(dir), Ok(None));
    Rules { is_ciphertext, on_unproven: if is_alone { OnUnproven::Accept } else { OnUnproven::Refuse } }
}

/// Adds unproven blocks that a file is about to accept to `scrub.json`, if the volume in `dir` has no copies.
fn record_accepted(dir: &Path, ranges: &[Range<u64>]) {
    let mut accepted = AcceptedBlocks::default();
    for range in ranges {
        accepted.add(range.clone());
    }
    log::debug!("{}: accepts {} unproven blocks in {ranges:?}", dir.display(), accepted.blocks);
    if !matches!(read_view_record(dir), Ok(None)) {
        return;
    }
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if let Err(error) = ScrubFile::change(dir, |file| file.accepted.extend(&accepted, now_s)) {
        log::warn!("{}: cannot record that the unproven blocks in {ranges:?} are accepted: {error}", dir.display());
    }
}

/// Removes the sums of the file at `path`, if there are any.
pub(crate) fn remove(path: &Path) -> Result<(), StoreError> {
    folder::remove_file(&beside(path, TABLE))?;
    folder::remove_file(&beside(path, FLIGHT_LOG))?;
    folder::remove_file(&beside(path, MAP))
}

/// How much of a file the sums cover: all of a regular file, and of a device only the volume.
fn summed_bytes(dir: &Path, path: &Path) -> io::Result<u64> {
    let metadata = path.metadata()?;
    if metadata.is_file() && !path.is_symlink() {
        return Ok(metadata.len() / SECTOR_BYTES * SECTOR_BYTES);
    }
    let Superblock { size_bytes, sector_size, .. } = read_superblock(dir).map_err(io::Error::other)?;
    let sector_bytes = u64::from(sector_size.bytes());
    Ok(if metadata.is_file() { metadata.len() / sector_bytes * sector_bytes } else { size_bytes })
}

/// The files with the sectors of the copy in `dir`, each followed by the place of its checksums.
pub fn files_of_sectors_and_sums(dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    Ok(sector_files(dir)?.into_iter().flat_map(|path| [path.clone(), beside(&path, MAP)]).collect())
}

fn sector_files(dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    Ok(crate::layers::remains::sector_files(dir)?.into_values().collect())
}

pub(crate) fn open_for_reading(path: &Path) -> io::Result<SumFiles> {
    let flight_log = beside(path, FLIGHT_LOG);
    Ok(SumFiles { map: File::open(beside(path, MAP))?, table: File::open(beside(path, TABLE))?, flight_log })
}

fn open_for_writing(dir: &Path, path: &Path) -> io::Result<SumFiles> {
    let open = |suffix| {
        let mut options = File::options();
        // A link could lead a process that is not in its sandbox to any file.
        options.read(true).write(true).create(true).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
        options.open(beside(path, suffix)).inspect(|file| give_to_owner(dir, file))
    };
    Ok(SumFiles { map: open(MAP)?, table: open(TABLE)?, flight_log: beside(path, FLIGHT_LOG) })
}

/// The file with the checksums of the sectors at `path`.
pub(crate) fn map_path(path: &Path) -> PathBuf {
    beside(path, MAP)
}

fn beside(path: &Path, suffix: &str) -> PathBuf {
    path.with_added_extension(suffix)
}

fn sync_folder_of(path: &Path) -> io::Result<()> {
    sync_folder(path.parent().unwrap_or(path))
}

const MAP: &str = "sums";
const TABLE: &str = "zones";
const FLIGHT_LOG: &str = "flight";
/// The smallest size of a sector.
const SECTOR_BYTES: u64 = 512;
