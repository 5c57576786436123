//! Deletes the key of a retained volume when its tenant has shredded the disk.
//!
//! With the reclaim policy Retain, a volume stays after its PVC, and so does the volume's Secret. To shred a disk, a tenant deletes
//! the PVC and then the PVC's Secret. The volume's Secret follows that one. The deletion of a whole namespace shreds nothing.
//! Nor is a deleted volume shredded that stays for its snapshots: the driver deletes its key with the last one.
//!
//! The controller may not watch Secrets, so it looks for each such Secret from time to time. What the watches have shown only chooses
//! the volumes to look at: before a key is deleted, everything is read anew.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace as NamespaceObject, PersistentVolume, Secret};
use kube::{Api, Client, ResourceExt};

use super::reconciler::{PATIENCE, Reconciler};
use super::volume_keys::VolumeKeys;
use keys::KeyError;
use keys::names::{Namespace, ObjectName};
use process::log_limit::LogLimit;
use view_store::kubernetes::Holder;

#[derive(Debug, thiserror::Error)]
enum ShredError {
    #[error(transparent)]
    Cluster(#[from] kube::Error),
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Works until the caller drops the future.
pub(super) async fn run(reconciler: &Reconciler) {
    let log_limit = LogLimit::new(5, Duration::from_secs(3600));
    // Without the PVCs, every volume would seem to have none.
    if reconciler.store.wait_until_ready().await.is_err() {
        return;
    }
    loop {
        tokio::time::sleep(INTERVAL).await;
        for volume in reconciler.volumes.store.state() {
            let holder = volume.spec.pvc.as_ref();
            let holder = holder.filter(|holder| !volume.spec.kept_for_snapshots && !reconciler.has_seen(holder));
            let (Some(holder), Ok(name)) = (holder, volume.name_any().parse()) else { continue };
            let Some(secret) = secret_of(holder) else { continue };
            if let Err(error) = look(reconciler, &name, holder, secret).await
                && let Some(held_back) = log_limit.allow()
            {
                log::warn!("cannot tell whether volume {name} was shredded: {error}{held_back}");
            }
            tokio::time::sleep(TIME_EACH).await;
        }
    }
}

/// The PVC's Secret, once the controller has noted it, and until it is known to be gone.
fn secret_of(holder: &Holder) -> Option<(Namespace, ObjectName)> {
    holder.namespace_uid.as_ref()?;
    Some((holder.namespace.parse().ok()?, holder.secret_name.as_deref()?.parse().ok()?))
}

async fn look(
    reconciler: &Reconciler,
    name: &ObjectName,
    holder: &Holder,
    (namespace, secret): (Namespace, ObjectName),
) -> Result<(), ShredError> {
    let (client, volumes) = (&reconciler.client, &reconciler.volumes);
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace.as_str());
    if secrets.get_metadata_opt(secret.as_str()).await?.is_some() || is_needed(client, name, holder).await? {
        return Ok(());
    }
    let volume = volumes.get(name).await?.filter(|volume| volume.spec.pvc.as_ref() == Some(holder));
    // The driver notes that before the PersistentVolume goes.
    let Some(volume) = volume.filter(|volume| !volume.spec.kept_for_snapshots) else { return Ok(()) };
    // The controller reads the namespace after the Secret, because Kubernetes marks a namespace as deleted before its Secrets.
    let found = Api::<NamespaceObject>::all(client.clone()).get_metadata_opt(namespace.as_str()).await?;
    if found.is_some_and(|found| found.metadata.deletion_timestamp.is_none() && found.uid() == holder.namespace_uid) {
        VolumeKeys::new(client.clone(), &volumes.namespace, PATIENCE).remove_for_volume(name).await?;
        log::info!("shredded volume {name}: PVC {namespace}/{} and its Secret were deleted", holder.name);
    }
    Ok(volumes.forget_secret(&volume).await?)
}

/// Whether the volume has a PVC or is meant for one, or is about to be deleted, for which the driver needs its key.
async fn is_needed(client: &Client, name: &ObjectName, holder: &Holder) -> Result<bool, kube::Error> {
    let volume = Api::<PersistentVolume>::all(client.clone()).get_opt(name.as_str()).await?;
    let Some(PersistentVolume { spec: Some(spec), status, .. }) = volume else { return Ok(false) };
    let is_bound = status.and_then(|status| status.phase).as_deref() == Some("Bound");
    let is_promised = spec.claim_ref.is_some_and(|pvc| pvc.uid != holder.uid);
    Ok(is_bound || is_promised || spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete"))
}

const INTERVAL: Duration = Duration::from_secs(5);
/// Bounds the requests to two a second, however many volumes are retained.
const TIME_EACH: Duration = Duration::from_millis(500);
