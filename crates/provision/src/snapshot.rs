//! Opens a snapshot of a replicated volume for reading, on any node, while a virtual machine may use the volume.
//!
//! Nothing is claimed and nothing is written. The sectors come from the copy on this node if that may serve them, and otherwise from
//! the replica of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{ProvisionError, lookup};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use replication::view::{NodeName, SnapshotName, View};
use runtime::snapshot::{Reach, SnapshotCopies, SnapshotReader, StoredView};
use runtime::writer::AttachError;
use tls::Reloading;
use view_store::ViewStore;
use volume::snapshot::SnapshotContent;
use volume::{Volume, VolumeError};

/// Which snapshot to read, and for whom.
pub struct Reading<'a> {
    /// The stored view.
    pub view: &'a View,
    /// Makes a way to the store of the view. Without it, copies that are added later are not used.
    pub views: Option<Box<dyn Fn() -> Box<dyn ViewStore> + Send + Sync>>,
    pub name: &'a SnapshotName,
    pub key: Option<&'a XtsKey>,
    /// The name of this node.
    pub node: NodeName,
    pub tls: Arc<Reloading>,
    /// Where this node has its copy, if it has one: the folder with the volume's id below the replica's root. It need not exist.
    pub dir: Option<PathBuf>,
}

/// Opens a snapshot. The result is a [`VolumeContent`](volume::image::content::VolumeContent).
///
/// # Errors
///
/// [`ProvisionError::NoSnapshot`], [`ProvisionError::Volume`] for a wrong key, and [`ProvisionError::Description`] or
/// [`ProvisionError::Snapshot`] if no copy serves it now.
pub fn read(reading: Reading<'_>) -> Result<SnapshotContent, ProvisionError> {
    let Reading { view, views, name, key, node, tls, dir } = reading;
    let snapshot = view.sealed_snapshots().find(|snapshot| snapshot.name == *name);
    let snapshot = snapshot.ok_or_else(|| ProvisionError::NoSnapshot { volume: view.volume, name: name.clone() })?;
    let whole = match dir.as_ref().map(|dir| Volume::of_copy(dir, key)) {
        // A copy on this node that is missing or damaged does not keep others from serving.
        None | Some(Err(VolumeError::Store(_))) => {
            Volume::elsewhere(lookup::superblock(view, &tls.current(), DESCRIPTION_TIMEOUT)?, key)?
        }
        Some(opened) => opened?,
    };
    if whole.id() != view.volume {
        return Err(AttachError::OtherVolume { expected: whole.id(), found: view.volume }.into());
    }
    let signer = key.map(|key| WriterKey::derive(key, view.volume)).transpose()?;
    let stored_view = views.map(|views| -> StoredView { Box::new(move || views().read().ok()) });
    let reach = Reach { node, dir, tls, signer, timeout: ANSWER_TIMEOUT, patience: PATIENCE, stored_view };
    let copies = SnapshotCopies::open(view.clone(), snapshot.clone(), reach)?;
    Ok(SnapshotContent::new(whole, SnapshotReader::Copies(Box::new(copies))))
}

const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than a writer waits for a copy: the replica's disk may be busy with the guest.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough for a replica to restart, and less than guests wait for a request.
const PATIENCE: Duration = Duration::from_secs(15);
