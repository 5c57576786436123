//! What a recovery needs to make the objects of a volume again.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, VolumeNodeAffinity};
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{BindingHistory, Record, RecordedHolds};
use keys::names::{
    CSI_DRIVER, DELETION_SECRET_NAME_ANNOTATION, DELETION_SECRET_NAMESPACE_ANNOTATION, KEY_SECRET_ATTRIBUTE,
    KIND_ATTRIBUTE, SECRET_NAME_ANNOTATION, SECRET_NAMESPACE_ANNOTATION,
};
use model::ViewNumber;
use view_store::kubernetes::{Holder, Size, Spec, VolumeName};

/// The objects of one volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Description {
    /// The `Volume` and its Secret, as `NAMESPACE/NAME`.
    pub object: String,
    /// The spec without its members, which the view has.
    pub spec: Spec,
    /// `None` if no PersistentVolume of the volume was ever seen.
    pub binding: Option<Binding>,
    #[serde(default)]
    pub is_shredded: bool,
    #[serde(default, skip_serializing_if = "RecordedHolds::is_empty")]
    pub clones: RecordedHolds,
    /// The number of the volume's last recovery. A copy that nobody has opened since knows nothing else of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<ViewNumber>,
}

/// The way in which Kubernetes has had a volume last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Binding {
    pub persistent_volume: PersistentVolumeRecord,
    /// `None` if the PVC was deleted.
    pub pvc: Option<PvcRecord>,
    /// True if the PVC's namespace has the label for backups.
    #[serde(default)]
    pub has_backups: bool,
    /// Changes with the PVC and the reclaim policy: see [`BindingHistory`].
    #[serde(default)]
    pub number: u64,
    /// The history of the `Volume` that has had this binding.
    #[serde(default)]
    pub history: BindingHistory,
}

/// The fields of a PersistentVolume that do not follow from the `Volume`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PersistentVolumeRecord {
    pub name: String,
    reclaim_policy: Option<String>,
    storage_class: Option<String>,
    attributes_class: Option<String>,
    access_modes: Option<Vec<String>>,
    volume_mode: Option<String>,
    mount_options: Option<Vec<String>>,
    fs_type: Option<String>,
    node_affinity: Option<VolumeNodeAffinity>,
}

/// The fields of a PVC that do not follow from its PersistentVolume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PvcRecord {
    pub namespace: String,
    pub name: String,
    labels: BTreeMap<String, String>,
}

/// What a recovery asks of the controller, in the mark of a `Volume`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecoveryRequest {
    /// The PVC that a new PersistentVolume is to name. `None` if the volume needs no PersistentVolume.
    pub claim: Option<Holder>,
    pub needs_secret: bool,
}

impl Description {
    pub fn new(object: &VolumeName, spec: &Spec, binding: Option<Binding>) -> Description {
        let mut spec = Spec { members: Vec::new(), replicas_label: None, ..spec.clone() };
        // The objects of a recovery have other UIDs.
        if let Some(holder) = &mut spec.pvc {
            holder.uid = None;
            holder.namespace_uid = None;
        }
        Description {
            object: object.to_string(),
            spec,
            binding,
            is_shredded: false,
            clones: RecordedHolds::default(),
            recovered: None,
        }
    }

    pub fn pvc(&self) -> Option<&PvcRecord> {
        self.binding.as_ref()?.pvc.as_ref()
    }
}

impl Binding {
    /// The PVC, as `NAMESPACE/NAME`.
    pub fn pvc_name(&self) -> Option<String> {
        self.pvc.as_ref().map(|pvc| format!("{}/{}", pvc.namespace, pvc.name))
    }

    /// The PVC that the `Volume` named when the records got this binding.
    pub fn last_holder<'a>(&self, records: &'a [Record]) -> Option<&'a Holder> {
        let record = records.iter().find(|record| record.description.binding.as_ref() == Some(self))?;
        record.description.spec.pvc.as_ref()
    }

    pub fn is_retained(&self) -> bool {
        self.persistent_volume.reclaim_policy.as_deref() == Some("Retain")
    }
}

impl PersistentVolumeRecord {
    pub fn of(volume: &PersistentVolume) -> PersistentVolumeRecord {
        let spec = volume.spec.clone().unwrap_or_default();
        PersistentVolumeRecord {
            name: volume.name_any(),
            reclaim_policy: spec.persistent_volume_reclaim_policy,
            storage_class: spec.storage_class_name,
            attributes_class: spec.volume_attributes_class_name,
            access_modes: spec.access_modes,
            volume_mode: spec.volume_mode,
            mount_options: spec.mount_options,
            fs_type: spec.csi.and_then(|csi| csi.fs_type),
            node_affinity: spec.node_affinity,
        }
    }

    /// The PersistentVolume that a PVC is about to get. Its reclaim policy is not known yet.
    pub fn expected(name: &str, pvc: &PersistentVolumeClaim) -> PersistentVolumeRecord {
        let spec = pvc.spec.clone().unwrap_or_default();
        PersistentVolumeRecord {
            name: name.to_owned(),
            reclaim_policy: None,
            storage_class: spec.storage_class_name,
            attributes_class: spec.volume_attributes_class_name,
            access_modes: spec.access_modes,
            volume_mode: spec.volume_mode,
            mount_options: None,
            fs_type: None,
            node_affinity: None,
        }
    }

    /// The PersistentVolume of a `Volume`, for the PVC in `claim`. One without a PVC is retained, as Kubernetes would delete it at once.
    pub fn manifest(&self, object: &VolumeName, spec: &Spec, claim: &Holder, has_pvc: bool) -> Value {
        let mut attributes = json!({KEY_SECRET_ATTRIBUTE: object.to_string()});
        if !spec.kind.is_disk() {
            attributes[KIND_ATTRIBUTE] = json!(spec.kind.name());
        }
        let annotations = json!({
            "pv.kubernetes.io/provisioned-by": CSI_DRIVER,
            DELETION_SECRET_NAMESPACE_ANNOTATION: object.namespace(),
            DELETION_SECRET_NAME_ANNOTATION: object.name(),
        });
        json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": self.name, "annotations": annotations},
            "spec": {
                "accessModes": self.access_modes,
                "capacity": {"storage": spec.size},
                "claimRef": claim_reference(claim),
                "csi": {
                    "driver": CSI_DRIVER,
                    "volumeHandle": object.to_string(),
                    "volumeAttributes": attributes,
                    "fsType": self.fs_type,
                    "nodeStageSecretRef": {"namespace": object.namespace(), "name": object.name()},
                },
                "mountOptions": self.mount_options,
                "nodeAffinity": self.node_affinity,
                "persistentVolumeReclaimPolicy": self.reclaim_policy.as_deref().filter(|_| has_pvc).unwrap_or("Retain"),
                "storageClassName": self.storage_class,
                "volumeAttributesClassName": self.attributes_class,
                "volumeMode": self.volume_mode,
            },
        })
    }
}

impl PvcRecord {
    pub fn of(pvc: &PersistentVolumeClaim) -> PvcRecord {
        let mut labels = pvc.labels().clone();
        if labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > LABEL_BYTES_MAX {
            labels.retain(|name, _| name.starts_with("storageos.com/") || name.starts_with("sealblk.io/"));
            labels = labels.into_iter().take(OWN_LABELS_MAX).collect();
        }
        PvcRecord { namespace: pvc.namespace().unwrap_or_default(), name: pvc.name_any(), labels }
    }

    /// The PVC for a PersistentVolume. It names the `secret` that it has had, which a person may have restored.
    pub fn manifest(&self, volume: &PersistentVolumeRecord, size: Size, secret: Option<&str>) -> Value {
        let annotations =
            secret.map(|name| json!({SECRET_NAME_ANNOTATION: name, SECRET_NAMESPACE_ANNOTATION: self.namespace}));
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": self.namespace, "name": self.name, "labels": self.labels, "annotations": annotations},
            "spec": {
                "accessModes": volume.access_modes,
                "resources": {"requests": {"storage": size}},
                "storageClassName": volume.storage_class.as_deref().unwrap_or_default(),
                "volumeAttributesClassName": volume.attributes_class,
                "volumeMode": volume.volume_mode,
                "volumeName": volume.name,
            },
        })
    }
}

/// The field `claimRef` of a PersistentVolume.
pub fn claim_reference(claim: &Holder) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace, "name": claim.name, "uid": claim.uid, "resourceVersion": null,
    })
}

/// The most bytes of a PVC's labels that a record has. Of more labels it has only sealblk's own.
const LABEL_BYTES_MAX: usize = 8 << 10;
const OWN_LABELS_MAX: usize = 32;
