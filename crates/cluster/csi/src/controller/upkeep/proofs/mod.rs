//! Gathers the evidence for the five proofs of each volume, which the crate [`health`] judges.
//!
//! | file | contents |
//! | --- | --- |
//! | this one | the facts, for both a command and a round |
//! | `key_trials` | tries the key in each volume's Secret |
//! | `key_schedule` | when the controller does that |
//! | `nightly` | the CronJob of the backups, and which PVCs it covers |
//! | `accepted` | the warnings that a user has accepted |
//! | `viewless` | the `Volume`s without a readable view, and the PVCs without a `Volume` |
//! | `verdicts` | the proofs as conditions of a `Volume` |

pub mod accepted;
mod key_schedule;
pub mod key_trials;
pub mod nightly;
pub mod verdicts;
pub mod viewless;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use uuid::Uuid;

use super::Round;
use super::labels::{BoundPvc, PvcPhase};
use super::watched::Objects;
use crate::controller::records;
use backup::snapshot_name::is_of_backup;
use disk_format::holds::Hold;
use health::metrics::controller::Unproven;
use health::status::disks::SiteDisk;
use health::status::disks::data::Scrubs;
use health::status::site::cluster::{
    DiskFacts, KeyFacts, KeyState, KeyWrapping, NodeFacts, PodSecret, Readiness, VolumeFacts, prove_volume,
};
use key_schedule::KeySchedule;
use kubernetes::name::system_namespace;
use view_store::kubernetes::{Mark, Verdict, WatchedVolume};

/// What the controller remembers for the proofs from one round to the next.
pub struct Prover {
    keys: KeySchedule,
    pub idle_scrubs: Scrubs,
}

impl Prover {
    pub fn new(idle_scrubs: Scrubs) -> Prover {
        Prover { keys: KeySchedule::default(), idle_scrubs }
    }

    /// The conditions that each volume should have. `vacated` are the lost nodes on which no pod waits.
    pub fn verdicts(
        &mut self,
        round: &Round<'_>,
        vacated: &BTreeSet<String>,
        keys: &KeyFacts,
    ) -> HashMap<Uuid, Vec<Verdict>> {
        self.keys.update(round);
        let nightly_job = match &round.objects.jobs {
            Some(jobs) => Ok(jobs.get(nightly::JOB).map(|job| job.state)),
            None => Err("sealblk-csi cannot watch the CronJob: apply the manifests of this release".into()),
        };
        let facts = DiskFacts {
            nightly_job,
            nodes: node_facts(round.objects, vacated),
            volumes: volume_facts(round.objects, |volume| self.keys.state_of(volume)),
            idle_scrubs: self.idle_scrubs,
            keys: keys.clone(),
        };
        let mut all = HashMap::new();
        for (id, health) in &round.plan.health {
            let volume = round.volumes[id];
            let object = volume.name.to_string();
            let label = format!("kubernetes:{object}");
            let disk = SiteDisk {
                site: &round.site,
                view: &volume.view,
                health,
                label: &label,
                other_name: None,
                object: Some(&object),
            };
            let mut verdicts = verdicts::of(prove_volume(disk, &facts));
            // A new leader would otherwise write each object twice.
            if facts.volumes[id].key == KeyState::Untried {
                verdicts::keep_stored_key(&mut verdicts, volume);
            }
            all.insert(*id, verdicts);
        }
        all
    }
}

/// What does not hold, for the metrics.
pub fn unproven(round: &Round<'_>, verdicts: &HashMap<Uuid, Vec<Verdict>>, keys: &KeyFacts) -> Vec<Unproven> {
    let mut all = Vec::new();
    for (id, verdicts) in verdicts {
        for verdict in verdicts.iter().filter(|verdict| verdict.holds != Some(true)) {
            let disk = Some((*id, round.label(&round.volumes[id].view)));
            all.push(Unproven { disk, guarantee: verdict.guarantee.to_lowercase(), reason: verdict.reason.clone() });
        }
    }
    for finding in keys.findings().into_iter().filter(|finding| !finding.is_warning()) {
        all.push(Unproven { disk: None, guarantee: "key".to_owned(), reason: verdicts::camel_case(&finding.code) });
    }
    all.dedup();
    all
}

/// The facts of all nodes. `vacated` are the lost nodes on which no pod waits.
pub fn node_facts(objects: &Objects, vacated: &BTreeSet<String>) -> BTreeMap<String, NodeFacts> {
    let mut all = BTreeMap::new();
    for (name, node) in &objects.nodes {
        let readiness = match node.lost_at {
            None => Readiness::Ready,
            Some(_) if vacated.contains(name) => Readiness::Vacated,
            Some(_) => Readiness::Lost,
        };
        let facts = NodeFacts { readiness, is_for_storage: node.is_labelled, heartbeat: node.heartbeat.clone() };
        all.insert(name.clone(), facts);
    }
    all
}

/// The facts of all volumes. Of two objects with one volume, the first counts, as in the site.
pub fn volume_facts(objects: &Objects, key_of: impl Fn(&WatchedVolume) -> KeyState) -> HashMap<Uuid, VolumeFacts> {
    let ids: HashSet<Uuid> = objects.volumes.iter().map(|volume| volume.view.volume).collect();
    let mut all = HashMap::new();
    for volume in objects.volumes.iter().rev() {
        let may_be_shredded = records::secret_that_may_have_shredded(&volume.spec, &volume.marks).is_some();
        let is_being_recovered = volume.marks.get(Mark::Recovery).is_some();
        let pvcs = objects.pvcs_of(volume);
        let bound: Vec<_> = pvcs.iter().filter(|pvc| pvc.phase == PvcPhase::Bound && !pvc.is_terminating).collect();
        // A PersistentVolume that is given to another PVC leaves the first one lost.
        let has_successor = |lost: &BoundPvc| bound.iter().any(|pvc| pvc.volume == lost.volume);
        let facts = VolumeFacts {
            namespace: volume.name.namespace().to_owned(),
            name: volume.name.name().to_owned(),
            twin: all.get(&volume.view.volume).map(|twin: &VolumeFacts| format!("{}/{}", twin.namespace, twin.name)),
            is_of_driver: volume.is_of_driver,
            is_encrypted: volume.spec.encrypted,
            is_retired: volume.spec.kept_for_snapshots,
            is_given_up: may_be_shredded && !is_being_recovered && objects.bindings.is_some() && pvcs.is_empty(),
            is_stray_clone: !is_being_recovered && is_stray_clone(objects, volume),
            lost_clones: holds_on_deleted_data(volume).map(|hold| hold.clone).filter(|id| !ids.contains(id)).collect(),
            is_shredded: volume.marks.is_set(Mark::Shredded),
            is_pvc_lost: pvcs.iter().any(|pvc| pvc.phase == PvcPhase::Lost && !has_successor(pvc)),
            is_bound: !bound.is_empty(),
            second_pvc: bound
                .iter()
                .find(|pvc| pvc.volume != bound[0].volume)
                .map(|pvc| format!("{}/{}", pvc.name.namespace, pvc.name.name)),
            own_secret: own_secret(volume),
            pod_secret: pod_secret(objects, volume),
            key: key_of(volume),
            wrapping: key_wrapping(volume),
            backup_key: volume.marks.get(Mark::BackupKey).and_then(|text| serde_json::from_str(text).ok()),
            moved_to: volume.marks.get(Mark::MovedTo).map(str::to_owned),
            coverage: nightly::coverage(objects, volume),
            backed_up_s: volume.backup.and_then(|note| note.newest_s),
            is_backup_lost: volume.backup.is_some_and(|note| note.has_damage || note.newest_s.is_none()),
            backup_begun_s: unnoted_backup_s(volume),
        };
        all.insert(volume.view.volume, facts);
    }
    all
}

/// Whether nothing in Kubernetes leads to a clone. The provisioner forgets a PVC that is deleted while its volume is filled.
fn is_stray_clone(objects: &Objects, volume: &WatchedVolume) -> bool {
    let Some((bindings, holder)) = objects.bindings.as_ref().zip(volume.spec.pvc.as_ref()) else { return false };
    let is_live = !volume.view.is_kept && !volume.spec.kept_for_snapshots;
    let pvc = format!("{}/{}", holder.namespace, holder.name);
    let has_pvc = bindings.pvcs.contains_key(&pvc) || bindings.pending.contains_key(&pvc);
    volume.spec.source.is_some() && is_live && !has_pvc && bindings.sources_of(&volume.name).is_empty()
}

fn holds_on_deleted_data(volume: &WatchedVolume) -> impl Iterator<Item = &Hold> {
    let deleted = || volume.view.snapshots.iter().filter(|snapshot| volume.view.is_kept || snapshot.is_hidden());
    volume.holds.iter().filter(move |hold| deleted().any(|snapshot| snapshot.layer == hold.layer))
}

fn key_wrapping(volume: &WatchedVolume) -> KeyWrapping {
    if !records::has_records(&volume.name, &volume.spec, system_namespace().as_str()) {
        KeyWrapping::Impossible
    } else if records::may_wrap(&volume.spec, &volume.marks) {
        KeyWrapping::Wanted
    } else {
        KeyWrapping::OnRequest
    }
}

/// The Secret that the PersistentVolume of a volume should name. A volume of release 0.3 or earlier has none under its own name.
fn own_secret(volume: &WatchedVolume) -> Option<String> {
    let has_one = volume.spec.pvc.is_some() && volume.name.namespace() == system_namespace().as_str();
    has_one.then(|| volume.name.to_string())
}

/// The worst Secret among those that the PersistentVolumes of a volume's PVCs name.
fn pod_secret(objects: &Objects, volume: &WatchedVolume) -> PodSecret {
    let Some(bindings) = objects.bindings.as_ref().filter(|_| volume.spec.encrypted) else { return PodSecret::Own };
    let mut worst = PodSecret::Own;
    for source in bindings.pvcs_of(volume).into_iter().filter_map(|pvc| bindings.source_of(pvc)) {
        let Some(secret) = &source.secret else { return PodSecret::Absent };
        if own_secret(volume).is_some_and(|own| own != *secret) {
            worst = PodSecret::Other(secret.clone());
        }
    }
    worst
}

/// When the newest snapshot for a backup was taken, unless the volume has a later note of its backups.
pub fn unnoted_backup_s(volume: &WatchedVolume) -> Option<u64> {
    let of_backups = volume.view.snapshots.iter().filter(|snapshot| is_of_backup(&snapshot.name));
    let taken_s = of_backups.map(|snapshot| snapshot.taken_s).max()?;
    volume.backup.is_none_or(|note| note.seen_s < taken_s).then_some(taken_s)
}

/// A time in seconds since 1970.
pub fn seconds(time: &Time) -> u64 {
    u64::try_from(time.0.as_second()).unwrap_or(0)
}
