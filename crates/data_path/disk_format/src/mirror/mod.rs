//! Copies the folder of a volume to another drive, while the volume is in use.
//!
//! A [`Mirror`] makes passes, each of which copies what may have changed since the pass before. Only the last pass needs the
//! folder's lock. The region table of a replicated volume tells what may have changed. In any other volume, only the files
//! below a snapshot are known to stay as they are. A piece whose checksums have changed is copied in any case.
//!
//! Invariant: the source is only read, and each byte that was written to the target is read back from the drive.

mod file_pair;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::layers::remains::sector_files;
use crate::layers::{LayerList, folder, is_unreadable};
use crate::regions::PeekedRows;
use crate::{LockMode, REGIONS_FILE, RegionTableFile, Store, StoreError, damage_notes, read_record, sums};
use block_io::cache_seal;
use file_pair::{FilePair, copy_attributes};
use model::Layer;
use process::durable::sync_folder;

/// A second folder that catches up with the folder of a volume.
pub struct Mirror {
    source: PathBuf,
    target: PathBuf,
    /// The state of the source at the start of the last complete pass.
    copied: Option<Baseline>,
}

/// Why a pass has not ended. The next pass makes up for it.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the copying was cut short")]
    Stopped,
}

/// The records that tell what a volume has written since they were read.
struct Baseline {
    list: LayerList,
    rows: Option<PeekedRows>,
}

impl Mirror {
    /// `target` is made by the first pass. All that is in it gets replaced.
    pub fn new(source: &Path, target: &Path) -> Mirror {
        Mirror { source: source.to_owned(), target: target.to_owned(), copied: None }
    }

    /// Goes on where another process has ended a pass over a volume without copies, which then had these `layers`.
    pub fn resume(source: &Path, target: &Path, layers: LayerList) -> Mirror {
        Mirror { copied: Some(Baseline { list: layers, rows: None }), ..Mirror::new(source, target) }
    }

    /// The layers at the start of the last complete pass.
    pub fn copied_layers(&self) -> Option<&LayerList> {
        self.copied.as_ref().map(|copied| &copied.list)
    }

    /// Makes one pass. `goes_on` is asked before each piece, with the piece's offset.
    pub fn pass(&mut self, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), MirrorError> {
        let now = Baseline::read(&self.source)?;
        let mut sectors = sector_files(&self.source)?;
        // The sectors of a device stay where they are.
        sectors.retain(|_, path| !path.is_symlink());
        let large = sectors.values().flat_map(|path| [path.clone(), sums::map_path(path)]).collect();
        let mut folders = Vec::new();
        self.copy_folder(&self.source, &large, &mut folders)?;
        for (&layer, path) in &sectors {
            let may_differ = |offset| self.copied.as_ref().is_none_or(|then| now.may_differ_from(then, layer, offset));
            self.copy_sectors(path, may_differ, goes_on)?;
        }
        for dir in folders {
            sync_folder(&dir).map_err(StoreError::io(&dir, "sync"))?;
        }
        self.copied = Some(now);
        Ok(())
    }

    /// Makes the last pass, after which the target is durable and equal to the source. The caller holds the source's lock.
    pub fn finish(&mut self, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), MirrorError> {
        let source = Store::open(&self.source, LockMode::Inspect)?;
        if let Some(path) = source.still_written(crate::WRITES_PATIENCE) {
            return Err(StoreError::Written { path }.into());
        }
        self.pass(goes_on)?;
        Store::open(&self.target, LockMode::Inspect)?.check_layers()?;
        // The target has all that the source has in the kernel's cache.
        for name in [".", REGIONS_FILE] {
            if File::open(self.source.join(name)).is_ok_and(|file| cache_seal::is_set(&file))
                && let Ok(file) = File::open(self.target.join(name))
            {
                let _ = cache_seal::set(&file);
            }
        }
        Ok(())
    }

    /// Copies all of a folder but the `large` files, and adds the folders that it has changed to `folders`.
    fn copy_folder(&self, dir: &Path, large: &HashSet<PathBuf>, folders: &mut Vec<PathBuf>) -> Result<(), StoreError> {
        let twin = self.twin_of(dir);
        let Some(metadata) = unless_gone(dir.metadata()).map_err(StoreError::io(dir, "examine"))? else {
            return Ok(());
        };
        if !twin.is_dir() {
            fs::create_dir(&twin).map_err(StoreError::io(&twin, "create"))?;
        }
        File::open(&twin)
            .and_then(|twin| copy_attributes(&metadata, &twin))
            .map_err(StoreError::io(&twin, "change"))?;
        let paths = entries(dir)?;
        let wanted: HashSet<PathBuf> = paths.iter().map(|path| self.twin_of(path)).collect();
        for stale in entries(&twin)?.iter().filter(|path| !wanted.contains(*path) || path.is_symlink()) {
            let removed = if stale.is_dir() { fs::remove_dir_all(stale) } else { fs::remove_file(stale) };
            removed.map_err(StoreError::io(stale, "remove"))?;
        }
        // The next holder makes the reserve anew, with its blocks.
        let reserve = folder::reserve_path(&self.source);
        for path in paths.iter().filter(|path| !large.contains(*path) && **path != reserve) {
            let Some(found) = unless_gone(path.symlink_metadata()).map_err(StoreError::io(path, "examine"))? else {
                continue;
            };
            if found.is_dir() {
                self.copy_folder(path, large, folders)?;
            } else if found.is_symlink() {
                let place = fs::read_link(path).map_err(StoreError::io(path, "read"))?;
                symlink(dir.join(place), self.twin_of(path)).map_err(StoreError::io(path, "copy"))?;
            } else if found.is_file()
                && let Some(mut pair) = FilePair::open(path, &self.twin_of(path))?
            {
                pair.copy(0..u64::MAX)?;
                pair.close()?;
            }
        }
        folders.push(twin);
        Ok(())
    }

    /// Copies the pieces of a file of sectors that may differ, each with its checksums.
    fn copy_sectors(
        &self,
        path: &Path,
        may_differ: impl Fn(u64) -> bool,
        goes_on: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), MirrorError> {
        let is_new = !self.twin_of(path).exists();
        let Some(mut sectors) = FilePair::open_sectors(path, &self.twin_of(path))? else { return Ok(()) };
        let sums_path = sums::map_path(path);
        let mut sums = FilePair::open(&sums_path, &self.twin_of(&sums_path))?;
        let mut next = 0;
        while let Some(piece) = next_piece(&sectors, sums.as_ref(), next)? {
            next = piece + 1;
            let range = piece * PIECE_BYTES..next * PIECE_BYTES;
            if !goes_on(range.start) {
                return Err(MirrorError::Stopped);
            }
            // The checksums come first, so that those of a later write differ in the next pass.
            let have_sums_changed = match &mut sums {
                Some(sums) => sums.copy(piece * PIECE_SUMS_BYTES..next * PIECE_SUMS_BYTES)?,
                None => false,
            };
            if !is_new && !have_sums_changed && !may_differ(range.start) {
                continue;
            }
            let copied = sectors.copy(range.clone());
            if let Err(StoreError::Io { path: failed, source, .. }) = &copied
                && failed == path
                && is_unreadable(source)
            {
                // The volume's writer heals the range for the next attempt.
                damage_notes::note(&self.source, range);
            }
            copied?;
        }
        sectors.close()?;
        Ok(sums.map_or(Ok(()), FilePair::close)?)
    }

    /// The path in the target for a path in the source.
    fn twin_of(&self, path: &Path) -> PathBuf {
        self.target.join(path.strip_prefix(&self.source).expect("a path of the source"))
    }
}

impl Baseline {
    fn read(dir: &Path) -> Result<Baseline, StoreError> {
        let (superblock, list) = read_record(dir)?;
        let rows = RegionTableFile::peek_rows(dir, superblock.id);
        let rows = rows.map_err(|error| StoreError::io(dir, "copy")(io::Error::other(error)))?;
        Ok(Baseline { list, rows })
    }

    /// Whether the piece of a layer at `offset` may have changed since `then`.
    fn may_differ_from(&self, then: &Baseline, layer: Layer, offset: u64) -> bool {
        if !self.list.only_adds_to(&then.list) {
            return true;
        }
        match (&self.rows, &then.rows) {
            (Some(rows), Some(earlier)) => rows.may_be_written_since(earlier, offset),
            (None, None) => layer >= then.list.top(),
            _ => true,
        }
    }
}

/// The number of the first piece from `first` on for which either folder stores something.
fn next_piece(sectors: &FilePair, sums: Option<&FilePair>, first: u64) -> Result<Option<u64>, StoreError> {
    let of_sectors = sectors.next_data(first * PIECE_BYTES)?.map(|offset| offset / PIECE_BYTES);
    let Some(sums) = sums else { return Ok(of_sectors) };
    let of_sums = sums.next_data(first * PIECE_SUMS_BYTES)?.map(|offset| offset / PIECE_SUMS_BYTES);
    Ok(of_sectors.into_iter().chain(of_sums).min())
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let listed = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    Ok(unless_gone(listed).map_err(StoreError::io(dir, "list"))?.unwrap_or_default())
}

/// Turns the error for a file that its holder has just removed into `None`.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The unit in which changes are tracked. No region is smaller.
const PIECE_BYTES: u64 = 4 << 20;
/// The length of the checksums of one piece.
const PIECE_SUMS_BYTES: u64 = 4096;
