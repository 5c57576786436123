//! Names the volume's Secret, which is beside its `Volume` object, in a new PersistentVolume.
//!
//! The provisioner writes into a PersistentVolume what the StorageClass says: the Secret in the namespace of the PVC
//! for which the volume was made. Neither a class nor a PersistentVolume can be changed afterwards, but a volume can
//! get a PVC in another namespace. So the driver names the volume's Secret in the attribute [`KEY_SECRET_ATTRIBUTE`],
//! and this webhook copies that name into the fields that the kubelet and the provisioner read.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::review::{BadReview, admit, parse};
use keys::names::{
    CSI_DRIVER, DELETION_SECRET_NAME_ANNOTATION, DELETION_SECRET_NAMESPACE_ANNOTATION, KEY_SECRET_ATTRIBUTE, Namespace,
    ObjectName,
};

/// Answers the review of a PersistentVolume.
pub fn review(body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<PersistentVolume>(body)?;
    admit(&request, request.object.as_ref().and_then(name_key))
}

/// The JSON patch that names the volume's Secret. `None` if the driver has named none.
fn name_key(volume: &PersistentVolume) -> Option<Value> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    if csi.driver != CSI_DRIVER {
        return None;
    }
    let (namespace, name) = csi.volume_attributes.as_ref()?.get(KEY_SECRET_ATTRIBUTE)?.split_once('/')?;
    if namespace.parse::<Namespace>().is_err() || name.parse::<ObjectName>().is_err() {
        return None;
    }
    let mut annotations = volume.annotations().clone();
    annotations.insert(DELETION_SECRET_NAMESPACE_ANNOTATION.to_owned(), namespace.to_owned());
    annotations.insert(DELETION_SECRET_NAME_ANNOTATION.to_owned(), name.to_owned());
    Some(json!([
        {"op": "add", "path": "/spec/csi/nodeStageSecretRef", "value": {"namespace": namespace, "name": name}},
        {"op": "add", "path": "/metadata/annotations", "value": annotations},
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_names_the_secret_that_the_driver_has_said() {
        let volume = |driver: &str, secret: &str| {
            let pvcs = json!({"namespace": "vms", "name": "storageos-volume-key-1-text"});
            let csi = json!({
                "driver": driver, "volumeHandle": "sealblk-system/pvc-1", "nodeStageSecretRef": pvcs,
                "volumeAttributes": {KEY_SECRET_ATTRIBUTE: secret},
            });
            let metadata = json!({"name": "pvc-1", "annotations": {"other": "kept"}});
            name_key(&serde_json::from_value(json!({"metadata": metadata, "spec": {"csi": csi}})).unwrap())
        };
        let patch = volume(CSI_DRIVER, "sealblk-system/pvc-1").unwrap();
        assert_eq!(patch[0]["value"], json!({"namespace": "sealblk-system", "name": "pvc-1"}));
        let annotations = json!({
            "other": "kept", DELETION_SECRET_NAMESPACE_ANNOTATION: "sealblk-system", DELETION_SECRET_NAME_ANNOTATION: "pvc-1",
        });
        assert_eq!(patch[1]["value"], annotations);
        for (driver, secret) in [("other", "sealblk-system/pvc-1"), (CSI_DRIVER, "pvc-1"), (CSI_DRIVER, "a/../b")] {
            assert_eq!(volume(driver, secret), None);
        }
        assert_eq!(name_key(&PersistentVolume::default()), None);
    }
}
