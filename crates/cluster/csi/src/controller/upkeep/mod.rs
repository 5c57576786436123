//! The upkeep of a cluster's volumes. The crate [`upkeep`] plans each round, and this module gives the plan to
//! Kubernetes.
//!
//! While all volumes are whole, a round sends no request to the API server, except to try each key every ten minutes.
//!
//! | file | contents |
//! | --- | --- |
//! | `watched` | the nodes, volumes, PVCs and guards, as watches keep them |
//! | `bindings` | the PVCs of each volume |
//! | `reports` | the status of volumes, and the condition of their PVCs |
//! | `proofs` | the evidence for the five proofs of each volume |
//! | `labels` | what the labels of bound PVCs ask for |
//! | `offers` | the tasks for the nodes, with their permits |
//! | `guards` | what holds a drain up, and what keeps a replica on a node that is leaving |
//! | `fencing` | deletes the pods of a lost node, so that they start on another |
//! | `users` | notes which volumes one VM or pod has |
//! | `spread` | keeps the two pods of each controller on different nodes |
//! | `stale_views` | stores views anew after a restore of etcd |
//! | `lost_clones` | stores the holds of clones that such a restore has lost |
//! | `unheard` | keeps deleted data until each node has answered |
//! | `known_drives` | notes the drives that each node has to answer with |
//! | `cluster_keys` | the wrapping key, the CA and the KMS |
//! | `keeper` | keeps the recovery records on the copies right |
//! | `rebinding` | notices that the copies know a later PVC than etcd |
//! | `completion` | makes the Secret and the PersistentVolume of a recovered volume |
//! | `listing` | the site as a command reads it, once |
//! | `destroyed`, `last_view` | the volumes that the driver has destroyed |
//! | `leftovers` | keeps the copy of such a volume if its record names a clone, or a later recovery |

pub(super) mod bindings;
mod cluster_keys;
mod completion;
pub(super) mod destroyed;
mod fencing;
mod guards;
mod keeper;
mod known_drives;
mod labels;
mod last_view;
pub(super) mod leftovers;
mod listing;
mod lost_clones;
mod offers;
mod proofs;
mod rebinding;
mod reports;
mod spread;
mod stale_views;
mod unheard;
mod users;
pub(super) mod watched;

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kube::Client;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::ControllerService;
use admin::snapshots::now_s;
use cluster_keys::ClusterKeys;
pub use fencing::FencedPods;
use fencing::Fencing;
use guards::Guards;
use health::metrics::controller::Unproven;
use health::status::disks::data::Scrubs;
use health::status::site::cluster::{RecordFacts, UpkeepFacts};
use keeper::Keeper;
use labels::Labels;
pub(super) use labels::replicas_label;
pub use listing::ClusterSite;
use lost_clones::LostClones;
use manager::in_cluster;
use manager::site::Site;
use model::{NodeName, View};
use offers::Offers;
use process::alloc::Wiping;
use process::locks::lock;
use process::log_limit::LogLimit;
use process::wait::Wait;
use proofs::Prover;
use reports::Reports;
use spread::Spread;
use stale_views::StaleViews;
use unheard::Unheard;
use upkeep::{Now, Plan, Planner, Policy, Summary, VolumeLabel};
use users::Users;
use view_store::kubernetes::WatchedVolume;
use watched::{Objects, Watched};

/// What the controller's threads share of upkeep.
#[derive(Default)]
pub struct Upkeep {
    watched: Watched,
    /// The result of the last round.
    summary: Mutex<Arc<Summary>>,
    /// What the last round could not prove.
    unproven: Mutex<Vec<Unproven>>,
    /// `None` until upkeep begins.
    facts: Mutex<Option<UpkeepFacts>>,
    /// The nodes that had a faulty drive or a former copy in the last round.
    with_remains: Mutex<HashSet<NodeName>>,
    /// The nodes that have not answered in the last round.
    silent: Mutex<HashSet<NodeName>>,
    /// The nodes that have not shown their copies to this controller. `None` before its first round.
    unheard: Mutex<Option<Unheard>>,
    /// The volumes whose copies are on other nodes than their outdated views say, each with one of those nodes.
    moved: Mutex<HashMap<Uuid, NodeName>>,
}

/// What one round knows.
struct Round<'a> {
    service: &'a ControllerService,
    client: &'a Client,
    objects: &'a Objects,
    /// The volumes of the site, by their ids.
    volumes: HashMap<Uuid, &'a WatchedVolume>,
    site: Site,
    plan: Plan,
}

/// What upkeep remembers from one round to the next.
struct Rounds {
    start: Instant,
    planner: Planner,
    offers: Offers,
    prover: Prover,
    reports: Reports,
    labels: Labels,
    guards: Guards,
    fencing: Fencing,
    users: Users,
    spread: Spread,
    stale_views: StaleViews,
    lost_clones: LostClones,
    cluster_keys: Option<ClusterKeys>,
    keeper: Keeper,
    /// `None` while the wrapping key cannot be read.
    records: Option<RecordFacts>,
    destroyed: destroyed::Known,
    was_halted: bool,
    /// Since when the status of some volume could not be written, in seconds since 1970.
    unwritten_s: Option<u64>,
    log_limit: LogLimit,
}

type Failure = Box<dyn Error + Send + Sync>;

impl ControllerService {
    /// Looks after the copies of all volumes, until the caller drops the future.
    pub async fn keep_up(self: Arc<Self>, policy: Policy, fenced: FencedPods) {
        let theirs = self.clone();
        let _rounds = tokio::task::spawn_blocking(move || theirs.run_rounds(policy, fenced));
        self.upkeep.watched.follow(&self.cluster.access, &self.namespace).await;
    }

    /// The result of upkeep's last round.
    pub fn upkeep_summary(&self) -> Arc<Summary> {
        lock(&self.upkeep.summary).clone()
    }

    /// The guarantees that upkeep's last round could not prove.
    pub fn unproven(&self) -> Vec<Unproven> {
        lock(&self.upkeep.unproven).clone()
    }

    /// Whether a storage node has not answered in the last round.
    pub(super) fn was_silent(&self, node: &NodeName) -> bool {
        lock(&self.upkeep.silent).contains(node)
    }

    /// What `sealblk status` is told of upkeep. `None` until that begins.
    pub(super) fn upkeep_facts(&self) -> Option<UpkeepFacts> {
        lock(&self.upkeep.facts).clone()
    }

    /// Runs one round after the other. The calling thread may block on the current runtime.
    fn run_rounds(&self, policy: Policy, fenced: FencedPods) {
        // This thread loads keys, to sign permits.
        let _wiping = Wiping::start();
        let mut rounds = Rounds {
            start: Instant::now(),
            planner: Planner::new(policy),
            offers: Offers::default(),
            prover: Prover::new(Scrubs::of(policy.scrub_every.map(|every| every.as_secs()))),
            reports: Reports::default(),
            labels: Labels::default(),
            guards: Guards::default(),
            fencing: Fencing::new(fenced, policy.replace_after),
            users: Users::default(),
            spread: Spread::default(),
            stale_views: StaleViews::default(),
            lost_clones: LostClones::default(),
            cluster_keys: None,
            keeper: Keeper::default(),
            records: None,
            destroyed: destroyed::Known::default(),
            was_halted: false,
            unwritten_s: None,
            log_limit: LogLimit::new(10, Duration::from_secs(600)),
        };
        rounds.note_progress(self);
        let mut pause = BUSY_PAUSE;
        loop {
            self.upkeep.watched.wait_for_nodes(pause);
            pause = match self.upkeep.watched.objects() {
                Some(objects) if !rounds.run(self, &objects) => PAUSE.duration(),
                _ => BUSY_PAUSE,
            };
        }
    }
}

impl Rounds {
    /// Runs one round. Returns true if the next one should come soon.
    fn run(&mut self, service: &ControllerService, objects: &Objects) -> bool {
        let client = match Handle::current().block_on(kubernetes::connect(&service.cluster.access)) {
            Ok(client) => client,
            Err(error) => {
                self.warn("reach the API server", Err(error.into()));
                return false;
            }
        };
        let mut site = objects.site();
        site.survey(&service.tls.current());
        *lock(&service.upkeep.with_remains) = destroyed::nodes_with_remains(&site);
        let silent = site.nodes.iter().filter(|(_, node)| node.is_silent());
        *lock(&service.upkeep.silent) = silent.map(|(name, _)| name.clone()).collect();
        // Of two objects with one volume, the site has the first.
        let volumes: HashMap<Uuid, &WatchedVolume> =
            objects.volumes.iter().rev().map(|volume| (volume.view.volume, &**volume)).collect();
        let checked = site.find_stale_views(|id| {
            let found = in_cluster(&volumes[&id].name, &service.cluster).find()?;
            Ok(found.and_then(|found| Some(found.view?.number)))
        });
        self.warn("read a view again", checked);
        let updated = self.destroyed.update(&client, service, objects, &mut site);
        self.warn("read the list of destroyed volumes", updated);
        let plan = self.planner.plan(&site, Now::since(self.start));
        if plan.is_halted && !self.was_halted {
            log::error!(
                "half of the nodes do not answer, so no copy is replaced: check the network and the certificates"
            );
        }
        self.was_halted = plan.is_halted;

        let round = Round { service, client: &client, objects, volumes, site, plan };
        *lock(&service.upkeep.summary) = Arc::new(Summary::of(&round.site, &round.plan, |view| round.label(view)));
        let fenced = self.fencing.update(&round);
        self.warn("move the pods of a lost node", fenced);
        let guarded = self.guards.update(&round);
        self.warn("guard the nodes against drains", guarded);
        let offered = self.offers.publish(&round);
        self.warn("offer repairs to the nodes", offered);
        let held = self.lost_clones.update(&round, self.destroyed.without_object());
        self.warn("keep the snapshot of a clone without a Volume", held);
        self.warn("note the drives of a node", unheard::note_drives(&round));
        let restored = self.stale_views.update(&round);
        let mut is_busy = round.plan.is_busy || matches!(restored, Ok(true));
        self.warn("restore an outdated list of copies", restored.map(drop));
        let keys = ClusterKeys::refresh(self.cluster_keys.take(), &round);
        let verdicts = self.prover.verdicts(&round, &self.fencing.vacated(), &keys.facts);
        *lock(&service.upkeep.unproven) = proofs::unproven(&round, &verdicts, &keys.facts);
        let reported = self.reports.update(&round, &self.offers, verdicts);
        self.unwritten_s = if reported.is_ok() { None } else { self.unwritten_s.or(Some(now_s())) };
        self.warn("update the status of volumes", reported);
        self.warn("withdraw the proofs of a volume without a view", proofs::viewless::withdraw_verdicts(&round));
        let followed = self.labels.update(&round);
        self.warn("follow the labels of PVCs", followed);
        let noted = self.users.update(&round);
        self.warn("note the VM or pod of a volume", noted);
        let spread = self.spread.update(&round);
        self.warn("spread the pods of the controllers", spread);
        self.records = keys.facts.wrapping.as_ref().ok().map(|wrapping| self.keeper.facts(&round, wrapping));
        let kept = self.keeper.update(&round, &keys);
        is_busy |= matches!(kept, Ok(true));
        self.warn("store a recovery record", kept.map(drop));
        self.cluster_keys = Some(keys);
        self.note_progress(service);
        is_busy
    }

    fn note_progress(&self, service: &ControllerService) {
        let unheard = lock(&service.upkeep.unheard);
        *lock(&service.upkeep.facts) = Some(UpkeepFacts {
            round_s: now_s(),
            unwritten_s: self.unwritten_s,
            idle_scrubs: self.prover.idle_scrubs,
            records: self.records.clone(),
            unheard: unheard.iter().flat_map(|unheard| unheard.nodes.clone()).collect(),
            without_drive: unheard.iter().flat_map(|unheard| unheard.without_drive.clone()).collect(),
        });
    }

    fn warn(&self, action: &str, result: Result<(), Failure>) {
        if let Err(error) = result
            && let Some(held_back) = self.log_limit.allow()
        {
            log::warn!("upkeep cannot {action}: {error}{held_back}");
        }
    }
}

impl Round<'_> {
    fn label(&self, view: &View) -> VolumeLabel {
        self.objects.label_of(self.volumes[&view.volume])
    }
}

/// Runs a request to the API server, and gives it up after a while.
fn request<T>(request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, Failure> {
    let answered = Handle::current().block_on(async { tokio::time::timeout(REQUEST_TIME, request).await });
    Ok(answered??)
}

const PAUSE: Wait = Wait { real: Duration::from_secs(5), short: Duration::from_secs(1) };
const BUSY_PAUSE: Duration = Duration::from_millis(500);
const REQUEST_TIME: Duration = Duration::from_secs(10);
