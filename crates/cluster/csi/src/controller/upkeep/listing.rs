//! The nodes and the volumes of a cluster, read once for a command that lists them.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::CronJob;
use kube::{Api, Client};
use uuid::Uuid;

use super::fencing::record::{self, Record};
use super::proofs::key_trials::{KeyTester, Trial};
use super::proofs::nightly::{BackupJob, JOB};
use super::proofs::verdicts::stored_key;
use super::proofs::viewless::StrandedPvc;
use super::proofs::{accepted, node_facts, unnoted_backup_s, viewless, volume_facts};
use super::watched::Objects;
use super::{cluster_keys, destroyed};
use crate::controller::lead;
use crate::controller::records::saved_key::SavedKey;
use crate::controller::records::{HoldsCheck, restore_holds};
use crate::controller::requests::{LIST_SITE, SiteError, request};
use admin::snapshots::now_s;
use backup::{Archive, Target};
use health::status::acceptance::Accepted;
use health::status::answer_by;
use health::status::gather::Question;
use health::status::site::cluster::{ClusterFacts, ControllerFacts, DiskFacts, KeyFacts, KeyState};
use keys::Cluster;
use keys::cluster::wrapping_key;
use keys::names::SYSTEM_NAMESPACE;
use kubernetes::name::system_namespace;
use manager::in_cluster;
use manager::site::Site;
use model::{NodeName, View};
use tls::Configs;
use upkeep::VolumeLabel;
use view_store::kubernetes::{BackupNote, VolumeName, WatchedVolume};

/// The site of a cluster.
pub struct ClusterSite {
    cluster: Cluster<'static>,
    /// The volumes of the last [`read`](Self::read), by their ids.
    volumes: HashMap<Uuid, Arc<WatchedVolume>>,
    /// All that was read then.
    objects: Objects,
}

impl ClusterSite {
    pub fn new(cluster: Cluster<'static>) -> ClusterSite {
        ClusterSite { cluster, volumes: HashMap::new(), objects: Objects::default() }
    }

    /// Reads all nodes and all views. No node is asked yet.
    pub fn read(&mut self) -> Result<Site, SiteError> {
        let objects = self.request(LIST_SITE, Objects::read)?;
        self.volumes = objects.volumes.iter().rev().map(|volume| (volume.view.volume, volume.clone())).collect();
        self.objects = objects;
        Ok(self.objects.site())
    }

    /// Reads what the status needs beside the nodes and views of the last [`read`](Self::read).
    ///
    /// Keys are tried as the time allows. For most that a working controller has found to fit, its word counts.
    pub fn facts(&mut self, configs: Arc<Configs>, question: Question) -> ClusterFacts {
        let controller = self.request(&format!("read the Lease {}", lead::NAME), lead::read_facts);
        let leader = controller.as_ref().ok().and_then(Option::as_ref);
        let has_conditions = leader.is_some_and(ControllerFacts::keeps_conditions);
        let keys_deadline = question.deadline - TIME_AFTER_KEYS;
        let tester =
            KeyTester { cluster: self.cluster.clone(), namespace: system_namespace(), configs, answer_time: COPY_TIME };
        let trials = self.trials(question.volume, has_conditions);
        let results = tester.begin(trials, keys_deadline.saturating_duration_since(Instant::now()));
        // Without the right to read them, all warnings are shown.
        let accepted = self.request("read the accepted warnings", accepted::read).unwrap_or_default();
        let keys = self.key_facts(keys_deadline);
        // The rights of release 0.9.0 do not allow this.
        let is_operator_down = self.request("read the operator's Deployment", is_operator_down).unwrap_or(false);
        let job = self.backup_job();
        let lost = self.objects.lost_nodes();
        let record = if lost.is_empty() {
            Ok(Record::default())
        } else {
            self.request(&format!("read the ConfigMap {}", record::NAME), Record::read)
        };
        let mut objects = self.objects.clone();
        if let Ok(Some(job)) = &job {
            objects.jobs = Some([(JOB.to_owned(), job.clone())].into());
        }
        // After a failure they stay unknown, which the proofs say.
        let stranded = self.request(LIST_SITE, async |client| {
            objects.read_tenants(client.clone()).await;
            StrandedPvc::find(&objects, client).await
        });
        self.objects.bindings.clone_from(&objects.bindings);
        let stranded = if objects.bindings.is_some() { stranded.ok() } else { None };
        let mut tried = HashMap::new();
        while let Some(result) = answer_by(&results, keys_deadline) {
            tried.insert(result.volume, result.state);
        }

        let are_secrets_readable = keys.wrapping.is_ok() && !keys.is_kms_failing;
        let is_word_enough = has_conditions && question.volume.is_none();
        let key_of = |volume: &WatchedVolume| match tried.get(&volume.view.volume).cloned().unwrap_or(KeyState::Untried)
        {
            open @ KeyState::Unseen(_) if !are_secrets_readable => open,
            open @ (KeyState::Untried | KeyState::Unseen(_)) if is_word_enough => stored_key(volume).unwrap_or(open),
            state => state,
        };
        let disks = DiskFacts {
            nightly_job: job.map(|job| job.map(|job| job.state)).map_err(Into::into),
            nodes: node_facts(&objects, &record.as_ref().map(Record::vacated).unwrap_or_default()),
            volumes: volume_facts(&objects, key_of),
            idle_scrubs: leader.and_then(|leader| Some(leader.upkeep.as_ref()?.idle_scrubs)).unwrap_or_default(),
            keys,
        };
        let waiting = record.map(|record| record.waiting_on(&lost));
        ClusterFacts {
            disks,
            viewless: viewless::facts(&objects, stranded.as_deref().unwrap_or_default()),
            pvcs_without_volume: stranded.map(|stranded| viewless::pvcs_without_volume(&objects, &stranded)),
            pending_pvcs: objects.bindings.into_iter().flat_map(|bindings| bindings.pending.into_values()).collect(),
            accepted,
            waiting: waiting.map_err(Into::into),
            controller: controller.map_err(Into::into),
            is_operator_down,
        }
    }

    fn key_facts(&self, deadline: Instant) -> KeyFacts {
        let patience = deadline.saturating_duration_since(Instant::now()).min(COPY_TIME);
        let ring = wrapping_key::load(&system_namespace(), &Cluster { patience, ..self.cluster.clone() });
        let read = self.request("read the cluster's keys", async |client| {
            let saved = SavedKey::read(client.clone()).await.ok();
            Ok(cluster_keys::read_facts(client, &ring, saved.as_ref()).await)
        });
        read.unwrap_or_else(|error| KeyFacts {
            wrapping: Err(error.to_string()),
            lost_authority: Err(error.to_string()),
            is_kms_failing: false,
        })
    }

    /// The trial of the `only` volume's key. Or else those of all keys that no condition vouches for, and of a sample.
    fn trials(&self, only: Option<Uuid>, has_conditions: bool) -> Vec<Trial> {
        let site = self.objects.site();
        let mut volumes: Vec<_> = site.volumes.iter().map(|volume| &self.volumes[&volume.view.volume]).collect();
        let observed = self.volumes.values().filter_map(|volume| volume.observed.as_ref());
        let absent: HashSet<&NodeName> = observed.flat_map(|observed| &observed.absent).collect();
        volumes.retain(|volume| only.is_none_or(|only| volume.view.volume == only));
        let is_vouched =
            |volume: &WatchedVolume| has_conditions && stored_key(volume) == Some(KeyState::FitsForController);
        let chance = RandomState::new();
        volumes.sort_by_cached_key(|volume| (is_vouched(volume), chance.hash_one(volume.view.volume)));
        volumes.truncate(volumes.partition_point(|volume| !is_vouched(volume)) + SAMPLED_KEYS);
        volumes.iter().filter_map(|volume| Trial::of(volume, &site, |name| absent.contains(name))).collect()
    }

    /// Finds another object than `own` to which a volume belongs.
    pub fn other_object_of(&self, volume: Uuid, own: &VolumeName) -> Result<Option<VolumeName>, SiteError> {
        Ok(self.request(LIST_SITE, Objects::read)?.names_of(volume).find(|name| *name != own).cloned())
    }

    pub fn change_accepted(&self, edit: impl FnOnce(&mut Accepted)) -> Result<(), SiteError> {
        let action = format!("change the ConfigMap {}", accepted::NAME);
        self.request(&action, async |client| accepted::change(client, edit).await)
    }

    /// A node that has not answered since the start of the controller. `None` also if the controller's Lease cannot be read.
    pub fn unheard_node(&self) -> Option<NodeName> {
        let controller = self.request(&format!("read the Lease {}", lead::NAME), lead::read_facts).ok()??;
        controller.upkeep?.unheard.pop_first()
    }

    /// Stores the holds that only the copies of a volume know, as after a restore of etcd. Returns false if no copy has answered.
    pub fn restore_holds(&self, volume: &VolumeName, configs: &Configs) -> Result<bool, SiteError> {
        Ok(restore_holds(&in_cluster(volume, &self.cluster), configs)? == HoldsCheck::Complete)
    }

    /// Tells the controller that a command has destroyed a volume.
    pub fn note_destroyed(&self, view: &View) -> Result<(), SiteError> {
        let action = format!("change the ConfigMap {}", destroyed::NAME);
        self.request(&action, async |client| destroyed::add(client, &system_namespace(), view, false).await)
    }

    /// Corrects the notes of backups by what the job's target has now. `damaged` counts for the volumes that were read back.
    pub fn note_backups(&mut self, target: &Target, damaged: &HashMap<Uuid, usize>) -> Result<(), SiteError> {
        self.read()?;
        let succeeded_s = self.backup_job()?.and_then(|job| job.state.succeeded_s);
        let mut outcome = Ok(());
        for (id, volume) in &self.volumes {
            let unnoted_s = unnoted_backup_s(volume).filter(|begun_s| Some(*begun_s) <= succeeded_s);
            if volume.backup.is_none() && unnoted_s.is_none() && !damaged.contains_key(id) {
                continue;
            }
            let has_damage = match damaged.get(id) {
                Some(count) => *count > 0,
                None => volume.backup.is_some_and(|note| note.has_damage),
            };
            let newest_s = match Archive::new(target, *id).newest_usable_manifest() {
                Ok(newest) => newest.map(|newest| newest.id.begun_s()),
                Err(_) if target.is_directory() => None,
                // A bucket that fails at one list fails at all, after minutes of attempts each.
                Err(error) => return Err(error.into()),
            };
            let is_noted = |note: BackupNote| note.newest_s == newest_s && note.has_damage == has_damage;
            if unnoted_s.is_some() || !volume.backup.is_some_and(is_noted) {
                let note = BackupNote { seen_s: now_s(), newest_s, has_damage };
                let noted = in_cluster(&volume.name, &self.cluster).note_backup(&note);
                outcome = outcome.and(noted);
            }
        }
        Ok(outcome?)
    }

    /// Reads the CronJob of the nightly backups. `None` if the cluster has none.
    fn backup_job(&self) -> Result<Option<Arc<BackupJob>>, SiteError> {
        let read = async |client| Api::<CronJob>::namespaced(client, SYSTEM_NAMESPACE).get_opt(JOB).await;
        Ok(self.request(&format!("read the CronJob {JOB}"), read)?.map(|job| Arc::new(BackupJob::read(&job))))
    }

    fn request<T>(
        &self,
        action: &str,
        send: impl AsyncFnOnce(Client) -> Result<T, kube::Error>,
    ) -> Result<T, SiteError> {
        request(&self.cluster, action, send)
    }

    /// Calls [`Site::find_stale_views`] after a survey.
    pub fn find_stale_views(&self, site: &mut Site) -> Result<(), SiteError> {
        site.find_stale_views(|id| {
            let found = in_cluster(&self.volumes[&id].name, &self.cluster).find()?;
            Ok(found.and_then(|found| Some(found.view?.number)))
        })
    }

    /// What people call a volume of the site.
    pub fn label(&self, volume: Uuid) -> VolumeLabel {
        self.objects.label_of(&self.volumes[&volume])
    }
}

/// Whether the Deployment of the operator has no available pod, or is missing beside that of the driver.
async fn is_operator_down(client: Client) -> Result<bool, kube::Error> {
    let deployments = Api::<Deployment>::namespaced(client, SYSTEM_NAMESPACE);
    let Some(deployment) = deployments.get_opt(OPERATOR).await? else {
        return Ok(deployments.get_opt(DRIVER).await?.is_some());
    };
    let Some(status) = deployment.status else { return Ok(false) };
    Ok(status.observed_generation.is_some() && status.available_replicas.unwrap_or(0) == 0)
}

const OPERATOR: &str = "sealblk-controller";
const DRIVER: &str = "sealblk-csi";
const SAMPLED_KEYS: usize = 50;
/// The time that a status needs after the trials of keys.
const TIME_AFTER_KEYS: Duration = Duration::from_millis(1200);
const COPY_TIME: Duration = Duration::from_secs(1);
