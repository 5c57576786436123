//! The list of the volumes that the driver or `volume delete` has destroyed last.
//!
//! Neither a copy nor a backup is deleted only because its `Volume` is missing, as a restore of etcd loses objects, too. So the controller
//! notes each destruction in a ConfigMap: the id is a key, and its value is the time and the [last view](LastView). A word at the end
//! says that no copy is left.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Map, Value, json};
use tokio::runtime::Handle;
use uuid::Uuid;

use super::last_view::LastView;
use super::leftovers::Leftovers;
use super::watched::Objects;
use super::{Failure, request};
use crate::controller::ControllerService;
use crate::notices::get_or_create;
use admin::snapshots::now_s;
use kubernetes::name::Namespace;
use manager::site::Site;
use model::{MemberState, NodeName, View, ViewNumber};
use process::locks::lock;

/// What upkeep has read of the list.
#[derive(Default)]
pub struct Known {
    destroyed: Destroyed,
    leftovers: Leftovers,
    /// The copies without a `Volume` that the nodes had when the list was read.
    unknown: HashSet<Uuid>,
    read_at: Option<Instant>,
}

/// The destroyed volumes, each with its last view. Release 0.9.0 has noted no view.
#[derive(Default)]
pub struct Destroyed(HashMap<Uuid, Option<LastView>>);

impl Destroyed {
    pub fn ids(&self) -> HashSet<Uuid> {
        self.0.keys().copied().collect()
    }

    /// Whether a recovery with this number has brought a destroyed volume back.
    pub fn has_returned(&self, volume: Uuid, recovered: ViewNumber) -> bool {
        matches!(self.0.get(&volume), Some(Some(last)) if last.is_undone_by(recovered))
    }

    /// The volumes whose copies may go. A copy with a later view shows that the deletion went by an outdated one, as after a
    /// restore of etcd. Such a copy may have snapshots that nobody has deleted.
    pub(super) fn without_later_copy(&self, site: &Site) -> HashSet<Uuid> {
        let mut ids = self.ids();
        for copy in site.nodes.values().filter_map(|node| node.inventory()).flat_map(|found| found.all_copies()) {
            if let (Some(Some(last)), Some(position)) = (self.0.get(&copy.volume), copy.position)
                && last.is_contradicted_by(position.shown)
            {
                ids.remove(&copy.volume);
            }
        }
        ids
    }
}

impl Known {
    /// The volumes of which the nodes had copies without a `Volume` at the last update.
    pub fn without_object(&self) -> impl Iterator<Item = Uuid> {
        self.unknown.iter().copied()
    }

    /// Tells the site which of the copies without a `Volume` are those of destroyed volumes. The list is read only if
    /// the nodes have such copies.
    pub fn update(
        &mut self,
        client: &Client,
        service: &ControllerService,
        objects: &Objects,
        site: &mut Site,
    ) -> Result<(), Failure> {
        let volumes: HashSet<Uuid> = objects.volumes.iter().map(|volume| volume.view.volume).collect();
        let listed = site.nodes.values().filter_map(|node| node.inventory()).flat_map(|found| found.all_copies());
        let unknown: HashSet<Uuid> = listed.map(|copy| copy.volume).filter(|id| !volumes.contains(id)).collect();
        let is_old = self.read_at.is_none_or(|time| time.elapsed() > READ_INTERVAL);
        if !unknown.is_empty() && (is_old || !unknown.is_subset(&self.unknown)) {
            self.destroyed = request(read(client.clone(), &service.namespace))?;
            self.read_at = Some(Instant::now());
        }
        let needless = self.leftovers.needless(&self.destroyed, site, &service.tls.current());
        site.destroyed = unknown.intersection(&needless).copied().collect();
        self.unknown = unknown;
        self.forget_recovered(client, &service.namespace, objects)
    }

    /// Takes the volumes off the list that a recovery has brought back.
    fn forget_recovered(&mut self, client: &Client, namespace: &Namespace, objects: &Objects) -> Result<(), Failure> {
        for view in objects.volumes.iter().map(|volume| &volume.view) {
            if !view.is_deleted() && !view.is_kept && self.destroyed.has_returned(view.volume, view.history.recovered) {
                let maps = Api::<ConfigMap>::namespaced(client.clone(), namespace.as_str());
                let removal = Patch::Merge(json!({"data": {view.volume.to_string(): null}}));
                request(maps.patch(NAME, &PatchParams::default(), &removal))?;
                self.destroyed.0.remove(&view.volume);
            }
        }
        Ok(())
    }
}

/// Reads the list.
pub async fn read(client: Client, namespace: &Namespace) -> Result<Destroyed, kube::Error> {
    let map = Api::<ConfigMap>::namespaced(client, namespace.as_str()).get_opt(NAME).await?;
    let entries = map.and_then(|map| map.data).unwrap_or_default();
    Ok(Destroyed(entries.iter().filter_map(|(id, value)| Some((id.parse().ok()?, last_view(value)))).collect()))
}

/// The last view in the value of an entry.
fn last_view(value: &str) -> Option<LastView> {
    let (_, rest) = value.split_once(LAST_VIEW)?;
    LastView::parse(rest.trim_end_matches(NO_COPY_LEFT))
}

/// Adds a volume to the list. `is_certain` says that no copy of it is left.
pub async fn add(client: Client, namespace: &Namespace, view: &View, is_certain: bool) -> Result<(), kube::Error> {
    let maps = Api::<ConfigMap>::namespaced(client, namespace.as_str());
    let mut entries: Vec<_> = get_or_create(&maps, NAME).await?.data.unwrap_or_default().into_iter().collect();
    // The entries for which a node may still wait go last. All times have as many digits.
    entries.sort_by_cached_key(|(_, value)| (!value.ends_with(NO_COPY_LEFT), value.clone()));
    entries.truncate((entries.len() + 1).saturating_sub(ENTRIES_MAX));
    let mut data: Map<String, Value> = entries.into_iter().map(|(oldest, _)| (oldest, Value::Null)).collect();
    let end = if is_certain { NO_COPY_LEFT } else { "" };
    data.insert(view.volume.to_string(), json!(format!("{}{LAST_VIEW}{}{end}", now_s(), LastView::of(view))));
    maps.patch(NAME, &PatchParams::default(), &Patch::Merge(json!({"data": data}))).await.map(drop)
}

/// The nodes on which the deletion of a volume may leave a former copy, or a copy on a drive that is away.
pub fn nodes_with_remains(site: &Site) -> HashSet<NodeName> {
    let mut nodes = HashSet::new();
    for (name, node) in &site.nodes {
        if node
            .drives()
            .iter()
            .any(|drive| drive.fault.is_some() || drive.former_copies > 0 || drive.state.is_leaving())
        {
            nodes.insert(name.clone());
        }
    }
    nodes
}

impl ControllerService {
    /// Adds a volume that is being destroyed to the list.
    pub(in crate::controller) fn note_destroyed(&self, view: &View) {
        let deletes_all =
            |node: &NodeName| self.upkeep.watched.is_open(node) && !lock(&self.upkeep.with_remains).contains(node);
        // A renewal may have left a former copy since the last round.
        let is_certain = view.upkeep.renewal.is_none()
            && view.members.iter().all(|member| member.state != MemberState::Retired && deletes_all(&member.node));
        if let Err(error) = self.add_to_destroyed(view, is_certain) {
            log::warn!(
                "the backups of volume {} do not expire, and a node that is away keeps its copy: {error}",
                view.volume
            );
        }
    }

    fn add_to_destroyed(&self, view: &View, is_certain: bool) -> Result<(), Failure> {
        let client = Handle::current().block_on(kubernetes::connect(&self.cluster.access))?;
        request(add(client, &self.namespace, view, is_certain))
    }
}

pub const NAME: &str = "sealblk-destroyed";
const LAST_VIEW: &str = " view ";
const NO_COPY_LEFT: &str = " gone";
/// A ConfigMap holds 1 MiB, and an entry takes up to 250 bytes with the record of its owner.
const ENTRIES_MAX: usize = 4000;
const READ_INTERVAL: Duration = Duration::from_secs(600);
