//! Keeps the operator's rights on the keys of a namespace that is being deleted, until its PVCs are let go.
//!
//! Where those rights come from a RoleBinding, Kubernetes would delete that first, and the operator's finalizers would stay for ever.
//! The conditions in `deploy/webhooks.yaml` pick out these deletions. Kubernetes repeats a refused one.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::ListParams;
use kube::core::DynamicObject;
use kube::core::admission::AdmissionResponse;
use kube::{Api, Client, ResourceExt};

use crate::review::{BadReview, encode, parse};
use keys::names::{Namespace, PVC_FINALIZER};

/// Answers the review of the deletion of a RoleBinding.
pub async fn review(client: &Client, body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<DynamicObject>(body)?;
    let response = AdmissionResponse::from(&request);
    // An API server before 1.28 ignores the conditions.
    let role = request.old_object.as_ref().map(|binding| &binding.data["roleRef"]["name"]);
    if !request.name.is_empty() || role.is_none_or(|role| role != KEYS_ROLE) {
        return encode(response);
    }
    // Everybody on the network can send a review, and this name goes into the path of a request.
    let Ok(namespace) = request.namespace.as_deref().unwrap_or_default().parse::<Namespace>() else {
        return encode(response);
    };
    match has_held_pvc(client, &namespace).await {
        Ok(false) => encode(response),
        Ok(true) => encode(response.deny("sealblk needs this RoleBinding until the namespace's PVCs are deleted")),
        Err(error) => {
            log::warn!("cannot list the PVCs of {namespace}: {error}");
            encode(response.deny("sealblk cannot tell whether the namespace's PVCs are deleted"))
        }
    }
}

async fn has_held_pvc(client: &Client, namespace: &Namespace) -> Result<bool, kube::Error> {
    let pvcs = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace.as_str());
    let mut params = ListParams::default().limit(PAGE_OBJECTS);
    loop {
        let page = pvcs.list_metadata(&params).await?;
        if page.items.iter().any(|pvc| pvc.finalizers().iter().any(|finalizer| finalizer == PVC_FINALIZER)) {
            return Ok(true);
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(false);
        }
    }
}

const KEYS_ROLE: &str = "sealblk-controller-keys";
/// The metadata of a PVC can take 256 KiB, and the operator has little memory.
const PAGE_OBJECTS: u32 = 50;
