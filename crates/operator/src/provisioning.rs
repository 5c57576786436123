//! Has a PVC's volume wait for the PVC's key.
//!
//! A moment after a PVC's creation, Kubernetes writes an annotation on it, which tells the provisioner to make the volume. The
//! key may not be there yet. The provisioner would fail and warn on the PVC, and `virtctl image-upload` gives up at such a
//! warning. So the answer to an API server's review of that change takes the annotation out again. The
//! [`reconciler`](super::reconciler) writes it later, together with the name of the PVC's key.
//!
//! No change is ever refused. Without an answer, the provisioner fails and tries again.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, Operation};
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use super::admission::{BadReview, parse};
use super::pvc::Pvc;
use super::{classes, encryption};
use keys::names::{OLD_PROVISIONER_ANNOTATION, PROVISIONER_ANNOTATION, SECRET_NAME_ANNOTATION};

/// Answers the review of a changed PVC. sealblk encrypts the volumes of `provisioners`.
///
/// # Errors
///
/// [`BadReview`] if it is none.
pub async fn review(client: &Client, provisioners: &[String], body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<PersistentVolumeClaim>(body)?;
    let mut response = AdmissionResponse::from(&request);
    if let Some(pvc) = pvc_without_key(&request) {
        match classes::storage(client, pvc.class_name()).await {
            Ok(storage) => {
                if let Ok(Some(_)) = encryption::requested_form(pvc.object.labels(), &storage, provisioners) {
                    let patch = serde_json::from_value(take_back(pvc.object))?;
                    response = response.with_patch(patch).expect("a JSON patch is JSON");
                }
            }
            Err(error) => log::warn!("cannot read the StorageClass of PVC {}: {error}", request.name),
        }
    }
    Ok(serde_json::to_vec(&response.into_review())?)
}

/// The PVC, if this change tells a provisioner to make its volume, and its key is not settled.
fn pvc_without_key(request: &AdmissionRequest<PersistentVolumeClaim>) -> Option<Pvc<'_>> {
    let (old, new) = (request.old_object.as_ref()?, request.object.as_ref()?);
    let has = |pvc: &PersistentVolumeClaim, name| pvc.annotations().contains_key(name);
    let is_told = has(new, PROVISIONER_ANNOTATION) && !has(old, PROVISIONER_ANNOTATION);
    let pvc = Pvc::new(new).filter(|_| request.operation == Operation::Update && is_told)?;
    // It may have copied the name from another PVC, and gets a key of its own then.
    let is_own = new.annotations().get(SECRET_NAME_ANNOTATION).is_some_and(|name| name == pvc.own_secret.as_str());
    let may_be_copied = pvc.named_uid().is_some() || pvc.is_foreign_helper() && !is_own;
    let waits = !has(new, SECRET_NAME_ANNOTATION) || may_be_copied && !pvc.is_told();
    (waits && !pvc.is_bound() && !pvc.is_populated()).then_some(pvc)
}

/// A JSON patch that removes the annotation, under its older name as well.
fn take_back(pvc: &PersistentVolumeClaim) -> Value {
    let names = [PROVISIONER_ANNOTATION, OLD_PROVISIONER_ANNOTATION];
    let present = names.into_iter().filter(|&name| pvc.annotations().contains_key(name));
    let path = |name: &str| format!("/metadata/annotations/{}", name.replace('/', "~1"));
    present.map(|name| json!({ "op": "remove", "path": path(name) })).collect()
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
