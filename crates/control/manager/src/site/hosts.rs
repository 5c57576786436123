//! The site of hosts without Kubernetes: a store of views, which also has a record for each node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::{Move, Node, Site, SiteVolume, Standing};
use crate::deeds::{Registry, only_copy};
use crate::orders::site::AskedHost;
use crate::{ManagerError, VolumeOptions};
use admin::snapshots::now_s;
use model::{NodeName, View};
use tls::Configs;
use view_store::ViewStoreError;
use view_store::dump::Dump;
use view_store::site::{NodeRecord, NodeState, RecordKind, SiteStore};

/// The store of a site of hosts.
pub struct HostSite {
    store: Box<dyn SiteStore>,
    /// The way to the deeds. `None` for a dump.
    options: Option<Box<VolumeOptions>>,
}

/// What the store of a site had at one time. No node was asked yet.
pub struct Reading {
    pub site: Site,
    /// The errors of the views that cannot be read. Their volumes are not in `site`.
    pub unreadable: Vec<ViewStoreError>,
}

impl HostSite {
    /// The site whose views are at `options.view`. The caller has filled the options from the host's defaults.
    pub fn open(options: &VolumeOptions) -> Result<HostSite, ManagerError> {
        let Some(place) = &options.view else {
            return Err(ManagerError::usage(
                "give --view, or write `view` into /etc/sealblk/defaults.yaml, as `sealblk site init` and `site join` do",
            ));
        };
        match place.site(&options.etcd) {
            Some(store) => Ok(HostSite { store, options: Some(Box::new(options.clone())) }),
            None => Err(ManagerError::usage("that --view is of one volume: write file:DIR or etcd:URL,...")),
        }
    }

    /// The site that a dump describes.
    pub fn of_dump(dump: Dump) -> HostSite {
        HostSite { store: Box::new(dump), options: None }
    }

    /// The store, for records that upkeep does not know.
    pub fn store(&mut self) -> &mut dyn SiteStore {
        &mut *self.store
    }

    /// Reads the records of all nodes.
    pub fn nodes(&mut self) -> Result<BTreeMap<NodeName, NodeRecord>, ManagerError> {
        let mut nodes = BTreeMap::new();
        for record in self.store.list(RecordKind::Node)? {
            // No node has such a name, so the record is not sealblk's.
            let Ok(name) = record.name.parse::<NodeName>() else { continue };
            match serde_json::from_slice(&record.content) {
                Ok(node) => nodes.insert(name, node),
                Err(error) => {
                    return Err(ManagerError::Upkeep(format!(
                        "the record of node {name} is damaged, or of a newer sealblk: {error}. \
                         `sealblk node add` writes it anew"
                    )));
                }
            };
        }
        Ok(nodes)
    }

    /// Creates or replaces the record of a node.
    pub fn put_node(&mut self, name: &NodeName, record: &NodeRecord) -> Result<(), ManagerError> {
        let content = serde_json::to_vec(record).expect("a record of strings");
        Ok(self.store.put(RecordKind::Node, name.as_str(), &content)?)
    }

    /// Whether a node was last invited without the site's keys.
    pub fn is_storage_only(&mut self, name: &NodeName) -> Result<bool, ManagerError> {
        Ok(self.store.get(RecordKind::StorageOnly, name.as_str())?.is_some())
    }

    pub fn note_storage_only(&mut self, name: &NodeName, is_storage_only: bool) -> Result<(), ManagerError> {
        if is_storage_only {
            return Ok(self.store.put(RecordKind::StorageOnly, name.as_str(), b"{}")?);
        }
        Ok(self.store.remove(RecordKind::StorageOnly, name.as_str())?)
    }

    /// How long a host has to serve a volume before a copy follows, unless the host has its own setting. `None` for never.
    pub fn follow_after(&mut self) -> Result<Option<Duration>, ManagerError> {
        let Some(record) = self.store.get(RecordKind::Site, FOLLOW_AFTER)? else { return Ok(None) };
        let seconds = serde_json::from_slice(&record)
            .map_err(|error| ManagerError::Upkeep(format!("the site's record {FOLLOW_AFTER} is damaged: {error}")))?;
        Ok(Some(Duration::from_secs(seconds)))
    }

    pub fn put_follow_after(&mut self, delay: Duration) -> Result<(), ManagerError> {
        Ok(self.store.put(RecordKind::Site, FOLLOW_AFTER, delay.as_secs().to_string().as_bytes())?)
    }

    /// Stores the moves of a rebalance, each as a record of its own.
    pub fn put_moves(&mut self, moves: &[Move]) -> Result<(), ManagerError> {
        for wish in moves {
            let content = serde_json::to_vec(wish).expect("a record of strings");
            self.store.put(RecordKind::Move, &record_name(wish), &content)?;
        }
        Ok(())
    }

    pub fn remove_move(&mut self, wish: &Move) -> Result<(), ManagerError> {
        Ok(self.store.remove(RecordKind::Move, &record_name(wish))?)
    }

    /// Removes all moves, also those that cannot be read.
    pub fn remove_all_moves(&mut self) -> Result<(), ManagerError> {
        for record in self.store.list(RecordKind::Move)? {
            self.store.remove(RecordKind::Move, &record.name)?;
        }
        Ok(())
    }

    /// Reads the moves. A damaged record is left out, as it must not keep upkeep from its repairs.
    fn moves(&mut self) -> Result<Vec<Move>, ManagerError> {
        let records = self.store.list(RecordKind::Move)?;
        Ok(records.iter().filter_map(|record| serde_json::from_slice(&record.content).ok()).collect())
    }

    /// Reads all nodes, all views and all moves.
    pub fn read(&mut self) -> Result<Reading, ManagerError> {
        // A move would seem to be over beside a view that is older than the move.
        let mut site = Site { moves: self.moves()?, ..Site::default() };
        for (name, NodeRecord { address, left_addresses, zone, state }) in self.nodes()? {
            let standing = match state {
                NodeState::Active => Standing::Open,
                NodeState::Draining => Standing::Leaving,
                NodeState::Removed => Standing::Gone,
            };
            site.nodes.insert(name, Node { left_addresses, ..Node::new(address, zone, standing) });
        }
        let all = self.store.views()?;
        for view in all.views {
            let writer_node = view.holder().and_then(|writer| site.nodes.get(&writer.node));
            let is_writer_gone = writer_node.is_some_and(|node| node.standing == Standing::Gone);
            site.volumes.push(SiteVolume { is_writer_gone, ..SiteVolume::new(Arc::new(view)) });
        }
        site.add_other_members(|_| Standing::Unlisted);
        self.find_missing_consents(&mut site)?;
        Ok(Reading { site, unreadable: all.unreadable })
    }

    /// Sets [`SiteVolume::lacks_consent`].
    fn find_missing_consents(&self, site: &mut Site) -> Result<(), ManagerError> {
        let Site { nodes, volumes, moves, .. } = site;
        let is_asked_for = |volume: &&mut SiteVolume| {
            let is_moved = moves.iter().any(|wish| wish.volume == volume.view.volume);
            only_copy(&volume.view).is_some_and(|node| is_moved || nodes[node].is_leaving())
        };
        let asked_for: Vec<&mut SiteVolume> = volumes.iter_mut().filter(is_asked_for).collect();
        if asked_for.is_empty() {
            return Ok(());
        }
        let Some(options) = &self.options else { return Ok(()) };
        let Some(mut registry) = Registry::of_host(options)? else { return Ok(()) };
        for volume in asked_for {
            volume.lacks_consent = registry.lacks_consent(&volume.view, now_s())?;
        }
        Ok(())
    }

    /// Reads where the hosts of these nodes can be asked for their reports.
    pub fn hosts_of(&mut self, nodes: Vec<NodeName>) -> Result<Vec<AskedHost>, ManagerError> {
        Ok(AskedHost::look_up(&mut *self.store, nodes)?)
    }

    /// Calls [`Site::find_stale_views`] after a survey.
    pub fn find_stale_views(&mut self, site: &mut Site) -> Result<(), ManagerError> {
        let mut numbers = HashMap::new();
        site.find_stale_views(|volume| {
            if numbers.is_empty() {
                numbers.extend(self.store.views()?.views.iter().map(|view| (view.volume, view.number)));
            }
            Ok(numbers.get(&volume).copied())
        })
    }
}

fn record_name(wish: &Move) -> String {
    format!("{}-{}", wish.volume, wish.from)
}

impl Reading {
    /// Asks the nodes which copies they have. Removed nodes that no volume names are left out of the site, unless they
    /// are among `wanted`. Otherwise each survey would wait for every node that the site has ever lost.
    pub fn survey(&mut self, configs: &Configs, wanted: &[NodeName]) {
        let Site { nodes, volumes, .. } = &mut self.site;
        nodes.retain(|name, node| {
            let is_member = || volumes.iter().any(|volume| volume.view.member_on(name).is_some());
            node.standing != Standing::Gone || wanted.contains(name) || is_member()
        });
        self.site.survey(configs);
    }

    pub fn view_of(&self, volume: Uuid) -> Option<&View> {
        self.site.volumes.iter().map(|known| &*known.view).find(|view| view.volume == volume)
    }

    /// The views of the volumes that have a member on `node`.
    pub fn volumes_on<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a View> {
        let views = self.site.volumes.iter().map(|volume| &*volume.view);
        views.filter(move |view| view.member_on(node).is_some())
    }
}

/// Names a volume for people: by its name, or else by its id. Another volume may have taken a deleted volume's name.
pub fn label(view: &View) -> String {
    match &view.name {
        Some(name) if view.is_kept => format!("{name} (deleted)"),
        Some(name) => name.to_string(),
        None if view.is_kept => format!("{} (deleted)", view.volume),
        None => view.volume.to_string(),
    }
}

/// The name of the record with [`HostSite::follow_after`], in seconds.
const FOLLOW_AFTER: &str = "follow-after";
