//! Compares each PVC with what it should have, and makes or repairs that: the Secret with its key, the copy of the
//! Secret that the kubelet can hand to a node, the finalizers that protect the key, and the PVC's annotations and
//! conditions.
//!
//! Nothing depends on past events. Every change of a PVC, every start of the operator and every minute or so lead to
//! the same comparison. So an operator that was killed after any request is continued by the next one, and several can
//! run at the same time.
//!
//! | the PVC | its key comes from |
//! | --- | --- |
//! | is bound to a volume of the driver | that volume: [`binding`] |
//! | is bound to a volume of version 0.3 or earlier | the Secret with which that volume was made: [`earlier`] |
//! | any other | the Secret that the PVC names, or a new one: [`own_key`] |
//!
//! A PVC that is being deleted keeps its key for as long as a pod uses it.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{FutureExt, StreamExt, stream};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::WatchStreamExt;
use kube::runtime::controller::{Action, Config, applier, trigger_self};
use kube::runtime::reflector;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};

use crate::context::{Context, FAILURE_DELAY};
use crate::earlier::{self, FirstSecret};
use crate::failure::Failure;
use crate::last_key::{self, LastKeyError};
use crate::pvc::{self, Key, Pvc};
use crate::pvcs::Pvcs;
use crate::volume_keys::may_pass;
use crate::{binding, clean_up, guard, own_key, protection, shredding, volumes};
use keys::names::{Namespace, key_secret_of};
use kubernetes::watch;
use process::log_limit::LogLimit;

/// Works until the caller drops the future. sealblk encrypts the volumes of `provisioners`.
///
/// Runs on the caller's thread, which holds a [`Wiping`](process::alloc::Wiping) guard.
pub async fn run(client: Client, provisioners: Vec<String>) {
    let Ok(namespace) = client.default_namespace().parse::<Namespace>() else {
        log::error!("{:?}, the controller's own namespace, is no name", client.default_namespace());
        return;
    };
    let (store, writer) = reflector::store();
    let (report_vanished, vanished) = mpsc::unbounded();
    let changed_pvcs = watch::events(Api::<PersistentVolumeClaim>::all(client.clone()), watcher::Config::default())
        .modify(pvc::trim)
        .inspect(move |event| match event {
            Ok(Event::Delete(pvc)) => drop(report_vanished.unbounded_send(pvc.clone())),
            Ok(_) => {}
            Err(error) => log::warn!("cannot watch PVCs: {error}; trying again"),
        })
        .reflect(writer)
        .applied_objects()
        .filter_map(|pvc| ready(pvc.ok()))
        .map(Ok::<_, Infallible>);
    let (volumes, volumes_are_known, pvcs_of_changed_volumes) = volumes::watch(&client, namespace);
    // Until the watch has shown the volumes, a bound PVC would seem to have no volume with a key of its own.
    let changed_pvcs = volumes_are_known.map(|_| trigger_self(changed_pvcs, ())).flatten_stream();
    let queue = stream::select(changed_pvcs, pvcs_of_changed_volumes);

    let pvcs = Pvcs::new(client.clone(), store.clone());
    let context = Arc::new(Context { client: client.clone(), pvcs, volumes, provisioners });
    let compare = |pvc: Arc<PersistentVolumeClaim>, context: Arc<Context>| {
        async move { reconcile(&context, &pvc).await }.boxed_local()
    };
    let log_limit = LogLimit::new(5, Duration::from_secs(60));
    let retry = move |_, error: &Failure, _| {
        if let Some(held_back) = log_limit.allow() {
            log::warn!("{error}; trying again{held_back}");
        }
        Action::requeue(FAILURE_DELAY)
    };
    let config = Config::default().concurrency(CONCURRENCY).debounce(DEBOUNCE);
    let comparisons = applier(compare, retry, context.clone(), store.clone(), queue, config).for_each(|_| async {});
    let releases = vanished.for_each_concurrent(usize::from(CONCURRENCY), |pvc| release_vanished(&context, pvc));
    let clean_up = async {
        if store.wait_until_ready().await.is_ok() {
            clean_up::run(&client).await;
        }
    };
    futures::join!(comparisons, releases, clean_up, shredding::run(&context), guard::run(&client));
}

/// Compares one PVC, and returns when to compare it again.
async fn reconcile(context: &Context, object: &PersistentVolumeClaim) -> Result<Action, Failure> {
    let Some(pvc) = Pvc::new(object) else { return Ok(Action::await_change()) };
    if pvc.is_being_deleted() {
        if pvc.is_held() && !pvc.is_in_use() {
            let_go(context, &pvc).await?;
        }
        return Ok(Action::await_change());
    }
    report_copies(context, &pvc).await?;
    if is_settled(context, &pvc) {
        return Ok(context.pvcs.resync());
    }
    context.pvcs.forget_changes(&pvc);
    let result = provide_key(context, &pvc).await;
    // The PVC may have been deleted meanwhile. Its finalizer must not stay on the key's Secret then.
    if let Err(Failure::Pvc { source: kube::Error::Api(status), .. }) = &result
        && (status.is_not_found() || status.is_conflict())
        && context.pvcs.is_gone(&pvc).await?
    {
        release_secrets(context, &pvc).await?;
        return Ok(Action::await_change());
    }
    result
}

/// Whether the watch only shows the result of the last comparison, so that another one would find nothing to do.
fn is_settled(context: &Context, pvc: &Pvc<'_>) -> bool {
    if let Some(volume) = context.volume_seen(pvc)
        && !volume.spec.is_held_by(pvc)
    {
        return false;
    }
    context.pvcs.is_just_finished(pvc)
}

/// Sets the PVC's condition that says how many copies of its volume are in sync.
async fn report_copies(context: &Context, pvc: &Pvc<'_>) -> Result<(), Failure> {
    if let Some(volume) = context.volume_seen(pvc)
        && volume.spec.is_held_by(pvc)
        && let Some(status) = &volume.status
        && let Some((is_whole, text)) = status.copies()
        && let Some(patch) = pvc.tell_copies(is_whole, &text, Timestamp::now())
    {
        context.pvcs.patch_status(pvc, patch).await?;
    }
    Ok(())
}

/// Gives the PVC its key, and reports the result in the PVC's condition.
async fn provide_key(context: &Context, pvc: &Pvc<'_>) -> Result<Action, Failure> {
    // For other PVCs the volume has the PVC's own key, and the request for the PersistentVolume is saved.
    let may_have_other_key = context.volume_seen(pvc).is_some() || pvc.has_adopted_volume();
    if may_have_other_key && let Some(volume) = context.persistent_volume(pvc).await? {
        if let Some(name) = context.volumes.name_of(&volume) {
            return binding::follow_volume(context, pvc, &name).await;
        }
        if pvc.has_adopted_volume() {
            match earlier::first_secret(&volume, pvc) {
                Some(FirstSecret::Here(name)) => {
                    earlier::adopt(context, pvc, &volume, &name).await?;
                    return own_key::give_existing(context, pvc, &Key::Known(name)).await;
                }
                Some(FirstSecret::Elsewhere(namespace, name)) => {
                    return earlier::follow_elsewhere(context, pvc, &volume, &namespace, &name).await;
                }
                None => {}
            }
        }
    }
    own_key::provide(context, pvc).await
}

/// Lets the deletion of a PVC finish: releases its Secrets, and then removes the operator's finalizer.
async fn let_go(context: &Context, pvc: &Pvc<'_>) -> Result<(), Failure> {
    keep_last_key(context, pvc).await?;
    release_secrets(context, pvc).await?;
    match context.pvcs.patch(pvc, &pvc.let_go()).await {
        // Another operator was faster.
        Err(Failure::Pvc { source: kube::Error::Api(status), .. }) if status.is_not_found() => Ok(()),
        result => result,
    }
}

/// Keeps the key for the deletion of the PVC's volume. A lasting failure, such as a missing permission, does not hold
/// the PVC up: the volume can then be deleted only while its Secret exists.
async fn keep_last_key(context: &Context, pvc: &Pvc<'_>) -> Result<(), Failure> {
    let is_forbidden = |error: &kube::Error| matches!(error, kube::Error::Api(status) if status.is_forbidden());
    match last_key::keep(&context.client, pvc, &context.provisioners).await {
        Ok(()) => Ok(()),
        Err(LastKeyError::Key(source)) if may_pass(&source) => Err(Failure::of_key(pvc, source)),
        Err(LastKeyError::Volume(source)) if !is_forbidden(&source) => Err(Failure::of_volume(pvc)(source)),
        Err(error) => {
            log::warn!("cannot keep the key of PVC {pvc} until its volume is deleted: {error}");
            Ok(())
        }
    }
}

/// Removes the PVC's finalizer from every Secret that may have it.
async fn release_secrets(context: &Context, pvc: &Pvc<'_>) -> Result<(), Failure> {
    context.pvcs.forget_changes(pvc);
    let mut names = pvc.secrets();
    // An interrupted comparison may have made the spare Secret, which the PVC does not name yet.
    if let Some(volume) = context.volume_seen(pvc)
        && let Some(uid) = volume.uid()
    {
        names.extend(key_secret_of(&uid));
    }
    for name in &names {
        protection::release(&context.client, pvc, &pvc.namespace, name).await?;
    }
    earlier::release_elsewhere(context, pvc).await
}

/// Releases the Secrets of a PVC that has vanished. Somebody may have removed the operator's finalizer by force.
async fn release_vanished(context: &Context, object: PersistentVolumeClaim) {
    let Some(pvc) = Pvc::new(&object) else { return };
    if !pvc.is_held() && !pvc.had_key() {
        return;
    }
    loop {
        match release_secrets(context, &pvc).await {
            Ok(()) => return,
            // An operator that may not change this Secret has not protected it either.
            Err(failure) if failure.is_forbidden() => return,
            Err(error) => log::warn!("{error}; trying again"),
        }
        tokio::time::sleep(FAILURE_DELAY).await;
    }
}

/// How many comparisons run at the same time. Each waits for the API server most of the time.
const CONCURRENCY: u16 = 32;

/// Changes of a PVC within this time lead to one comparison. Most of them are the operator's own. After a PVC's
/// creation, the delay lets Kubernetes make its change first.
const DEBOUNCE: Duration = Duration::from_millis(200);
