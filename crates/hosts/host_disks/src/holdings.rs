//! What only one host has, as its site knows it: the names of its disks without copies, and the definitions of its VMs.
//!
//! Each host keeps its own record. A definition makes root run a program, and may have passwords, so the VMs are sealed with the
//! wrapping key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::libvirt::Domain;
use crate::wrapping::stolen::StolenKeys;
use crate::{DiskError, Host, wrapping};
use crypto::wrap::Wrapping;
use crypto::xts::XtsKey;
use keys::ring::{KeyId, KeyRing};
use manager::installed::DiskFile;
use manager::operations::backup::VmDefinition;
use manager::sealed_json;
use model::NodeName;
use view_store::ViewStoreError;
use view_store::site::{RecordKind, SiteStore};

/// The record of one host.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holdings {
    /// The names of the disks without copies.
    pub local_disks: BTreeSet<String>,
    vms: Option<SealedVms>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct SealedVms {
    wrapping_key: KeyId,
    text: String,
}

/// A VM with a disk of sealblk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeldVm {
    pub id: Uuid,
    pub definition: VmDefinition,
    pub is_running: bool,
    pub has_autostart: bool,
    pub last_run: Option<Run>,
}

/// A time in which a VM has run on a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// In seconds since 1970.
    pub since_s: u64,
    /// The volume behind each socket that the VM still has.
    pub volumes: BTreeMap<PathBuf, Uuid>,
}

impl Run {
    pub fn since(&self) -> SystemTime {
        UNIX_EPOCH.checked_add(Duration::from_secs(self.since_s)).unwrap_or(UNIX_EPOCH)
    }
}

impl Holdings {
    /// Reads the records of all hosts. A damaged one is left out.
    pub fn read_all(store: &mut dyn SiteStore) -> Result<BTreeMap<NodeName, Holdings>, ViewStoreError> {
        let records = store.list(RecordKind::Site)?.into_iter();
        let parse = |name: &str, content: &[u8]| {
            Some((name.strip_prefix(RECORD)?.parse().ok()?, serde_json::from_slice(content).ok()?))
        };
        Ok(records.filter_map(|record| parse(&record.name, &record.content)).collect())
    }

    pub fn store(&self, store: &mut dyn SiteStore, node: &NodeName) -> Result<(), ViewStoreError> {
        store.put(RecordKind::Site, &format!("{RECORD}{node}"), &serde_json::to_vec(self).expect("a record of strings"))
    }

    /// The VMs of the host of `node`. `None` if they were changed without a key, or the ring lacks their key.
    pub fn vms(&self, node: &NodeName, ring: &KeyRing) -> Option<Vec<HeldVm>> {
        let Some(sealed) = &self.vms else { return Some(Vec::new()) };
        let context = context(node);
        sealed_json::open(&sealed.text, &wrapping(ring.get(sealed.wrapping_key)?, &context))
    }

    pub fn set_vms(&mut self, node: &NodeName, ring: &KeyRing, vms: &[HeldVm]) {
        let seal = || SealedVms {
            wrapping_key: ring.id(),
            text: sealed_json::seal(&vms, &wrapping(&ring.present, &context(node))),
        };
        self.vms = (!vms.is_empty()).then(seal);
    }

    /// Whether a thief could have sealed the VMs.
    pub fn has_stolen_key(&self, host: &Host) -> Result<bool, DiskError> {
        let stolen = StolenKeys::of(host)?.wrapping;
        Ok(self.wrapping_key().is_some_and(|key| stolen.contains(&key)))
    }

    /// The wrapping key under which the VMs are sealed.
    fn wrapping_key(&self) -> Option<KeyId> {
        self.vms.as_ref().map(|sealed| sealed.wrapping_key)
    }
}

/// The node on which a VM has last been started, with that run.
pub fn last_run(all: &BTreeMap<NodeName, Holdings>, ring: &KeyRing, vm: Uuid) -> Option<(NodeName, Run)> {
    let run_on = |(node, holdings): (&NodeName, &Holdings)| {
        let held = holdings.vms(node, ring)?.into_iter().find(|held| held.id == vm)?;
        Some((node.clone(), held.last_run?))
    };
    all.iter().filter_map(run_on).max_by_key(|(_, run)| run.since_s)
}

/// The name of another VM than `vm` that has run with a volume, and still names it.
pub(crate) fn other_vm_with(
    all: &BTreeMap<NodeName, Holdings>,
    ring: &KeyRing,
    volume: Uuid,
    vm: Uuid,
) -> Option<String> {
    let has_volume =
        |held: &HeldVm| held.last_run.iter().flat_map(|run| run.volumes.values()).any(|own| *own == volume);
    let mut vms = all.iter().filter_map(|(node, holdings)| holdings.vms(node, ring)).flatten();
    vms.find(|held| held.id != vm && has_volume(held)).map(|held| held.definition.name)
}

/// Brings the record of this host up to date, and returns the ids of the VMs that the host has.
///
/// A VM leaves the record only if it is among those that the host has `had`. So a host that is installed anew keeps those of its node.
pub fn publish(
    host: &Host,
    node: &NodeName,
    stored: &Holdings,
    had: &BTreeSet<Uuid>,
    store: &mut dyn SiteStore,
) -> Result<BTreeSet<Uuid>, DiskError> {
    let disks = host.disks()?;
    let mut holdings = Holdings { local_disks: local_names(&disks), ..stored.clone() };
    let mut ids = had.clone();
    // The status names a key that cannot be read.
    if let Ok(Some(ring)) = wrapping::ring(host) {
        let earlier = stored.vms(node, &ring).unwrap_or_default();
        let domains = Domain::all(&host.root);
        let mut vms: Vec<HeldVm> =
            domains.iter().filter_map(|domain| HeldVm::of(host, domain, &disks, &earlier)).collect();
        ids = vms.iter().map(|vm| vm.id).collect();
        if !stored.has_stolen_key(host)? {
            vms.extend(earlier.iter().filter(|vm| !ids.contains(&vm.id) && !had.contains(&vm.id)).cloned());
        }
        holdings.set_vms(node, &ring, &vms);
    }
    if holdings != *stored {
        holdings.store(store, node)?;
    }
    Ok(ids)
}

/// Brings the names in the record of this host up to date, ahead of the site's service. A site without that service has no such records.
pub(crate) fn publish_names(host: &Host, node: &NodeName, store: &mut dyn SiteStore) -> Result<(), DiskError> {
    if store.get(RecordKind::HostState, node.as_str())?.is_none() {
        return Ok(());
    }
    let name = format!("{RECORD}{node}");
    loop {
        let before = store.get(RecordKind::Site, &name)?;
        let stored: Holdings = before.as_ref().and_then(|text| serde_json::from_slice(text).ok()).unwrap_or_default();
        let holdings = Holdings { local_disks: local_names(&host.disks()?), ..stored.clone() };
        let after = serde_json::to_vec(&holdings).expect("a record of strings");
        if holdings == stored || store.replace(RecordKind::Site, &name, before.as_deref(), &after)? {
            return Ok(());
        }
    }
}

/// Seals the VMs of the other hosts under the present wrapping key, as such a host may be dead. What a thief could have sealed stays.
pub fn reseal(
    host: &Host,
    own: &NodeName,
    all: &BTreeMap<NodeName, Holdings>,
    store: &mut dyn SiteStore,
) -> Result<(), DiskError> {
    let Ok(Some(ring)) = wrapping::ring(host) else { return Ok(()) };
    for (node, holdings) in all.iter().filter(|(node, _)| *node != own) {
        if holdings.wrapping_key().is_some_and(|key| ring.earlier_ids().contains(&key))
            && !holdings.has_stolen_key(host)?
            && let Some(vms) = holdings.vms(node, &ring)
        {
            let mut resealed = holdings.clone();
            resealed.set_vms(node, &ring, &vms);
            let name = format!("{RECORD}{node}");
            let [before, after] =
                [holdings, &resealed].map(|record| serde_json::to_vec(record).expect("a record of strings"));
            store.replace(RecordKind::Site, &name, Some(&before), &after)?;
        }
    }
    Ok(())
}

/// Goes by the settings alone, as a drive may hang. The folder of a copy is named after its volume.
fn local_names(disks: &[DiskFile]) -> BTreeSet<String> {
    let is_of_copy = |dir: &PathBuf| dir.file_name().and_then(|name| name.to_str()?.parse::<Uuid>().ok()).is_some();
    let is_local = |disk: &&DiskFile| !disk.has_view && disk.dir.as_ref().is_some_and(|dir| !is_of_copy(dir));
    disks.iter().filter(|disk| !disk.is_read_only).filter(is_local).map(|disk| disk.name.clone()).collect()
}

/// The id of the volume that a disk serves.
pub(crate) fn volume_of(disk: &DiskFile) -> Option<Uuid> {
    disk.replicated_id().or_else(|| Some(disk_format::read_superblock(disk.dir.as_ref()?).ok()?.id))
}

impl HeldVm {
    /// `None` for a transient VM, and for one without a disk of sealblk.
    fn of(host: &Host, domain: &Domain, disks: &[DiskFile], earlier: &[HeldVm]) -> Option<HeldVm> {
        let disk_at = |socket| disks.iter().find(|disk| disk.socket.as_deref() == Some(socket));
        let served = host.root.below(admin::discovery::SERVED);
        domain.sockets().find(|socket| socket.starts_with(&served) || disk_at(socket).is_some())?;
        let mut last_run = earlier.iter().find(|vm| vm.id == domain.id).and_then(|vm| vm.last_run.clone());
        let started = domain.started_at(&host.root).and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let since_s = started.map(|time| time.as_secs());
        let goes_on = since_s.is_some() && since_s == last_run.as_ref().map(|run| run.since_s);
        // A migration to this host may still be called off.
        let is_running = goes_on || (since_s.is_some() && !domain.is_in_transit);
        if is_running && !goes_on {
            last_run = since_s.map(|since_s| Run { since_s, volumes: BTreeMap::new() });
        }
        if let Some(run) = &mut last_run {
            let volume_at = |socket| {
                // Only a run shows that a volume is the VM's.
                let disk = if is_running { disk_at(socket) } else { None };
                // The drive of a disk without copies may hang, so it is read only once in a run.
                let known = disk.and_then(DiskFile::replicated_id).or_else(|| run.volumes.get(socket).copied());
                known.or_else(|| volume_of(disk?))
            };
            run.volumes = domain.sockets().filter_map(|socket| Some((socket.to_owned(), volume_at(socket)?))).collect();
        }
        Some(HeldVm {
            id: domain.id,
            definition: VmDefinition { name: domain.name.clone(), xml: domain.definition(&host.root)? },
            is_running,
            has_autostart: domain.autostart_since(&host.root).is_some(),
            last_run,
        })
    }
}

fn context(node: &NodeName) -> String {
    format!("VMs of {node}")
}

fn wrapping<'a>(key: &'a XtsKey, context: &'a str) -> Wrapping<'a> {
    Wrapping { key, volume: Uuid::nil(), context: context.as_bytes() }
}

/// The beginning of the name of a record.
const RECORD: &str = "holdings-";
