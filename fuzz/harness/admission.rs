//! Untrusted bytes as an admission review.

use kube::ResourceExt;

use super::{new_pvc, parse};
use crate::encryption::{self, Class, Storage};

/// Checks the PVC of a review for each state that the cluster could be in. Asserts that its deletion would release the
/// key that it names.
pub fn review(bytes: &[u8]) -> bool {
    let Ok(request) = parse(bytes) else { return false };
    let Some(pvc) = new_pvc(&request) else { return false };
    // The PVC's labels double as the parameters of its storage class.
    let (labels, name) = (pvc.object.labels(), pvc.class_name().unwrap_or_default().to_owned());
    let class = Class { name: name.clone(), provisioner: "ours".to_owned(), parameters: labels.clone() };
    for storage in [Storage::Existing, Storage::Class(class), Storage::Unknown(name)] {
        for provisioners in [vec!["ours".to_owned()], Vec::new()] {
            let _ = encryption::requested_form(labels, &storage, &provisioners);
        }
    }
    let (_, names) = (pvc.label_value(), pvc.secrets());
    if let Ok(key) = pvc.key() {
        assert!(names.contains(key.name()), "a deleted PVC would not release its key");
    }
    true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use keys::names::{ENCRYPTION, KEY_FORM, SECRET_NAME_ANNOTATION, SECRET_NAMESPACE_ANNOTATION};

    #[test]
    fn seeds_are_up_to_date() {
        let annotations = json!({SECRET_NAME_ANNOTATION: "key", SECRET_NAMESPACE_ANNOTATION: "vms"});
        let other = json!({"volume.beta.kubernetes.io/storage-class": "old"});
        for (name, mut metadata) in [
            ("claim", json!({"name": "disk", "labels": {ENCRYPTION: "true", KEY_FORM: "wrapped"}})),
            ("claim-annotated", json!({"generateName": "disk-", "annotations": annotations})),
            ("claim-half-annotated", json!({"name": "disk", "annotations": other})),
            ("claim-unlabelled", json!({"name": "disk", "labels": {}})),
        ] {
            metadata["namespace"] = "vms".into();
            metadata["uid"] = "9e107d9d-372b-4eb6-9826-bd817d542a41".into();
            let kind = json!({"group": "", "version": "v1", "kind": "PersistentVolumeClaim"});
            let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": {
                "uid": "5b8e7ad0-1c41-4d1e-9a53-f1f3a2ab3f10",
                "operation": "CREATE",
                "kind": kind,
                "resource": {"group": "", "version": "v1", "resource": "persistentvolumeclaims"},
                "namespace": "vms",
                "userInfo": {},
                "dryRun": false,
                "object": {"metadata": metadata, "spec": {"storageClassName": "fast"}},
            }});
            seeds::assert_seed("cluster", name, review.to_string().as_bytes());
        }
    }
}
