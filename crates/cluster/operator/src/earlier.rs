//! Gives a PVC the key of a volume that the driver made up to version 0.3.
//!
//! The `Volume` and the key of such a volume are in the namespace of the PVC that the volume was made for. They stay
//! there, because a PersistentVolume cannot be changed. CDI has bound many of these volumes to another PVC since.
//!
//! - **In the same namespace**, the new PVC names the volume's Secret, and the Secret's label and the `Volume` name the
//!   new PVC.
//! - **In another namespace**, the new PVC gets a Secret with the same key. The first Secret, with which nodes open the
//!   volume, cannot be deleted while the new PVC exists.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{Patch, PatchParams};
use kube::core::DynamicObject;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::binding::{self, Given, Names};
use crate::context::Context;
use crate::failure::{Failure, Obstacle};
use crate::pvc::{PROVISIONED_PREFIX, Pvc};
use crate::{protection, volumes};
use keys::names::{Namespace, ObjectName, key_secret_of, original_of, text_copy};
use keys::secret;

/// The Secret with which a volume was made, seen from the PVC that is bound to the volume now.
pub enum FirstSecret {
    /// In the PVC's namespace.
    Here(ObjectName),
    Elsewhere(Namespace, ObjectName),
}

/// Finds the Secret with which a volume was made. `None` for a Secret in another namespace that was not made for this
/// volume alone: it may open other disks, too.
pub fn first_secret(volume: &PersistentVolume, pvc: &Pvc<'_>) -> Option<FirstSecret> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    let copy = csi.node_stage_secret_ref.as_ref()?;
    let namespace: Namespace = copy.namespace.as_deref()?.parse().ok()?;
    let name = original_of(&copy.name.as_deref()?.parse().ok()?)?;
    if namespace == pvc.namespace {
        return Some(FirstSecret::Here(name));
    }
    let is_beside_volume = csi.volume_handle == format!("{namespace}/{}", volume.name_any());
    if is_beside_volume && is_made_for(&name, volume) { Some(FirstSecret::Elsewhere(namespace, name)) } else { None }
}

/// Whether the Secret and the volume have their names from the same PVC.
fn is_made_for(secret: &ObjectName, volume: &PersistentVolume) -> bool {
    volume.name_any().strip_prefix(PROVISIONED_PREFIX).and_then(key_secret_of).as_ref() == Some(secret)
}

/// Names the PVC in the `Volume` and in the label of the `secret`, if these are in the PVC's namespace.
///
/// People back up by the Secret's label. Metrics carry the PVC of the `Volume`, and `sealblk --volume` finds the key by
/// that PVC.
pub async fn adopt(
    context: &Context,
    pvc: &Pvc<'_>,
    volume: &PersistentVolume,
    secret: &ObjectName,
) -> Result<(), Failure> {
    if let Some(spec) = &volume.spec
        && let Some(csi) = &spec.csi
        && let Some((namespace, name)) = csi.volume_handle.split_once('/')
        && namespace == pvc.namespace.as_str()
    {
        name_pvc_in_volume(context, pvc, name).await.map_err(Failure::of_volume(pvc))?;
    }
    protection::relabel(&context.client, pvc, secret, is_made_for(secret, volume)).await
}

async fn name_pvc_in_volume(context: &Context, pvc: &Pvc<'_>, volume: &str) -> Result<(), kube::Error> {
    let volumes =
        Api::<DynamicObject>::namespaced_with(context.client.clone(), pvc.namespace.as_str(), &volumes::resource());
    let Some(object) = volumes.get_opt(volume).await? else { return Ok(()) };
    // The `Volume` may name a Secret instead.
    let Some(named) = object.data["spec"]["key"]["claimName"].as_str() else { return Ok(()) };
    let name = pvc.object.name_any();
    if named != name {
        let patch = Patch::Merge(json!({"spec": {"key": {"claimName": name}}}));
        volumes.patch(volume, &PatchParams::default(), &patch).await?;
    }
    Ok(())
}

/// Gives a PVC the key that is in Secret `name` of another `namespace`, protects that Secret, and reports the result.
pub async fn follow_elsewhere(
    context: &Context,
    pvc: &Pvc<'_>,
    volume: &PersistentVolume,
    namespace: &Namespace,
    name: &ObjectName,
) -> Result<Action, Failure> {
    let given = give_from_elsewhere(context, pvc, volume, namespace, name).await;
    binding::report(context, pvc, given).await
}

async fn give_from_elsewhere(
    context: &Context,
    pvc: &Pvc<'_>,
    volume: &PersistentVolume,
    namespace: &Namespace,
    name: &ObjectName,
) -> Result<Option<Given>, Obstacle> {
    let obstacle = |error| binding::obstacle(pvc, error);
    let mut keys = context.keys(namespace);
    let Some(first) = keys.find(name).await.map_err(obstacle)? else {
        return Err(Obstacle::Lasting(format!("Secret {namespace}/{name} {LOST}")));
    };
    let key = secret::open_volume_key(&first, None).map_err(obstacle)?;
    let Some(given) = binding::give_key(context, pvc, &key, &Names::of_own_key(volume.uid())).await? else {
        return Ok(None);
    };
    if !first.is_being_deleted() {
        keys.store_text(name, &first, false).await.map_err(obstacle)?;
        for name in with_copy(name) {
            protection::protect_elsewhere(&context.client, pvc, namespace, &name).await?;
        }
    }
    binding::name_key(context, pvc, &given.name).await?;
    Ok(Some(given))
}

/// Ends the protection of [`follow_elsewhere`] for a deleted PVC, also if the volume has got another PVC since.
pub async fn release_elsewhere(context: &Context, pvc: &Pvc<'_>) -> Result<(), Failure> {
    if !pvc.has_adopted_volume() {
        return Ok(());
    }
    let Some(volume_name) = pvc.volume_name() else { return Ok(()) };
    let volume = Api::<PersistentVolume>::all(context.client.clone()).get_opt(volume_name).await;
    let Some(volume) = volume.map_err(Failure::of_volume(pvc))? else { return Ok(()) };
    let Some(FirstSecret::Elsewhere(namespace, name)) = first_secret(&volume, pvc) else { return Ok(()) };
    for name in with_copy(&name) {
        release_if_allowed(context, pvc, &namespace, &name).await?;
    }
    // An interrupted comparison may have made the spare Secret, which the PVC does not name yet.
    if let Some(uid) = volume.uid()
        && let Some(spare) = key_secret_of(&uid)
    {
        release_if_allowed(context, pvc, &pvc.namespace, &spare).await?;
    }
    Ok(())
}

async fn release_if_allowed(
    context: &Context,
    pvc: &Pvc<'_>,
    namespace: &Namespace,
    name: &ObjectName,
) -> Result<(), Failure> {
    match protection::release(&context.client, pvc, namespace, name).await {
        Err(failure) if failure.is_forbidden() => Ok(()),
        released => released,
    }
}

/// The names of a Secret, and of its copy that nodes get.
fn with_copy(name: &ObjectName) -> Vec<ObjectName> {
    let mut names = vec![name.clone()];
    names.extend(text_copy(name));
    names
}

const LOST: &str = "has the key of the PVC's volume and does not exist: restore it from a backup";
