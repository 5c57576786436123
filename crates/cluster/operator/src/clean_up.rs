//! Removes, once after each start, finalizers of Secrets whose PVCs are gone. Such finalizers come from the first
//! release, or from PVCs that somebody removed by force while no operator ran.
//!
//! This needs a permission that the operator usually lacks (`deploy/clean-up.yaml`), and does nothing without it.
//!
//! The first release also made a Role and a RoleBinding for each key. Both stay, because hosts beside the cluster read
//! their keys through them. Kubernetes deletes them with the key.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use crate::protection::SecretAt;
use crate::pvc::Pvc;
use keys::names::{OLD_SECRET_FINALIZER, SECRET_FINALIZER_PREFIX};

/// Cleans up if the operator may.
pub async fn run(client: &Client) {
    match release_secrets(client).await {
        Ok(0) => {}
        Ok(count) => log::info!("cleaned up: removed {count} finalizers of Secrets"),
        Err(kube::Error::Api(status)) if status.is_not_found() || status.is_forbidden() => {}
        Err(error) => log::warn!("cannot clean up finalizers of Secrets: {error}; the next start tries again"),
    }
}

/// Removes the finalizers of PVCs that do not exist, and returns their number.
async fn release_secrets(client: &Client) -> Result<usize, kube::Error> {
    // The Secrets are listed first. A PVC that is made meanwhile is then in the second list.
    let secrets = Api::<Secret>::all(client.clone()).list_metadata(&ListParams::default()).await?;
    let pvcs = Api::<PersistentVolumeClaim>::all(client.clone()).list(&ListParams::default()).await?;
    let mut uids = HashSet::new();
    let mut named_secrets = HashSet::new();
    for pvc in pvcs.iter().filter_map(Pvc::new) {
        uids.insert(pvc.uid);
        for name in pvc.secrets() {
            named_secrets.insert(format!("{}/{name}", pvc.namespace));
        }
    }

    let mut count = 0;
    for secret in secrets {
        let namespace = secret.namespace().unwrap_or_default();
        let name = secret.name_any();
        let is_named = named_secrets.contains(&format!("{namespace}/{name}"));
        let mut orphans = secret.finalizers().to_vec();
        orphans.retain(|finalizer| match finalizer.strip_prefix(SECRET_FINALIZER_PREFIX) {
            Some(uid) => !uids.contains(uid),
            None => finalizer == OLD_SECRET_FINALIZER && !is_named,
        });
        if !orphans.is_empty() {
            SecretAt { client, namespace: &namespace, name: &name }.remove_finalizers(&orphans).await?;
            count += orphans.len();
        }
    }
    Ok(count)
}
