//! Deletes the key of a retained volume when its tenant has shredded the disk.
//!
//! With the reclaim policy Retain, a volume outlives its PVC, and so does the volume's Secret. To shred a disk, a
//! tenant deletes the PVC and then the PVC's Secret. The operator then deletes the volume's Secret, except in four
//! cases:
//!
//! - The whole namespace was deleted.
//! - The `Volume` or its Secret was lost or restored, and the PVC's Secret has not existed beside them since.
//! - The copies know a later PVC than etcd does.
//! - The volume was deleted and stays for its snapshots. The driver deletes its key with the last snapshot.
//!
//! The operator may not watch Secrets, so it looks for each such Secret from time to time. The watches only choose the
//! volumes to look at: before a key is deleted, everything is read anew.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace as NamespaceObject, PersistentVolume, Secret};
use kube::api::{ListParams, ObjectMeta};
use kube::{Api, ResourceExt};

use crate::context::Context;
use crate::volumes::{VolumeObject, are_originals, is_secret_noted};
use keys::KeyError;
use keys::names::{Namespace, ObjectName};
use process::log_limit::LogLimit;
use process::wait::Wait;
use view_store::kubernetes::Holder;
use view_store::kubernetes::Mark;

/// A volume whose PVC seems to be gone, and whose PVC's Secret is not known to be gone.
struct Retained {
    name: ObjectName,
    /// The last PVC.
    holder: Holder,
    /// The namespace of that PVC.
    namespace: Namespace,
    /// The Secret of that PVC.
    secret: ObjectName,
}

#[derive(Debug, thiserror::Error)]
enum ShredError {
    #[error(transparent)]
    Cluster(#[from] kube::Error),
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Works until the caller drops the future.
pub async fn run(context: &Context) {
    let log_limit = LogLimit::new(5, Duration::from_secs(3600));
    // Until the watch has shown the PVCs, every volume would seem to have none.
    if context.pvcs.store.wait_until_ready().await.is_err() {
        return;
    }
    loop {
        tokio::time::sleep(INTERVAL.duration()).await;
        for volume in context.volumes.store.state() {
            let Some(retained) = as_retained(context, &volume) else { continue };
            if let Err(error) = shred_if_asked(context, &retained).await
                && let Some(held_back) = log_limit.allow()
            {
                log::warn!("cannot tell whether volume {} was shredded: {error}{held_back}", retained.name);
            }
            tokio::time::sleep(TIME_EACH).await;
        }
    }
}

fn as_retained(context: &Context, volume: &VolumeObject) -> Option<Retained> {
    let holder = volume.spec.pvc.as_ref()?;
    // The operator notes the namespace's UID with the Secret, and removes the UID once the Secret is gone.
    let is_secret_watched = holder.namespace_uid.is_some();
    if !is_secret_watched || volume.spec.kept_for_snapshots || context.pvcs.seen(holder).is_some() {
        return None;
    }
    Some(Retained {
        name: volume.name_any().parse().ok()?,
        holder: holder.clone(),
        namespace: holder.namespace.parse().ok()?,
        secret: holder.secret_name.as_deref()?.parse().ok()?,
    })
}

/// Deletes the volume's Secret if the tenant has deleted the PVC's Secret.
async fn shred_if_asked(context: &Context, retained: &Retained) -> Result<(), ShredError> {
    let Retained { name, holder, namespace, secret, .. } = retained;
    let client = &context.client;
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace.as_str());
    let has_secret = secrets.get_metadata_opt(secret.as_str()).await?.is_some();
    let own_secret = read_own_secret(context, name).await?;
    let own_uid = own_secret.as_ref().and_then(|own| own.uid.as_deref());
    let is_noted = |volume: &VolumeObject| own_uid.is_some_and(|uid| is_secret_noted(volume, uid));
    if has_secret && context.volumes.seen(name.as_str()).is_none_or(|volume| is_noted(&volume)) {
        return Ok(());
    }
    if !has_secret && is_needed(context, retained).await? {
        return Ok(());
    }
    let Some(volume) = context.volumes.get(name).await? else { return Ok(()) };
    // The driver sets `kept_for_snapshots` before the PersistentVolume goes.
    if volume.spec.pvc.as_ref() != Some(holder) || volume.spec.kept_for_snapshots {
        return Ok(());
    }
    if has_secret {
        let Some(uid) = own_uid else { return Ok(()) };
        return Ok(context.volumes.note_secret_seen(&volume, uid).await?);
    }
    // The namespace is read after the Secret, because Kubernetes marks a namespace as deleted before its Secrets go.
    let found = Api::<NamespaceObject>::all(client.clone()).get_metadata_opt(namespace.as_str()).await?;
    let is_same =
        found.is_some_and(|found| found.metadata.deletion_timestamp.is_none() && found.uid() == holder.namespace_uid);
    if !is_same {
        return Ok(context.volumes.forget_secret(&volume).await?);
    }
    // The volume may have had a later PVC, of which a restored etcd knows nothing.
    let has_moved = volume.annotations().contains_key(Mark::MovedTo.annotation());
    let has_begun = volume.annotations().get(Mark::Shredded.annotation()).is_some_and(|value| value == "true");
    let is_asked_for =
        has_begun || is_noted(&volume) || own_secret.as_ref().is_some_and(|own| are_originals(&volume, own));
    if has_moved || !is_asked_for {
        return Ok(());
    }
    let volume = context.volumes.note_shredded(&volume).await?;
    context.keys(namespace).remove_text(secret).await?;
    context.keys(&context.volumes.namespace).remove_for_volume(name).await?;
    log::info!("shredded volume {name}: PVC {namespace}/{} and its Secret were deleted", holder.name);
    Ok(context.volumes.forget_secret(&volume).await?)
}

/// Reads the metadata of the volume's Secret. `None` also while that is being deleted, which no tenant can ask for.
async fn read_own_secret(context: &Context, name: &ObjectName) -> Result<Option<ObjectMeta>, kube::Error> {
    let secrets = Api::<Secret>::namespaced(context.client.clone(), context.volumes.namespace.as_str());
    let found = secrets.get_metadata_opt(name.as_str()).await?;
    Ok(found.map(|secret| secret.metadata).filter(|secret| secret.deletion_timestamp.is_none()))
}

/// Whether the key is still needed: the volume is bound, is promised to another PVC, or is about to be deleted.
async fn is_needed(context: &Context, retained: &Retained) -> Result<bool, kube::Error> {
    let volumes = Api::<PersistentVolume>::all(context.client.clone());
    if volumes.get_opt(retained.name.as_str()).await?.is_some_and(|volume| needs_key(volume, retained)) {
        return Ok(true);
    }
    // An administrator may have given the volume a PersistentVolume of another name, and with another Secret.
    let mut others = volumes.list(&ListParams::default()).await?.items;
    let handle = format!("{}/{}", context.volumes.namespace, retained.name);
    others.retain(|volume| {
        volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).is_some_and(|csi| csi.volume_handle == handle)
    });
    Ok(others.into_iter().any(|volume| needs_key(volume, retained)))
}

fn needs_key(volume: PersistentVolume, retained: &Retained) -> bool {
    let PersistentVolume { spec: Some(spec), status, .. } = volume else { return false };
    let is_bound = status.and_then(|status| status.phase).as_deref() == Some("Bound");
    let is_promised = spec.claim_ref.is_some_and(|pvc| pvc.uid != retained.holder.uid);
    is_bound || is_promised || spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
}

const INTERVAL: Wait = Wait { real: Duration::from_secs(5), short: Duration::from_secs(1) };
/// The pause after each volume, which bounds the requests however many volumes are retained.
const TIME_EACH: Duration = Duration::from_millis(500);
