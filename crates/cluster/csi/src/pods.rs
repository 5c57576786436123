//! Finds and deletes the pods of a node.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ListParams, Preconditions};
use kube::{Api, Client, ResourceExt};

/// Lists the pods of a node that have not ended.
pub async fn of_node(client: &Client, node: &str) -> Result<Vec<Pod>, kube::Error> {
    let selector = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
    Ok(Api::<Pod>::all(client.clone()).list(&ListParams::default().fields(&selector)).await?.items)
}

/// Lists all pods of a node.
pub async fn of_node_with_finished(client: &Client, node: &str) -> Result<Vec<Pod>, kube::Error> {
    let selector = format!("spec.nodeName={node}");
    Ok(Api::<Pod>::all(client.clone()).list(&ListParams::default().fields(&selector)).await?.items)
}

/// Whether all containers of the pod have ended for good.
pub fn has_finished(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// The object that makes a new pod in the place of this one.
pub fn controller(pod: &Pod) -> Option<&OwnerReference> {
    pod.owner_references().iter().find(|owner| owner.controller == Some(true))
}

/// The kind of the pod's controller, such as `StatefulSet`.
pub fn controller_kind(pod: &Pod) -> Option<&str> {
    Some(&controller(pod)?.kind)
}

/// The pod as `NAMESPACE/NAME`.
pub fn full_name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

/// Deletes this very pod, and no later pod of its name. It is no error if the pod has gone.
pub async fn delete(client: &Client, pod: &Pod, params: DeleteParams) -> Result<(), kube::Error> {
    let pods = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
    let params = params.preconditions(Preconditions { uid: pod.uid(), resource_version: None });
    match pods.delete(&pod.name_any(), &params).await {
        Err(kube::Error::Api(status)) if status.is_not_found() || status.is_conflict() => Ok(()),
        deleted => deleted.map(drop),
    }
}
