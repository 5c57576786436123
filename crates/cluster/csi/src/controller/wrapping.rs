//! The cluster's wrapping key, for `sealblk key save`, `load` and `rotate`.
//!
//! A command changes only the Secret and its ConfigMap. The controller then wraps the keys on the drives, and reports in its Lease what
//! the nodes have listed since.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use uuid::Uuid;

use super::lead;
pub use super::records::saved_key::KeyOrigin;
use super::records::saved_key::{self, SavedKey};
use super::requests::{SiteError, request};
use health::status::site::cluster::RecordFacts;
use keys::cluster::wrapping_key;
use keys::ring::{KeyId, KeyRing};
use keys::{Cluster, KeyError};
use kubernetes::name::system_namespace;
use process::wait::{self, poll_while};

/// The wrapping key of one cluster. Its methods block.
pub struct ClusterKey {
    pub cluster: Cluster<'static>,
}

impl ClusterKey {
    /// Whether this cluster has sealblk's namespace, as far as this account may know.
    pub fn has_driver(&self) -> Result<bool, SiteError> {
        let find = async |client| Api::<Namespace>::all(client).get_metadata_opt(system_namespace().as_str()).await;
        match request(&self.cluster, "look for sealblk in the cluster", find) {
            Err(error) if error.has_code(FORBIDDEN) => Ok(false),
            found => Ok(found?.is_some()),
        }
    }

    /// What the backups of this cluster name as their schedule: the UID of sealblk's namespace.
    pub fn schedule(&self) -> Result<Option<String>, SiteError> {
        let find = async |client| Api::<Namespace>::all(client).get_metadata(system_namespace().as_str()).await;
        Ok(request(&self.cluster, "read sealblk's namespace", find)?.metadata.uid)
    }

    pub fn ring(&self) -> Result<Option<KeyRing>, SiteError> {
        Ok(wrapping_key::load(&system_namespace(), &self.cluster)?)
    }

    pub fn saved(&self) -> Result<SavedKey, SiteError> {
        request(&self.cluster, &format!("read the ConfigMap {}", saved_key::NAME), SavedKey::read)
    }

    /// Changes the ConfigMap, and tries again if another process does so at the same time.
    pub fn note(&self, edit: impl Fn(&mut SavedKey)) -> Result<(), SiteError> {
        let action = format!("change the ConfigMap {}", saved_key::NAME);
        let change = || request(&self.cluster, &action, async |client| SavedKey::change(client, &edit).await);
        match change() {
            Err(error) if error.has_code(CONFLICT) => change(),
            changed => changed,
        }
    }

    /// Makes `ring` the cluster's keys, in place of the keys with the ids in `before`. A person has the file with its present key.
    pub fn store(&self, ring: &KeyRing, before: Vec<KeyId>) -> Result<(), SiteError> {
        let ids = ids_of(Some(ring));
        // After an interruption, the status asks for this file.
        self.note(|saved| saved.id = Some(ring.id()))?;
        if ids != before {
            self.await_secret(|| wrapping_key::store(&system_namespace(), ring, before.clone(), &self.cluster))?;
        }
        self.note(|saved| {
            saved.stored.clone_from(&ids);
            saved.replaced.extend(ring.earlier_ids());
            saved.replaced.remove(&ring.id());
        })
    }

    /// Repeats a change of the Secret until the controller has made that, which it does when the ConfigMap names a key.
    fn await_secret(&self, change: impl Fn() -> Result<(), KeyError>) -> Result<(), SiteError> {
        let lacks_secret =
            |changed: &Result<(), KeyError>| matches!(changed, Err(KeyError::Cluster(error)) if error.is_no_secret());
        let changed = poll_while(LOOK_INTERVAL, PATIENCE, change, lacks_secret);
        if lacks_secret(&changed) { Err(SiteError::NoController) } else { Ok(changed?) }
    }

    /// Waits for a new report of the controller on the drives with these `keys`, until that report `is_final` or stops changing.
    pub fn await_records(
        &self,
        keys: &[KeyId],
        is_final: impl Fn(&RecordFacts) -> bool,
    ) -> Result<RecordFacts, SiteError> {
        // The request also has the controller read the Secret again, which somebody else may have changed.
        let own_request = Uuid::new_v4();
        self.note(|saved| saved.request = Some(own_request))?;
        let mut last = None;
        let mut changed = Instant::now();
        loop {
            let controller = request(&self.cluster, &format!("read the Lease {}", lead::NAME), lead::read_facts)?;
            let upkeep =
                controller.filter(|controller| controller.keeps_conditions()).and_then(|controller| controller.upkeep);
            // Another command may have made a later request.
            let requests = [own_request, self.saved()?.request.unwrap_or(own_request)];
            let is_fresh = |facts: &RecordFacts| facts.request.is_some_and(|request| requests.contains(&request));
            let facts = upkeep.and_then(|upkeep| upkeep.records).filter(|facts| facts.keys == keys && is_fresh(facts));
            match facts {
                Some(facts) if is_final(&facts) => return Ok(facts),
                facts if facts != last => {
                    last = facts;
                    changed = Instant::now();
                }
                facts if changed.elapsed() > PATIENCE => return facts.ok_or(SiteError::NoController),
                _ => {}
            }
            wait::pause(LOOK_INTERVAL);
        }
    }
}

/// The ids of all keys, the present one first.
pub fn ids_of(ring: Option<&KeyRing>) -> Vec<KeyId> {
    ring.into_iter().flat_map(KeyRing::keys).map(KeyId::of).collect()
}

const FORBIDDEN: u16 = 403;
const CONFLICT: u16 = 409;
/// The time for several rounds of upkeep.
const PATIENCE: Duration = Duration::from_secs(25);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
