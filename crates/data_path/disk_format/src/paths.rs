//! Checks that the paths of an open volume still lead to the files that are open.

use std::fs::{File, Metadata};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::layers::{self, LayerList};
use crate::{LockMode, REGIONS_FILE, Store, StoreError};

/// What the path of an open file leads to. The variants are in the order of how far that is from the open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AtPath {
    OpenFile,
    /// Another file with the same length and the same time of the last write, as `cp -p` makes it.
    Duplicate,
    /// A file that may be of any age, or nothing.
    Other,
}

impl AtPath {
    pub(crate) fn of(file: impl AsFd, path: &Path) -> AtPath {
        let (Ok(open), Ok(named)) = (rustix::fs::fstat(file), rustix::fs::stat(path)) else { return AtPath::Other };
        let has_same_time = named.st_mtime == open.st_mtime && named.st_mtime_nsec == open.st_mtime_nsec;
        if named.st_dev == open.st_dev && named.st_ino == open.st_ino {
            AtPath::OpenFile
        } else if named.st_size == open.st_size && has_same_time {
            AtPath::Duplicate
        } else {
            AtPath::Other
        }
    }
}

impl Store {
    /// What the path of the data leads to.
    pub fn data_at_path(&self) -> AtPath {
        AtPath::of(&self.data, &self.data_path)
    }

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

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;

    #[test]
    fn file_that_is_put_back_is_a_duplicate_only_with_the_length_and_time_of_the_open_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        fs::write(&path, "new").unwrap();
        let open = File::open(&path).unwrap();
        assert_eq!(AtPath::of(&open, &path), AtPath::OpenFile);
        fs::remove_file(&path).unwrap();
        assert_eq!(AtPath::of(&open, &path), AtPath::Other);

        let written = open.metadata().unwrap().modified().unwrap();
        let put_back = |content: &str, age: Duration| {
            fs::write(&path, content).unwrap();
            File::open(&path).unwrap().set_modified(written - age).unwrap();
            AtPath::of(&open, &path)
        };
        assert_eq!(put_back("new", Duration::ZERO), AtPath::Duplicate);
        assert_eq!(put_back("old", Duration::from_millis(1)), AtPath::Other);
        assert_eq!(put_back("n", Duration::ZERO), AtPath::Other);
    }
}
