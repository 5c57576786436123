//! Keeps a name to one volume in a site. A VM knows its disk only by the name, and may start on any host.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use uuid::Uuid;

use crate::error::not_changed;
use crate::holdings::{self, Holdings, Run};
use crate::libvirt::Domain;
use crate::{DiskError, Host, rekey, wrapping};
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
    #[error("node {node}, where the VM has last run, has had the volume {volume} under that name")]
    OfLastRun { node: NodeName, volume: Uuid },
    #[error("it is a disk of the VM {0}, and this VM has last run with another one")]
    OfOtherVm(String),
}

/// The names of a site's disks.
pub(crate) struct Names {
    own_node: NodeName,
    views: Vec<View>,
    /// The records of the hosts that are not removed.
    holdings: BTreeMap<NodeName, Holdings>,
}

/// Whether the site was asked for a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Checked {
    InSite,
    /// The host has no site, or the store does not answer.
    OnlyHere,
}

/// Fails if the site has another disk with this name. `volume` is that of the disk itself, if it has copies.
///
/// A disk without copies needs no store of views, so a store that does not answer is only a warning.
pub fn check_free(host: &Host, name: &DiskName, volume: Option<Uuid>) -> Result<Checked, DiskError> {
    let Some(names) = Names::in_store(host) else { return Ok(Checked::OnlyHere) };
    match names.namesake(name, volume) {
        Some(namesake) => Err(DiskError::NameInSite { name: name.clone(), namesake }),
        None => Ok(Checked::InSite),
    }
}

/// Tells the site at once which disks without copies this host has. The site's service makes up for a failure.
pub(crate) fn announce(host: &Host) {
    if let Ok(Some(mut store)) = site_of(&host.options)
        && let Some(node) = own_node(host)
        && let Err(error) = holdings::publish_names(host, &node, &mut *store)
    {
        log::debug!("the site learns the names of this host's disks later: {error}");
    }
}

/// Whether a volume of the site has this name, and is not deleted.
pub fn has_name(view: &View, name: &str) -> bool {
    view.name.as_ref().is_some_and(|own| own.as_str() == name) && is_live(view)
}

fn is_live(view: &View) -> bool {
    !view.is_deleted() && !view.is_kept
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

    /// `None` without a site, and if its store does not answer.
    pub fn in_store(host: &Host) -> Option<Names> {
        let mut store = site_of(&host.options).ok()??;
        let names = Names::read(own_node(host)?, &mut *store);
        names.inspect_err(|error| log::warn!("another disk of the site may have the same name: {error}")).ok()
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
        if let Some(view) = self.views.iter().find(|view| has_name(view, name.as_str()) && Some(view.volume) != volume)
        {
            return Some(Namesake::Replicated(view.volume));
        }
        let mut others = self.holdings.iter().filter(|(node, _)| **node != self.own_node);
        others
            .find(|(_, holdings)| holdings.local_disks.contains(name.as_str()))
            .map(|(node, _)| Namesake::Local(node.clone()))
    }

    /// The disk for which a VM may mistake the one that this host has behind a socket.
    pub fn confusable(&self, host: &Host, vm: &Domain, disk: &Offered<'_>) -> Option<Namesake> {
        let namesake = self.namesake(disk.name, disk.replicated_volume());
        let Ok(Some(ring)) = wrapping::ring(host) else { return without_run(host, disk, namesake) };
        let Some((node, run)) = holdings::last_run(&self.holdings, &ring, vm.id) else {
            return without_run(host, disk, namesake);
        };
        let other_vm = || holdings::other_vm_with(&self.holdings, &ring, disk.volume?, vm.id).map(Namesake::OfOtherVm);
        let Some(&earlier) = run.volumes.get(disk.socket) else {
            let of_other_vm = if self.is_definition_outdated(host, vm, &run, disk) { other_vm() } else { None };
            return of_other_vm.or_else(|| without_run(host, disk, namesake));
        };
        if disk.continues(host, earlier) {
            return None;
        }
        if node == self.own_node {
            // The user has replaced the disk here, unless it has come with another VM.
            return if self.is_left(host, earlier) { other_vm() } else { None };
        }
        // The earlier volume may have got another name on a third host.
        namesake.or(self.is_left(host, earlier).then_some(Namesake::OfLastRun { node, volume: earlier }))
    }

    /// Whether a definition is older than the new name of a disk with which its VM has last run.
    fn is_definition_outdated(&self, host: &Host, vm: &Domain, run: &Run, disk: &Offered<'_>) -> bool {
        let is_edited = vm.defined_at(&host.root) > Some(run.since());
        let lacks_disk =
            run.volumes.iter().any(|(socket, volume)| vm.disk_at(socket).is_none() && self.is_left(host, *volume));
        let has_had_disk = run.volumes.values().any(|volume| disk.continues(host, *volume));
        !is_edited && lacks_disk && !has_had_disk
    }

    /// Whether a volume still exists, with copies in the site, or without any on this host.
    fn is_left(&self, host: &Host, volume: Uuid) -> bool {
        if let Some(view) = self.views.iter().find(|view| view.volume == volume) {
            return is_live(view);
        }
        let disks = host.disks().unwrap_or_default();
        disks.iter().any(|disk| !disk.is_replicated() && holdings::volume_of(disk) == Some(volume))
    }

    /// The node on which a VM has last run, if that is another one.
    pub fn other_home(&self, host: &Host, vm: Uuid) -> Option<NodeName> {
        let ring = wrapping::ring(host).ok()??;
        let (node, _) = holdings::last_run(&self.holdings, &ring, vm)?;
        (node != self.own_node).then_some(node)
    }
}

/// The namesake that counts for a VM which has never had the disk's socket.
fn without_run(host: &Host, disk: &Offered<'_>, namesake: Option<Namesake>) -> Option<Namesake> {
    namesake.filter(|namesake| match namesake {
        // Hosts have always had disks of their own under one name, and their VMs do not move.
        Namesake::Local(_) => disk.is_replicated,
        // During a change of key, the new volume has the name before the old one is gone.
        _ => !rekey::is_unfinished(host, disk.name),
    })
}

/// The disk that a VM would get on this host.
pub(crate) struct Offered<'a> {
    pub socket: &'a Path,
    pub name: &'a DiskName,
    pub volume: Option<Uuid>,
    pub is_replicated: bool,
}

impl Offered<'_> {
    fn replicated_volume(&self) -> Option<Uuid> {
        if self.is_replicated { self.volume } else { None }
    }

    /// Whether the disk has this volume, or was restored from a backup of it.
    fn continues(&self, host: &Host, volume: Uuid) -> bool {
        self.volume == Some(volume) || is_restored_from(host, self.name, volume)
    }
}

const RESTORED: &str = "# restored from a backup of volume ";
