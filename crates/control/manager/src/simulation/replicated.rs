//! The world of replicated volumes, whose views are in any store.

use std::path::PathBuf;
use std::sync::Arc;

use uuid::Uuid;

use super::Nodes;
use super::turns::{COMMANDS_MAX, Process};
use super::world::{
    Content, FILL_RATE, Outcome, SIZE_BYTES, SnapshotId, Stored, TIMEOUT, World, key, read_content, write_content,
};
use crate::catalog::{Catalog, Key, ObjectAccess, ObjectCatalog, ViewCatalog};
use crate::copies::create::{Maker, NewVolume};
use crate::copies::open::{Opened, Opening, Options, open};
use crate::copies::origin::Host;
use crate::copies::snapshot::{Reading, read};
use crate::{Views, in_cluster};
use admin::snapshots::{SnapshotEdit, Snapshots};
use disk_format::holds::Hold;
use keys::Cluster;
use model::{View, ViewNumber};
use ownership::contract::Ownership;
use view_store::kubernetes::{Spec, VolumeName};
use view_store::{Swap, ViewStore, ViewStoreError};
use volume::origin::{NewOrigin, fill};
use volume::snapshot::SnapshotContent;

/// Replicated volumes. The commands run on nodes without copies.
pub struct Replicated {
    nodes: Nodes,
    stores: Stores,
    /// One for each of the commands that run side by side.
    hosts: Vec<Host>,
}

/// Where the views are kept.
pub enum Stores {
    /// In the stores that this function makes.
    Views(Arc<dyn Fn(Uuid) -> Box<dyn ViewStore> + Send + Sync>),
    /// In `Volume` objects in this namespace.
    Objects { cluster: Cluster<'static>, namespace: String },
}

impl Replicated {
    pub fn new(nodes: Nodes, stores: Stores) -> Replicated {
        let hosts = (0..COMMANDS_MAX).map(|number| nodes.host(&format!("host-{number}"))).collect();
        Replicated { nodes, stores, hosts }
    }

    fn store(&self, id: Uuid) -> Views {
        match &self.stores {
            Stores::Views(stores) => {
                let stores = stores.clone();
                Arc::new(move || stores(id))
            }
            Stores::Objects { cluster, namespace } => {
                let object = in_cluster(&object_name(namespace, id), cluster);
                Arc::new(move || object.views(id))
            }
        }
    }

    /// The store of a volume's view, as a command reaches it.
    fn views(&self, process: &Process, id: Uuid) -> Views {
        let store = self.store(id);
        let process = process.clone();
        Arc::new(move || Box::new(InTurn { process: process.clone(), views: store() }))
    }

    /// The spec of a volume. The id decides whether the volume is on the first node, on the second, or on both.
    fn spec(&self, id: Uuid) -> Spec {
        let mut members = self.nodes.members();
        match id.as_bytes()[15] % 4 {
            0 => members.truncate(1),
            1 => _ = members.remove(0),
            2 => members.reverse(),
            _ => {}
        }
        Spec::new(SIZE_BYTES, 512, members)
    }

    fn planned<T>(&self, host: &Host, id: Uuid, work: impl FnOnce(NewVolume<'_>) -> T) -> T {
        let maker = Maker { name: Some(&host.node), configs: &host.tls.current(), time_each: TIMEOUT };
        work(NewVolume::plan(id, &self.spec(id), Some(&key(id)), maker).unwrap())
    }

    fn open(&self, process: &Process, id: Uuid) -> Outcome<Opened> {
        let host = &self.hosts[process.number()];
        let views = self.views(process, id);
        Ok(open(Opening {
            view: &views().load()?,
            views,
            key: Some(&key(id)),
            node: host.node.clone(),
            tls: host.tls.clone(),
            dir: None,
            root: &host.root,
            socket: self.nodes.root().join(host.node.as_str()),
            pvc: None,
            options: Options { peer_timeout: TIMEOUT, ..Options::default() },
            end: |volume, reason| panic!("volume {volume}: {reason}"),
        })?)
    }

    fn open_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<SnapshotContent> {
        let host = &self.hosts[process.number()];
        let views = self.views(process, snapshot.volume);
        Ok(read(Reading {
            view: &views().load()?,
            views: Some(views),
            name: &snapshot.name,
            key: Some(&key(snapshot.volume)),
            node: host.node.clone(),
            tls: host.tls.clone(),
            dir: None,
        })?)
    }
}

impl World for Replicated {
    fn create(&self, process: &Process, id: Uuid, parent: Option<&SnapshotId>) -> Outcome<()> {
        let mut origin = None;
        if let Some(parent) = parent {
            let content = self.open_snapshot(process, parent)?;
            let object = self.store(parent.volume)().object();
            origin = Some(NewOrigin::of_snapshot(&content, key(parent.volume), "parent", object));
        }
        if let Stores::Objects { cluster, namespace } = &self.stores {
            in_cluster(&object_name(namespace, id), cluster).create(&self.spec(id)).unwrap();
        }
        let host = &self.hosts[process.number()];
        self.planned(host, id, |new| {
            let new = new.cloning(origin.as_ref(), Some(&key(id)))?;
            host.create(&new, &mut *self.views(process, id)(), Some(&key(id)))?;
            Ok(())
        })
    }

    fn discard(&self, id: Uuid) {
        self.planned(&self.hosts[0], id, |new| new.discard().unwrap());
    }

    fn change(&self, process: &Process, snapshot: &SnapshotId, old: &Content, new: &Content) -> Outcome<()> {
        let mut claimed = self.open(process, snapshot.volume)?.claim()?;
        write_content(&mut claimed.content, old, new);
        claimed.snapshots().edit(&SnapshotEdit::Take(snapshot.name.clone())).unwrap();
        claimed.release().unwrap();
        Ok(())
    }

    fn read(&self, process: &Process, id: Uuid) -> Outcome<Content> {
        let mut claimed = self.open(process, id)?.claim()?;
        let content = read_content(&mut claimed.content).unwrap();
        claimed.release().unwrap();
        Ok(content)
    }

    fn read_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<Content> {
        read_content(&mut self.open_snapshot(process, snapshot)?)
    }

    fn fill(&self, process: &Process, id: Uuid) -> Outcome<()> {
        let claimed = self.open(process, id)?.claim()?;
        let filled = fill(claimed.attachment(), FILL_RATE, &mut |_| ());
        claimed.release()?;
        Ok(filled?)
    }

    fn delete_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<()> {
        let copies = self.open(process, snapshot.volume)?.copies;
        let edited = copies.edit(&SnapshotEdit::Delete(snapshot.name.clone()));
        copies.close()?;
        Ok(edited.map(drop)?)
    }

    fn catalog(&self, process: &Process, id: Uuid) -> Box<dyn Catalog> {
        let host = self.hosts[process.number()].clone();
        let views = ViewCatalog::new(self.views(process, id), host, Key::Owned(key(id)));
        let Stores::Objects { cluster, namespace } = &self.stores else { return Box::new(views) };
        let access = ObjectAccess { cluster: cluster.clone(), driver: None };
        Box::new(ObjectCatalog::new(&object_name(namespace, id), views, access))
    }

    fn stored(&self, id: Uuid) -> Option<Stored> {
        let view = match self.store(id)().read() {
            Err(ViewStoreError::NotFound { .. }) => return None,
            view => view.unwrap(),
        };
        let is_usable = !view.is_kept && !view.is_deleted();
        Some(Stored { is_usable, snapshots: view.snapshots, origin: view.origin.map(|origin| *origin) })
    }

    fn folders(&self, id: Uuid) -> Vec<PathBuf> {
        self.nodes.copies(id)
    }

    fn copies(&self, id: Uuid) -> usize {
        self.spec(id).members.len()
    }
}

fn object_name(namespace: &str, id: Uuid) -> VolumeName {
    format!("{namespace}/disk-{id}").parse().unwrap()
}

/// A store of a view whose calls wait for the command's turn.
struct InTurn {
    process: Process,
    views: Box<dyn ViewStore>,
}

impl ViewStore for InTurn {
    fn create(&mut self, first: &View) -> Result<(), ViewStoreError> {
        self.process.change(|| self.views.create(first))
    }

    fn read(&mut self) -> Result<View, ViewStoreError> {
        self.process.await_turn();
        self.views.read()
    }

    fn swap(&mut self, current: ViewNumber, next: &View) -> Result<Swap, ViewStoreError> {
        self.process.change(|| self.views.swap(current, next))
    }

    fn relative(&self, volume: Uuid, object: Option<&str>) -> Result<Box<dyn ViewStore>, ViewStoreError> {
        Ok(Box::new(InTurn { process: self.process.clone(), views: self.views.relative(volume, object)? }))
    }

    fn object(&self) -> Option<String> {
        self.views.object()
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ViewStoreError> {
        self.process.await_turn();
        self.views.holds()
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ViewStoreError> {
        self.process.change(|| self.views.add_hold(hold))
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<bool, ViewStoreError> {
        self.process.change(|| self.views.remove_hold(clone))
    }

    fn view_of_clone(&self, hold: &Hold) -> Result<Option<View>, ViewStoreError> {
        self.process.await_turn();
        self.views.view_of_clone(hold)
    }

    fn keeps_names(&self) -> bool {
        self.views.keeps_names()
    }
}
