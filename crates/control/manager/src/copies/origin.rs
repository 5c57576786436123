//! How a replicated clone holds, reads and releases its parent. The parent's view is in the same store as the clone's.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use uuid::Uuid;

use super::create::NewVolume;
use super::snapshot::{Reading, read_for_clone};
use super::{ManagerError, Views};
use crate::catalog::{Catalog, Key, ViewCatalog};
use crate::recovery::waiting_clones;
use crate::{collect, holds};
use crypto::xts::XtsKey;
use disk_format::holds::Hold;
use disk_format::node_root::copy_dir;
use model::{ImageFile, NodeName, Origin, OriginSource, Parent, View};
use process::locks::lock;
use process::wait;
use tls::Reloading;
use view_store::{ViewStore, ViewStoreError};
use volume::origin::{OriginError, Way, parent_key};
use volume::snapshot::SnapshotContent;

/// This process, as it appears to the replicas of any volume.
#[derive(Clone)]
pub struct Host {
    /// The name of this node.
    pub node: NodeName,
    pub tls: Arc<Reloading>,
    /// The folder in which this node keeps its copies.
    pub root: PathBuf,
    /// The name for an admin socket, which the process needs to borrow a volume.
    pub socket: PathBuf,
}

/// Decides how a replicated clone opens its origin: as an image file, or through the copies of its parent. `views`
/// reaches the clone's view, and `root` is the folder in which this node keeps its copies.
pub(super) fn way(origin: &Origin, views: &Views, node: &NodeName, tls: &Arc<Reloading>, root: Option<PathBuf>) -> Way {
    match &origin.source {
        OriginSource::Image(ImageFile { node: Some(other), .. }) if other != node => Way::Closed(format!(
            "that file is on node {other}, and the disk runs only there until it is filled: see `sealblk disk fill`"
        )),
        OriginSource::Image(image) => Way::Path(image.path.clone().into()),
        OriginSource::Parent(parent) => {
            let opener = ParentOpener {
                first_view: Mutex::new(lasting_view(&*views(), parent)),
                views: views.clone(),
                node: node.clone(),
                tls: tls.clone(),
                root,
            };
            Way::Copies(Box::new(move |parent, key| opener.open(parent, key)))
        }
    }
}

/// Reads the parent's view in advance, as the store may be away when the guest first needs its origin. Copies refuse a
/// view that has become too old. Returns `None` for a parent with an origin of its own, which may be gone by then.
fn lasting_view(clone: &dyn ViewStore, parent: &Parent) -> Option<View> {
    let view = clone.relative(parent.volume, parent.object.as_deref()).ok()?.read().ok()?;
    if view.origin.is_some() { None } else { Some(view) }
}

/// Opens the parent's snapshot for a clone, at first and after each failure.
struct ParentOpener {
    /// The view for the first try.
    first_view: Mutex<Option<View>>,
    /// The views of the clone.
    views: Views,
    node: NodeName,
    tls: Arc<Reloading>,
    root: Option<PathBuf>,
}

impl ParentOpener {
    fn open(&self, parent: &Parent, key: &XtsKey) -> Result<SnapshotContent, OriginError> {
        let first_view = lock(&self.first_view).take();
        if first_view.is_some()
            && let Ok(content) = self.open_with(first_view, parent, key)
        {
            return Ok(content);
        }
        let opened = self.open_with(None, parent, key);
        if opened.is_err() {
            // Each try asks the store of the views, and there may be hundreds of clones.
            wait::pause(FAILURE_PAUSE);
        }
        opened
    }

    /// Reads the parent's view from the store, unless `view` is given.
    fn open_with(&self, view: Option<View>, parent: &Parent, key: &XtsKey) -> Result<SnapshotContent, OriginError> {
        let views = views_of(&*(self.views)(), parent).map_err(OriginError::away)?;
        let view = match view {
            Some(view) => view,
            None => views().read().map_err(OriginError::away)?,
        };
        let snapshot = view.committed_snapshots().find(|snapshot| parent.is(snapshot)).ok_or_else(OriginError::gone)?;
        let reading = Reading {
            view: &view,
            views: Some(views),
            name: &snapshot.name,
            key: Some(key),
            node: self.node.clone(),
            tls: self.tls.clone(),
            dir: self.root.as_ref().map(|root| copy_dir(root, parent.volume)),
        };
        read_for_clone(reading).map_err(OriginError::away)
    }
}

/// The views of a clone's parent.
pub fn views_of(clone: &dyn ViewStore, parent: &Parent) -> Result<Views, ViewStoreError> {
    views_of_relative(clone, parent.volume, parent.object.clone())
}

/// The views of another volume in the same store.
pub(crate) fn views_of_relative(
    store: &dyn ViewStore,
    volume: Uuid,
    object: Option<String>,
) -> Result<Views, ViewStoreError> {
    let first = Mutex::new(store.relative(volume, object.as_deref())?);
    Ok(Arc::new(move || lock(&first).relative(volume, object.as_deref()).expect("the same call has worked before")))
}

/// Records in the parent's catalog that a new clone needs its snapshot, and checks that the snapshot is not deleted.
pub(super) fn hold(views: &dyn ViewStore, clone: Uuid, parent: &Parent) -> Result<(), ManagerError> {
    let hold = Hold { clone, layer: parent.layer, place: views.object() };
    holds::hold(&mut ViewCatalog::for_reading(views_of(views, parent)?), &hold, parent)
}

/// Removes the hold of a clone that was not made.
pub(super) fn withdraw_hold(views: &dyn ViewStore, clone: Uuid, parent: &Parent) {
    let remove = || ViewCatalog::for_reading(views_of(views, parent)?).remove_hold(clone);
    if let Err(error) = remove() {
        log::warn!(
            "{} may keep a hold of volume {clone}, which does not exist: {error}. See `sealblk disk gc`",
            parent.name
        );
    }
}

impl Host {
    /// Does what [`NewVolume::create`] does. If a clone is not made, this function also frees what a deletion of the
    /// parent has kept for it. `key` is the new volume's.
    pub fn create(
        &self,
        new: &NewVolume<'_>,
        views: &mut dyn ViewStore,
        key: Option<&XtsKey>,
    ) -> Result<View, ManagerError> {
        let created = new.create(views);
        if let Err(error) = &created
            && !error.may_have_created()
            && let Some(origin) = &new.announced.origin
            && let Some(parent) = origin.parent()
        {
            let key = key.and_then(|key| parent_key(origin, new.announced.volume, key));
            let key = key.map_or(Key::Unknown, Key::Owned);
            collect::collect_or_warn(&mut ViewCatalog::new(views_of(views, parent)?, self.clone(), key));
        }
        created
    }

    /// Releases the parent of a clone that is filled. `key` is the parent's.
    ///
    /// The hold stays while clones wait for a given-up copy, which may still read the parent.
    pub(super) fn release(
        &self,
        views: &Views,
        clone: Uuid,
        parent: &Parent,
        key: &XtsKey,
    ) -> Result<(), ManagerError> {
        let mut store = views();
        let waiting = waiting_clones(views, &store.read()?)?;
        if !waiting.is_empty() {
            let Parent { name, volume, .. } = parent;
            log::warn!(
                "{name} stays, as a given-up copy may need it for these clones: {}. When they are filled or deleted, \
                 `sealblk disk gc {volume}` frees it",
                waiting.join(", ")
            );
            return Ok(());
        }
        let mut catalog = ViewCatalog::new(views_of(&*store, parent)?, self.clone(), Key::Borrowed(key));
        collect::release(&mut catalog, clone)
    }
}

const FAILURE_PAUSE: Duration = Duration::from_millis(750);
