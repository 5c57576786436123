//! Keeps the key of an [earlier version's](crate::earlier) volume until the volume is deleted.
//!
//! Kubernetes deletes a PVC first, and its volume afterwards. The driver needs the key to delete the volume, but the
//! key's Secret may be gone by then: with a namespace, everything in it is deleted at once. So before a PVC goes, the
//! operator copies the key to its own namespace, and names the copy in the PersistentVolume. Kubernetes deletes the
//! copy together with the PersistentVolume.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use crate::pvc::Pvc;
use crate::volume_keys::VolumeKeys;
use keys::KeyError;
use keys::names::{
    DELETION_SECRET_NAME_ANNOTATION, DELETION_SECRET_NAMESPACE_ANNOTATION, Namespace, ObjectName, original_of,
};

/// Why the key was not kept.
#[derive(Debug, thiserror::Error)]
pub enum LastKeyError {
    #[error(transparent)]
    Volume(#[from] kube::Error),
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Keeps the key of a PVC that is about to go. Does nothing if the volume is retained, or if another provisioner has
/// made it.
pub async fn keep(client: &Client, pvc: &Pvc<'_>, provisioners: &[String]) -> Result<(), LastKeyError> {
    let Some(name) = pvc.volume_name() else { return Ok(()) };
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let Some(volume) = volumes.get_opt(name).await? else { return Ok(()) };
    let Some((namespace, secret)) = secret_for_deletion(&volume, pvc, provisioners) else { return Ok(()) };
    let Ok(home) = client.default_namespace().parse::<Namespace>() else { return Ok(()) };
    if namespace == home {
        return Ok(());
    }
    let Ok(copy) = name.parse::<ObjectName>() else { return Ok(()) };
    let owner = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "name": name, "uid": volume.metadata.uid });
    let mut keys = VolumeKeys::new(client.clone(), &namespace);
    let Some(copy) = keys.copy_text(&secret, &home, &copy, &owner).await? else { return Ok(()) };
    let annotations = json!({
        DELETION_SECRET_NAME_ANNOTATION: copy.as_str(), DELETION_SECRET_NAMESPACE_ANNOTATION: home.as_str(),
    });
    let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
    volumes.patch_metadata(name, &PatchParams::default(), &patch).await?;
    Ok(())
}

/// The Secret whose copy the provisioner would hand to the driver for the deletion of the volume.
fn secret_for_deletion(
    volume: &PersistentVolume,
    pvc: &Pvc<'_>,
    provisioners: &[String],
) -> Option<(Namespace, ObjectName)> {
    let spec = volume.spec.as_ref()?;
    let is_ours = provisioners.contains(&spec.csi.as_ref()?.driver);
    let will_be_deleted = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    // A PVC may name any volume, also one that is not for it.
    let is_bound = spec.claim_ref.as_ref()?.uid.as_deref() == Some(pvc.uid);
    if !is_ours || !will_be_deleted || !is_bound {
        return None;
    }
    let namespace = volume.annotations().get(DELETION_SECRET_NAMESPACE_ANNOTATION)?.parse().ok()?;
    let copy = volume.annotations().get(DELETION_SECRET_NAME_ANNOTATION)?.parse().ok()?;
    Some((namespace, original_of(&copy)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_key_of_the_pvcs_own_volume_is_kept() {
        let metadata = json!({ "namespace": "vms", "name": "disk", "uid": "5b8e" });
        let pvc = serde_json::from_value(json!({ "metadata": metadata, "spec": { "volumeName": "pv" } })).unwrap();
        let pvc = Pvc::new(&pvc).unwrap();
        let kept = |driver: &str, policy: &str, uid: &str, namespace: &str, secret: &str| {
            let annotations =
                json!({ DELETION_SECRET_NAME_ANNOTATION: secret, DELETION_SECRET_NAMESPACE_ANNOTATION: namespace });
            let volume = json!({ "metadata": { "annotations": annotations }, "spec": {
                "csi": { "driver": driver, "volumeHandle": "vms/pv" }, "claimRef": { "uid": uid },
                "persistentVolumeReclaimPolicy": policy,
            } });
            secret_for_deletion(&serde_json::from_value(volume).unwrap(), &pvc, &["ours".to_owned()])
        };
        assert_eq!(
            kept("ours", "Delete", "5b8e", "vms", "key-text"),
            Some(("vms".parse().unwrap(), "key".parse().unwrap()))
        );
        for other in [
            kept("theirs", "Delete", "5b8e", "vms", "key-text"),
            kept("ours", "Retain", "5b8e", "vms", "key-text"),
            kept("ours", "Delete", "7c9f", "vms", "key-text"),
            kept("ours", "Delete", "5b8e", "vms", "key"),
        ] {
            assert_eq!(other, None);
        }
    }
}
