//! How a replicated clone reads its parent, and lets it go. The parent's view is in the same store as the clone's.
//!
//! The process that removes a [hold](view_store::holds) tidies up: it deletes a parent that has stayed only for its clones, or drops the hidden
//! snapshots of one that has no writer. A writer does that itself.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use uuid::Uuid;

use super::create::NewVolume;
use super::delete::{Deleted, Deletion};
use super::open::{Opening, Options, open};
use super::snapshot::{Reading, read_for_clone};
use super::{ManagerError, Views, reasons};
use admin::snapshots::{SnapshotEdit, SnapshotFailure, Snapshots};
use crypto::xts::XtsKey;
use disk_format::holds::Hold;
use model::{ImageFile, NodeName, Origin, OriginSource, Parent, View};
use ownership::copies::Sharing;
use ownership::service::Ownership;
use process::locks::lock;
use replication::presence::Availability;
use replication_io::presence;
use tls::Reloading;
use view_store::holds::unneeded;
use view_store::{ViewStore, ViewStoreError};
use volume::VolumeError;
use volume::origin::{OriginError, Way, parent_key};
use volume::snapshot::{SnapshotContent, unfilled};

/// The process that has a clone.
#[derive(Clone)]
pub struct Host {
    /// The name of this node.
    pub node: NodeName,
    pub tls: Arc<Reloading>,
    /// The folder in which this node keeps its copies.
    pub root: PathBuf,
    /// A name for an admin socket, should it have to claim the parent.
    pub socket: PathBuf,
}

/// The way to the origin of the clone with these views. `root` is as in [`Host`].
pub(super) fn way(origin: &Origin, views: &Views, node: &NodeName, tls: &Arc<Reloading>, root: Option<PathBuf>) -> Way {
    match &origin.source {
        OriginSource::Image(ImageFile { node: Some(other), .. }) if other != node => Way::Closed(format!(
            "that file is on node {other}, and the disk runs only there until it is filled: see `sealblk volume fill`"
        )),
        OriginSource::Image(image) => Way::Path(image.path.clone().into()),
        OriginSource::Parent(parent) => {
            let (views, node, tls) = (views.clone(), node.clone(), tls.clone());
            // The store may be away when the guest first needs its origin. Copies refuse a view that is too old.
            let first = views_of(&*views(), parent).and_then(|theirs| theirs().read()).ok();
            // By then a parent may be filled, and its own origin gone.
            let first = Mutex::new(first.filter(|view| view.origin.is_none()));
            Way::Copies(Box::new(move |parent, key| {
                let dir = root.as_ref().map(|root| root.join(parent.volume.to_string()));
                let read = |view| read_parent((&*views(), view), parent, key, (&node, &tls, dir.clone()));
                let known = lock(&first).take().and_then(|view| read(Some(view)).ok());
                // Each other try asks the store of the views, and there may be hundreds of clones.
                known.map_or_else(|| read(None), Ok).inspect_err(|_| thread::sleep(FAILURE_PAUSE))
            }))
        }
    }
}

/// Reads the parent's view, unless one is given.
fn read_parent(
    (clone, view): (&dyn ViewStore, Option<View>),
    parent: &Parent,
    key: &XtsKey,
    (node, tls, dir): (&NodeName, &Arc<Reloading>, Option<PathBuf>),
) -> Result<SnapshotContent, OriginError> {
    let views = views_of(clone, parent).map_err(OriginError::away)?;
    let view = view.map_or_else(|| views().read(), Ok).map_err(OriginError::away)?;
    let name = &view.committed_snapshots().find(|snapshot| parent.is(snapshot)).ok_or_else(OriginError::gone)?.name;
    let (node, tls) = (node.clone(), tls.clone());
    read_for_clone(Reading { view: &view, views: Some(views), name, key: Some(key), node, tls, dir })
        .map_err(OriginError::away)
}

fn views_of(clone: &dyn ViewStore, parent: &Parent) -> Result<Views, ViewStoreError> {
    let (volume, object) = (parent.volume, parent.object.clone());
    let first = Mutex::new(clone.relative(volume, object.as_deref())?);
    Ok(Arc::new(move || lock(&first).relative(volume, object.as_deref()).expect("it has worked before")))
}

/// Stores the hold of a new clone, and checks that the snapshot is still offered.
pub(super) fn hold(views: &dyn ViewStore, clone: Uuid, parent: &Parent) -> Result<(), ManagerError> {
    let mut theirs = views_of(views, parent)?();
    theirs.add_hold(&Hold { clone, layer: parent.layer, place: views.object() })?;
    if theirs.read()?.committed_snapshots().any(|snapshot| parent.is(snapshot) && !snapshot.is_hidden()) {
        return Ok(());
    }
    Err(VolumeError::Unfit { origin: parent.name.clone(), reason: "that has just been deleted".to_owned() }.into())
}

/// Removes the hold of a clone that was not made.
pub(super) fn withdraw_hold(views: &dyn ViewStore, clone: Uuid, parent: &Parent) {
    if let Err(error) = views_of(views, parent).and_then(|theirs| theirs().remove_hold(clone)) {
        log::warn!("{} may keep a hold of volume {clone}, which does not exist: {error}", parent.name);
    }
}

impl Host {
    /// As [`NewVolume::create`]. A deletion may have seen the hold of a clone that was not made, so this tidies up after it. `key`
    /// is the new volume's.
    pub fn create(
        &self,
        new: &NewVolume<'_>,
        views: &mut dyn ViewStore,
        key: Option<&XtsKey>,
    ) -> Result<View, ManagerError> {
        let created = new.create(views);
        if created.as_ref().is_err_and(|error| !error.may_have_created()) {
            self.release_parent(views, &new.announced, key);
        }
        created
    }

    /// As [`Deletion::carry_out`], and lets the parent of a clone go. That comes first, as a deleted view names no parent: so the same
    /// call goes on after a crash.
    pub fn delete(
        &self,
        mut deletion: Deletion<'_>,
        views: &mut dyn ViewStore,
        key: Option<&XtsKey>,
    ) -> Result<Deleted, ManagerError> {
        if deletion.stored.parent().is_some() {
            let is_held = deletion.keep(views)?;
            // A fill may have been interrupted at its end, and none can follow.
            if !is_held || unfilled(deletion.stored.origin.as_deref()).is_none() {
                self.release_parent(views, &deletion.stored, key);
            }
            if is_held {
                return Ok(Deleted::Kept);
            }
        }
        deletion.carry_out(views)
    }

    /// For a clone that needs its origin no more, with its view and its key.
    fn release_parent(&self, views: &dyn ViewStore, view: &View, key: Option<&XtsKey>) {
        let Some((origin, parent)) = view.origin.as_deref().zip(view.parent()) else { return };
        let key = key.and_then(|key| parent_key(origin, view.volume, key));
        if let Err(error) = self.release(views, view.volume, parent, key.as_ref()) {
            warn_of(parent, &error);
        }
    }

    /// Removes the hold of a clone, and tidies up as far as that is possible now. `key` is the parent's.
    pub(super) fn release(
        &self,
        views: &dyn ViewStore,
        clone: Uuid,
        parent: &Parent,
        key: Option<&XtsKey>,
    ) -> Result<(), ViewStoreError> {
        let theirs = views_of(views, parent)?;
        match theirs().remove_hold(clone) {
            // In a cluster, the CSI driver's controller does the rest.
            Ok(false) | Err(ViewStoreError::NotFound { .. }) => return Ok(()),
            removed => removed?,
        };
        if let Err(error) = self.collect(&theirs, key) {
            warn_of(parent, &error);
        }
        Ok(())
    }

    fn collect(&self, views: &Views, key: Option<&XtsKey>) -> Result<(), SnapshotFailure> {
        let (mut store, configs) = (views(), self.tls.current());
        let view = store.read().map_err(SnapshotFailure::other)?;
        let unneeded = unneeded(&mut *store, &view).map_err(SnapshotFailure::other)?;
        let needed_key = || key.ok_or_else(|| SnapshotFailure::other("its key is not known"));
        // A crash may have left the copies of a deleted one.
        if view.is_deleted() || view.is_kept && unneeded.len() == view.snapshots.len() {
            let key = needed_key()?;
            let delete = || {
                let mut deletion = Deletion::begin(view.clone(), &configs, TIME_EACH)?;
                deletion.unlock(Some(key))?;
                self.delete(deletion, &mut *views(), Some(key))
            };
            return delete().map(drop).map_err(|error| match error {
                ManagerError::CopiesLeft { left, .. } => SnapshotFailure::other(reasons(&left)),
                error => SnapshotFailure::other(error),
            });
        }
        let Some(snapshot) = unneeded.first().filter(|_| !view.is_kept) else { return Ok(()) };
        let dir = self.root.join(view.volume.to_string());
        // In a cluster, the CSI driver's controller does this.
        if store.object().is_some()
            || presence::ask(&view, &self.node, &dir, &configs, TIME_EACH).0 != Availability::Free
        {
            return Ok(());
        }
        let opened = open(Opening {
            view: &view,
            views: views.clone(),
            key: Some(needed_key()?),
            node: self.node.clone(),
            tls: self.tls.clone(),
            dir: None,
            root: &self.root,
            socket: self.socket.clone(),
            claim: None,
            options: Options { sharing: Sharing::Unserved, ..Options::default() },
            end: |volume, reason| log::warn!("volume {volume} has stopped: {reason}"),
        });
        let copies = opened.map_err(SnapshotFailure::other)?.copies;
        let edited = copies.edit(&SnapshotEdit::Delete(snapshot.name.clone()));
        edited.and(copies.close().map_err(SnapshotFailure::other))
    }
}

fn warn_of(parent: &Parent, error: &dyn std::fmt::Display) {
    let Parent { name, volume, .. } = parent;
    log::warn!(
        "{name} may keep space that no clone needs: {error}. Delete that snapshot again, or if its volume is deleted, run `sealblk \
         volume delete {volume}` with its key, or `sealblk replica clean` on its nodes"
    );
}

const FAILURE_PAUSE: Duration = Duration::from_millis(750);
/// How long a node of the parent may take to answer, or to delete its copy.
const TIME_EACH: Duration = Duration::from_secs(10);
