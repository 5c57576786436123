//! A disk, or one of its snapshots, as a user writes it on a command line.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use uuid::Uuid;

use crate::options::volume_name;
use model::{DiskName, SnapshotName};

/// A disk as the user has written it: a name, a folder, a socket, an id, `kubernetes:NAMESPACE/NAME`, or a PVC as
/// `NAMESPACE/NAME`. [`Handle::resolve`](super::Handle::resolve) finds out which of these it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskRef(PathBuf);

impl DiskRef {
    /// The argument, taken as a path.
    pub fn as_path(&self) -> &Path {
        &self.0
    }
}

impl FromStr for DiskRef {
    type Err = String;

    fn from_str(text: &str) -> Result<DiskRef, String> {
        if text.is_empty() {
            return Err("the path is empty".to_owned());
        }
        if text.starts_with("kubernetes:") {
            // Some commands take a snapshot in place of a disk.
            let object = text.split('@').next().unwrap_or(text);
            volume_name(object)?;
        }
        Ok(DiskRef(text.into()))
    }
}

impl From<PathBuf> for DiskRef {
    fn from(path: PathBuf) -> DiskRef {
        DiskRef(path)
    }
}

impl From<Uuid> for DiskRef {
    fn from(id: Uuid) -> DiskRef {
        DiskRef(id.to_string().into())
    }
}

impl From<&DiskName> for DiskRef {
    fn from(name: &DiskName) -> DiskRef {
        DiskRef(name.as_str().into())
    }
}

impl fmt::Display for DiskRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

/// A snapshot as the user has written it: `DISK@NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRef {
    pub disk: DiskRef,
    pub name: SnapshotName,
}

impl SnapshotRef {
    /// Whether an argument has the form `DISK@NAME`, and is not the path of a folder with an `@` in its name.
    pub fn is_meant(text: &str) -> bool {
        match text.rsplit_once('@') {
            Some((disk, name)) => !disk.is_empty() && !name.contains('/') && !Path::new(text).is_dir(),
            None => false,
        }
    }

    /// The snapshot that an argument names. `None` if the argument names a disk as it is now.
    pub fn in_argument(argument: &DiskRef) -> Result<Option<SnapshotRef>, String> {
        match argument.0.to_str() {
            Some(text) if SnapshotRef::is_meant(text) => text.parse().map(Some),
            _ => Ok(None),
        }
    }
}

impl FromStr for SnapshotRef {
    type Err = String;

    fn from_str(text: &str) -> Result<SnapshotRef, String> {
        match text.rsplit_once('@') {
            Some((disk, name)) if SnapshotRef::is_meant(text) => {
                let name = name.parse::<SnapshotName>().map_err(|error| error.to_string())?;
                Ok(SnapshotRef { disk: disk.parse()?, name })
            }
            _ => Err("name a snapshot as DISK@NAME: see `sealblk disk snapshots`".to_owned()),
        }
    }
}

impl fmt::Display for SnapshotRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.disk, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot_in(text: &str) -> Result<Option<SnapshotRef>, String> {
        SnapshotRef::in_argument(&text.parse().unwrap())
    }

    #[test]
    fn snapshot_follows_the_last_at_sign_unless_there_is_such_a_folder() {
        let id = "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";
        for disk in ["disk", "a@b/disk", "a@b", id, "kubernetes:vms/disk"] {
            let snapshot = SnapshotRef { disk: disk.parse().unwrap(), name: "monday".parse().unwrap() };
            assert_eq!(snapshot_in(&format!("{disk}@monday")), Ok(Some(snapshot)));
        }
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("disk@monday");
        std::fs::create_dir(&folder).unwrap();
        for path in ["a@b/disk", "@disk", folder.to_str().unwrap()] {
            assert_eq!(snapshot_in(path), Ok(None));
            assert!(path.parse::<SnapshotRef>().is_err());
        }
        assert!(snapshot_in("disk@").is_err());
        assert!(snapshot_in("disk@a b").is_err());
    }

    #[test]
    fn empty_arguments_and_wrong_objects_are_refused() {
        for text in ["", "kubernetes:disk", "kubernetes:disk@monday"] {
            assert!(text.parse::<DiskRef>().is_err(), "{text}");
        }
    }
}
