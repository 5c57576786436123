//! Reads, replaces and restores `volume.json`.

use std::io;
use std::path::{Path, PathBuf};

use crate::features::Features;
use crate::layers::{LayerList, folder};
use crate::record_file::RecordFile;
use crate::superblock::SUPERBLOCK_BYTES_MAX;
use crate::view_record::{view_file, writers_in_view};
use crate::{Cipher, DATA_FILE, Damage, SUPERBLOCK_FILE, StoreError, Superblock, sums};

/// Reads the superblock of the volume in `dir`. Needs no lock.
///
/// For an unencrypted volume of the first release, it takes the list of allowed writers from `view.json`.
pub fn read_superblock(dir: &Path) -> Result<Superblock, StoreError> {
    let (superblock, _) = read_record(dir)?;
    if superblock.cipher != Cipher::None || !superblock.writers.is_empty() {
        return Ok(superblock);
    }
    let too_many =
        |_| StoreError::Superblock { path: dir.join(SUPERBLOCK_FILE), reason: Damage::NotASuperblock.into() };
    superblock.with_writers(writers_in_view(dir)?).map_err(too_many)
}

/// Reads `volume.json`.
pub(crate) fn read_record(dir: &Path) -> Result<(Superblock, LayerList), StoreError> {
    let file = superblock_file(dir);
    let content = file.read().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => StoreError::not_a_volume(dir),
        _ => StoreError::io(&file.path(), "read")(error),
    })?;
    Superblock::parse_with_layers(&content).map_err(|reason| StoreError::Superblock { path: file.path(), reason })
}

/// Replaces `volume.json`, durably.
pub(crate) fn store_record(dir: &Path, superblock: &Superblock, layers: &LayerList) -> Result<(), StoreError> {
    Ok(superblock_file(dir).replace(&superblock.render_with(layers, sums::has_sums(dir)?))?)
}

pub(crate) fn superblock_file(dir: &Path) -> RecordFile<'_> {
    RecordFile { dir, name: SUPERBLOCK_FILE, bytes_max: SUPERBLOCK_BYTES_MAX, is_current: fits_folder }
}

/// Restores `volume.json` and `view.json` from their spares, if they are damaged. Needs no lock.
pub fn restore_records(dir: &Path) {
    for record in [superblock_file(dir), view_file(dir)] {
        if let Err(error) = record.restore() {
            log::debug!("cannot restore {}: {error}", record.path().display());
        }
    }
}

/// Whether `volume.json` or `view.json` is damaged, and its spare stands in.
pub fn relies_on_spare(dir: &Path) -> bool {
    superblock_file(dir).relies_on_spare() || view_file(dir).relies_on_spare()
}

/// Whether a spare describes the files that are in the folder now.
fn fits_folder(dir: &Path, content: &[u8]) -> bool {
    let Ok((superblock, list)) = Superblock::parse_with_layers(content) else { return false };
    let data = dir.join(DATA_FILE);
    // A replicated volume has its size in the view.
    let has_size =
        view_file(dir).path().exists() || data.metadata().is_ok_and(|data| data.len() == superblock.size_bytes);
    let names_sums = serde_json::from_slice::<Features>(content).is_ok_and(|features| features.has(sums::FEATURE));
    let has_files =
        folder::check(dir, &list, superblock.size_bytes).is_ok() && names_sums == sums::map_path(&data).exists();
    // The files do not show that a snapshot was deleted, and has got newer data from a merge.
    has_size && has_files && (list.is_empty() || is_spare_written_last(dir))
}

fn is_spare_written_last(dir: &Path) -> bool {
    let record = superblock_file(dir);
    let modified = |path: PathBuf| path.metadata()?.modified();
    matches!((modified(record.spare_path()), modified(record.path())), (Ok(spare), Ok(record)) if spare >= record)
}
