//! Keeps the cluster's nodes, volumes, PVCs, guards and backup job in memory, by watches, and makes a [`Site`] of them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Debug;
use std::pin::pin;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::{
    ConfigMap, Namespace as NamespaceObject, Node, PersistentVolume, PersistentVolumeClaim, Pod,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::Failure;
use super::bindings::{Bindings, PvcObject, VolumeSource};
use super::guards::{self, COPIES_LABEL, GUARD_LABEL};
use super::labels::{BoundPvc, is_of_driver};
use super::proofs::nightly::{self, BackupJob};
use crate::controller::backups::BACKUP_LABEL;
use crate::controller::placement::{is_cordoned, is_evacuated, is_labelled, is_usable, member};
use crate::controller::records::saved_key::{self, SavedKey};
use crate::node::heartbeat;
use crate::notices::PAUSE;
use block_io::statistics::PvcRef;
use health::status::site::cluster::Heartbeat;
use kubernetes::Access;
use kubernetes::name::Namespace;
use manager::site::{self, Drain, Site, SiteVolume, Standing};
use model::{NewMember, NodeName, ViewNumber};
use process::locks::{lock, unpoisoned};
use process::log_limit::LogLimit;
use upkeep::VolumeLabel;
use view_store::kubernetes::{Viewless, VolumeName, WatchedVolume};

/// The objects that upkeep watches.
#[derive(Default)]
pub struct Watched {
    nodes: Cache<ClusterNode>,
    volumes: Cache<VolumeObject>,
    pvcs: Cache<PvcObject>,
    sources: Cache<VolumeSource>,
    guards: Cache<GuardPod>,
    budgets: Cache<Budget>,
    jobs: Cache<BackupJob>,
    backed_up_namespaces: Cache<BackedUp>,
    saved_key: Cache<SavedKey>,
}

/// The watched objects at one moment.
#[derive(Clone, Default)]
pub struct Objects {
    /// All nodes of the cluster, also those without a replica.
    pub nodes: BTreeMap<String, Arc<ClusterNode>>,
    pub volumes: Vec<Arc<WatchedVolume>>,
    pub viewless: Vec<Arc<Viewless>>,
    /// `None` while the PVCs or the PersistentVolumes are not known.
    pub bindings: Option<Bindings>,
    /// The CronJob of the backups by its name, if there is one. `None` while that is not known.
    pub jobs: Option<BTreeMap<String, Arc<BackupJob>>>,
    /// `None` while the namespaces are not known.
    pub backed_up_namespaces: Option<BTreeMap<String, Arc<BackedUp>>>,
    /// `None` while its ConfigMap cannot be watched.
    pub saved_key: Option<Arc<SavedKey>>,
    /// `None` while the guards cannot be watched. The volumes are repaired all the same.
    pub guards: Option<GuardObjects>,
}

/// A `Volume`. One that is being deleted is left out once its view is gone.
enum VolumeObject {
    WithView(Arc<WatchedVolume>),
    Viewless(Arc<Viewless>),
}

/// The pods and the disruption budgets of the guards, by their names.
#[derive(Clone)]
pub struct GuardObjects {
    pub pods: BTreeMap<String, Arc<GuardPod>>,
    pub budgets: BTreeMap<String, Arc<Budget>>,
}

/// What upkeep needs to know of a Node.
#[derive(Clone, PartialEq)]
pub struct ClusterNode {
    pub uid: Option<String>,
    /// `None` while the node has no address.
    member: Option<NewMember>,
    /// True if the node has the label of the replicas.
    pub is_labelled: bool,
    pub has_copies_label: bool,
    pub is_cordoned: bool,
    /// When Kubernetes has lost the node. `None` while the node is ready, and before it has reported for the first time.
    pub lost_at: Option<Timestamp>,
    /// The last heartbeat of the node's driver.
    pub heartbeat: Option<Heartbeat>,
    /// The drives that a controller has seen last.
    pub drives: BTreeSet<Uuid>,
    standing: Standing,
}

/// The state of a guard's pod.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum GuardPod {
    Alive,
    /// The pod was made by 0.7 and tolerates every taint, so Karpenter would pass over it.
    Outdated,
    /// The pod was evicted or deleted, and is still there.
    Terminating,
    /// The kubelet has ended the pod, as at a shutdown of the node.
    Ended,
}

/// The disruption budget of a guard. Only its existence matters.
pub struct Budget;

/// What the label of a namespace says of its backups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BackedUp {
    Wanted,
    Declined,
}

/// What a cache keeps of an object.
trait Cached: Sized {
    type Object: Resource + Clone + DeserializeOwned + Debug + Send + 'static;

    /// `None` leaves the object out.
    fn of(object: &Self::Object) -> Option<Self>;

    fn key(object: &Self::Object) -> String {
        object.name_any()
    }

    /// Whether a change of the object can wait for the next round.
    fn is_same(&self, _before: &Self) -> bool {
        false
    }
}

/// The objects of one kind.
struct Cache<T> {
    state: Mutex<CacheState<T>>,
    changed: Condvar,
}

struct CacheState<T> {
    /// `None` until the first list has come, and while the watch is broken.
    objects: Option<BTreeMap<String, Arc<T>>>,
    has_changed: bool,
}

impl<T> Default for Cache<T> {
    fn default() -> Cache<T> {
        Cache { state: Mutex::new(CacheState { objects: None, has_changed: false }), changed: Condvar::new() }
    }
}

impl Watched {
    /// Keeps the objects up to date, until the caller drops the future.
    pub async fn follow(&self, access: &Access, namespace: &Namespace) {
        let all = watcher::Config::default();
        let of_guards = all.clone().labels(GUARD_LABEL);
        let pods = |client| Api::<Pod>::namespaced(client, namespace.as_str());
        let budgets = |client| Api::<PodDisruptionBudget>::namespaced(client, namespace.as_str());
        let jobs = |client| Api::<CronJob>::namespaced(client, namespace.as_str());
        let of_backups = all.clone().fields(&format!("metadata.name={}", nightly::JOB));
        let maps = |client| Api::<ConfigMap>::namespaced(client, namespace.as_str());
        let of_saved_key = all.clone().fields(&format!("metadata.name={}", saved_key::NAME));
        futures::join!(
            self.saved_key.follow(access, maps, &of_saved_key),
            self.nodes.follow(access, Api::<Node>::all, &all),
            self.volumes.follow(access, all_volumes, &all),
            self.pvcs.follow(access, Api::<PersistentVolumeClaim>::all, &all),
            self.sources.follow(access, Api::<PersistentVolume>::all, &all),
            self.guards.follow(access, pods, &of_guards),
            self.budgets.follow(access, budgets, &of_guards),
            self.jobs.follow(access, jobs, &of_backups),
            self.backed_up_namespaces.follow(access, Api::<NamespaceObject>::all, &all),
        );
    }

    /// Waits for this time, or until a node has changed in a way that matters.
    pub fn wait_for_nodes(&self, time: Duration) {
        let state = lock(&self.nodes.state);
        let (mut state, _) = unpoisoned(self.nodes.changed.wait_timeout_while(state, time, |state| !state.has_changed));
        state.has_changed = false;
    }

    /// The present objects. `None` while nodes or volumes are not known.
    pub fn objects(&self) -> Option<Objects> {
        // A volume that names a new node was stored after that node. So the nodes are read last.
        let of_volumes = Objects::of_volumes(lock(&self.volumes.state).objects.as_ref()?);
        let guards = match (self.guards.objects(), self.budgets.objects()) {
            (Some(pods), Some(budgets)) => Some(GuardObjects { pods, budgets }),
            _ => None,
        };
        Some(Objects {
            nodes: self.nodes.objects()?,
            bindings: self
                .pvcs
                .objects()
                .zip(self.sources.objects())
                .map(|(pvcs, sources)| Bindings::new(pvcs, sources)),
            jobs: self.jobs.objects(),
            backed_up_namespaces: self.backed_up_namespaces.objects(),
            saved_key: self.saved_key.objects().map(|mut maps| maps.remove(saved_key::NAME).unwrap_or_default()),
            guards,
            ..of_volumes
        })
    }

    /// Whether the node exists, has the label of the replicas, and is ready. False if that is not known.
    pub fn is_open(&self, node: &NodeName) -> bool {
        let state = lock(&self.nodes.state);
        let found = state.objects.as_ref().and_then(|nodes| nodes.get(node.as_str()));
        found.is_some_and(|node| node.standing == Standing::Open)
    }
}

impl<T: Cached> Cache<T> {
    fn objects(&self) -> Option<BTreeMap<String, Arc<T>>> {
        lock(&self.state).objects.clone()
    }

    /// Watches the objects for ever.
    async fn follow(&self, access: &Access, api: impl Fn(Client) -> Api<T::Object>, config: &watcher::Config) {
        let log_limit = LogLimit::new(1, Duration::from_secs(600));
        loop {
            let watched = match kubernetes::connect(access).await {
                Ok(client) => self.follow_once(api(client), config).await,
                Err(error) => Err(error.into()),
            };
            lock(&self.state).objects = None;
            if let Err(error) = watched
                && let Some(held_back) = log_limit.allow()
            {
                log::warn!("upkeep cannot watch the cluster: {error}: apply this version's manifests{held_back}");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn follow_once(&self, api: Api<T::Object>, config: &watcher::Config) -> Result<(), Failure> {
        let mut events = pin!(watcher::watcher(api, config.clone().page_size(PAGE_OBJECTS)));
        let mut listed = BTreeMap::new();
        while let Some(event) = events.next().await {
            match event? {
                Event::Init => listed.clear(),
                Event::InitApply(object) => listed.extend(T::of(&object).map(|kept| (T::key(&object), Arc::new(kept)))),
                Event::InitDone => {
                    lock(&self.state).objects = Some(std::mem::take(&mut listed));
                    self.note_change();
                }
                Event::Apply(object) => self.store(T::key(&object), T::of(&object)),
                Event::Delete(object) => self.store(T::key(&object), None),
            }
        }
        Ok(())
    }

    fn store(&self, key: String, kept: Option<T>) {
        let mut state = lock(&self.state);
        let Some(objects) = &mut state.objects else { return };
        let is_same = kept.as_ref().zip(objects.get(&key)).is_some_and(|(kept, before)| kept.is_same(before));
        match kept {
            Some(kept) => objects.insert(key, Arc::new(kept)),
            None => objects.remove(&key),
        };
        drop(state);
        if !is_same {
            self.note_change();
        }
    }

    fn note_change(&self) {
        lock(&self.state).has_changed = true;
        self.changed.notify_all();
    }
}

impl Cached for VolumeObject {
    type Object = DynamicObject;

    fn of(object: &DynamicObject) -> Option<VolumeObject> {
        let name = Self::key(object).parse().ok()?;
        match WatchedVolume::parse(name, &object.uid()?, object.metadata.generation, object.annotations(), &object.data)
        {
            Ok(volume) => Some(VolumeObject::WithView(Arc::new(volume))),
            Err(viewless) if object.metadata.deletion_timestamp.is_some() && !viewless.has_verdicts => None,
            Err(viewless) => Some(VolumeObject::Viewless(Arc::new(viewless))),
        }
    }

    fn key(object: &DynamicObject) -> String {
        format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
    }
}

impl Cached for PvcObject {
    type Object = PersistentVolumeClaim;

    fn of(pvc: &PersistentVolumeClaim) -> Option<PvcObject> {
        if let Some(bound) = BoundPvc::read(pvc) {
            return Some(PvcObject::WithVolume(Arc::new(bound)));
        }
        let name = PvcRef { namespace: pvc.namespace()?, name: pvc.name_any() };
        (is_of_driver(pvc) && pvc.metadata.deletion_timestamp.is_none()).then_some(PvcObject::Pending(name))
    }

    fn key(pvc: &PersistentVolumeClaim) -> String {
        format!("{}/{}", pvc.namespace().unwrap_or_default(), pvc.name_any())
    }
}

impl Cached for Budget {
    type Object = PodDisruptionBudget;

    fn of(_: &PodDisruptionBudget) -> Option<Budget> {
        Some(Budget)
    }
}

impl Cached for BackupJob {
    type Object = CronJob;

    fn of(job: &CronJob) -> Option<BackupJob> {
        Some(BackupJob::read(job))
    }
}

impl Cached for BackedUp {
    type Object = NamespaceObject;

    fn of(namespace: &NamespaceObject) -> Option<BackedUp> {
        match namespace.labels().get(BACKUP_LABEL)?.as_str() {
            "true" => Some(BackedUp::Wanted),
            "false" => Some(BackedUp::Declined),
            _ => None,
        }
    }
}

impl Cached for SavedKey {
    type Object = ConfigMap;

    fn of(map: &ConfigMap) -> Option<SavedKey> {
        Some(SavedKey::of(map))
    }
}

impl Cached for VolumeSource {
    type Object = PersistentVolume;

    fn of(volume: &PersistentVolume) -> Option<VolumeSource> {
        VolumeSource::read(volume)
    }
}

impl Cached for ClusterNode {
    type Object = Node;

    fn is_same(&self, before: &ClusterNode) -> bool {
        *self == ClusterNode { heartbeat: self.heartbeat.clone(), ..before.clone() }
    }

    fn of(node: &Node) -> Option<ClusterNode> {
        let is_labelled = is_labelled(node);
        let standing = if !is_labelled || is_evacuated(node) {
            Standing::Leaving
        } else if is_usable(node) {
            Standing::Open
        } else {
            Standing::Closed
        };
        Some(ClusterNode {
            uid: node.uid(),
            member: member(node),
            is_labelled,
            has_copies_label: node.labels().contains_key(COPIES_LABEL),
            is_cordoned: is_cordoned(node),
            lost_at: lost_at(node),
            heartbeat: heartbeat::last_of(node),
            drives: super::known_drives::noted_in(node),
            standing,
        })
    }
}

fn lost_at(node: &Node) -> Option<Timestamp> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let not_ready = conditions.iter().find(|condition| condition.type_ == "Ready" && condition.status != "True")?;
    Some(not_ready.last_transition_time.as_ref().map_or(Timestamp::MAX, |time| time.0))
}

impl Cached for GuardPod {
    type Object = Pod;

    fn of(pod: &Pod) -> Option<GuardPod> {
        if pod.metadata.deletion_timestamp.is_some() {
            return Some(GuardPod::Terminating);
        }
        let mut tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
        match pod.status.as_ref().and_then(|status| status.phase.as_deref()) {
            Some("Succeeded" | "Failed") => Some(GuardPod::Ended),
            _ if tolerations.any(guards::tolerates_all) => Some(GuardPod::Outdated),
            _ => Some(GuardPod::Alive),
        }
    }
}

/// What speaks for one of several objects with one volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    view: ViewNumber,
    is_of_driver: bool,
}

fn all_volumes(client: Client) -> Api<DynamicObject> {
    Api::all_with(client, &ApiResource::from_gvk(&GroupVersionKind::gvk("sealblk.io", "v1alpha1", "Volume")))
}

/// Reads all objects of a kind, page by page.
async fn list<T: Cached>(api: Api<T::Object>) -> Result<BTreeMap<String, Arc<T>>, kube::Error> {
    let mut listed = BTreeMap::new();
    let mut params = ListParams::default().limit(PAGE_OBJECTS);
    loop {
        let page = api.list(&params).await?;
        listed.extend(page.items.iter().filter_map(|object| Some((T::key(object), Arc::new(T::of(object)?)))));
        match page.metadata.continue_ {
            Some(token) if !token.is_empty() => params.continue_token = Some(token),
            _ => return Ok(listed),
        }
    }
}

impl Objects {
    /// Reads the volumes and the nodes once.
    pub async fn read(client: Client) -> Result<Objects, kube::Error> {
        let of_volumes = Objects::of_volumes(&list(all_volumes(client.clone())).await?);
        Ok(Objects { nodes: list(Api::<Node>::all(client)).await?, ..of_volumes })
    }

    fn of_volumes(volumes: &BTreeMap<String, Arc<VolumeObject>>) -> Objects {
        let mut objects = Objects::default();
        for volume in volumes.values() {
            match &**volume {
                VolumeObject::WithView(volume) => objects.volumes.push(volume.clone()),
                VolumeObject::Viewless(volume) => objects.viewless.push(volume.clone()),
            }
        }
        objects.put_twins_last();
        objects
    }

    /// Of several objects with one volume, lets the one with the latest view come first. That one is in use.
    fn put_twins_last(&mut self) {
        let rank = |volume: &WatchedVolume| Rank { view: volume.view.number, is_of_driver: volume.is_of_driver };
        let mut best: HashMap<Uuid, Rank> = HashMap::new();
        for volume in &self.volumes {
            let known = best.entry(volume.view.volume).or_insert(rank(volume));
            *known = rank(volume).max(*known);
        }
        self.volumes.sort_by_key(|volume| rank(volume) < best[&volume.view.volume]);
    }

    /// Reads the PVCs, their PersistentVolumes and the namespaces once. What cannot be read stays unknown.
    pub async fn read_tenants(&mut self, client: Client) {
        let (pvcs, namespaces) =
            futures::join!(list::<PvcObject>(Api::all(client.clone())), list::<BackedUp>(Api::all(client.clone())));
        // A PersistentVolume is made before a PVC is bound to it.
        let sources = list::<VolumeSource>(Api::all(client)).await;
        self.bindings = pvcs.ok().zip(sources.ok()).map(|(pvcs, sources)| Bindings::new(pvcs, sources));
        self.backed_up_namespaces = namespaces.ok();
    }

    /// The PVC that has a volume now.
    pub fn pvc_of(&self, volume: &WatchedVolume) -> Option<&BoundPvc> {
        self.pvcs_of(volume).first().copied()
    }

    /// What the label of a namespace says of its backups.
    pub fn backups_of(&self, namespace: &str) -> Option<BackedUp> {
        self.backed_up_namespaces.as_ref()?.get(namespace).map(|choice| **choice)
    }

    /// What people call a volume. Without a PVC, it keeps the name of its last one.
    pub fn label_of(&self, volume: &WatchedVolume) -> VolumeLabel {
        let present = self.pvc_of(volume).map(|pvc| pvc.name.clone());
        VolumeLabel { name: volume.name.to_string(), pvc: present.or_else(|| volume.spec.pvc_of(&volume.name)) }
    }

    /// All PVCs that lead to a volume, as far as they are known.
    pub fn pvcs_of(&self, volume: &WatchedVolume) -> Vec<&BoundPvc> {
        self.bindings.as_ref().map(|bindings| bindings.pvcs_of(volume)).unwrap_or_default()
    }

    /// The objects that have the view of a volume, or that have lost their view and have its id for their UID.
    pub fn names_of(&self, id: Uuid) -> impl Iterator<Item = &VolumeName> {
        let with_view = self.volumes.iter().filter(move |volume| volume.view.volume == id);
        let viewless = self.viewless.iter().filter(move |volume| volume.uid == Some(id));
        with_view.map(|volume| &volume.name).chain(viewless.map(|volume| &volume.name))
    }

    /// The nodes that are not ready, each with the time of its loss.
    pub fn lost_nodes(&self) -> BTreeMap<String, Timestamp> {
        self.nodes.iter().filter_map(|(name, node)| Some((name.clone(), node.lost_at?))).collect()
    }

    /// The site, whose nodes have not been asked yet.
    pub fn site(&self) -> Site {
        let mut site = Site::default();
        for node in self.nodes.values() {
            if (node.is_labelled || node.has_copies_label)
                && let Some(NewMember { node: name, address, zone }) = node.member.clone()
            {
                site.nodes.insert(name, site::Node::new(address, zone, node.standing));
            }
        }
        let mut ids = HashSet::new();
        for volume in &self.volumes {
            let view = &volume.view;
            // A person may have made a volume on hosts that are no nodes of the cluster.
            let is_ours = volume.is_of_driver || view.present().any(|member| site.nodes.contains_key(&member.node));
            if is_ours && ids.insert(view.volume) {
                let is_writer_gone = view.holder().is_some_and(|writer| !self.nodes.contains_key(writer.node.as_str()));
                site.volumes.push(SiteVolume {
                    view: view.clone(),
                    is_managed: volume.is_of_driver,
                    is_writer_gone,
                    lacks_consent: false,
                    wanted_copies: volume.spec.copies,
                    follow_after: self.pvc_of(volume).and_then(|pvc| pvc.follow_after(&volume.spec)),
                });
            }
        }
        let retired = self.volumes.iter().filter(|volume| volume.spec.kept_for_snapshots);
        let retired: HashSet<Uuid> = retired.map(|volume| volume.view.volume).collect();
        site.want_copies_for_clones(|view| view.is_kept || retired.contains(&view.volume));
        site.add_other_members(|name| self.nodes.get(name.as_str()).map_or(Standing::Gone, |node| node.standing));
        for (name, node) in &mut site.nodes {
            node.drain = self.drain(name);
        }
        site
    }

    fn drain(&self, name: &NodeName) -> Drain {
        if !self.nodes.get(name.as_str()).is_some_and(|node| node.is_cordoned) {
            return Drain::None;
        }
        let Some(objects) = &self.guards else { return Drain::Passed };
        let guard = guards::name_for(name.as_str());
        match objects.pods.get(&guard).map(|pod| **pod) {
            None | Some(GuardPod::Terminating) => Drain::Passed,
            Some(_) if objects.budgets.contains_key(&guard) => Drain::Held,
            Some(_) => Drain::Allowed,
        }
    }
}

/// The number of objects in a page of a list. A page takes several times its size in memory while it is parsed.
const PAGE_OBJECTS: u32 = 100;
