//! The PVCs of the cluster: looks them up in the watch's cache, and writes annotations and conditions on them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Api, Client, ResourceExt};
use serde_json::Value;

use crate::failure::Failure;
use crate::pvc::{Key, KeyState, Pvc};
use keys::manifest::Secret;
use keys::names::{ObjectName, VOLUME_KEY_SECRET_PREFIX};
use process::locks::lock;
use view_store::kubernetes::Holder;

/// All PVCs of the cluster.
pub struct Pvcs {
    client: Client,
    /// The PVCs as the watch has shown them.
    pub store: Store<PersistentVolumeClaim>,
    /// This process's own changes of each PVC, by the PVC's UID. They save requests, and nothing else depends on them.
    changes: Mutex<HashMap<String, Changes>>,
}

/// What one comparison has written on a PVC.
#[derive(Default)]
struct Changes {
    /// The resource versions that the changes have produced. The watch shows each of them later.
    versions: Vec<String>,
    /// When the PVC had everything that it needs.
    finished: Option<Instant>,
}

impl Pvcs {
    pub fn new(client: Client, store: Store<PersistentVolumeClaim>) -> Pvcs {
        Pvcs { client, store, changes: Mutex::default() }
    }

    /// The PVC that a `Volume` names, as the watch has shown it.
    pub fn seen(&self, holder: &Holder) -> Option<Arc<PersistentVolumeClaim>> {
        let pvc = self.store.get(&ObjectRef::new(&holder.name).within(&holder.namespace));
        pvc.filter(|pvc| pvc.metadata.uid == holder.uid)
    }

    /// Whether the Secret was made for another PVC that exists in the same namespace.
    pub fn is_secret_of_other(&self, pvc: &Pvc<'_>, secret: &ObjectName) -> bool {
        let Some(uid) = secret.as_str().strip_prefix(VOLUME_KEY_SECRET_PREFIX) else { return false };
        if uid == pvc.uid {
            return false;
        }
        let is_owner = |other: &PersistentVolumeClaim| {
            other.metadata.uid.as_deref() == Some(uid) && other.metadata.namespace == pvc.object.metadata.namespace
        };
        self.store.find(is_owner).is_some()
    }

    /// Whether a PVC in the same namespace has found its key in this Secret.
    pub fn is_secret_in_use(&self, pvc: &Pvc<'_>, secret: &ObjectName) -> bool {
        let is_user = |other: &PersistentVolumeClaim| {
            let Some(other) = Pvc::new(other) else { return false };
            other.namespace == pvc.namespace && matches!(other.key(), Ok(Key::Known(known)) if known == *secret)
        };
        self.store.find(is_user).is_some()
    }

    /// Asks the API server whether the PVC was deleted. Another PVC may have its name by now.
    pub async fn is_gone(&self, pvc: &Pvc<'_>) -> Result<bool, Failure> {
        Ok(self.present_metadata(pvc).await?.is_none())
    }

    /// As [`is_gone`](Self::is_gone), but also true while the PVC is being deleted.
    pub async fn is_going(&self, pvc: &Pvc<'_>) -> Result<bool, Failure> {
        Ok(self.present_metadata(pvc).await?.is_none_or(|metadata| metadata.deletion_timestamp.is_some()))
    }

    async fn present_metadata(&self, pvc: &Pvc<'_>) -> Result<Option<ObjectMeta>, Failure> {
        // The operator may list PVCs, but not get one.
        let named = ListParams::default().fields(&format!("metadata.name={}", pvc.object.name_any()));
        let found = self.api(pvc).list_metadata(&named).await.map_err(Failure::of_pvc(pvc))?;
        let mut metadata = found.into_iter().map(|found| found.metadata);
        Ok(metadata.find(|metadata| metadata.uid.as_deref() == Some(pvc.uid)))
    }

    /// Whether this version of the PVC comes from a recent comparison that has left nothing to do.
    pub fn is_just_finished(&self, pvc: &Pvc<'_>) -> bool {
        let changes = lock(&self.changes);
        let Some(Changes { versions, finished: Some(finished) }) = changes.get(pvc.uid) else { return false };
        let version = pvc.object.resource_version().unwrap_or_default();
        finished.elapsed() < RESYNC_INTERVAL_MIN / 2 && versions.contains(&version)
    }

    pub fn forget_changes(&self, pvc: &Pvc<'_>) {
        lock(&self.changes).remove(pvc.uid);
    }

    /// Schedules the next comparison of a PVC that needs nothing now. That comparison finds changed Secrets.
    pub fn resync(&self) -> Action {
        let count = u32::try_from(self.store.len()).unwrap_or(u32::MAX);
        Action::requeue((RESYNC_TIME_EACH * count).max(RESYNC_INTERVAL_MIN))
    }

    /// Gives the PVC the operator's finalizer. This has to happen before a Secret gets the PVC's finalizer, which only
    /// the deletion of this PVC removes.
    pub async fn hold(&self, pvc: &Pvc<'_>) -> Result<(), Failure> {
        match pvc.mark(None) {
            Some(patch) => self.patch(pvc, &patch).await,
            None => Ok(()),
        }
    }

    /// Sets the PVC's condition to say that its key is in this Secret, and schedules the next comparison.
    pub async fn report_found(&self, pvc: &Pvc<'_>, name: &ObjectName, secret: &Secret) -> Result<Action, Failure> {
        let mut text = name.to_string();
        if secret.is_being_deleted() {
            text += GOING_WITH_PVC;
        }
        if let Some(patch) = pvc.tell(KeyState::Found, &text, Timestamp::now()) {
            self.patch_status(pvc, patch).await?;
        }
        if let Some(changes) = lock(&self.changes).get_mut(pvc.uid) {
            changes.finished = Some(Instant::now());
        }
        Ok(self.resync())
    }

    /// Sets the PVC's condition to say why it cannot use this key, and schedules the next comparison.
    pub async fn report_unusable(&self, pvc: &Pvc<'_>, key: &Key, reason: &str) -> Result<Action, Failure> {
        self.report_no_key(pvc, key.state_without(), &format!("{}: {reason}", key.name())).await
    }

    /// Sets the PVC's condition to say why it gets no key, and schedules the next comparison.
    pub async fn report_refused(&self, pvc: &Pvc<'_>, reason: &str) -> Result<Action, Failure> {
        self.report_no_key(pvc, KeyState::Refused, reason).await
    }

    /// Sets the PVC's condition to say that its key comes with a volume that another program is filling.
    pub async fn report_populated(&self, pvc: &Pvc<'_>, key: &Key) -> Result<Action, Failure> {
        let text = format!("{}: {COMES_WITH_VOLUME}", key.name());
        if let Some(patch) = pvc.tell(KeyState::Awaited, &text, Timestamp::now()) {
            self.patch_status(pvc, patch).await?;
        }
        Ok(look_again(pvc))
    }

    async fn report_no_key(&self, pvc: &Pvc<'_>, state: KeyState, text: &str) -> Result<Action, Failure> {
        if let Some(patch) = pvc.tell(state, text, Timestamp::now()) {
            log::warn!("PVC {pvc} has no key: {text}");
            self.patch_status(pvc, patch).await?;
        }
        Ok(look_again(pvc))
    }

    /// Applies a strategic merge patch to the PVC's metadata.
    pub async fn patch(&self, pvc: &Pvc<'_>, patch: &Value) -> Result<(), Failure> {
        let name = pvc.object.name_any();
        let patched = self.api(pvc).patch_metadata(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        self.note_change(pvc, patched.map_err(Failure::of_pvc(pvc))?.resource_version());
        Ok(())
    }

    /// Applies a strategic merge patch to the PVC's status.
    pub async fn patch_status(&self, pvc: &Pvc<'_>, patch: Value) -> Result<(), Failure> {
        let name = pvc.object.name_any();
        let patched = self.api(pvc).patch_status(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        self.note_change(pvc, patched.map_err(Failure::of_pvc(pvc))?.resource_version());
        Ok(())
    }

    fn note_change(&self, pvc: &Pvc<'_>, version: Option<String>) {
        lock(&self.changes).entry(pvc.uid.to_owned()).or_default().versions.extend(version);
    }

    fn api(&self, pvc: &Pvc<'_>) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.client.clone(), pvc.namespace.as_str())
    }
}

/// Schedules the next comparison of a PVC without a key. The operator may not watch Secrets, so it polls: the longer
/// the PVC has waited, the more rarely.
fn look_again(pvc: &Pvc<'_>) -> Action {
    let waited = match pvc.waiting_since() {
        Some(since) => Duration::try_from(Timestamp::now().duration_since(since)).unwrap_or_default(),
        None => Duration::ZERO,
    };
    Action::requeue((waited / 4).clamp(WAIT_MIN, WAIT_MAX))
}

const GOING_WITH_PVC: &str = ": this Secret was deleted and goes with the PVC: save the key if you still need it";
const COMES_WITH_VOLUME: &str = "the key comes with the volume, which another program is making for this PVC";

/// A PVC with a key is compared again after this time, or later if there are many PVCs.
const RESYNC_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The time that each PVC adds to that interval. It bounds the requests to some thirty a second.
const RESYNC_TIME_EACH: Duration = Duration::from_millis(100);
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(30);
