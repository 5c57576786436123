//! Describes a volume by its folder, for lists and metrics that have no process to ask.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use admin::discovery::Unseen;
use admin::snapshots::{SnapshotList, Snapshots};
use disk_format::{Cipher, StoreError};
use manager::folder_snapshots::Unserved;
use model::NodeName;
use replication_io::copy::recorded_view;

/// A volume in one folder, or this node's copy of a replicated one. Its data may be missing.
#[derive(Clone)]
pub struct StoredVolume {
    pub id: Uuid,
    pub dir: PathBuf,
    /// The device and inode of the folder, which are the same by every path to it.
    pub inode: (u64, u64),
    /// The name in its view, or else the path of its folder. A process that serves the volume reports the same.
    pub name: String,
    pub size_bytes: u64,
    pub is_encrypted: bool,
    pub key_check: Option<[u8; 32]>,
    /// When a file was last added to the folder, in seconds since 1970.
    pub changed_s: u64,
    pub snapshots: SnapshotList,
    pub is_copy: bool,
    /// The node that serves the volume, by the last view that the copy has accepted.
    pub last_writer: Option<NodeName>,
    /// The image that the volume reads until it is filled.
    pub needed_image: Option<String>,
}

impl StoredVolume {
    /// Reads the volumes in these folders, and adds to `unread` those that cannot be read.
    pub fn read_all(dirs: &[PathBuf], unread: &mut Vec<Unseen>) -> Vec<StoredVolume> {
        let mut volumes = Vec::new();
        for dir in dirs {
            match StoredVolume::read(dir) {
                Ok(volume) => volumes.push(volume),
                // The volume was deleted a moment ago.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => unread.push(Unseen { path: dir.clone(), error }),
            }
        }
        volumes
    }

    pub fn read(dir: &Path) -> io::Result<StoredVolume> {
        let superblock = disk_format::read_superblock(dir).map_err(|error| match error {
            StoreError::NotAVolume { .. } => io::ErrorKind::NotFound.into(),
            StoreError::Io { source, .. } => source,
            error => io::Error::other(error),
        })?;
        let mut name = dir.display().to_string();
        let mut size_bytes = superblock.size_bytes;
        let view = recorded_view(dir, superblock.id).ok().flatten();
        let is_copy = view.is_some();
        let last_writer = view.as_ref().and_then(|view| view.serving_node().cloned());
        let origin = match &view {
            Some(view) => view.origin.as_deref().cloned(),
            None => disk_format::layers::read_list(dir).ok().and_then(|list| list.origin().cloned()),
        };
        if let Some(view) = view {
            // The superblock of a copy keeps the size with which the volume began.
            size_bytes = view.size_bytes;
            if let Some(recorded) = view.name {
                name = recorded.into();
            }
        }
        let folder = dir.metadata()?;
        Ok(StoredVolume {
            id: superblock.id,
            dir: dir.to_owned(),
            inode: (folder.dev(), folder.ino()),
            name,
            size_bytes,
            is_copy,
            last_writer,
            needed_image: origin.as_ref().and_then(|origin| origin.needed_image()).map(str::to_owned),
            is_encrypted: superblock.cipher != Cipher::None,
            key_check: superblock.key_check,
            changed_s: folder.mtime().try_into().unwrap_or(0),
            snapshots: Unserved(dir.to_owned()).list().unwrap_or_default(),
        })
    }
}
