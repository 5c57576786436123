//! Reads the ciphertext of a snapshot for a backup.

use std::io;
use std::sync::Arc;

use crate::copies::snapshot::{Reading, SUPERBLOCK_TIMEOUT, read_ciphertext};
use crate::{Handle, Kind, ManagerError};
use admin::snapshots::now_s;
use backup::create::{Present, Source};
use backup::{PART_BYTES, PIECE_BYTES};
use crypto::xts::XtsKey;
use disk_format::Superblock;
use disk_format::layers::{self, ChangeSearch, SnapshotFiles};
use model::{Snapshot, SnapshotName};
use replication_io::snapshot::{SnapshotReader, Sought};
use volume::loss::Loss;
use volume::snapshot::{SnapshotContent, unfilled};

/// A snapshot that is open for a backup.
pub(super) enum Ciphertext {
    /// The volume's own layers have all data. They are read without the key.
    Stored(SnapshotReader),
    /// A clone that is not filled. Its key opens the origin, and encrypts what comes from there.
    WithOrigin(SnapshotContent),
}

impl Ciphertext {
    /// Opens a snapshot. Without a key, a replicated volume must have a copy in sync on this node.
    pub fn open(volume: &Handle, name: &SnapshotName, key: Option<&XtsKey>) -> Result<Ciphertext, ManagerError> {
        if key.is_some() && needs_origin(volume)? {
            return Ok(Ciphertext::WithOrigin(volume.read_snapshot(name)?));
        }
        let replicated = match volume.kind()? {
            Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
            Kind::Folder(dir) => {
                let opened = SnapshotFiles::open(dir, name);
                let files = opened
                    .map_err(|error| ManagerError::Snapshots { place: volume.to_string(), source: error.into() })?;
                return Ok(Ciphertext::Stored(SnapshotReader::Folder(Arc::new(files))));
            }
            Kind::Copies(replicated) => replicated,
        };
        let host = replicated.host()?;
        let reading = Reading {
            view: &replicated.view()?,
            views: Some(replicated.views()),
            name,
            key,
            node: host.node,
            tls: host.tls,
            dir: Some(replicated.copy_dir()),
        };
        read_ciphertext(reading).map(Ciphertext::Stored)
    }

    fn reader(&self) -> &SnapshotReader {
        match self {
            Ciphertext::Stored(reader) => reader,
            Ciphertext::WithOrigin(content) => content.reader(),
        }
    }
}

impl Source for Ciphertext {
    fn snapshot(&self) -> &Snapshot {
        self.reader().snapshot()
    }

    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()> {
        match self {
            Ciphertext::Stored(reader) => reader.read(offset, ciphertext)?,
            Ciphertext::WithOrigin(content) => content.read_ciphertext(offset, ciphertext)?,
        }
        // A copy that has not learned of the end of a fill yet still answers with this pattern.
        if ciphertext.chunks(SECTOR_BYTES_MIN).any(layers::is_lacking) {
            return Err(io::Error::other("a copy still lacks data of the clone's origin: try again"));
        }
        Ok(())
    }

    /// A copy that is not in sync may heal the block later. The next backup has the block then.
    fn is_loss(&self, error: &io::Error) -> bool {
        Loss::of_error(error).is_some()
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        match self {
            Ciphertext::Stored(reader) => Ok(reader.seek(offset, Sought::Data)?),
            Ciphertext::WithOrigin(content) => content.find_data(offset),
        }
    }

    /// A clone's origin never changes, so the clone's own layers tell all changes.
    fn changed_pieces(&self, base: &Snapshot) -> io::Result<Option<Vec<bool>>> {
        const { assert!(PIECE_BYTES == layers::CHANGE_UNIT_BYTES) };
        Ok(self.reader().changes_since(base)?)
    }

    fn changed_blocks(&self, base: &Snapshot, part: u32) -> io::Result<Option<Vec<bool>>> {
        const { assert!(PART_BYTES == layers::CHANGE_PART_BYTES) };
        Ok(self.reader().search_changes(base, ChangeSearch::Part(part.into()))?)
    }
}

/// Reads the superblock of a volume: from this node's disk, or else from another node.
pub(super) fn superblock(volume: &Handle) -> Result<Superblock, ManagerError> {
    match volume.kind()? {
        Kind::Folder(dir) => Ok(disk_format::read_superblock(dir)?),
        Kind::OneCopy(dir) => Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => replicated.superblock(SUPERBLOCK_TIMEOUT),
    }
}

/// Reads which snapshots a volume has now.
pub(super) fn present(volume: &Handle) -> Result<Present, ManagerError> {
    let snapshots = match volume.kind()? {
        Kind::Folder(dir) | Kind::OneCopy(dir) => layers::read_list(dir)?.snapshots(),
        Kind::Copies(replicated) => replicated.view()?.snapshots,
    };
    Ok(Present { snapshots, now_s: now_s() })
}

/// Reads the volume's [edition](backup::Provenance::edition).
pub(super) fn edition(volume: &Handle) -> Result<Option<String>, ManagerError> {
    match volume.kind()? {
        Kind::Folder(_) | Kind::OneCopy(_) => Ok(None),
        Kind::Copies(replicated) => super::edition::with_ancestors(replicated.store(), replicated.view()?).map(Some),
    }
}

/// Whether a volume is a clone that still reads from its origin.
pub(super) fn needs_origin(volume: &Handle) -> Result<bool, ManagerError> {
    match volume.kind()? {
        Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(unfilled(layers::read_list(dir)?.origin()).is_some()),
        // Until the origin is dropped, single copies may not know how far the fill is.
        Kind::Copies(replicated) => Ok(replicated.view()?.origin.is_some()),
    }
}

const SECTOR_BYTES_MIN: usize = 512;
