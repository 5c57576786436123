//! Keeps a name to one volume in a site. A VM knows its disk only by the name, and may start on any host.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use uuid::Uuid;

use crate::error::not_changed;
use crate::holdings::{self, Holdings};
use crate::{DiskError, Host, wrapping};
use manager::deeds::on_drive;
use manager::site::hosts::HostSite;
use manager::wrapped_keys::site_of;
use model::{DiskName, NodeName, View};
use view_store::ViewStoreError;
use view_store::dump::Dump;
use view_store::site::{NodeState, RecordKind, SiteStore};

/// Another disk of the site with the same name.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Namesake {
    #[error("the site has another disk of that name, with the volume {0}")]
    Replicated(Uuid),
    #[error("node {0} has another disk of that name, without copies")]
    Local(NodeName),
}

/// The names of a site's disks.
pub(crate) struct Names {
    own_node: NodeName,
    views: Vec<View>,
    /// The records of the hosts that are not removed.
    holdings: BTreeMap<NodeName, Holdings>,
}

/// Fails if the site has another disk with this name. `volume` is that of the disk itself, if it has copies.
///
/// A disk without copies needs no store of views, so a store that does not answer is only a warning.
pub(crate) fn check_free(host: &Host, name: &DiskName, volume: Option<Uuid>) -> Result<(), DiskError> {
    let Ok(Some(mut store)) = site_of(&host.options) else { return Ok(()) };
    let Some(own_node) = own_node(host) else { return Ok(()) };
    let names = Names::read(own_node, &mut *store);
    let names = names.inspect_err(|error| log::warn!("another disk of the site may have the name {name}: {error}"));
    match names.ok().and_then(|names| names.namesake(name, volume)) {
        Some(namesake) => Err(DiskError::NameInSite { name: name.clone(), namesake }),
        None => Ok(()),
    }
}

/// Notes in the settings of a disk whose backup it is. The VM of that volume may then have the disk, also while the original is left.
pub fn note_restore(host: &Host, name: &DiskName, original: Uuid) -> Result<(), DiskError> {
    let file = host.root.disk_file(name);
    let append = || writeln!(File::options().append(true).open(&file)?, "{RESTORED}{original}");
    if is_restored_from(host, name, original) { Ok(()) } else { append().map_err(not_changed(&file)) }
}

fn is_restored_from(host: &Host, name: &DiskName, original: Uuid) -> bool {
    fs::read_to_string(host.root.disk_file(name)).is_ok_and(|text| text.contains(&format!("{RESTORED}{original}")))
}

fn own_node(host: &Host) -> Option<NodeName> {
    Some(host.options.clone().with_defaults().ok()?.host().ok()?.node)
}

impl Names {
    /// Reads the dump on this host's drive, which needs no other host. `None` without a dump.
    pub fn on_drive(host: &Host) -> Option<Names> {
        let mut dump = on_drive::read_patiently(&host.root.replica_root())?;
        Names::read(own_node(host)?, &mut dump).ok()
    }

    fn read(own_node: NodeName, store: &mut dyn SiteStore) -> Result<Names, ViewStoreError> {
        let mut holdings = Holdings::read_all(store)?;
        let mut nodes = Dump::default();
        for record in store.list(RecordKind::Node)? {
            nodes.put(RecordKind::Node, &record.name, &record.content)?;
        }
        let nodes = HostSite::of_dump(nodes).nodes().unwrap_or_default();
        for (_, of_removed) in holdings
            .iter_mut()
            .filter(|(node, _)| nodes.get(*node).is_some_and(|node| node.state == NodeState::Removed))
        {
            of_removed.local_disks.clear();
        }
        Ok(Names { own_node, views: store.views()?.views, holdings })
    }

    fn namesake(&self, name: &DiskName, volume: Option<Uuid>) -> Option<Namesake> {
        let has_name = |view: &&View| view.name.as_ref() == Some(name) && !view.is_deleted() && !view.is_kept;
        let mut named = self.views.iter().filter(has_name);
        // During a change of key, the new volume has the name before the old one is gone.
        if !named.clone().any(|view| Some(view.volume) == volume)
            && let Some(view) = named.next()
        {
            return Some(Namesake::Replicated(view.volume));
        }
        let mut others = self.holdings.iter().filter(|(node, _)| **node != self.own_node);
        others
            .find(|(_, holdings)| holdings.local_disks.contains(name.as_str()))
            .map(|(node, _)| Namesake::Local(node.clone()))
    }

    /// The disk for which a VM may mistake the one that this host has behind a socket.
    pub fn confusable(&self, host: &Host, vm: Uuid, disk: &Offered<'_>) -> Option<Namesake> {
        let namesake = self.namesake(disk.name, disk.volume.filter(|_| disk.is_replicated))?;
        let ring = wrapping::ring(host).ok().flatten();
        let last_run = ring.and_then(|ring| holdings::last_run(&self.holdings, &ring, vm));
        let is_own = match last_run.as_ref().and_then(|(node, run)| Some((node, *run.volumes.get(disk.socket)?))) {
            Some((_, volume)) if Some(volume) == disk.volume || is_restored_from(host, disk.name, volume) => true,
            Some((node, _)) => *node == self.own_node && !disk.is_replicated,
            // Hosts have always had disks of their own under one name, and their VMs do not move.
            None => !disk.is_replicated && matches!(namesake, Namesake::Local(_)),
        };
        (!is_own).then_some(namesake)
    }
}

/// The disk that a VM would get on this host.
pub(crate) struct Offered<'a> {
    pub socket: &'a Path,
    pub name: &'a DiskName,
    pub volume: Option<Uuid>,
    pub is_replicated: bool,
}

const RESTORED: &str = "# restored from a backup of volume ";
