//! Finds the PVCs of each volume.
//!
//! A person may have made a PersistentVolume with any name, for any `Volume`. So the handle in the PersistentVolume
//! counts. The PVC that a `Volume` names counts only while no handle says otherwise.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;

use super::labels::{BoundPvc, PvcPhase};
use crate::controller::records::PersistentVolumeRecord;
use block_io::statistics::PvcRef;
use keys::names::CSI_DRIVER;
use view_store::kubernetes::{VolumeName, WatchedVolume};

/// The PVCs of a cluster, and the PersistentVolumes that lead from them to volumes.
#[derive(Clone)]
pub struct Bindings {
    /// The PVCs by `NAMESPACE/NAME`.
    pub pvcs: BTreeMap<String, Arc<BoundPvc>>,
    /// The PVCs that wait for the driver to make their volumes, in the same way.
    pub pending: BTreeMap<String, PvcRef>,
    /// The PersistentVolumes by their names.
    sources: BTreeMap<String, Arc<VolumeSource>>,
    /// The PVCs that are not pending, by the handles of their PersistentVolumes.
    by_handle: HashMap<String, Vec<Arc<BoundPvc>>>,
    /// The PersistentVolumes by their handles.
    sources_by_handle: HashMap<String, Vec<Arc<VolumeSource>>>,
}

/// A PVC that names a PersistentVolume, or that Kubernetes has asked the driver to provision.
pub enum PvcObject {
    WithVolume(Arc<BoundPvc>),
    Pending(PvcRef),
}

/// What a PersistentVolume of the driver gives a pod. The names are written as `NAMESPACE/NAME`.
pub struct VolumeSource {
    pub volume: String,
    /// The Secret whose key the node gets.
    pub secret: Option<String>,
    /// True if the PersistentVolume's PVC is gone.
    pub is_released: bool,
    pub record: PersistentVolumeRecord,
}

impl VolumeSource {
    /// `None` for a PersistentVolume of another driver.
    pub fn read(volume: &PersistentVolume) -> Option<VolumeSource> {
        let source = volume.spec.as_ref()?.csi.as_ref().filter(|source| source.driver == CSI_DRIVER)?;
        let secret = source.node_stage_secret_ref.as_ref();
        let secret =
            secret.and_then(|secret| Some(format!("{}/{}", secret.namespace.as_ref()?, secret.name.as_ref()?)));
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        Some(VolumeSource {
            volume: source.volume_handle.clone(),
            secret,
            is_released: matches!(phase, Some("Released" | "Failed")),
            record: PersistentVolumeRecord::of(volume),
        })
    }
}

impl Bindings {
    pub fn new(all: BTreeMap<String, Arc<PvcObject>>, sources: BTreeMap<String, Arc<VolumeSource>>) -> Bindings {
        let mut pvcs = BTreeMap::new();
        let mut pending = BTreeMap::new();
        for (key, object) in all {
            match &*object {
                PvcObject::WithVolume(pvc) => drop(pvcs.insert(key, pvc.clone())),
                PvcObject::Pending(name) => drop(pending.insert(key, name.clone())),
            }
        }
        let mut by_handle: HashMap<_, Vec<_>> = HashMap::new();
        for pvc in pvcs.values().filter(|pvc| pvc.phase != PvcPhase::Pending) {
            if let Some(source) = sources.get(&pvc.volume) {
                by_handle.entry(source.volume.clone()).or_default().push(pvc.clone());
            }
        }
        let mut sources_by_handle: HashMap<_, Vec<_>> = HashMap::new();
        for source in sources.values() {
            sources_by_handle.entry(source.volume.clone()).or_default().push(source.clone());
        }
        Bindings { pvcs, pending, sources, by_handle, sources_by_handle }
    }

    pub fn has_source(&self, name: &str) -> bool {
        self.sources.contains_key(name)
    }

    /// The PVC of a namespace that names a PersistentVolume. A PVC of any other tenant could name it, too.
    pub fn pvc_naming(&self, persistent_volume: &str, namespace: Option<&str>) -> Option<&BoundPvc> {
        let mut pvcs = self.pvcs.values().map(Arc::as_ref);
        pvcs.find(|pvc| pvc.volume == persistent_volume && Some(pvc.name.namespace.as_str()) == namespace)
    }

    /// The PersistentVolumes that lead to a volume.
    pub fn sources_of(&self, volume: &VolumeName) -> &[Arc<VolumeSource>] {
        self.sources_by_handle.get(&volume.to_string()).map_or(&[], Vec::as_slice)
    }

    /// The PersistentVolume of a PVC, if it exists and is the driver's.
    pub fn source_of(&self, pvc: &BoundPvc) -> Option<&VolumeSource> {
        self.sources.get(&pvc.volume).map(Arc::as_ref)
    }

    /// All PVCs of a volume. The bound ones come first, and among those the one that the `Volume` names.
    pub fn pvcs_of(&self, volume: &WatchedVolume) -> Vec<&BoundPvc> {
        let by_handle = self.by_handle.get(&volume.name.to_string());
        let mut pvcs: Vec<&BoundPvc> = self.noted_pvc(volume).into_iter().collect();
        let noted = pvcs.first().map(|pvc| &pvc.name);
        pvcs.extend(by_handle.into_iter().flatten().map(Arc::as_ref).filter(|pvc| Some(&pvc.name) != noted));
        pvcs.sort_by_key(|pvc| pvc.phase != PvcPhase::Bound);
        pvcs
    }

    /// The PVC that a `Volume` names, unless that PVC is for another volume.
    fn noted_pvc(&self, volume: &WatchedVolume) -> Option<&BoundPvc> {
        let name = volume.spec.pvc_of(&volume.name)?;
        let pvc = self.pvcs.get(&format!("{}/{}", name.namespace, name.name))?;
        let noted_uid = volume.spec.pvc.as_ref().and_then(|holder| holder.uid.as_ref());
        let is_for_volume = match self.source_of(pvc) {
            Some(source) => source.volume == volume.name.to_string(),
            // A later PVC may have the name.
            None => pvc.volume == volume.name.name() || noted_uid == Some(&pvc.replicas.pvc_uid),
        };
        is_for_volume.then_some(pvc)
    }
}
