//! A file of JSON that one service replaces, and that `sealblk metrics` reads.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The name of such a file. It begins with a dot, as the name of no disk's socket does.
pub struct StateFile(pub &'static str);

impl StateFile {
    pub fn exists(&self, dir: &Path) -> bool {
        dir.join(self.0).exists()
    }

    /// `None` if the file is missing, or has other content.
    pub fn read<T: DeserializeOwned>(&self, dir: &Path) -> Option<T> {
        serde_json::from_slice(&fs::read(dir.join(self.0)).ok()?).ok()
    }

    /// Replaces the file, so that a reader never sees a part of it.
    pub fn write(&self, dir: &Path, state: &impl Serialize) -> io::Result<()> {
        let draft = dir.join(format!("{}.new", self.0));
        fs::write(&draft, serde_json::to_vec(state)?)?;
        fs::set_permissions(&draft, Permissions::from_mode(0o644))?;
        fs::rename(draft, dir.join(self.0))
    }

    pub fn remove(&self, dir: &Path) -> io::Result<()> {
        match fs::remove_file(dir.join(self.0)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
