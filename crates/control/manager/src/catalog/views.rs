//! The catalog of a replicated volume: its view, and the holds that the store of the views keeps beside it.
//!
//! The view of a clone's parent is in the same store as the clone's.

use std::time::Duration;

use uuid::Uuid;

use super::{Catalog, Destroyed, Need, Obstacle, Record};
use crate::copies::delete::Deletion;
use crate::copies::open::{Opening, Options, open};
use crate::copies::origin::{Host, views_of, views_of_relative};
use crate::recovery::waiting_clones;
use crate::{ManagerError, Views, deeds};
use admin::snapshots::{Cause, SnapshotEdit, SnapshotFailure, Snapshots};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::holds::Hold;
use disk_format::node_root::copy_dir;
use model::View;
use ownership::contract::Ownership;
use ownership::copies::Sharing;
use replication::presence::Availability;
use replication_io::presence;
use view_store::kubernetes::VolumeName;
use view_store::{ViewStore, ViewStoreError};
use volume::origin::parent_key;

/// The [`Catalog`] of a replicated volume.
pub struct ViewCatalog<'a> {
    views: Views,
    store: Box<dyn ViewStore>,
    /// This process, as the replicas know it. Without a host the catalog changes nothing but holds.
    host: Option<Host>,
    key: Key<'a>,
    /// The view that was read last.
    view: Option<View>,
    /// What the copies have said of the volume, once they were asked for a deletion.
    deletion: Option<Deletion>,
    /// How long a node may take to answer, or to delete its copy.
    time_each: Duration,
}

/// The key of a replicated volume, by which a process shows the replicas that it may change the volume.
pub enum Key<'a> {
    Borrowed(&'a XtsKey),
    Owned(XtsKey),
    /// The volume is not encrypted, or its key is lost. A deletion goes on as far as the replicas allow.
    Absent,
    /// This process does not have the key. It leaves a deletion to a process that has.
    Unknown,
}

impl<'a> ViewCatalog<'a> {
    /// A catalog that can make every change.
    pub fn new(views: Views, host: Host, key: Key<'a>) -> ViewCatalog<'a> {
        ViewCatalog { host: Some(host), key, ..ViewCatalog::for_reading(views) }
    }

    /// A catalog that needs no certificate, because it does not talk to replicas.
    pub fn for_reading(views: Views) -> ViewCatalog<'a> {
        let store = views();
        ViewCatalog { views, store, host: None, key: Key::Unknown, view: None, deletion: None, time_each: TIME_EACH }
    }

    /// Goes on with a deletion that the caller has begun. The volume is then deleted only if its view is unchanged.
    pub(crate) fn resume(&mut self, deletion: Deletion) {
        self.time_each = deletion.time_each();
        self.deletion = Some(deletion);
    }

    /// Reads the view. Returns `None` if the store has none for this volume.
    pub(super) fn read(&mut self) -> Result<Option<&View>, ManagerError> {
        self.view = match self.store.read() {
            Ok(view) => Some(view),
            Err(ViewStoreError::NotFound { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        Ok(self.view.as_ref())
    }

    /// The name of the `Volume` object that contains the view, if the store is a cluster.
    pub(super) fn object_name(&self) -> Option<VolumeName> {
        self.store.object()?.parse().ok()
    }

    pub(super) fn key(&self) -> &Key<'a> {
        &self.key
    }

    pub(super) fn set_key(&mut self, key: Key<'a>) {
        self.key = key;
    }

    /// The catalog of the parent that the last view names, with the key that this clone has stored for it.
    pub(super) fn parent_views(&self) -> Result<Option<ViewCatalog<'a>>, ManagerError> {
        let Some(view) = &self.view else { return Ok(None) };
        let Some(origin) = &view.origin else { return Ok(None) };
        let Some(parent) = origin.parent() else { return Ok(None) };
        let mut catalog = ViewCatalog::for_reading(views_of(&*self.store, parent)?);
        catalog.host = self.host.clone();
        if let Some(own_key) = self.key.get()
            && let Some(key) = parent_key(origin, view.volume, own_key)
        {
            catalog.key = Key::Owned(key);
        }
        Ok(Some(catalog))
    }

    /// Fails while a process serves the volume, and if the key is another volume's.
    pub(super) fn check_deletable(&mut self) -> Result<(), ManagerError> {
        let deletion = self.begin_deletion()?;
        self.deletion = Some(deletion);
        Ok(())
    }

    /// The names of the clones that wait for a given-up copy of `clone`. That copy may be unfilled, although the volume has been filled since.
    fn clones_that_wait_for(&self, hold: &Hold, clone: &View) -> Result<Vec<String>, ManagerError> {
        if !clone.may_get_snapshots_back() {
            return Ok(Vec::new());
        }
        let views = views_of_relative(&*self.store, hold.clone, hold.place.clone())?;
        waiting_clones(&views, clone)
    }

    /// Borrows the volume for a change of its snapshots, unless it has a writer.
    fn edit_as_writer(&mut self, edit: &SnapshotEdit) -> Result<(), ManagerError> {
        let host = self.host.clone().ok_or(Obstacle::NoRight)?;
        let view = self.store.load()?;
        let own_copy = copy_dir(&host.root, view.volume);
        let (availability, _) = presence::ask(&view, &host.node, &own_copy, &host.tls.current(), self.time_each);
        if availability != Availability::Free {
            return Err(Obstacle::Served.into());
        }
        let opened = open(Opening {
            view: &view,
            views: self.views.clone(),
            key: Some(self.key.get().ok_or(Obstacle::NoKey)?),
            node: host.node,
            tls: host.tls,
            dir: None,
            root: &host.root,
            socket: host.socket,
            pvc: None,
            options: Options { sharing: Sharing::Unserved, ..Options::default() },
            end: |volume, reason| log::warn!("volume {volume} has stopped: {reason}"),
        })?;
        let edited = opened.copies.edit(edit);
        let closed = opened.copies.close().map_err(SnapshotFailure::other);
        match edited.and(closed) {
            Ok(()) => Ok(()),
            Err(failure) if failure.cause == Cause::Elsewhere => Err(Obstacle::Served.into()),
            Err(source) => Err(ManagerError::Snapshots { place: self.label(), source }),
        }
    }

    /// Asks the copies and checks the key, unless that is done.
    fn begin_deletion(&mut self) -> Result<Deletion, ManagerError> {
        if let Some(deletion) = self.deletion.take() {
            return Ok(deletion);
        }
        let host = self.host.as_ref().ok_or(Obstacle::NoRight)?;
        if matches!(self.key, Key::Unknown) {
            return Err(Obstacle::NoKey.into());
        }
        let mut deletion = Deletion::begin(self.store.read()?, &mut *self.store, host.tls.current(), self.time_each)?;
        if let Some(key) = self.key.get() {
            deletion.unlock(Some(key))?;
        }
        Ok(deletion)
    }
}

impl Catalog for ViewCatalog<'_> {
    fn label(&self) -> String {
        match (self.store.object(), &self.view) {
            (Some(object), _) => format!("kubernetes:{object}"),
            (None, Some(view)) => view.volume.to_string(),
            (None, None) => "the parent".to_owned(),
        }
    }

    fn record(&mut self) -> Result<Option<Record>, ManagerError> {
        Ok(self.read()?.map(Record::of_view))
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ManagerError> {
        Ok(self.store.holds()?)
    }

    fn need(&self, hold: &Hold) -> Need {
        let clone = match self.store.view_of_clone(hold) {
            Ok(Some(clone)) => clone,
            Ok(None) => return Need::NotFound,
            Err(_) => return Need::Unknown,
        };
        if let Some(origin) = clone.origin.as_ref().filter(|origin| !origin.is_filled()) {
            return Need::Unfilled { name: clone.name.map(String::from), filled_bytes: origin.filled_bytes };
        }
        match self.clones_that_wait_for(hold, &clone) {
            Ok(names) if names.is_empty() => {}
            Ok(names) => return Need::Unfilled { name: names.into_iter().next(), filled_bytes: 0 },
            Err(_) => return Need::Unknown,
        }
        match deeds::is_release_denied(&*self.store, &clone) {
            Ok(false) => Need::Over,
            Ok(true) => Need::NotFound,
            Err(_) => Need::Unknown,
        }
    }

    fn lost_holds(&mut self, stored: &[Hold]) -> Result<Vec<Hold>, ManagerError> {
        if self.store.site().is_none() {
            return Ok(Vec::new());
        }
        let Some(volume) = self.read()?.map(|view| view.volume) else { return Ok(Vec::new()) };
        deeds::lost_holds(&self.views, volume, stored)
    }

    fn give_up_clone(&mut self, clone: Uuid) -> Result<(), ManagerError> {
        self.remove_hold(clone)?;
        if self.lost_holds(&[])?.iter().all(|hold| hold.clone != clone) {
            return Ok(());
        }
        let view = self.store.read()?;
        let signer = WriterKey::derive(self.key.get().ok_or(Obstacle::NoKey)?, view.volume)?;
        Ok(deeds::give_up_clone(&*self.store, &view, &signer, clone)?)
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ManagerError> {
        Ok(self.store.add_hold(hold)?)
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<(), ManagerError> {
        match self.store.remove_hold(clone) {
            Ok(true) | Err(ViewStoreError::NotFound { .. }) => Ok(()),
            Ok(false) => Err(Obstacle::NoRight.into()),
            Err(error) => Err(error.into()),
        }
    }

    fn delete_snapshot(&mut self, edit: &SnapshotEdit) -> Result<(), ManagerError> {
        self.edit_as_writer(edit)
    }

    fn mark_deleted(&mut self) -> Result<(), ManagerError> {
        let mut deletion = self.begin_deletion()?;
        deletion.mark(&mut *self.store)?;
        self.deletion = Some(deletion);
        Ok(())
    }

    fn destroy(&mut self) -> Result<Destroyed, ManagerError> {
        let deletion = self.begin_deletion()?;
        let nodes = deletion.destroy(&mut *self.store)?;
        Ok(Destroyed { nodes, folder_stays: false })
    }

    fn parent(&mut self) -> Result<Option<Box<dyn Catalog + '_>>, ManagerError> {
        let Some(parent) = self.parent_views()? else { return Ok(None) };
        Ok(Some(Box::new(parent)))
    }
}

impl<'a> Key<'a> {
    /// The key that a caller has, or else [`Key::Absent`].
    pub fn or_absent(key: Option<&'a XtsKey>) -> Key<'a> {
        match key {
            Some(key) => Key::Borrowed(key),
            None => Key::Absent,
        }
    }

    pub(crate) fn get(&self) -> Option<&XtsKey> {
        match self {
            Key::Borrowed(key) => Some(key),
            Key::Owned(key) => Some(key),
            Key::Absent | Key::Unknown => None,
        }
    }
}

const TIME_EACH: Duration = Duration::from_secs(10);
