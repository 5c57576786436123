//! Recognizes helper PVCs: temporary PVCs through which CDI and Velero fill a volume for a PVC in another namespace.
//!
//! A helper carries a copy of the target PVC's annotations, which the target's user has chosen. So these annotations
//! must not select a Secret in the helper's namespace.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

/// Whether the PVC with this metadata is a helper of Velero, or a helper of CDI for a PVC in another namespace.
pub fn is_foreign(pvc: &ObjectMeta) -> bool {
    let is_of_velero = pvc.owner_references.iter().flatten().any(|owner| owner.kind == VELERO_RESTORE);
    is_of_velero || target_namespace(pvc).is_some_and(|target| Some(target) != pvc.namespace.as_deref())
}

/// Marks a PVC's `trimmed` metadata so that [`is_foreign`] stays true, if it is true for the `whole` metadata.
pub fn keep_mark(whole: &ObjectMeta, trimmed: &mut ObjectMeta) {
    if is_foreign(whole) {
        trimmed.owner_references = Some(vec![OwnerReference { kind: VELERO_RESTORE.to_owned(), ..Default::default() }]);
    }
}

fn target_namespace(pvc: &ObjectMeta) -> Option<&str> {
    pvc.annotations.as_ref()?.get(CDI_TARGET)?.split('/').next()
}

/// The annotation by which CDI names the PVC that a helper is for, as `NAMESPACE/NAME`.
const CDI_TARGET: &str = "cdi.kubevirt.io/events.source";
/// The kind of object that owns a helper of Velero's data mover.
const VELERO_RESTORE: &str = "DataDownload";

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn helpers_for_other_namespaces_are_foreign_also_when_trimmed() {
        let owner = |kind| json!([{"apiVersion": "v1", "kind": kind, "name": "a", "uid": "1"}]);
        for (annotations, owners, expected) in [
            (json!({CDI_TARGET: "vms/disk"}), Value::Null, true),
            (json!({CDI_TARGET: "images/disk"}), Value::Null, false),
            (Value::Null, owner("DataDownload"), true),
            (Value::Null, owner("DataVolume"), false),
        ] {
            let whole = json!({"namespace": "images", "annotations": annotations, "ownerReferences": owners});
            let (whole, mut trimmed) = (serde_json::from_value(whole).unwrap(), ObjectMeta::default());
            keep_mark(&whole, &mut trimmed);
            assert_eq!((is_foreign(&whole), is_foreign(&trimmed)), (expected, expected), "{whole:?}");
        }
    }
}
