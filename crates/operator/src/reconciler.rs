//! Compares each claim with what it should have, and makes or mends that: the Secret with its key, the copy of it that the
//! kubelet can hand to a node, the finalizers that protect the key, and the claim's annotations and condition.
//!
//! Nothing depends on past events. Every change of a claim, every start of the controller and every minute or so
//! lead to the same comparison, so a controller that was killed after any request is continued by the next, and several
//! can run at the same time.
//!
//! For a new claim, the requests have this order:
//!
//! 1. The claim gets a finalizer, so that it cannot vanish before the controller has released its key.
//! 2. The Secret is created, with a finalizer of this claim.
//! 3. The Secret's copy is stored. From here on a volume can be provisioned.
//! 4. The claim gets its annotations, of which one tells the provisioner to make the volume ([`provisioning`](super::provisioning)).
//!    Then it gets the condition that makes this its key for good.
//!
//! Once a claim has its volume, the volume's key counts ([`binding`](super::binding)). A claim that is being deleted keeps its
//! key as long as a pod uses it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::channel::mpsc;
use futures::{FutureExt, StreamExt, stream};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::WatchStreamExt;
use kube::runtime::controller::{Action, Config, applier, trigger_self};
use kube::runtime::reflector::{self, ObjectRef, Store};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};
use serde_json::Value;

use super::claim::{Claim, Key, KeyState};
use super::earlier::{self, FirstSecret};
use super::encryption::{self, Form, Storage};
use super::last_key::{self, LastKeyError};
use super::protection;
use super::volume_keys::{VersionedKeys, VolumeKeys, may_pass};
use super::volumes::{self, VolumeObject, Volumes};
use super::{claim, classes, clean_up, guard, shredding};
use keys::names::{
    CSI_DRIVER, ENCRYPTION, Namespace, OLD_PROVISIONER_ANNOTATION, OLD_SECRET_FINALIZER, ObjectName,
    PROVISIONER_ANNOTATION, VOLUME_KEY_SECRET_PREFIX, key_secret_of,
};
use keys::{KeyError, manifest};
use kubernetes::watch;
use process::locks::lock;
use process::log_limit::LogLimit;
use view_store::kubernetes::Holder;

/// Works until the caller drops the future. sealblk encrypts the volumes of `provisioners`. Runs on the caller's thread,
/// which holds a [`Wiping`](process::alloc::Wiping) guard.
pub async fn run(client: Client, provisioners: Vec<String>) {
    let (store, writer) = reflector::store();
    let (vanished, deletions) = mpsc::unbounded();
    let claims = watch::events(Api::<PersistentVolumeClaim>::all(client.clone()), watcher::Config::default())
        .modify(claim::trim)
        .inspect(move |event| match event {
            Ok(Event::Delete(claim)) => drop(vanished.unbounded_send(claim.clone())),
            Ok(_) => {}
            Err(error) => log::warn!("cannot watch claims: {error}; trying again"),
        })
        .reflect(writer)
        .applied_objects()
        .filter_map(|claim| std::future::ready(claim.ok().map(Ok::<_, Infallible>)));
    let Ok(namespace) = client.default_namespace().parse::<Namespace>() else {
        log::error!("{:?}, the controller's own namespace, is no name", client.default_namespace());
        return;
    };
    let (volumes, volumes_are_known, changed_volumes) = volumes::watch(&client, namespace);
    let reconciler = Arc::new(Reconciler {
        client: client.clone(),
        store: store.clone(),
        volumes,
        provisioners,
        changes: Mutex::default(),
        log_limit: LogLimit::new(5, MINUTE),
    });
    let failed = |_, error: &Failure, reconciler: Arc<Reconciler>| {
        if let Some(held_back) = reconciler.log_limit.allow() {
            log::warn!("{error}; trying again{held_back}");
        }
        Action::requeue(FAILURE_DELAY)
    };
    let reconcile = |claim, reconciler: Arc<Reconciler>| async move { reconciler.reconcile(claim).await }.boxed_local();
    let config = Config::default().concurrency(CONCURRENCY).debounce(DEBOUNCE);
    // A claim of a volume that the watch has not shown yet would seem to have none with a key of its own.
    let claims = volumes_are_known.map(|_| trigger_self(claims, ())).flatten_stream();
    let queue = stream::select(claims, changed_volumes);
    let work = applier(reconcile, failed, reconciler.clone(), store.clone(), queue, config).for_each(|_| async {});
    // Claims that vanished without losing the controller's finalizer first, because somebody removed it.
    let releases = deletions.for_each_concurrent(usize::from(CONCURRENCY), |claim| reconciler.release_vanished(claim));
    let clean_up = async {
        if store.wait_until_ready().await.is_ok() {
            clean_up::run(&client).await;
        }
    };
    futures::join!(work, releases, clean_up, shredding::run(&reconciler), guard::run(&client));
}

pub(super) struct Reconciler {
    pub client: Client,
    pub store: Store<PersistentVolumeClaim>,
    pub volumes: Volumes,
    provisioners: Vec<String>,
    /// The own changes of each claim, by its UID. They save requests, and nothing else depends on them.
    changes: Mutex<HashMap<String, Changes>>,
    log_limit: LogLimit,
}

/// What one comparison has written on a claim. The watch shows each of these versions later.
#[derive(Default)]
struct Changes {
    versions: Vec<String>,
    /// When the claim had all that it should have.
    finished: Option<Instant>,
}

/// A request has failed, and is repeated later.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("cannot change claim {claim}: {source}")]
    Claim { claim: String, source: kube::Error },
    #[error("cannot change Secret {secret}: {source}")]
    Secret { secret: String, source: kube::Error },
    #[error("cannot read the StorageClass of claim {claim}: {source}")]
    Class { claim: String, source: kube::Error },
    #[error("cannot read or change the volume of claim {claim}: {source}")]
    Volume { claim: String, source: kube::Error },
    #[error("cannot read the key of claim {claim}: {source}")]
    Key { claim: String, source: Box<KeyError> },
}

impl Failure {
    pub(super) fn of_volume(claim: &Claim<'_>) -> impl Fn(kube::Error) -> Failure {
        move |source| Failure::Volume { claim: claim.to_string(), source }
    }

    /// Whether the controller may not change a Secret.
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self, Failure::Secret { source: kube::Error::Api(status), .. } if status.is_forbidden())
    }
}

impl Reconciler {
    async fn reconcile(&self, object: Arc<PersistentVolumeClaim>) -> Result<Action, Failure> {
        let Some(claim) = Claim::new(&object) else { return Ok(Action::await_change()) };
        if claim.is_being_deleted() {
            if claim.is_held() && !claim.is_in_use() {
                self.keep_last_key(&claim).await?;
                self.release(&claim).await?;
                match self.patch(&claim, &claim.let_go()).await {
                    // Another controller was faster.
                    Err(Failure::Claim { source: kube::Error::Api(status), .. }) if status.is_not_found() => {}
                    result => result?,
                }
            }
            return Ok(Action::await_change());
        }
        self.tell_copies(&claim).await?;
        if self.is_settled(&claim) {
            return Ok(Action::requeue(self.resync_interval()));
        }
        lock(&self.changes).remove(claim.uid);
        let result = self.provide(&claim).await;
        let Err(Failure::Claim { source: kube::Error::Api(status), .. }) = &result else { return result };
        // The claim may have been deleted meanwhile. Its key must not stay protected for it then.
        if (status.is_not_found() || status.is_conflict()) && self.is_gone(&claim).await? {
            self.release(&claim).await?;
            return Ok(Action::await_change());
        }
        result
    }

    /// When to look again at a claim that has its key. This finds changed Secrets.
    fn resync_interval(&self) -> Duration {
        (RESYNC_TIME_EACH * u32::try_from(self.store.len()).unwrap_or(u32::MAX)).max(RESYNC_INTERVAL_MIN)
    }

    /// Whether this is an own change of a claim that has had all that it should have a short time ago.
    fn is_settled(&self, claim: &Claim<'_>) -> bool {
        if self.volume_seen(claim).is_some_and(|volume| !volume.spec.is_held_by(claim)) {
            return false;
        }
        let (changes, version) = (lock(&self.changes), claim.object.resource_version().unwrap_or_default());
        changes.get(claim.uid).is_some_and(|changes| {
            let is_recent = changes.finished.is_some_and(|finished| finished.elapsed() < RESYNC_INTERVAL_MIN / 2);
            is_recent && changes.versions.contains(&version)
        })
    }

    fn note_change(&self, claim: &Claim<'_>, version: Option<String>) {
        lock(&self.changes).entry(claim.uid.to_owned()).or_default().versions.extend(version);
    }

    /// Whether the claim does not exist any more, or another one has its name.
    async fn is_gone(&self, claim: &Claim<'_>) -> Result<bool, Failure> {
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), claim.namespace.as_str());
        // There is no permission to get one claim.
        let named = ListParams::default().fields(&format!("metadata.name={}", claim.object.name_any()));
        let found = claims.list_metadata(&named).await;
        let found = found.map_err(|source| Failure::Claim { claim: claim.to_string(), source })?;
        Ok(!found.iter().any(|found| found.metadata.uid.as_deref() == Some(claim.uid)))
    }

    /// Gives the claim what it should have, and tells on the claim how that went.
    async fn provide(&self, claim: &Claim<'_>) -> Result<Action, Failure> {
        if self.may_have_volume(claim)
            && let Some(volume) = self.volume_of(claim).await?
        {
            if let Some(name) = self.volumes.name_of(&volume) {
                return self.follow_volume(claim, &name).await;
            }
            match earlier::first_secret(&volume, claim).filter(|_| claim.has_adopted_volume()) {
                Some(FirstSecret::Here(name)) => {
                    self.adopt(claim, &volume, &name).await?;
                    return self.provide_key(claim, &Key::Known(name), None).await;
                }
                Some(FirstSecret::Elsewhere(namespace, name)) => {
                    return self.follow_elsewhere(claim, &volume, (&namespace, &name)).await;
                }
                None => {}
            }
        }
        let key = match claim.key() {
            Ok(key) => key,
            Err(error) => {
                return self.tell(claim, KeyState::Refused, &format!("the claim's annotation is {error}")).await;
            }
        };
        if !matches!(key, Key::Known(_)) && claim.is_populated() && self.is_pending_for_driver(claim).await? {
            return self.tell(claim, KeyState::Awaited, &format!("{}: {COMES_WITH_VOLUME}", key.name())).await;
        }
        let key = match key {
            Key::Named(name) if self.is_copied(claim, &name).await? => Key::New(claim.own_secret.clone()),
            key => key,
        };
        if !matches!(key, Key::New(_)) {
            return self.provide_key(claim, &key, None).await;
        }
        match self.requested_form(claim).await? {
            Ok(Some(requested)) => self.provide_key(claim, &key, Some(requested)).await,
            Ok(None) if claim.is_bound() => Ok(Action::await_change()),
            // Its StorageClass may be created later.
            Ok(None) => Ok(Action::requeue(self.resync_interval())),
            Err(refusal) => self.tell(claim, KeyState::Refused, &refusal).await,
        }
    }

    /// Gives the claim this key. The controller makes a new key in the form that is `requested`, and tells the provisioner of it.
    async fn provide_key(
        &self,
        claim: &Claim<'_>,
        key: &Key,
        requested: Option<(Form, Option<String>)>,
    ) -> Result<Action, Failure> {
        let (name, (form, provisioner)) = (key.name(), requested.unwrap_or((Form::Clear, None)));
        let secret = match self.find_or_make(claim, key, form).await? {
            Ok(secret) => secret,
            Err(obstacle) => return self.tell(claim, key.state_without(), &format!("{name}: {obstacle}")).await,
        };
        if let Some(mut patch) = claim.mark(Some(name)) {
            if let Some(provisioner) = provisioner {
                for name in [PROVISIONER_ANNOTATION, OLD_PROVISIONER_ANNOTATION] {
                    patch["metadata"]["annotations"][name] = provisioner.as_str().into();
                }
                tokio::time::sleep(PAUSE).await;
            }
            self.patch(claim, &patch).await?;
        }
        self.tell(claim, KeyState::Found, &found_text(name, &secret)).await
    }

    /// Whether the claim may have a volume of these provisioners with another key than the claim's own. Sends no request.
    fn may_have_volume(&self, claim: &Claim<'_>) -> bool {
        self.volume_seen(claim).is_some() || claim.has_adopted_volume()
    }

    /// The PersistentVolume that the claim has now, if one of these provisioners has made it.
    pub(super) async fn volume_of(&self, claim: &Claim<'_>) -> Result<Option<PersistentVolume>, Failure> {
        volumes::volume_of(&self.client, claim, &self.provisioners).await.map_err(Failure::of_volume(claim))
    }

    /// The `Volume` in the controller's namespace that the claim names.
    fn volume_seen(&self, claim: &Claim<'_>) -> Option<Arc<VolumeObject>> {
        self.volumes.seen(claim.volume_name()?)
    }

    /// Whether the claim is yet to get a volume of sealblk's driver.
    async fn is_pending_for_driver(&self, claim: &Claim<'_>) -> Result<bool, Failure> {
        if claim.has_volume() {
            return Ok(false);
        }
        let storage = classes::storage(&self.client, claim.class_name()).await;
        let storage = storage.map_err(|source| Failure::Class { claim: claim.to_string(), source })?;
        Ok(matches!(storage, Storage::Class(class) if class.provisioner == CSI_DRIVER))
    }

    /// Whether a claim for a new volume names this Secret only because a program has copied the annotations of another claim, as CDI,
    /// KubeVirt and Velero do. The Secret is that claim's then, or in that claim's namespace.
    async fn is_copied(&self, claim: &Claim<'_>, name: &ObjectName) -> Result<bool, Failure> {
        if claim.is_bound() || *name == claim.own_secret {
            return Ok(false);
        }
        let is_of_other = claim.is_foreign_helper()
            || claim.is_restored()
            || self.is_of_other_claim(claim, name)
            || self.is_in_use(claim, name)
            || {
                let secrets = Api::<Secret>::namespaced(self.client.clone(), claim.namespace.as_str());
                claim.names_foreign_secret() && matches!(secrets.get_metadata_opt(name.as_str()).await, Ok(None))
            };
        Ok(is_of_other && self.is_pending_for_driver(claim).await?)
    }

    /// Whether the claim has both annotations as the controller writes them, and another claim has this key.
    fn is_in_use(&self, claim: &Claim<'_>, name: &ObjectName) -> bool {
        let has_it = |other: &PersistentVolumeClaim| {
            other.metadata.namespace == claim.object.metadata.namespace
                && Claim::new(other).is_some_and(|other| matches!(other.key(), Ok(Key::Known(known)) if known == *name))
        };
        claim.named_uid().is_some() && claim.names_namespace() && self.store.find(has_it).is_some()
    }

    /// Whether a Secret was made for another claim of the namespace that exists.
    pub(super) fn is_of_other_claim(&self, claim: &Claim<'_>, name: &ObjectName) -> bool {
        let uid = name.as_str().strip_prefix(VOLUME_KEY_SECRET_PREFIX).filter(|uid| *uid != claim.uid);
        let is_it = |other: &PersistentVolumeClaim| {
            other.metadata.uid.as_deref() == uid && other.metadata.namespace == claim.object.metadata.namespace
        };
        uid.is_some() && self.store.find(is_it).is_some()
    }

    /// Whether the watch has shown the claim that a `Volume` names.
    pub(super) fn has_seen(&self, holder: &Holder) -> bool {
        let claim = self.store.get(&ObjectRef::new(&holder.name).within(&holder.namespace));
        claim.is_some_and(|claim| claim.metadata.uid == holder.uid)
    }

    /// Tells on the claim how many copies of its volume are in sync.
    async fn tell_copies(&self, claim: &Claim<'_>) -> Result<(), Failure> {
        let volume = self.volume_seen(claim).filter(|volume| volume.spec.is_held_by(claim));
        let copies = volume.and_then(|volume| volume.status.as_ref()?.copies());
        match copies.and_then(|(is_whole, text)| claim.tell_copies(is_whole, &text, Timestamp::now())) {
            Some(patch) => self.patch_status(claim, patch).await,
            None => Ok(()),
        }
    }

    /// The form of the key that a new claim asks for, and the provisioner that has yet to make its volume; or the reason why the
    /// claim cannot have a key.
    async fn requested_form(
        &self,
        claim: &Claim<'_>,
    ) -> Result<Result<Option<(Form, Option<String>)>, String>, Failure> {
        let labels = claim.object.labels();
        // Most claims of a cluster: they have their volume, and none of them had a key when it was made.
        if claim.is_bound() && !labels.contains_key(ENCRYPTION) {
            return Ok(Ok(None));
        }
        let storage = classes::storage(&self.client, claim.class_name()).await;
        let storage = storage.map_err(|source| Failure::Class { claim: claim.to_string(), source })?;
        let form = match encryption::requested_form(labels, &storage, &self.provisioners) {
            Ok(form) => form,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let provisioner = match storage {
            Storage::Class(class) => Some(class.provisioner),
            Storage::Existing | Storage::Unknown(_) => None,
        };
        Ok(match form {
            // It names a volume that it does not have yet.
            Some(_) if claim.is_bound() && provisioner.is_some() && !claim.has_volume() => Ok(None),
            Some(_) if claim.is_bound() && provisioner.is_some() => Err(MADE_WITHOUT_KEY.to_owned()),
            form => Ok(form.map(|form| (form, provisioner))),
        })
    }

    /// Finds or makes the Secret, protects it, and stores its copy. The inner error says what is wrong with the Secret.
    async fn find_or_make(
        &self,
        claim: &Claim<'_>,
        key: &Key,
        form: Form,
    ) -> Result<Result<manifest::Secret, String>, Failure> {
        let mut keys = VolumeKeys::new(self.client.clone(), &claim.namespace, PATIENCE);
        let name = key.name();
        let obstacle = |error: KeyError| match error {
            // A key that was found is as good as before. It only cannot be read at the moment.
            source if matches!(key, Key::Known(_)) && may_pass(&source) => {
                Err(Failure::Key { claim: claim.to_string(), source: source.into() })
            }
            KeyError::Wrapped { .. } => Ok(Err(NO_NAMESPACE_KEY.to_owned())),
            KeyError::UnwrapMismatch { .. } => Ok(Err(FOREIGN_KEY.to_owned())),
            error => Ok(Err(error.to_string())),
        };
        let found = match key {
            // Without the claim's finalizer, no controller has begun to make the key.
            Key::New(_) if !claim.is_held() => Ok(None),
            _ => keys.find(name).await,
        };
        let found = match found {
            Ok(None) if !matches!(key, Key::New(_)) => return Ok(Err(MISSING.to_owned())),
            Ok(found) => found,
            Err(error) => return obstacle(error),
        };
        let finalizer = claim.secret_finalizer();
        if let Some(secret) = &found
            && secret.is_being_deleted()
            && !secret.has_finalizer(&finalizer)
            && !secret.has_finalizer(OLD_SECRET_FINALIZER)
        {
            return Ok(Err(GOING.to_owned()));
        }
        match self.hold(claim).await {
            // The controller may be limited to other namespaces.
            Err(Failure::Claim { source: kube::Error::Api(status), .. }) if status.is_forbidden() => {
                return Ok(Err(status.message.clone()));
            }
            result => result?,
        }
        let is_new = found.is_none();
        let secret = match found {
            Some(secret) => {
                protection::protect(&self.client, claim, name, &secret).await?;
                secret
            }
            None => {
                let made = match self.namespace_key(&mut keys, claim).await {
                    Ok(Some(key)) => keys.make(name, claim, (form, None), key).await,
                    // Helper claims wait for nothing that their namespace may never have had.
                    Ok(None) if form == Form::Clear && (claim.names_foreign_secret() || claim.is_foreign_helper()) => {
                        match VersionedKeys::stand_in() {
                            Ok(key) => keys.make(name, claim, (form, None), key).await,
                            Err(error) => Err(error),
                        }
                    }
                    Ok(None) => return Ok(Err(NAMESPACE_KEY_LOST.to_owned())),
                    Err(error) => Err(error),
                };
                match made {
                    Ok(secret) => secret,
                    Err(error) => return obstacle(error),
                }
            }
        };
        match keys.store_text(name, &secret, is_new).await {
            Ok(()) => Ok(Ok(secret)),
            Err(error) => obstacle(error),
        }
    }

    /// The namespace's key, which is made if there is none. `None` if other claims have keys, so that it must have been lost:
    /// a new one would keep people from restoring it.
    pub(super) async fn namespace_key(
        &self,
        keys: &mut VolumeKeys<'_>,
        claim: &Claim<'_>,
    ) -> Result<Option<VersionedKeys>, KeyError> {
        if let Some(key) = keys.namespace_key().await? {
            return Ok(Some(key));
        }
        let is_other = |other: &Claim<'_>| other.namespace == claim.namespace && other.uid != claim.uid;
        let claims = self.store.state();
        // Volumes that have a Secret of their own need no namespace's key.
        let needs_it = |other: &Claim<'_>| other.had_key() && self.volume_seen(other).is_none();
        if claims.iter().filter_map(|other| Claim::new(other)).any(|other| is_other(&other) && needs_it(&other)) {
            // Another claim may have got its key, and the namespace's before it, since the first look.
            return keys.namespace_key().await;
        }
        keys.make_namespace_key().await.map(Some)
    }

    /// Gives the claim the controller's finalizer, before a Secret has one that only this claim's deletion removes.
    pub(super) async fn hold(&self, claim: &Claim<'_>) -> Result<(), Failure> {
        match claim.mark(None) {
            Some(patch) => self.patch(claim, &patch).await,
            None => Ok(()),
        }
    }

    /// Without the permission, the volume can be deleted only as long as its Secret exists.
    async fn keep_last_key(&self, claim: &Claim<'_>) -> Result<(), Failure> {
        match last_key::keep(&self.client, claim, &self.provisioners).await {
            Err(LastKeyError::Key(source)) if may_pass(&source) => {
                Err(Failure::Key { claim: claim.to_string(), source: source.into() })
            }
            Err(LastKeyError::Volume(source)) if !matches!(&source, kube::Error::Api(status) if status.is_forbidden()) => {
                Err(Failure::Volume { claim: claim.to_string(), source })
            }
            Err(error) => {
                log::warn!("cannot keep the key of claim {claim} until its volume is deleted: {error}");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Removes the claim's finalizer from every Secret that may have it.
    async fn release(&self, claim: &Claim<'_>) -> Result<(), Failure> {
        lock(&self.changes).remove(claim.uid);
        // The claim may not have come to name this one.
        let spare = self.volume_seen(claim).and_then(|volume| key_secret_of(&volume.uid()?));
        for name in claim.secrets().into_iter().chain(spare) {
            protection::release(&self.client, claim, (&claim.namespace, &name)).await?;
        }
        self.release_elsewhere(claim).await
    }

    async fn release_vanished(&self, object: PersistentVolumeClaim) {
        let Some(claim) = Claim::new(&object).filter(|claim| claim.is_held() || claim.had_key()) else { return };
        loop {
            match self.release(&claim).await {
                Ok(()) => return,
                // A controller that may not change this Secret has not protected it.
                Err(failure) if failure.is_forbidden() => return,
                Err(error) => log::warn!("{error}; trying again"),
            }
            tokio::time::sleep(FAILURE_DELAY).await;
        }
    }

    /// Tells the state on the claim, and when to compare again.
    pub(super) async fn tell(&self, claim: &Claim<'_>, state: KeyState, text: &str) -> Result<Action, Failure> {
        let now = Timestamp::now();
        if let Some(patch) = claim.tell(state, text, now) {
            if state != KeyState::Found && !text.ends_with(COMES_WITH_VOLUME) {
                log::warn!("claim {claim} has no key: {text}");
            }
            self.patch_status(claim, patch).await?;
        }
        if state == KeyState::Found {
            if let Some(changes) = lock(&self.changes).get_mut(claim.uid) {
                changes.finished = Some(Instant::now());
            }
            return Ok(Action::requeue(self.resync_interval()));
        }
        // The controller may not watch Secrets. The longer a claim has waited, the more rarely its Secret is looked for.
        let waited = claim.waiting_since().and_then(|since| Duration::try_from(now.duration_since(since)).ok());
        Ok(Action::requeue((waited.unwrap_or_default() / 4).clamp(WAIT_MIN, WAIT_MAX)))
    }

    async fn patch_status(&self, claim: &Claim<'_>, patch: Value) -> Result<(), Failure> {
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), claim.namespace.as_str());
        let name = claim.object.name_any();
        let result = claims.patch_status(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        let told = result.map_err(|source| Failure::Claim { claim: claim.to_string(), source })?;
        self.note_change(claim, told.resource_version());
        Ok(())
    }

    pub(super) async fn patch(&self, claim: &Claim<'_>, patch: &Value) -> Result<(), Failure> {
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), claim.namespace.as_str());
        let name = claim.object.name_any();
        let result = claims.patch_metadata(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        let patched = result.map_err(|source| Failure::Claim { claim: claim.to_string(), source })?;
        self.note_change(claim, patched.resource_version());
        Ok(())
    }
}

/// What a claim tells of a key that it can use.
pub(super) fn found_text(name: &ObjectName, secret: &manifest::Secret) -> String {
    format!("{name}{}", if secret.is_being_deleted() { GOING_WITH_CLAIM } else { "" })
}

const MISSING: &str = "this Secret does not exist: restore it from a backup, or correct the claim's annotation";
const GOING: &str = "this Secret is being deleted: make it again under the same name, or name another";
const GOING_WITH_CLAIM: &str = ": this Secret was deleted and goes with the claim: save the key if you still need it";
const NO_NAMESPACE_KEY: &str = "this Secret has its key only wrapped, and Secret storageos-namespace-key, which opens it, \
                                does not exist: restore that from a backup";
const FOREIGN_KEY: &str = "this Secret's key is wrapped under another key than the one in Secret storageos-namespace-key: \
                           add the old namespace's key to the field `old` there, or restore a backup";
const COMES_WITH_VOLUME: &str = "the key comes with the volume, which another program is making for this claim";
const NAMESPACE_KEY_LOST: &str = "Secret storageos-namespace-key does not exist, and other claims of the namespace have \
                                  keys that are wrapped under it: restore it from a backup, or delete those claims";
const MADE_WITHOUT_KEY: &str = "the claim asks for encryption, but its volume was made without a key and is not \
                                encrypted: copy the data to a new claim";

/// Reconciliations at the same time. Each waits for the API server most of the time.
const CONCURRENCY: u16 = 32;

/// Claims that have their keys are looked at again after this time, or later if there are many.
const RESYNC_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Bounds the requests for that to some thirty a second.
const RESYNC_TIME_EACH: Duration = Duration::from_millis(100);

/// Changes of a claim within this time lead to one comparison. Most of them are the controller's own. After a claim's creation,
/// Kubernetes' change comes first.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// After each change of a claim without a provisioner, Kubernetes tries to write that. If the claim changes at the same moment, it
/// warns on the claim.
const PAUSE: Duration = Duration::from_millis(100);

const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(30);
pub(super) const FAILURE_DELAY: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);

/// Timeout of the requests for one key, repetitions included.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
