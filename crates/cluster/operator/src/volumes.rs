//! The `Volume` objects of the CSI driver, which are in the operator's own namespace.

use std::convert::Infallible;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams};
use kube::core::object::Object;
use kube::core::{ApiResource, GroupVersionKind};
use kube::runtime::WatchStreamExt;
use kube::runtime::controller::ReconcileRequest;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::pvc::Pvc;
use crate::volume_keys::OwnSecret;
use crypto::derive;
use crypto::xts::XtsKey;
use keys::names::{KEY_SECRET_ATTRIBUTE, Namespace, ObjectName};
use kubernetes::watch;
use view_store::kubernetes::{Holder, Mark};

/// A `Volume` with the few fields that matter here.
pub type VolumeObject = Object<VolumeSpec, VolumeStatus>;

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSpec {
    /// The volume's present or last PVC. Only the driver's volumes, whose key is in a Secret beside them, have one.
    #[serde(rename = "claim")]
    pub pvc: Option<Holder>,
    /// The key was made for this volume alone.
    #[serde(default)]
    pub has_own_key: bool,
    /// The value by which the volume's key can be recognized.
    key_check: Option<String>,
    /// Kubernetes has deleted the volume, and its snapshots need its key.
    #[serde(default)]
    pub kept_for_snapshots: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeStatus {
    /// The copies in sync and all copies, as in `2/3`.
    in_sync: String,
    view: Option<ViewSummary>,
}

#[derive(Clone, Debug, Deserialize)]
struct ViewSummary {
    volume: Option<String>,
    writer: Option<WriterNode>,
}

#[derive(Clone, Debug, Deserialize)]
struct WriterNode {
    node: String,
}

/// The `Volume` objects in the operator's namespace.
pub struct Volumes {
    client: Client,
    pub namespace: Namespace,
    /// The objects as the watch has shown them. Stays empty while the cluster lacks the definition of a `Volume`.
    pub store: Store<VolumeObject>,
}

/// Completes when the watch has shown all volumes, or has failed.
type FirstLook = oneshot::Receiver<()>;
/// The PVC of each volume that changes.
type PvcChanges = Pin<Box<dyn Stream<Item = Result<ReconcileRequest<PersistentVolumeClaim>, Infallible>>>>;

/// Watches the volumes of a namespace.
pub fn watch(client: &Client, namespace: Namespace) -> (Volumes, FirstLook, PvcChanges) {
    let writer = Writer::new(resource());
    let volumes = Volumes { client: client.clone(), namespace, store: writer.as_reader() };
    let (shown, first_look) = oneshot::channel();
    let mut shown = Some(shown);
    let changes = watch::events(volumes.api(), watcher::Config::default())
        .modify(trim)
        .reflect(writer)
        .inspect(move |event| match event {
            Ok(Event::InitDone) => drop(shown.take()),
            Ok(_) => {}
            Err(error) => {
                log::debug!("cannot watch volumes: {error}; trying again");
                drop(shown.take());
            }
        })
        .applied_objects()
        .filter_map(|volume| ready(volume.ok().and_then(|volume| volume.spec.pvc)))
        .map(|holder| Ok(ObjectRef::new(&holder.name).within(&holder.namespace).into()));
    (volumes, first_look, Box::pin(changes))
}

pub fn resource() -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk("sealblk.io", "v1alpha1", "Volume"), "volumes")
}

/// Leaves out what the operator does not need.
fn trim(volume: &mut VolumeObject) {
    let seen = volume.annotations_mut().remove_entry(SECRET_SEEN);
    volume.metadata = watch::identity(&volume.metadata);
    volume.metadata.annotations = seen.map(|seen| [seen].into());
}

impl Volumes {
    /// The volume of this name, as the watch has shown it.
    pub fn seen(&self, name: &str) -> Option<Arc<VolumeObject>> {
        self.store.get(&ObjectRef::new_with(name, resource()).within(self.namespace.as_str()))
    }

    /// Reads the volume of this name from the API server.
    pub async fn get(&self, name: &ObjectName) -> Result<Option<VolumeObject>, kube::Error> {
        self.api().get_opt(name.as_str()).await
    }

    /// The volumes, beside this one, that also name the Secret of `holder`.
    pub fn sharing(&self, volume: &str, holder: &Holder) -> Vec<Arc<VolumeObject>> {
        let mut volumes = self.store.state();
        volumes.retain(|other| names_secret_of(other, holder) && other.name_any() != volume);
        volumes
    }

    /// Asks the API server whether there is such a volume. The watch may not have shown it yet.
    pub async fn is_shared(&self, volume: &str, holder: &Holder) -> Result<bool, kube::Error> {
        let all = self.api().list(&ListParams::default()).await?;
        Ok(all.iter().any(|other| names_secret_of(other, holder) && other.name_any() != volume))
    }

    /// Returns whether a person has used a volume's key for other volumes, too. Notes that in each of these volumes,
    /// because they may later get PVCs that no longer show it.
    pub async fn note_shared_key(&self, volume: &VolumeObject) -> Result<bool, kube::Error> {
        let Some(holder) = &volume.spec.pvc else { return Ok(false) };
        let others = self.sharing(&volume.name_any(), holder);
        if others.is_empty() {
            return Ok(false);
        }
        for shared in others.iter().map(Arc::as_ref).chain([volume]).filter(|shared| shared.spec.has_own_key) {
            let patch = json!({"metadata": {"uid": shared.uid()}, "spec": {"hasOwnKey": false}});
            self.api().patch(&shared.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
        Ok(true)
    }

    /// Notes a volume's PVC, and the value by which the volume's key can be recognized.
    pub async fn note_holder(
        &self,
        volume: &VolumeObject,
        holder: &Holder,
        own: &OwnSecret,
    ) -> Result<(), kube::Error> {
        let mut spec = json!({"claim": holder});
        // A `Volume` that was restored without its view keeps the value that it has.
        if let Some(check) = key_check(volume, &own.key) {
            spec["keyCheck"] = json!(check);
        }
        // Without an explicit null, a merge patch would keep the Secret name of the PVC before.
        spec["claim"]["secretName"] = json!(holder.secret_name);
        self.change(volume, json!({SECRET_SEEN: sighting(volume, &own.uid), SHREDDED: null}), spec).await.map(drop)
    }

    /// Notes that the Secret of the volume's last PVC exists, beside the volume's Secret with this UID.
    pub async fn note_secret_seen(&self, volume: &VolumeObject, own_secret: &str) -> Result<(), kube::Error> {
        self.change(volume, json!({SECRET_SEEN: sighting(volume, own_secret)}), json!({})).await.map(drop)
    }

    /// Notes that a person has shredded the volume, so that the driver takes its wrapped key off the drives. Returns the new object.
    pub async fn note_shredded(&self, volume: &VolumeObject) -> Result<VolumeObject, kube::Error> {
        self.change(volume, json!({SHREDDED: "true"}), json!({})).await
    }

    /// Notes that the Secret of the volume's last PVC is gone.
    pub async fn forget_secret(&self, volume: &VolumeObject) -> Result<(), kube::Error> {
        self.change(volume, json!({}), json!({"claim": {"namespaceUid": null}})).await.map(drop)
    }

    /// Merges annotations, and fields of the spec. Fails if the object has changed since it was read.
    async fn change(
        &self,
        volume: &VolumeObject,
        annotations: Value,
        spec: Value,
    ) -> Result<VolumeObject, kube::Error> {
        let metadata = json!({"resourceVersion": volume.resource_version(), "annotations": annotations});
        let patch = Patch::Merge(json!({"metadata": metadata, "spec": spec}));
        self.api().patch(&volume.name_any(), &PatchParams::default(), &patch).await
    }

    fn api(&self) -> Api<VolumeObject> {
        Api::namespaced_with(self.client.clone(), self.namespace.as_str(), &resource())
    }

    /// The name of the `Volume` to which a PersistentVolume leads, if the driver has made it with a Secret beside it.
    pub fn name_of(&self, volume: &PersistentVolume) -> Option<ObjectName> {
        let csi = volume.spec.as_ref()?.csi.as_ref()?;
        let secret = csi.node_stage_secret_ref.as_ref()?;
        let (namespace, name) = csi.volume_handle.split_once('/')?;
        let is_beside = secret.namespace.as_deref() == Some(namespace) && secret.name.as_deref() == Some(name);
        // A person may have made both, to hide the key from the PVC's namespace.
        let is_of_driver = csi.volume_attributes.as_ref().is_some_and(|all| all.contains_key(KEY_SECRET_ATTRIBUTE))
            || self.seen(name).is_some_and(|volume| volume.spec.pvc.is_some());
        if is_beside && is_of_driver && namespace == self.namespace.as_str() { name.parse().ok() } else { None }
    }
}

fn names_secret_of(volume: &VolumeObject, holder: &Holder) -> bool {
    let Some(other) = &volume.spec.pvc else { return false };
    holder.secret_name.is_some() && other.secret_name == holder.secret_name && other.namespace == holder.namespace
}

/// Whether the Secret of the volume's PVC was noted beside this very object, and beside the volume's Secret with this UID. Only then
/// does its absence show a deletion: a tool or a recovery may bring the other two back first.
pub fn is_secret_noted(volume: &VolumeObject, own_secret: &str) -> bool {
    volume.annotations().get(SECRET_SEEN) == Some(&sighting(volume, own_secret))
}

/// Whether the driver has made both the object and its Secret, and nothing is noted yet, as after an upgrade.
///
/// The driver makes the Secret first, and takes the object's UID for the volume's id. A restored object has another UID.
pub fn are_originals(volume: &VolumeObject, own_secret: &ObjectMeta) -> bool {
    let id = volume.status.as_ref().and_then(|status| status.view.as_ref()?.volume.as_ref());
    let is_secret_older = own_secret.creation_timestamp <= volume.metadata.creation_timestamp;
    id == volume.metadata.uid.as_ref() && is_secret_older && !volume.annotations().contains_key(SECRET_SEEN)
}

fn sighting(volume: &VolumeObject, own_secret: &str) -> String {
    format!("{}/{own_secret}", volume.uid().unwrap_or_default())
}

/// Whether this is the key of a volume. `None` until the operator has seen its key.
pub fn is_key(volume: &VolumeObject, key: &XtsKey) -> Option<bool> {
    Some(*volume.spec.key_check.as_ref()? == key_check(volume, key)?)
}

/// The `key_check` that the volume's copies have. `None` until there are copies.
fn key_check(volume: &VolumeObject, key: &XtsKey) -> Option<String> {
    let id = volume.status.as_ref()?.view.as_ref()?.volume.as_ref()?.parse().ok()?;
    Some(derive::key_check(key, id).iter().map(|byte| format!("{byte:02x}")).collect())
}

impl VolumeSpec {
    /// Whether the operator has noted this PVC as the volume's PVC.
    pub fn is_held_by(&self, pvc: &Pvc<'_>) -> bool {
        let Some(holder) = &self.pvc else { return false };
        // The driver notes the PVC, too, but only the operator adds the UID of the namespace.
        holder.uid.as_deref() == Some(pvc.uid) && holder.namespace_uid.is_some()
    }
}

impl VolumeStatus {
    /// Whether the volume has no copies any more.
    pub fn is_deleted(&self) -> bool {
        self.in_sync == "0/0"
    }

    /// Whether all copies are in sync, and a sentence about them. None before there are copies.
    pub fn copies(&self) -> Option<(bool, String)> {
        let (in_sync, all) = self.in_sync.split_once('/')?;
        let mut text = format!("{in_sync} of {all}");
        if let Some(ViewSummary { writer: Some(writer), .. }) = &self.view {
            text += &format!(", last used on {}", writer.node);
        }
        Some((in_sync == all && !self.is_deleted(), text))
    }
}

/// The annotation with the UID of a restored `Volume`, once the operator has seen the Secret of its PVC.
const SECRET_SEEN: &str = "sealblk.io/secret-seen";
const SHREDDED: &str = Mark::Shredded.annotation();
