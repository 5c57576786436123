//! Holds: the notes by which clones keep a snapshot of their parent from being merged.
//!
//! A clone cannot change its parent's list of snapshots, as another process may have that. So each has a record of its own beside
//! the list, and the two sides meet without a lock:
//!
//! - A new clone stores its hold, and then checks that the snapshot is not hidden.
//! - A deletion [hides](model::Snapshot::hide) the snapshot, and then looks for holds.
//!
//! One of them sees the other, whichever is first.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{StoreError, checksum};
use model::Layer;
use process::durable::{Access, replace_with};

/// The record that a clone needs one snapshot of its parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The id of the clone.
    pub clone: Uuid,
    /// The snapshot's layer.
    pub layer: Layer,
    /// The clone's folder, or in a cluster its object. In other stores of views, the id is enough to find the clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
}

impl Hold {
    /// The hold as one line of JSON.
    pub fn render(&self) -> String {
        serde_json::to_string(self).expect("a record of strings and numbers")
    }

    /// Parses what [`render`](Self::render) or a [`HoldFolder`] has written.
    pub fn parse(content: &[u8]) -> io::Result<Hold> {
        checksum::parse_line(content)
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is no hold of a clone"))
    }
}

/// A folder with a file for each hold, named by the clone's id. It exists only while there is one.
pub struct HoldFolder(pub PathBuf);

impl HoldFolder {
    /// The holds on the volume in the folder `dir`.
    pub fn of(dir: &Path) -> HoldFolder {
        HoldFolder(dir.join(FOLDER))
    }

    /// Reads all holds. A damaged file is an error, so that no hold is overlooked.
    pub fn list(&self) -> Result<Vec<Hold>, StoreError> {
        let mut holds = Vec::new();
        for path in self.files()?.iter().filter(|path| path.extension().is_none()) {
            let mut content = Vec::new();
            let read = File::open(path).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut content));
            match read.and_then(|_| Hold::parse(&content)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                hold => holds.push(hold.map_err(StoreError::io(path, "read"))?),
            }
        }
        Ok(holds)
    }

    /// Stores a hold durably.
    pub fn add(&self, hold: &Hold) -> Result<(), StoreError> {
        // The last other hold may take the folder with it.
        for _ in 1..TRIES {
            if self.try_add(hold).is_ok() {
                return Ok(());
            }
        }
        self.try_add(hold)
    }

    fn try_add(&self, hold: &Hold) -> Result<(), StoreError> {
        let above = self.0.parent().unwrap_or(&self.0);
        let above = File::open(above).map_err(StoreError::io(above, "open"))?;
        // The parent's process may run as another user. Only root may do this, and others have no need to.
        let give =
            |file: &File| _ = above.metadata().and_then(|owner| fchown(file, Some(owner.uid()), Some(owner.gid())));
        match DirBuilder::new().mode(0o700).create(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => give(&made.and_then(|()| File::open(&self.0)).map_err(StoreError::io(&self.0, "create"))?),
        }
        replace_with(&self.0, &hold.clone.to_string(), Access::PRIVATE, |file| {
            give(file);
            file.write_all(&checksum::render_line(hold))?;
            writeln!(file)
        })?;
        above.sync_all().map_err(StoreError::io(&self.0, "sync"))
    }

    /// Removes the hold of a clone, if it has one.
    pub fn remove(&self, clone: Uuid) -> Result<(), StoreError> {
        remove_file(&self.0.join(clone.to_string()))?;
        // This fails while there are others.
        let _ = fs::remove_dir(&self.0);
        Ok(())
    }

    /// Puts a file in the place of the folder, so that no hold can be added. Returns false if there is a hold.
    pub(crate) fn close(&self) -> Result<bool, StoreError> {
        for _ in 0..TRIES {
            if !self.list()?.is_empty() {
                return Ok(false);
            }
            self.files()?.iter().filter(|path| path.extension().is_some()).try_for_each(|draft| remove_file(draft))?;
            let _ = fs::remove_dir(&self.0);
            match File::create(&self.0) {
                Err(error) if error.kind() == io::ErrorKind::IsADirectory => {}
                // Nor is there room for a hold, and a deletion has to work on a full disk.
                Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                    return Ok(true);
                }
                made => return made.map(|_| true).map_err(StoreError::io(&self.0, "create")),
            }
        }
        Ok(false)
    }

    /// The holds and their drafts.
    fn files(&self) -> Result<Vec<PathBuf>, StoreError> {
        let paths = fs::read_dir(&self.0).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut paths: Vec<PathBuf> = match paths {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Vec::new(),
            paths => paths.map_err(StoreError::io(&self.0, "read"))?,
        };
        paths
            .retain(|path| path.file_stem().is_some_and(|name| Uuid::try_parse_ascii(name.as_encoded_bytes()).is_ok()));
        paths.sort();
        Ok(paths)
    }
}

fn remove_file(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(()),
        removed => removed.map_err(StoreError::io(path, "remove")),
    }
}

pub(crate) const FOLDER: &str = "holds";
const BYTES_MAX: u64 = 32 << 10;
const TRIES: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(number: u8) -> Hold {
        Hold { clone: Uuid::from_bytes([number; 16]), layer: Layer(3), place: None }
    }

    #[test]
    fn folder_goes_with_the_last_hold_and_a_damaged_one_is_not_overlooked() {
        let dir = tempfile::tempdir().unwrap();
        let holds = HoldFolder::of(dir.path());
        [2, 1].into_iter().for_each(|number| holds.add(&hold(number)).unwrap());
        assert_eq!(holds.list().unwrap(), [hold(1), hold(2)]);
        holds.remove(hold(1).clone).unwrap();
        fs::write(holds.0.join(hold(2).clone.to_string()), "{").unwrap();
        assert!(holds.list().is_err() && holds.close().is_err());
        holds.remove(hold(2).clone).unwrap();
        assert!(!holds.0.exists());
    }

    #[test]
    fn either_a_hold_is_added_or_the_folder_is_closed() {
        for _ in 0..50 {
            let dir = tempfile::tempdir().unwrap();
            let holds = HoldFolder::of(dir.path());
            let (is_added, is_closed) = std::thread::scope(|scope| {
                let added = scope.spawn(|| holds.add(&hold(1)).is_ok());
                let is_closed = holds.close().unwrap();
                (added.join().unwrap(), is_closed)
            });
            assert!(!(is_added && is_closed));
            assert!(!is_closed || holds.add(&hold(2)).is_err());
        }
    }
}
