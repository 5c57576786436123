//! Volumes that the driver made up to version 0.3. Their `Volume` and their key are in the namespace of the PVC that they were made
//! for, and stay there: a PersistentVolume cannot be changed. CDI has bound many of them to another PVC since.
//!
//! - **In the same namespace**, that PVC names the volume's Secret, and the Secret's label and the `Volume` name the PVC.
//! - **In another namespace**, the PVC gets a Secret with the same key. The first Secret, with which nodes open the volume, cannot be
//!   deleted while the PVC exists.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{Patch, PatchParams};
use kube::core::DynamicObject;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::binding::{Names, Obstacle};
use super::protection;
use super::pvc::{PROVISIONED_PREFIX, Pvc};
use super::reconciler::{Failure, PATIENCE, Reconciler};
use super::volume_keys::VolumeKeys;
use super::volumes;
use keys::names::{Namespace, ObjectName, key_secret_of, original_of, text_copy};
use keys::secret;

/// The Secret with which a volume was made, seen from the PVC that has the volume now.
pub enum FirstSecret {
    Here(ObjectName),
    Elsewhere(Namespace, ObjectName),
}

/// `None` for a Secret in another namespace that was not made for this volume alone: it may open other disks, too.
pub fn first_secret(volume: &PersistentVolume, pvc: &Pvc<'_>) -> Option<FirstSecret> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    let text = csi.node_stage_secret_ref.as_ref()?;
    let namespace: Namespace = text.namespace.as_deref()?.parse().ok()?;
    let name = original_of(&text.name.as_deref()?.parse().ok()?)?;
    if namespace == pvc.namespace {
        return Some(FirstSecret::Here(name));
    }
    let is_its_own = is_made_for(&name, volume) && csi.volume_handle == format!("{namespace}/{}", volume.name_any());
    is_its_own.then_some(FirstSecret::Elsewhere(namespace, name))
}

/// Whether the Secret and the volume have their names from the same PVC.
fn is_made_for(secret: &ObjectName, volume: &PersistentVolume) -> bool {
    volume.name_any().strip_prefix(PROVISIONED_PREFIX).and_then(key_secret_of).as_ref() == Some(secret)
}

impl Reconciler {
    /// Has the `Volume` and the Secret in the PVC's namespace name the PVC. People back up by the Secret's label, metrics carry the
    /// PVC of the `Volume`, and `sealblk --volume` finds the key by it.
    pub(super) async fn adopt(
        &self,
        pvc: &Pvc<'_>,
        volume: &PersistentVolume,
        secret: &ObjectName,
    ) -> Result<(), Failure> {
        let handle = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()?.volume_handle.split_once('/'));
        if let Some((_, name)) = handle.filter(|(namespace, _)| *namespace == pvc.namespace.as_str()) {
            self.rename(pvc, name).await.map_err(Failure::of_volume(pvc))?;
        }
        protection::relabel(&self.client, pvc, secret, is_made_for(secret, volume)).await
    }

    async fn rename(&self, pvc: &Pvc<'_>, volume: &str) -> Result<(), kube::Error> {
        let (client, namespace) = (self.client.clone(), pvc.namespace.as_str());
        let volumes = Api::<DynamicObject>::namespaced_with(client, namespace, &volumes::resource());
        let Some(present) = volumes.get_opt(volume).await? else { return Ok(()) };
        let name = pvc.object.name_any();
        // It may name a Secret instead.
        if present.data["spec"]["key"]["claimName"].as_str().is_some_and(|present| present != name) {
            let patch = Patch::Merge(json!({"spec": {"key": {"claimName": name}}}));
            volumes.patch(volume, &PatchParams::default(), &patch).await?;
        }
        Ok(())
    }

    /// Gives a PVC the key that its volume has in another namespace, and protects it there.
    pub(super) async fn follow_elsewhere(
        &self,
        pvc: &Pvc<'_>,
        volume: &PersistentVolume,
        (namespace, name): (&Namespace, &ObjectName),
    ) -> Result<Action, Failure> {
        let given = async {
            let of_key = |error| Obstacle::of_key(pvc, error);
            let mut keys = VolumeKeys::new(self.client.clone(), namespace, PATIENCE);
            let lost = || Obstacle::Lasting(format!("Secret {namespace}/{name} {LOST}"));
            let first = keys.find(name).await.map_err(of_key)?.ok_or_else(lost)?;
            let key = secret::open_volume_key(&first, None).map_err(of_key)?;
            let Some(given) = self.give_key(pvc, &key, &Names::of_own_key(volume.uid())).await? else {
                return Ok(None);
            };
            if !first.is_being_deleted() {
                keys.store_text(name, &first, false).await.map_err(of_key)?;
                for name in with_text(name) {
                    protection::protect_elsewhere(&self.client, pvc, (namespace, &name)).await?;
                }
            }
            self.name_key(pvc, &given.0).await?;
            Ok(Some(given))
        };
        self.tell_given(pvc, given.await).await
    }

    /// Ends that protection for a PVC that goes, also if the volume has got another PVC since.
    pub(super) async fn release_elsewhere(&self, pvc: &Pvc<'_>) -> Result<(), Failure> {
        let Some(name) = pvc.volume_name().filter(|_| pvc.has_adopted_volume()) else { return Ok(()) };
        let volume = Api::<PersistentVolume>::all(self.client.clone()).get_opt(name).await;
        let Some(volume) = volume.map_err(Failure::of_volume(pvc))? else { return Ok(()) };
        let Some(FirstSecret::Elsewhere(namespace, name)) = first_secret(&volume, pvc) else { return Ok(()) };
        // The PVC may not have come to name this one.
        let spare = volume.uid().and_then(|uid| key_secret_of(&uid)).map(|spare| (&pvc.namespace, spare));
        for (namespace, name) in with_text(&name).map(|name| (&namespace, name)).chain(spare) {
            match protection::release(&self.client, pvc, (namespace, &name)).await {
                Err(failure) if failure.is_forbidden() => {}
                released => released?,
            }
        }
        Ok(())
    }
}

/// A Secret, and its copy that nodes get.
fn with_text(name: &ObjectName) -> impl Iterator<Item = ObjectName> {
    [name.clone()].into_iter().chain(text_copy(name))
}

const LOST: &str = "has the key of the PVC's volume and does not exist: restore it from a backup";
