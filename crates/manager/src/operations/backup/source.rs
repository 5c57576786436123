//! Reads the ciphertext of a snapshot for a backup.

use std::io;
use std::sync::Arc;

use crate::copies::lookup;
use crate::copies::snapshot::{Reading, SUPERBLOCK_TIMEOUT, read_ciphertext};
use crate::{Handle, Kind, ManagerError};
use backup::PIECE_BYTES;
use backup::create::Source;
use crypto::xts::XtsKey;
use disk_format::Superblock;
use disk_format::layers::{self, SnapshotFiles};
use model::{Snapshot, SnapshotName};
use replication_io::snapshot::{SnapshotReader, Sought};
use volume::snapshot::unfilled;

/// A snapshot of a volume that needs no origin.
pub(super) struct Ciphertext(SnapshotReader);

impl Ciphertext {
    /// Opens a snapshot. Without a key, a replicated volume must have a copy in sync on this node.
    pub fn open(volume: &Handle, name: &SnapshotName, key: Option<&XtsKey>) -> Result<Ciphertext, ManagerError> {
        let replicated = match volume.kind()? {
            Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
            Kind::Folder(dir) => {
                let opened = SnapshotFiles::open(dir, name);
                let files = opened
                    .map_err(|error| ManagerError::Snapshots { place: volume.to_string(), source: error.into() })?;
                return Ok(Ciphertext(SnapshotReader::Folder(Arc::new(files))));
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
        read_ciphertext(reading).map(Ciphertext)
    }
}

impl Source for Ciphertext {
    fn snapshot(&self) -> &Snapshot {
        self.0.snapshot()
    }

    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, ciphertext)?;
        // A copy that has not learned of the end of a fill yet still answers with this pattern.
        if ciphertext.chunks(SECTOR_BYTES_MIN).any(layers::is_lacking) {
            return Err(io::Error::other("a copy still lacks data of the clone's origin: try again"));
        }
        Ok(())
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        Ok(self.0.seek(offset, Sought::Data)?)
    }

    fn changed_pieces(&self, base: &Snapshot) -> io::Result<Option<Vec<bool>>> {
        Ok(self.0.changes_since(base, PIECE_BYTES)?)
    }
}

/// Reads the superblock of a volume: from this node's disk, or else from another node.
pub(super) fn superblock(volume: &Handle) -> Result<Superblock, ManagerError> {
    match volume.kind()? {
        Kind::Folder(dir) => Ok(disk_format::read_superblock(dir)?),
        Kind::OneCopy(dir) => Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => {
            if let Ok(own) = disk_format::read_superblock(&replicated.copy_dir())
                && own.id == replicated.id
            {
                return Ok(own);
            }
            let tls = replicated.host()?.tls.current();
            Ok(lookup::superblock(&replicated.view()?, &tls, SUPERBLOCK_TIMEOUT)?)
        }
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
