//! Makes a PVC's volume wait for the PVC's key.
//!
//! A moment after a PVC's creation, Kubernetes writes an annotation on it that tells the provisioner to make the
//! volume. The key may not exist yet. The provisioner would fail and warn on the PVC, and `virtctl image-upload` gives
//! up at such a warning. So this webhook takes the annotation out of the change. [`own_key`](crate::own_key) writes the
//! annotation later, together with the name of the PVC's key.
//!
//! Kubernetes tries again after each change of the PVC, and so writes at the same time as the operator. It would report
//! a conflict as `ProvisioningFailed`. So an attempt that the operator has overtaken becomes a change of nothing.
//!
//! No change is ever refused. If the webhook does not answer, the provisioner fails and tries again.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::core::admission::{AdmissionRequest, Operation};
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use crate::pvc::Pvc;
use crate::review::{BadReview, admit, annotation_path, parse};
use crate::{classes, encryption};
use keys::names::{OLD_PROVISIONER_ANNOTATION, PROVISIONER_ANNOTATION, SECRET_NAME_ANNOTATION};

/// Answers the review of a changed PVC. sealblk encrypts the volumes of `provisioners`.
pub async fn review(client: &Client, provisioners: &[String], body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<PersistentVolumeClaim>(body)?;
    let Some(pvc) = pvc_without_key(&request) else { return admit(&request, None) };
    let storage = match classes::storage(client, pvc.class_name()).await {
        Ok(storage) => storage,
        Err(error) => {
            log::warn!("cannot read the StorageClass of PVC {}: {error}", request.name);
            return admit(&request, None);
        }
    };
    match encryption::requested_form(pvc.object.labels(), &storage, provisioners) {
        Ok(Some(_)) => match overtaking(&request) {
            Some(stored) => {
                admit(&request, Some(json!([{ "op": "replace", "path": "/metadata", "value": stored.metadata }])))
            }
            None => admit(&request, Some(take_back(pvc.object))),
        },
        Ok(None) | Err(_) => admit(&request, None),
    }
}

/// Returns the PVC if this change tells a provisioner to make its volume, and its key is not settled.
fn pvc_without_key(request: &AdmissionRequest<PersistentVolumeClaim>) -> Option<Pvc<'_>> {
    let old = request.old_object.as_ref()?;
    let new = request.object.as_ref()?;
    let names_provisioner = |pvc: &PersistentVolumeClaim| pvc.annotations().contains_key(PROVISIONER_ANNOTATION);
    let is_older_order = names_provisioner(old) && overtaking(request).is_none();
    if request.operation != Operation::Update || is_older_order || !names_provisioner(new) {
        return None;
    }
    let pvc = Pvc::new(new)?;
    if pvc.is_bound() || pvc.is_populated() {
        return None;
    }
    let Some(secret) = new.annotations().get(SECRET_NAME_ANNOTATION) else { return Some(pvc) };
    // The PVC may have copied the Secret's name from another PVC. It then gets a key of its own.
    let may_be_copied = pvc.named_uid().is_some() || (pvc.is_foreign_helper() && secret != pvc.own_secret.as_str());
    if may_be_copied && !pvc.is_told() { Some(pvc) } else { None }
}

/// Returns the stored PVC if this change was made from an earlier version of it, and brings nothing but the order.
fn overtaking(request: &AdmissionRequest<PersistentVolumeClaim>) -> Option<&PersistentVolumeClaim> {
    let stored = request.old_object.as_ref()?;
    let new = request.object.as_ref()?;
    let is_order = |name: &str| [PROVISIONER_ANNOTATION, OLD_PROVISIONER_ANNOTATION].contains(&name);
    let is_stale = new.resource_version()? != stored.resource_version()?;
    let brings_nothing = new.spec == stored.spec
        && new
            .annotations()
            .iter()
            .all(|(name, value)| is_order(name) || stored.annotations().get(name) == Some(value))
        && new.labels().iter().all(|(name, value)| stored.labels().get(name) == Some(value))
        && new.finalizers().iter().all(|finalizer| stored.finalizers().contains(finalizer));
    if is_stale && brings_nothing && stored.metadata.deletion_timestamp.is_none() { Some(stored) } else { None }
}

/// The JSON patch that removes the provisioner's annotation, also under its older name.
fn take_back(pvc: &PersistentVolumeClaim) -> Value {
    let mut steps = Vec::new();
    for name in [PROVISIONER_ANNOTATION, OLD_PROVISIONER_ANNOTATION] {
        if pvc.annotations().contains_key(name) {
            steps.push(json!({ "op": "remove", "path": annotation_path(name) }));
        }
    }
    Value::Array(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(operation: &str, old: Value, new: Value, volume: &str) -> AdmissionRequest<PersistentVolumeClaim> {
        let pvc = |annotations: Value| {
            let metadata = json!({ "namespace": "vms", "name": "disk", "uid": "5b8e", "annotations": annotations });
            json!({ "metadata": metadata, "spec": { "volumeName": volume } })
        };
        let kind = json!({ "group": "", "version": "v1", "kind": "PersistentVolumeClaim" });
        let resource = json!({ "group": "", "version": "v1", "resource": "persistentvolumeclaims" });
        let request = json!({
            "uid": "1", "kind": kind, "resource": resource, "operation": operation, "name": "disk", "userInfo": {},
            "object": pvc(new), "oldObject": pvc(old),
        });
        serde_json::from_value(request).unwrap()
    }

    #[test]
    fn volume_waits_only_for_a_key_that_nothing_names() {
        let told = json!({ PROVISIONER_ANNOTATION: "csi.sealblk.io", OLD_PROVISIONER_ANNOTATION: "csi.sealblk.io" });
        let named = json!({ PROVISIONER_ANNOTATION: "csi.sealblk.io", SECRET_NAME_ANNOTATION: "key" });
        let waits = |operation, old, new, volume| {
            pvc_without_key(&request(operation, old, new, volume)).map(|pvc| take_back(pvc.object))
        };
        let patch = waits("UPDATE", json!({}), told.clone(), "").unwrap();
        let paths = ["volume.kubernetes.io~1storage-provisioner", "volume.beta.kubernetes.io~1storage-provisioner"];
        let removal = |name| json!({ "op": "remove", "path": format!("/metadata/annotations/{name}") });
        assert_eq!(patch, Value::from(paths.map(removal).to_vec()));

        assert_eq!(waits("UPDATE", json!({}), named, ""), None);
        let naming = |uid: &str| json!({ PROVISIONER_ANNOTATION: "csi.sealblk.io", SECRET_NAME_ANNOTATION: format!("storageos-volume-key-{uid}") });
        assert_eq!(waits("UPDATE", json!({}), naming("5b8e"), ""), None);
        assert!(waits("UPDATE", json!({}), naming("7c9f"), "").is_some(), "the key of another PVC");
        assert_eq!(waits("UPDATE", told.clone(), told.clone(), ""), None, "an older order stays");
        assert_eq!(waits("UPDATE", json!({}), told.clone(), "pv"), None);
        assert_eq!(waits("CREATE", json!({}), told, ""), None);
        assert_eq!(waits("UPDATE", json!({}), json!({}), ""), None);
    }
}
