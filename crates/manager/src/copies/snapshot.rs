//! Opens a snapshot of a replicated volume for reading, on any node, while a virtual machine may use the volume.
//!
//! Nothing is claimed and nothing is written. The sectors come from the copy on this node if that may serve them, and otherwise from
//! the replica of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{ManagerError, Views, lookup, origin};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use model::{NodeName, SnapshotName, View};
use replication_io::snapshot::{Reach, SnapshotCopies, SnapshotReader, StoredView};
use replication_io::writer::AttachError;
use tls::Reloading;
use volume::origin::Way;
use volume::snapshot::{SnapshotContent, unfilled};
use volume::{Volume, VolumeError};

/// Which snapshot to read, and for whom.
pub struct Reading<'a> {
    /// The stored view.
    pub view: &'a View,
    /// Without them, copies that are added later are not used, nor the origin of a clone.
    pub views: Option<Views>,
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
/// [`ManagerError::NoSnapshot`], [`ManagerError::Volume`] for a wrong key, and [`ManagerError::Description`] or
/// [`ManagerError::Snapshot`] if no copy serves it now.
pub fn read(reading: Reading<'_>) -> Result<SnapshotContent, ManagerError> {
    open(reading, false)
}

/// The same for a clone, which does its own waiting, and is one of many.
pub(super) fn read_for_clone(reading: Reading<'_>) -> Result<SnapshotContent, ManagerError> {
    open(reading, true)
}

fn open(reading: Reading<'_>, is_for_clone: bool) -> Result<SnapshotContent, ManagerError> {
    let Reading { view, views, name, key, node, tls, dir } = reading;
    let snapshot = view.committed_snapshots().find(|snapshot| snapshot.name == *name);
    let snapshot = snapshot.ok_or_else(|| ManagerError::NoSnapshot { volume: view.volume, name: name.clone() })?;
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
    let root = dir.as_ref().and_then(|dir| Some(std::path::absolute(dir).ok()?.parent()?.to_owned()));
    let whole = whole.with_origin(unfilled(view.origin.as_deref()), key, |record| match &views {
        Some(views) => origin::way(record, views, &node, &tls, root),
        None => Way::Closed("the store of its view is not known".to_owned()),
    })?;
    let signer = key.map(|key| WriterKey::derive(key, view.volume)).transpose()?;
    let stored_view = views.map(|views| -> StoredView { Box::new(move || views().read().ok()) });
    let patience = if is_for_clone { Duration::ZERO } else { PATIENCE };
    let reach = Reach { node, dir, tls, signer, timeout: ANSWER_TIMEOUT, patience, spreads: is_for_clone, stored_view };
    let copies = SnapshotCopies::open(view.clone(), snapshot.clone(), reach)?;
    Ok(SnapshotContent::new(whole, SnapshotReader::Copies(Box::new(copies))))
}

const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than a writer waits for a copy: the replica's disk may be busy with the guest.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough for a replica to restart, and less than guests wait for a request.
const PATIENCE: Duration = Duration::from_secs(15);
