//! The name of a volume in messages.

use std::fmt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use model::SnapshotName;

/// How messages name a volume: by its folder, or by its id on a node that has no copy of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    Folder(PathBuf),
    Remote(Uuid),
    /// A snapshot of the volume `of`.
    Snapshot {
        of: Box<Location>,
        name: SnapshotName,
    },
}

impl Location {
    pub fn folder(&self) -> Option<&Path> {
        match self {
            Location::Folder(dir) => Some(dir),
            Location::Remote(_) => None,
            Location::Snapshot { of, .. } => of.folder(),
        }
    }

    /// Returns the location with an absolute path, for processes with another working directory.
    pub(crate) fn absolute(&self) -> Location {
        match self {
            Location::Folder(dir) => Location::Folder(std::path::absolute(dir).unwrap_or_else(|_| dir.clone())),
            Location::Remote(id) => Location::Remote(*id),
            Location::Snapshot { of, name } => Location::Snapshot { of: Box::new(of.absolute()), name: name.clone() },
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Folder(dir) => dir.display().fmt(f),
            Location::Remote(id) => id.fmt(f),
            Location::Snapshot { of, name } => write!(f, "{of}@{name}"),
        }
    }
}
