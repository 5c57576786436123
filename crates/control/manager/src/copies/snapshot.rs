//! Opens a snapshot of a replicated volume for reading, on any node, while a virtual machine may use the volume.
//!
//! Nothing is claimed and nothing is written. The sectors come from the copy on this node if that copy has the
//! snapshot, and otherwise from the replica of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::open::{root_of, writer_key};
use super::{ManagerError, Views, lookup, origin};
use crypto::xts::XtsKey;
use model::{NodeName, Snapshot, SnapshotName, View};
use replication_io::snapshot::{Reach, SnapshotCopies, SnapshotReader, StoredView};
use replication_io::writer::AttachError;
use tls::Reloading;
use volume::origin::Way;
use volume::snapshot::{SnapshotContent, unfilled};
use volume::{Volume, VolumeError};

/// The arguments of [`read`]: a snapshot, and the process that wants to read it.
pub struct Reading<'a> {
    /// The stored view.
    pub view: &'a View,
    /// The store of the view. Without the store, the reader finds neither new copies nor the origin of a clone.
    pub views: Option<Views>,
    pub name: &'a SnapshotName,
    pub key: Option<&'a XtsKey>,
    /// The name of this node.
    pub node: NodeName,
    pub tls: Arc<Reloading>,
    /// The folder in which this node would have its copy, `ROOT/ID`. The folder need not exist.
    pub dir: Option<PathBuf>,
}

/// Opens a snapshot. The result is a [`VolumeContent`](volume::image::content::VolumeContent).
///
/// Fails with [`ManagerError::Description`] or [`ManagerError::Snapshot`] if no copy serves the snapshot now.
pub fn read(reading: Reading<'_>) -> Result<SnapshotContent, ManagerError> {
    reading.open(Reader::Command)
}

/// Opens a snapshot as the origin of a clone.
pub(super) fn read_for_clone(reading: Reading<'_>) -> Result<SnapshotContent, ManagerError> {
    reading.open(Reader::Clone)
}

/// Opens the ciphertext of a snapshot. Without a key, only this node's copy can serve it.
pub fn read_ciphertext(reading: Reading<'_>) -> Result<SnapshotReader, ManagerError> {
    let snapshot = reading.snapshot()?;
    reading.open_copies(snapshot, Reader::Command)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// Waits for a replica that restarts.
    Command,
    /// Repeats failed reads by itself. A parent may have many clones, so their reads are spread over its copies.
    Clone,
}

impl Reading<'_> {
    fn open(self, reader: Reader) -> Result<SnapshotContent, ManagerError> {
        let view = self.view;
        let snapshot = self.snapshot()?;
        let volume = self.unlock()?;
        if volume.id() != view.volume {
            return Err(AttachError::OtherVolume { expected: volume.id(), found: view.volume }.into());
        }
        let root = self.dir.as_deref().and_then(root_of);
        let volume = volume.with_origin(unfilled(view.origin.as_deref()), self.key, |record| match &self.views {
            Some(views) => origin::way(record, views, &self.node, &self.tls, root),
            None => Way::Closed("the store of its view is not known".to_owned()),
        })?;
        Ok(SnapshotContent::new(volume, self.open_copies(snapshot, reader)?))
    }

    /// The snapshot's record in the view.
    fn snapshot(&self) -> Result<Snapshot, ManagerError> {
        let found = self.view.committed_snapshots().find(|snapshot| snapshot.name == *self.name);
        found.cloned().ok_or_else(|| ManagerError::NoSnapshot { volume: self.view.volume, name: self.name.clone() })
    }

    fn open_copies(self, snapshot: Snapshot, reader: Reader) -> Result<SnapshotReader, ManagerError> {
        let view = self.view;
        let reach = Reach {
            node: self.node,
            dir: self.dir,
            tls: self.tls,
            signer: writer_key(self.key, view.volume)?,
            timeout: ANSWER_TIMEOUT,
            patience: if reader == Reader::Clone { Duration::ZERO } else { PATIENCE },
            awaits_own_drive: reader == Reader::Command,
            spreads: reader == Reader::Clone,
            stored_view: self.views.map(stored_view),
        };
        let copies = SnapshotCopies::open(view.clone(), snapshot, reach)?;
        Ok(SnapshotReader::Copies(Box::new(copies)))
    }

    /// Gets the superblock, and checks the key against it.
    fn unlock(&self) -> Result<Volume, ManagerError> {
        if let Some(dir) = &self.dir
            && !lookup::must_bypass_own_drive(self.view, &self.node, dir, &self.tls)
        {
            match Volume::of_copy(dir, self.key) {
                // The copy on this node is missing or damaged, and the other copies can still serve the snapshot.
                Err(VolumeError::Store(_)) => {}
                opened => return Ok(opened?),
            }
        }
        let superblock = lookup::superblock(self.view, &self.tls.current(), SUPERBLOCK_TIMEOUT)?;
        Ok(Volume::elsewhere(superblock, self.key)?)
    }
}

fn stored_view(views: Views) -> StoredView {
    Box::new(move || views().read().ok())
}

/// How long the members may take to send the superblock.
pub(crate) const SUPERBLOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a replica may take to answer a read. Longer than a writer waits: the guest may keep the disk busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a read waits for any copy. Enough for a replica to restart, and less than guests wait for a request.
const PATIENCE: Duration = Duration::from_secs(15);
