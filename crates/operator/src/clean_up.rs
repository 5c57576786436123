//! Removes, once after each start, finalizers of Secrets whose PVCs are gone: those of the first release, and those
//! of PVCs that somebody removed by force while no controller ran.
//!
//! This takes a permission that the controller usually does not have (`deploy/clean-up.yaml`). Without it this does
//! nothing.
//!
//! The first release also made a Role and a RoleBinding for each key. They stay, because hosts beside the cluster read
//! their keys by them. Kubernetes deletes them with the key.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use super::protection::remove_finalizers;
use super::pvc::Pvc;
use keys::names::{OLD_SECRET_FINALIZER, SECRET_FINALIZER_PREFIX};

/// Cleans up if the controller may.
pub async fn run(client: &Client) {
    match release_secrets(client).await {
        Ok(0) => {}
        Ok(count) => log::info!("cleaned up: removed {count} finalizers of Secrets"),
        Err(kube::Error::Api(status)) if status.is_not_found() || status.is_forbidden() => {}
        Err(error) => log::warn!("cannot clean up finalizers of Secrets: {error}; the next start tries again"),
    }
}

/// Removes the finalizers of PVCs that do not exist.
async fn release_secrets(client: &Client) -> Result<usize, kube::Error> {
    // The Secrets first: a PVC that is made meanwhile is then in the second list.
    let secrets = Api::<Secret>::all(client.clone()).list_metadata(&ListParams::default()).await?;
    let pvcs = Api::<PersistentVolumeClaim>::all(client.clone()).list(&ListParams::default()).await?;
    let pvcs: Vec<Pvc<'_>> = pvcs.iter().filter_map(Pvc::new).collect();
    let uids: HashSet<&str> = pvcs.iter().map(|pvc| pvc.uid).collect();
    let used: HashSet<(String, String)> = pvcs
        .iter()
        .flat_map(|pvc| pvc.secrets().into_iter().map(|name| (pvc.namespace.to_string(), name.to_string())))
        .collect();
    let mut count = 0;
    for secret in secrets {
        let at = (secret.namespace().unwrap_or_default(), secret.name_any());
        let is_left = |finalizer: &&String| match finalizer.strip_prefix(SECRET_FINALIZER_PREFIX) {
            Some(uid) => !uids.contains(uid),
            None => *finalizer == OLD_SECRET_FINALIZER && !used.contains(&at),
        };
        let left: Vec<String> = secret.finalizers().iter().filter(is_left).cloned().collect();
        if !left.is_empty() {
            remove_finalizers(client, (&at.0, &at.1), &left).await?;
            count += left.len();
        }
    }
    Ok(count)
}
