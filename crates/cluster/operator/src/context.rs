//! What every comparison of a PVC works with: the client, the watched objects, and the questions that need both.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, Client, ResourceExt};

use crate::classes;
use crate::encryption::{Form, Storage, requested_form};
use crate::failure::Failure;
use crate::pvc::Pvc;
use crate::pvcs::Pvcs;
use crate::volume_keys::{VersionedKeys, VolumeKeys};
use crate::volumes::{VolumeObject, Volumes};
use keys::KeyError;
use keys::names::{Namespace, ObjectName};
use view_store::kubernetes::Holder;

/// The operator's picture of the cluster, and its way to change the cluster.
pub struct Context {
    pub client: Client,
    pub pvcs: Pvcs,
    pub volumes: Volumes,
    /// The provisioners whose volumes sealblk encrypts.
    pub provisioners: Vec<String>,
}

impl Context {
    /// The Secrets with the keys of a namespace.
    pub fn keys<'a>(&self, namespace: &'a Namespace) -> VolumeKeys<'a> {
        VolumeKeys::new(self.client.clone(), namespace)
    }

    /// Reads the StorageClass of a PVC.
    pub async fn storage(&self, pvc: &Pvc<'_>) -> Result<Storage, Failure> {
        let storage = classes::storage(&self.client, pvc.class_name()).await;
        storage.map_err(|source| Failure::Class { pvc: pvc.to_string(), source })
    }

    /// The form in which a PVC wants its key.
    pub async fn form_for(&self, pvc: &Pvc<'_>) -> Result<Form, Failure> {
        let requested = requested_form(pvc.object.labels(), &self.storage(pvc).await?, &self.provisioners);
        Ok(requested.ok().flatten().unwrap_or(Form::Clear))
    }

    /// Whether the PVC that a `Volume` names still exists, and has a PersistentVolume that leads to this `volume`.
    pub async fn is_bound_to(&self, holder: &Holder, volume: &ObjectName) -> Result<bool, Failure> {
        let Some(object) = self.pvcs.seen(holder) else { return Ok(false) };
        let Some(pvc) = Pvc::new(&object) else { return Ok(false) };
        let bound = self.persistent_volume(&pvc).await?;
        Ok(bound.is_some_and(|bound| self.volumes.name_of(&bound).as_ref() == Some(volume)))
    }

    /// The `Volume` in the operator's namespace that a PVC names, as the watch has shown it.
    pub fn volume_seen(&self, pvc: &Pvc<'_>) -> Option<Arc<VolumeObject>> {
        self.volumes.seen(pvc.volume_name()?)
    }

    /// Reads the PersistentVolume that is bound to a PVC now. `None` if another provisioner has made it.
    ///
    /// A PVC may name any PersistentVolume, also one that is not for it. So the PersistentVolume has to name the PVC.
    pub async fn persistent_volume(&self, pvc: &Pvc<'_>) -> Result<Option<PersistentVolume>, Failure> {
        let Some(name) = pvc.volume_name() else { return Ok(None) };
        let found = Api::<PersistentVolume>::all(self.client.clone()).get_opt(name).await;
        let volume = found.map_err(Failure::of_volume(pvc))?;
        Ok(volume.filter(|volume| self.is_ours(volume) && is_for(volume, pvc)))
    }

    fn is_ours(&self, volume: &PersistentVolume) -> bool {
        let Some(csi) = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()) else { return false };
        self.provisioners.contains(&csi.driver)
    }

    /// Reads the key of a PVC's namespace, and makes one if there is none.
    ///
    /// `None` if other PVCs have keys, so that the namespace's key must have been lost. A new key would keep people
    /// from restoring it.
    pub async fn namespace_key(
        &self,
        keys: &mut VolumeKeys<'_>,
        pvc: &Pvc<'_>,
    ) -> Result<Option<VersionedKeys>, KeyError> {
        if let Some(key) = keys.namespace_key().await? {
            return Ok(Some(key));
        }
        if self.others_need_namespace_key(pvc) {
            // Another PVC may have got its key since the first look, and the namespace's key with it.
            return keys.namespace_key().await;
        }
        keys.make_namespace_key().await.map(Some)
    }

    fn others_need_namespace_key(&self, pvc: &Pvc<'_>) -> bool {
        for object in self.pvcs.store.state() {
            let Some(other) = Pvc::new(&object) else { continue };
            let is_neighbour = other.namespace == pvc.namespace && other.uid != pvc.uid;
            // A volume with a Secret of its own needs no namespace's key.
            if is_neighbour && other.had_key() && self.volume_seen(&other).is_none() {
                return true;
            }
        }
        false
    }
}

/// Whether a PersistentVolume names this PVC.
fn is_for(volume: &PersistentVolume, pvc: &Pvc<'_>) -> bool {
    let Some(owner) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return false };
    if owner.namespace.as_deref() != Some(pvc.namespace.as_str()) || owner.name != pvc.object.metadata.name {
        return false;
    }
    match &owner.uid {
        Some(uid) => uid == pvc.uid,
        // An administrator has chosen the PVC by its name.
        None => true,
    }
}

/// How long the operator waits before it repeats a comparison that has failed.
pub const FAILURE_DELAY: Duration = Duration::from_secs(5);
