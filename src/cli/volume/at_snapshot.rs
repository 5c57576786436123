//! `DISK@NAME`: a snapshot on the command line, and how a command opens it for reading.

use std::fmt;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use super::claimed::{ClaimArgs, key_at};
use super::named::{Named, VolumePlace, named};
use crate::cli::tls_args::own_name;
use crate::cli::{CliError, KeyArgs, ViewPlace};
use crypto::xts::XtsKey;
use manager::copies::snapshot::{Reading, read};
use model::{NodeName, SnapshotName};
use volume::snapshot::SnapshotContent;

/// A snapshot on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedSnapshot {
    pub volume: Named,
    pub name: SnapshotName,
}

impl fmt::Display for NamedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// A volume as it is now, or one of its snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamedState {
    Present(Named),
    Snapshot(NamedSnapshot),
}

impl From<PathBuf> for NamedState {
    fn from(dir: PathBuf) -> NamedState {
        NamedState::Present(dir.into())
    }
}

/// Parses `DISK` or `DISK@NAME`.
pub fn named_state(text: &str) -> Result<NamedState, String> {
    match split(text) {
        Some(_) => named_snapshot(text).map(NamedState::Snapshot),
        None => named(text).map(NamedState::Present),
    }
}

/// Parses `DISK@NAME`.
pub fn named_snapshot(text: &str) -> Result<NamedSnapshot, String> {
    let (disk, name) = split(text).ok_or("name a snapshot as VOLUME@NAME: see `sealblk volume snapshots`")?;
    let volume = named(disk)?;
    let name = name.parse::<SnapshotName>().map_err(|error| error.to_string())?;
    Ok(NamedSnapshot { volume, name })
}

/// The disk and the snapshot that an argument names. None if it names no snapshot: a folder with an `@` in its name comes first.
pub fn split(text: &str) -> Option<(&str, &str)> {
    text.rsplit_once('@').filter(|(disk, name)| !disk.is_empty() && !name.contains('/') && !Path::new(text).is_dir())
}

impl ClaimArgs {
    /// Opens a snapshot, and tells where the view of its volume is, if there is one. `node` is the name of this node, unless that is
    /// the first in its certificate.
    pub fn read_snapshot(
        &self,
        snapshot: &NamedSnapshot,
        key: &KeyArgs,
        node: Option<NodeName>,
        stop: Option<BorrowedFd<'_>>,
    ) -> Result<(SnapshotContent, Option<ViewPlace>), CliError> {
        let NamedSnapshot { volume, name } = snapshot;
        match self.place(volume, key)? {
            VolumePlace::Folder(dir) => {
                Ok((SnapshotContent::in_folder(&dir, name, key.load_unless(stop)?.as_ref())?, None))
            }
            VolumePlace::Copies { view, id, dir } => {
                let secret = key_at(&view, key, stop)?;
                let copies = OfCopies { args: self, place: &view, id, dir, key, secret: secret.as_ref(), node };
                Ok((copies.read(name)?, Some(view)))
            }
        }
    }
}

/// The way to the snapshots of a replicated volume.
pub struct OfCopies<'a> {
    pub args: &'a ClaimArgs,
    pub place: &'a ViewPlace,
    pub id: Uuid,
    /// The copy on this node, if the user has named it.
    pub dir: Option<PathBuf>,
    pub key: &'a KeyArgs,
    pub secret: Option<&'a XtsKey>,
    pub node: Option<NodeName>,
}

impl OfCopies<'_> {
    /// Opens a snapshot that the stored view has now.
    pub fn read(&self, name: &SnapshotName) -> Result<SnapshotContent, CliError> {
        let OfCopies { args, place, id, key, secret, .. } = *self;
        let tls = Arc::new(args.copies.tls.open()?);
        Ok(read(Reading {
            view: &args.view(place, id, key)?,
            views: Some(args.views(place, id, key)),
            name,
            key: secret,
            node: self.node.clone().map_or_else(|| own_name(&tls), Ok)?,
            tls,
            dir: Some(self.dir.clone().unwrap_or_else(|| args.copy_of(id))),
        })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_follows_the_last_at_sign_unless_there_is_such_a_folder() {
        let id = "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";
        for disk in ["disk", "a@b/disk", "a@b", id, "kubernetes:vms/disk"] {
            let snapshot = NamedSnapshot { volume: named(disk).unwrap(), name: "monday".parse().unwrap() };
            assert_eq!(named_state(&format!("{disk}@monday")), Ok(NamedState::Snapshot(snapshot)));
        }
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("disk@monday");
        std::fs::create_dir(&folder).unwrap();
        for path in ["a@b/disk", "@disk", folder.to_str().unwrap()] {
            assert_eq!(named_state(path), Ok(NamedState::Present(Named::Folder(path.into()))));
            assert!(named_snapshot(path).is_err());
        }
        assert!(named_state("disk@").is_err() && named_state("disk@a b").is_err());
    }
}
