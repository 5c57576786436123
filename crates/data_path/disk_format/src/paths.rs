//! Checks that the paths of an open volume still lead to the files that are open.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::layers::{self, LayerList};
use crate::{LockMode, REGIONS_FILE, Store, StoreError};

impl Store {
    /// Fails unless the paths of an open copy with these layers and this size still lead to its whole files. Descriptors go on
    /// working when a file is deleted, or when its drive is unmounted.
    ///
    /// A missing file is reported before one that was replaced.
    pub fn check_paths_of_copy(&self, list: &LayerList, size_bytes: u64) -> Result<(), StoreError> {
        for path in [&self.data_path, &self.dir.join(REGIONS_FILE)] {
            path.metadata().map_err(StoreError::io(path, "examine"))?;
        }
        if let Err(missing) = layers::folder::check_presence(&self.dir, list, size_bytes) {
            // A whole copy of an earlier time has other layers.
            if Store::open(&self.dir, LockMode::Inspect).and_then(|found| found.check_layers()).is_ok() {
                check_identity_of(&self.folder, &self.dir)?;
            }
            return Err(missing);
        }
        self.check_identity()?;
        let length_bytes = self.length_bytes()?;
        if length_bytes < size_bytes {
            return Err(StoreError::DataTooShort { path: self.data_path.clone(), length_bytes, size_bytes });
        }
        Ok(())
    }

    /// Whether another file has the name of the data, or of the open table of `regions`.
    pub fn has_replaced_file(&self, regions: &File) -> bool {
        let is_replaced = |file, path: &Path| matches!(check_identity_of(file, path), Err(StoreError::Replaced { .. }));
        is_replaced(&self.data, &self.data_path) || is_replaced(regions, &self.dir.join(REGIONS_FILE))
    }

    /// Whether the path of the folder leads to the one that is open.
    pub fn is_in_own_folder(&self) -> bool {
        check_identity_of(&self.folder, &self.dir).is_ok()
    }

    /// Whether the folder is the one that is open, and has some file for each name of a copy with these layers.
    pub fn has_files_in_own_folder(&self, list: &LayerList, size_bytes: u64) -> bool {
        self.is_in_own_folder()
            && self.data_path.exists()
            && self.dir.join(REGIONS_FILE).exists()
            && layers::folder::check_presence(&self.dir, list, size_bytes).is_ok()
    }

    /// Fails unless the paths of the folder and the data lead to the ones that are open.
    pub fn check_identity(&self) -> Result<(), StoreError> {
        check_identity_of(&self.folder, &self.dir)?;
        check_identity_of(&self.data, &self.data_path)
    }
}

/// Fails unless a path leads to an open file.
fn check_identity_of(file: &File, path: &Path) -> Result<(), StoreError> {
    let identity = |metadata: Metadata| (metadata.dev(), metadata.ino());
    let now = path.metadata().map(identity).map_err(StoreError::io(path, "examine"))?;
    let open = file.metadata().map(identity).map_err(StoreError::io(path, "examine"))?;
    if open == now { Ok(()) } else { Err(StoreError::Replaced { path: path.to_owned() }) }
}
