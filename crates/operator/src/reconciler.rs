//! Compares each PVC with what it should have, and makes or mends that: the Secret with its key, the copy of it that the
//! kubelet can hand to a node, the finalizers that protect the key, and the PVC's annotations and condition.
//!
//! Nothing depends on past events. Every change of a PVC, every start of the controller and every minute or so
//! lead to the same comparison, so a controller that was killed after any request is continued by the next, and several
//! can run at the same time.
//!
//! For a new PVC, the requests have this order:
//!
//! 1. The PVC gets a finalizer, so that it cannot vanish before the controller has released its key.
//! 2. The Secret is created, with a finalizer of this PVC.
//! 3. The Secret's copy is stored. From here on a volume can be provisioned.
//! 4. The PVC gets its annotations, of which one tells the provisioner to make the volume ([`provisioning`](super::provisioning)).
//!    Then it gets the condition that makes this its key for good.
//!
//! Once a PVC has its volume, the volume's key counts ([`binding`](super::binding)). A PVC that is being deleted keeps its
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

use super::earlier::{self, FirstSecret};
use super::encryption::{self, Form, Storage};
use super::last_key::{self, LastKeyError};
use super::protection;
use super::pvc::{Key, KeyState, Pvc};
use super::volume_keys::{VersionedKeys, VolumeKeys, may_pass};
use super::volumes::{self, VolumeObject, Volumes};
use super::{classes, clean_up, guard, pvc, shredding};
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
    let pvcs = watch::events(Api::<PersistentVolumeClaim>::all(client.clone()), watcher::Config::default())
        .modify(pvc::trim)
        .inspect(move |event| match event {
            Ok(Event::Delete(pvc)) => drop(vanished.unbounded_send(pvc.clone())),
            Ok(_) => {}
            Err(error) => log::warn!("cannot watch PVCs: {error}; trying again"),
        })
        .reflect(writer)
        .applied_objects()
        .filter_map(|pvc| std::future::ready(pvc.ok().map(Ok::<_, Infallible>)));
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
    let reconcile = |pvc, reconciler: Arc<Reconciler>| async move { reconciler.reconcile(pvc).await }.boxed_local();
    let config = Config::default().concurrency(CONCURRENCY).debounce(DEBOUNCE);
    // A PVC of a volume that the watch has not shown yet would seem to have none with a key of its own.
    let pvcs = volumes_are_known.map(|_| trigger_self(pvcs, ())).flatten_stream();
    let queue = stream::select(pvcs, changed_volumes);
    let work = applier(reconcile, failed, reconciler.clone(), store.clone(), queue, config).for_each(|_| async {});
    // PVCs that vanished without losing the controller's finalizer first, because somebody removed it.
    let releases = deletions.for_each_concurrent(usize::from(CONCURRENCY), |pvc| reconciler.release_vanished(pvc));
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
    /// The own changes of each PVC, by its UID. They save requests, and nothing else depends on them.
    changes: Mutex<HashMap<String, Changes>>,
    log_limit: LogLimit,
}

/// What one comparison has written on a PVC. The watch shows each of these versions later.
#[derive(Default)]
struct Changes {
    versions: Vec<String>,
    /// When the PVC had all that it should have.
    finished: Option<Instant>,
}

/// A request has failed, and is repeated later.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("cannot change PVC {pvc}: {source}")]
    Pvc { pvc: String, source: kube::Error },
    #[error("cannot change Secret {secret}: {source}")]
    Secret { secret: String, source: kube::Error },
    #[error("cannot read the StorageClass of PVC {pvc}: {source}")]
    Class { pvc: String, source: kube::Error },
    #[error("cannot read or change the volume of PVC {pvc}: {source}")]
    Volume { pvc: String, source: kube::Error },
    #[error("cannot read the key of PVC {pvc}: {source}")]
    Key { pvc: String, source: Box<KeyError> },
}

impl Failure {
    pub(super) fn of_volume(pvc: &Pvc<'_>) -> impl Fn(kube::Error) -> Failure {
        move |source| Failure::Volume { pvc: pvc.to_string(), source }
    }

    /// Whether the controller may not change a Secret.
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self, Failure::Secret { source: kube::Error::Api(status), .. } if status.is_forbidden())
    }
}

impl Reconciler {
    async fn reconcile(&self, object: Arc<PersistentVolumeClaim>) -> Result<Action, Failure> {
        let Some(pvc) = Pvc::new(&object) else { return Ok(Action::await_change()) };
        if pvc.is_being_deleted() {
            if pvc.is_held() && !pvc.is_in_use() {
                self.keep_last_key(&pvc).await?;
                self.release(&pvc).await?;
                match self.patch(&pvc, &pvc.let_go()).await {
                    // Another controller was faster.
                    Err(Failure::Pvc { source: kube::Error::Api(status), .. }) if status.is_not_found() => {}
                    result => result?,
                }
            }
            return Ok(Action::await_change());
        }
        self.tell_copies(&pvc).await?;
        if self.is_settled(&pvc) {
            return Ok(Action::requeue(self.resync_interval()));
        }
        lock(&self.changes).remove(pvc.uid);
        let result = self.provide(&pvc).await;
        let Err(Failure::Pvc { source: kube::Error::Api(status), .. }) = &result else { return result };
        // The PVC may have been deleted meanwhile. Its key must not stay protected for it then.
        if (status.is_not_found() || status.is_conflict()) && self.is_gone(&pvc).await? {
            self.release(&pvc).await?;
            return Ok(Action::await_change());
        }
        result
    }

    /// When to look again at a PVC that has its key. This finds changed Secrets.
    fn resync_interval(&self) -> Duration {
        (RESYNC_TIME_EACH * u32::try_from(self.store.len()).unwrap_or(u32::MAX)).max(RESYNC_INTERVAL_MIN)
    }

    /// Whether this is an own change of a PVC that has had all that it should have a short time ago.
    fn is_settled(&self, pvc: &Pvc<'_>) -> bool {
        if self.volume_seen(pvc).is_some_and(|volume| !volume.spec.is_held_by(pvc)) {
            return false;
        }
        let (changes, version) = (lock(&self.changes), pvc.object.resource_version().unwrap_or_default());
        changes.get(pvc.uid).is_some_and(|changes| {
            let is_recent = changes.finished.is_some_and(|finished| finished.elapsed() < RESYNC_INTERVAL_MIN / 2);
            is_recent && changes.versions.contains(&version)
        })
    }

    fn note_change(&self, pvc: &Pvc<'_>, version: Option<String>) {
        lock(&self.changes).entry(pvc.uid.to_owned()).or_default().versions.extend(version);
    }

    /// Whether the PVC does not exist any more, or another one has its name.
    async fn is_gone(&self, pvc: &Pvc<'_>) -> Result<bool, Failure> {
        let pvcs = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), pvc.namespace.as_str());
        // There is no permission to get one PVC.
        let named = ListParams::default().fields(&format!("metadata.name={}", pvc.object.name_any()));
        let found = pvcs.list_metadata(&named).await;
        let found = found.map_err(|source| Failure::Pvc { pvc: pvc.to_string(), source })?;
        Ok(!found.iter().any(|found| found.metadata.uid.as_deref() == Some(pvc.uid)))
    }

    /// Gives the PVC what it should have, and tells on the PVC how that went.
    async fn provide(&self, pvc: &Pvc<'_>) -> Result<Action, Failure> {
        if self.may_have_volume(pvc)
            && let Some(volume) = self.volume_of(pvc).await?
        {
            if let Some(name) = self.volumes.name_of(&volume) {
                return self.follow_volume(pvc, &name).await;
            }
            match earlier::first_secret(&volume, pvc).filter(|_| pvc.has_adopted_volume()) {
                Some(FirstSecret::Here(name)) => {
                    self.adopt(pvc, &volume, &name).await?;
                    return self.provide_key(pvc, &Key::Known(name), None).await;
                }
                Some(FirstSecret::Elsewhere(namespace, name)) => {
                    return self.follow_elsewhere(pvc, &volume, (&namespace, &name)).await;
                }
                None => {}
            }
        }
        let key = match pvc.key() {
            Ok(key) => key,
            Err(error) => {
                return self.tell(pvc, KeyState::Refused, &format!("the PVC's annotation is {error}")).await;
            }
        };
        if !matches!(key, Key::Known(_)) && pvc.is_populated() && self.is_pending_for_driver(pvc).await? {
            return self.tell(pvc, KeyState::Awaited, &format!("{}: {COMES_WITH_VOLUME}", key.name())).await;
        }
        let key = match key {
            Key::Named(name) if self.is_copied(pvc, &name).await? => Key::New(pvc.own_secret.clone()),
            key => key,
        };
        if !matches!(key, Key::New(_)) {
            return self.provide_key(pvc, &key, None).await;
        }
        match self.requested_form(pvc).await? {
            Ok(Some(requested)) => self.provide_key(pvc, &key, Some(requested)).await,
            Ok(None) if pvc.is_bound() => Ok(Action::await_change()),
            // Its StorageClass may be created later.
            Ok(None) => Ok(Action::requeue(self.resync_interval())),
            Err(refusal) => self.tell(pvc, KeyState::Refused, &refusal).await,
        }
    }

    /// Gives the PVC this key. The controller makes a new key in the form that is `requested`, and tells the provisioner of it.
    async fn provide_key(
        &self,
        pvc: &Pvc<'_>,
        key: &Key,
        requested: Option<(Form, Option<String>)>,
    ) -> Result<Action, Failure> {
        let (name, (form, provisioner)) = (key.name(), requested.unwrap_or((Form::Clear, None)));
        let secret = match self.find_or_make(pvc, key, form).await? {
            Ok(secret) => secret,
            Err(obstacle) => return self.tell(pvc, key.state_without(), &format!("{name}: {obstacle}")).await,
        };
        if let Some(mut patch) = pvc.mark(Some(name)) {
            if let Some(provisioner) = provisioner {
                for name in [PROVISIONER_ANNOTATION, OLD_PROVISIONER_ANNOTATION] {
                    patch["metadata"]["annotations"][name] = provisioner.as_str().into();
                }
                tokio::time::sleep(PAUSE).await;
            }
            self.patch(pvc, &patch).await?;
        }
        self.tell(pvc, KeyState::Found, &found_text(name, &secret)).await
    }

    /// Whether the PVC may have a volume of these provisioners with another key than the PVC's own. Sends no request.
    fn may_have_volume(&self, pvc: &Pvc<'_>) -> bool {
        self.volume_seen(pvc).is_some() || pvc.has_adopted_volume()
    }

    /// The PersistentVolume that the PVC has now, if one of these provisioners has made it.
    pub(super) async fn volume_of(&self, pvc: &Pvc<'_>) -> Result<Option<PersistentVolume>, Failure> {
        volumes::volume_of(&self.client, pvc, &self.provisioners).await.map_err(Failure::of_volume(pvc))
    }

    /// The `Volume` in the controller's namespace that the PVC names.
    fn volume_seen(&self, pvc: &Pvc<'_>) -> Option<Arc<VolumeObject>> {
        self.volumes.seen(pvc.volume_name()?)
    }

    /// Whether the PVC is yet to get a volume of sealblk's driver.
    async fn is_pending_for_driver(&self, pvc: &Pvc<'_>) -> Result<bool, Failure> {
        if pvc.has_volume() {
            return Ok(false);
        }
        let storage = classes::storage(&self.client, pvc.class_name()).await;
        let storage = storage.map_err(|source| Failure::Class { pvc: pvc.to_string(), source })?;
        Ok(matches!(storage, Storage::Class(class) if class.provisioner == CSI_DRIVER))
    }

    /// Whether a PVC for a new volume names this Secret only because a program has copied the annotations of another PVC, as CDI,
    /// KubeVirt and Velero do. The Secret is that PVC's then, or in that PVC's namespace.
    async fn is_copied(&self, pvc: &Pvc<'_>, name: &ObjectName) -> Result<bool, Failure> {
        if pvc.is_bound() || *name == pvc.own_secret {
            return Ok(false);
        }
        let is_of_other = pvc.is_foreign_helper()
            || pvc.is_restored()
            || self.is_of_other_pvc(pvc, name)
            || self.is_in_use(pvc, name)
            || {
                let secrets = Api::<Secret>::namespaced(self.client.clone(), pvc.namespace.as_str());
                pvc.names_foreign_secret() && matches!(secrets.get_metadata_opt(name.as_str()).await, Ok(None))
            };
        Ok(is_of_other && self.is_pending_for_driver(pvc).await?)
    }

    /// Whether the PVC has both annotations as the controller writes them, and another PVC has this key.
    fn is_in_use(&self, pvc: &Pvc<'_>, name: &ObjectName) -> bool {
        let has_it = |other: &PersistentVolumeClaim| {
            other.metadata.namespace == pvc.object.metadata.namespace
                && Pvc::new(other).is_some_and(|other| matches!(other.key(), Ok(Key::Known(known)) if known == *name))
        };
        pvc.named_uid().is_some() && pvc.names_namespace() && self.store.find(has_it).is_some()
    }

    /// Whether a Secret was made for another PVC of the namespace that exists.
    pub(super) fn is_of_other_pvc(&self, pvc: &Pvc<'_>, name: &ObjectName) -> bool {
        let uid = name.as_str().strip_prefix(VOLUME_KEY_SECRET_PREFIX).filter(|uid| *uid != pvc.uid);
        let is_it = |other: &PersistentVolumeClaim| {
            other.metadata.uid.as_deref() == uid && other.metadata.namespace == pvc.object.metadata.namespace
        };
        uid.is_some() && self.store.find(is_it).is_some()
    }

    /// Whether the watch has shown the PVC that a `Volume` names.
    pub(super) fn has_seen(&self, holder: &Holder) -> bool {
        let pvc = self.store.get(&ObjectRef::new(&holder.name).within(&holder.namespace));
        pvc.is_some_and(|pvc| pvc.metadata.uid == holder.uid)
    }

    /// Tells on the PVC how many copies of its volume are in sync.
    async fn tell_copies(&self, pvc: &Pvc<'_>) -> Result<(), Failure> {
        let volume = self.volume_seen(pvc).filter(|volume| volume.spec.is_held_by(pvc));
        let copies = volume.and_then(|volume| volume.status.as_ref()?.copies());
        match copies.and_then(|(is_whole, text)| pvc.tell_copies(is_whole, &text, Timestamp::now())) {
            Some(patch) => self.patch_status(pvc, patch).await,
            None => Ok(()),
        }
    }

    /// The form of the key that a new PVC asks for, and the provisioner that has yet to make its volume; or the reason why the
    /// PVC cannot have a key.
    async fn requested_form(&self, pvc: &Pvc<'_>) -> Result<Result<Option<(Form, Option<String>)>, String>, Failure> {
        let labels = pvc.object.labels();
        // Most PVCs of a cluster: they have their volume, and none of them had a key when it was made.
        if pvc.is_bound() && !labels.contains_key(ENCRYPTION) {
            return Ok(Ok(None));
        }
        let storage = classes::storage(&self.client, pvc.class_name()).await;
        let storage = storage.map_err(|source| Failure::Class { pvc: pvc.to_string(), source })?;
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
            Some(_) if pvc.is_bound() && provisioner.is_some() && !pvc.has_volume() => Ok(None),
            Some(_) if pvc.is_bound() && provisioner.is_some() => Err(MADE_WITHOUT_KEY.to_owned()),
            form => Ok(form.map(|form| (form, provisioner))),
        })
    }

    /// Finds or makes the Secret, protects it, and stores its copy. The inner error says what is wrong with the Secret.
    async fn find_or_make(
        &self,
        pvc: &Pvc<'_>,
        key: &Key,
        form: Form,
    ) -> Result<Result<manifest::Secret, String>, Failure> {
        let mut keys = VolumeKeys::new(self.client.clone(), &pvc.namespace, PATIENCE);
        let name = key.name();
        let obstacle = |error: KeyError| match error {
            // A key that was found is as good as before. It only cannot be read at the moment.
            source if matches!(key, Key::Known(_)) && may_pass(&source) => {
                Err(Failure::Key { pvc: pvc.to_string(), source: source.into() })
            }
            KeyError::Wrapped { .. } => Ok(Err(NO_NAMESPACE_KEY.to_owned())),
            KeyError::UnwrapMismatch { .. } => Ok(Err(FOREIGN_KEY.to_owned())),
            error => Ok(Err(error.to_string())),
        };
        let found = match key {
            // Without the PVC's finalizer, no controller has begun to make the key.
            Key::New(_) if !pvc.is_held() => Ok(None),
            _ => keys.find(name).await,
        };
        let found = match found {
            Ok(None) if !matches!(key, Key::New(_)) => return Ok(Err(MISSING.to_owned())),
            Ok(found) => found,
            Err(error) => return obstacle(error),
        };
        let finalizer = pvc.secret_finalizer();
        if let Some(secret) = &found
            && secret.is_being_deleted()
            && !secret.has_finalizer(&finalizer)
            && !secret.has_finalizer(OLD_SECRET_FINALIZER)
        {
            return Ok(Err(GOING.to_owned()));
        }
        match self.hold(pvc).await {
            // The controller may be limited to other namespaces.
            Err(Failure::Pvc { source: kube::Error::Api(status), .. }) if status.is_forbidden() => {
                return Ok(Err(status.message.clone()));
            }
            result => result?,
        }
        let is_new = found.is_none();
        let secret = match found {
            Some(secret) => {
                protection::protect(&self.client, pvc, name, &secret).await?;
                secret
            }
            None => {
                let made = match self.namespace_key(&mut keys, pvc).await {
                    Ok(Some(key)) => keys.make(name, pvc, (form, None), key).await,
                    // Helper PVCs wait for nothing that their namespace may never have had.
                    Ok(None) if form == Form::Clear && (pvc.names_foreign_secret() || pvc.is_foreign_helper()) => {
                        match VersionedKeys::stand_in() {
                            Ok(key) => keys.make(name, pvc, (form, None), key).await,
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

    /// The namespace's key, which is made if there is none. `None` if other PVCs have keys, so that it must have been lost:
    /// a new one would keep people from restoring it.
    pub(super) async fn namespace_key(
        &self,
        keys: &mut VolumeKeys<'_>,
        pvc: &Pvc<'_>,
    ) -> Result<Option<VersionedKeys>, KeyError> {
        if let Some(key) = keys.namespace_key().await? {
            return Ok(Some(key));
        }
        let is_other = |other: &Pvc<'_>| other.namespace == pvc.namespace && other.uid != pvc.uid;
        let pvcs = self.store.state();
        // Volumes that have a Secret of their own need no namespace's key.
        let needs_it = |other: &Pvc<'_>| other.had_key() && self.volume_seen(other).is_none();
        if pvcs.iter().filter_map(|other| Pvc::new(other)).any(|other| is_other(&other) && needs_it(&other)) {
            // Another PVC may have got its key, and the namespace's before it, since the first look.
            return keys.namespace_key().await;
        }
        keys.make_namespace_key().await.map(Some)
    }

    /// Gives the PVC the controller's finalizer, before a Secret has one that only this PVC's deletion removes.
    pub(super) async fn hold(&self, pvc: &Pvc<'_>) -> Result<(), Failure> {
        match pvc.mark(None) {
            Some(patch) => self.patch(pvc, &patch).await,
            None => Ok(()),
        }
    }

    /// Without the permission, the volume can be deleted only as long as its Secret exists.
    async fn keep_last_key(&self, pvc: &Pvc<'_>) -> Result<(), Failure> {
        match last_key::keep(&self.client, pvc, &self.provisioners).await {
            Err(LastKeyError::Key(source)) if may_pass(&source) => {
                Err(Failure::Key { pvc: pvc.to_string(), source: source.into() })
            }
            Err(LastKeyError::Volume(source)) if !matches!(&source, kube::Error::Api(status) if status.is_forbidden()) => {
                Err(Failure::Volume { pvc: pvc.to_string(), source })
            }
            Err(error) => {
                log::warn!("cannot keep the key of PVC {pvc} until its volume is deleted: {error}");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Removes the PVC's finalizer from every Secret that may have it.
    async fn release(&self, pvc: &Pvc<'_>) -> Result<(), Failure> {
        lock(&self.changes).remove(pvc.uid);
        // The PVC may not have come to name this one.
        let spare = self.volume_seen(pvc).and_then(|volume| key_secret_of(&volume.uid()?));
        for name in pvc.secrets().into_iter().chain(spare) {
            protection::release(&self.client, pvc, (&pvc.namespace, &name)).await?;
        }
        self.release_elsewhere(pvc).await
    }

    async fn release_vanished(&self, object: PersistentVolumeClaim) {
        let Some(pvc) = Pvc::new(&object).filter(|pvc| pvc.is_held() || pvc.had_key()) else { return };
        loop {
            match self.release(&pvc).await {
                Ok(()) => return,
                // A controller that may not change this Secret has not protected it.
                Err(failure) if failure.is_forbidden() => return,
                Err(error) => log::warn!("{error}; trying again"),
            }
            tokio::time::sleep(FAILURE_DELAY).await;
        }
    }

    /// Tells the state on the PVC, and when to compare again.
    pub(super) async fn tell(&self, pvc: &Pvc<'_>, state: KeyState, text: &str) -> Result<Action, Failure> {
        let now = Timestamp::now();
        if let Some(patch) = pvc.tell(state, text, now) {
            if state != KeyState::Found && !text.ends_with(COMES_WITH_VOLUME) {
                log::warn!("PVC {pvc} has no key: {text}");
            }
            self.patch_status(pvc, patch).await?;
        }
        if state == KeyState::Found {
            if let Some(changes) = lock(&self.changes).get_mut(pvc.uid) {
                changes.finished = Some(Instant::now());
            }
            return Ok(Action::requeue(self.resync_interval()));
        }
        // The controller may not watch Secrets. The longer a PVC has waited, the more rarely its Secret is looked for.
        let waited = pvc.waiting_since().and_then(|since| Duration::try_from(now.duration_since(since)).ok());
        Ok(Action::requeue((waited.unwrap_or_default() / 4).clamp(WAIT_MIN, WAIT_MAX)))
    }

    async fn patch_status(&self, pvc: &Pvc<'_>, patch: Value) -> Result<(), Failure> {
        let pvcs = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), pvc.namespace.as_str());
        let name = pvc.object.name_any();
        let result = pvcs.patch_status(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        let told = result.map_err(|source| Failure::Pvc { pvc: pvc.to_string(), source })?;
        self.note_change(pvc, told.resource_version());
        Ok(())
    }

    pub(super) async fn patch(&self, pvc: &Pvc<'_>, patch: &Value) -> Result<(), Failure> {
        let pvcs = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), pvc.namespace.as_str());
        let name = pvc.object.name_any();
        let result = pvcs.patch_metadata(&name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        let patched = result.map_err(|source| Failure::Pvc { pvc: pvc.to_string(), source })?;
        self.note_change(pvc, patched.resource_version());
        Ok(())
    }
}

/// What a PVC tells of a key that it can use.
pub(super) fn found_text(name: &ObjectName, secret: &manifest::Secret) -> String {
    format!("{name}{}", if secret.is_being_deleted() { GOING_WITH_PVC } else { "" })
}

const MISSING: &str = "this Secret does not exist: restore it from a backup, or correct the PVC's annotation";
const GOING: &str = "this Secret is being deleted: make it again under the same name, or name another";
const GOING_WITH_PVC: &str = ": this Secret was deleted and goes with the PVC: save the key if you still need it";
const NO_NAMESPACE_KEY: &str = "this Secret has its key only wrapped, and Secret storageos-namespace-key, which opens it, \
                                does not exist: restore that from a backup";
const FOREIGN_KEY: &str = "this Secret's key is wrapped under another key than the one in Secret storageos-namespace-key: \
                           add the old namespace's key to the field `old` there, or restore a backup";
const COMES_WITH_VOLUME: &str = "the key comes with the volume, which another program is making for this PVC";
const NAMESPACE_KEY_LOST: &str = "Secret storageos-namespace-key does not exist, and other PVCs of the namespace have \
                                  keys that are wrapped under it: restore it from a backup, or delete those PVCs";
const MADE_WITHOUT_KEY: &str = "the PVC asks for encryption, but its volume was made without a key and is not \
                                encrypted: copy the data to a new PVC";

/// Reconciliations at the same time. Each waits for the API server most of the time.
const CONCURRENCY: u16 = 32;

/// PVCs that have their keys are looked at again after this time, or later if there are many.
const RESYNC_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Bounds the requests for that to some thirty a second.
const RESYNC_TIME_EACH: Duration = Duration::from_millis(100);

/// Changes of a PVC within this time lead to one comparison. Most of them are the controller's own. After a PVC's creation,
/// Kubernetes' change comes first.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// After each change of a PVC without a provisioner, Kubernetes tries to write that. If the PVC changes at the same moment, it
/// warns on the PVC.
const PAUSE: Duration = Duration::from_millis(100);

const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(30);
pub(super) const FAILURE_DELAY: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);

/// Timeout of the requests for one key, repetitions included.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
