//! The finalizers by which PVCs keep their Secrets from being deleted, and the label by which a Secret names its PVC.
//!
//! Each PVC has a finalizer of its own on a Secret, so releasing one PVC takes no look at another.

use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use super::pvc::Pvc;
use super::reconciler::Failure;
use keys::manifest::Secret;
use keys::names::{Namespace, OLD_SECRET_FINALIZER, ObjectName, PVC_LABEL, SECRET_FINALIZER_PREFIX};

type Place<'a> = (&'a Namespace, &'a ObjectName);

/// Adds the PVC's finalizer to a Secret that lacks it, in place of the one of the first release. Kubernetes adds none to a Secret
/// that is being deleted.
pub(super) async fn protect(client: &Client, pvc: &Pvc<'_>, name: &ObjectName, secret: &Secret) -> Result<(), Failure> {
    let is_protected = secret.has_finalizer(&pvc.secret_finalizer()) && !secret.has_finalizer(OLD_SECRET_FINALIZER);
    if is_protected || secret.is_being_deleted() {
        return Ok(());
    }
    let metadata = json!({ "finalizers": [pvc.secret_finalizer()], WITHOUT: [OLD_SECRET_FINALIZER] });
    patch(client, (pvc.namespace.as_str(), name.as_str()), metadata).await.map_err(failed((&pvc.namespace, name)))
}

/// Adds the PVC's finalizer to a Secret of another namespace, where its label can name no PVC that has it.
pub(super) async fn protect_elsewhere(client: &Client, pvc: &Pvc<'_>, place: Place<'_>) -> Result<(), Failure> {
    let metadata = json!({ "finalizers": [pvc.secret_finalizer()], "labels": { PVC_LABEL: null } });
    patch(client, (place.0.as_str(), place.1.as_str()), metadata).await.map_err(failed(place))
}

/// Removes the PVC's finalizer from a Secret, if that exists. The Secret stays, since a volume or a backup may need it.
pub(super) async fn release(client: &Client, pvc: &Pvc<'_>, place: Place<'_>) -> Result<(), Failure> {
    let mut finalizers = vec![pvc.secret_finalizer()];
    // The first release's finalizer names no PVC. It stands for the PVCs of the Secret's namespace.
    finalizers.extend((*place.0 == pvc.namespace).then(|| OLD_SECRET_FINALIZER.to_owned()));
    remove_finalizers(client, (place.0.as_str(), place.1.as_str()), &finalizers).await.map_err(failed(place))
}

/// Removes finalizers from a Secret, if it exists and has them.
pub(super) async fn remove_finalizers(
    client: &Client,
    place: (&str, &str),
    finalizers: &[String],
) -> Result<(), kube::Error> {
    unless_gone(patch(client, place, json!({ WITHOUT: finalizers })).await)
}

/// Releases the Secrets that a PVC has named, but one. They have other keys than its volume, so they no longer name the PVC either.
pub(super) async fn leave_others(client: &Client, pvc: &Pvc<'_>, kept: &ObjectName) -> Result<(), Failure> {
    for name in pvc.secrets().iter().filter(|name| *name != kept) {
        unlabel(client, (&pvc.namespace, name), &pvc.object.name_any()).await?;
        release(client, pvc, (&pvc.namespace, name)).await?;
    }
    Ok(())
}

/// Has this Secret of the PVC's namespace name the PVC, and no other one that the PVC has named. One that other PVCs use keeps
/// its label, unless it was made for the PVC's volume.
pub(super) async fn relabel(
    client: &Client,
    pvc: &Pvc<'_>,
    name: &ObjectName,
    is_of_volume: bool,
) -> Result<(), Failure> {
    let place = (&pvc.namespace, name);
    let Some(secret) = metadata(client, place).await.map_err(failed(place))? else { return Ok(()) };
    let is_shared = !is_of_volume && is_of_others(secret.finalizers().iter().map(String::as_str), pvc);
    if is_shared || secret.labels().get(PVC_LABEL) == pvc.label().as_ref() {
        return Ok(());
    }
    // The label comes last: it tells the next comparison that all is done.
    leave_others(client, pvc, name).await?;
    let labelled = patch(client, (place.0.as_str(), name.as_str()), json!({ "labels": { PVC_LABEL: pvc.label() } }));
    unless_gone(labelled.await).map_err(failed(place))
}

/// Removes the label of a Secret if it names this PVC.
pub(super) async fn unlabel(client: &Client, place: Place<'_>, pvc: &str) -> Result<(), Failure> {
    let secret = metadata(client, place).await.map_err(failed(place))?;
    if secret.is_none_or(|secret| secret.labels().get(PVC_LABEL).is_none_or(|label| label != pvc)) {
        return Ok(());
    }
    let unlabelled = patch(client, (place.0.as_str(), place.1.as_str()), json!({ "labels": { PVC_LABEL: null } }));
    unless_gone(unlabelled.await).map_err(failed(place))
}

/// Whether these finalizers of a Secret show that another PVC uses it.
fn is_of_others<'a>(finalizers: impl Iterator<Item = &'a str>, pvc: &Pvc<'_>) -> bool {
    finalizers.filter_map(|finalizer| finalizer.strip_prefix(SECRET_FINALIZER_PREFIX)).any(|uid| uid != pvc.uid)
}

/// `None` if there is no such Secret that the controller may see.
async fn metadata(
    client: &Client,
    (namespace, name): Place<'_>,
) -> Result<Option<PartialObjectMeta<SecretObject>>, kube::Error> {
    match Api::<SecretObject>::namespaced(client.clone(), namespace.as_str()).get_metadata_opt(name.as_str()).await {
        Err(kube::Error::Api(status)) if status.is_forbidden() => Ok(None),
        found => found,
    }
}

async fn patch(client: &Client, (namespace, name): (&str, &str), metadata: Value) -> Result<(), kube::Error> {
    let patch = Patch::Strategic(json!({ "metadata": metadata }));
    let secrets = Api::<SecretObject>::namespaced(client.clone(), namespace);
    secrets.patch_metadata(name, &PatchParams::default(), &patch).await.map(drop)
}

fn unless_gone(patched: Result<(), kube::Error>) -> Result<(), kube::Error> {
    match patched {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        patched => patched,
    }
}

fn failed((namespace, name): Place<'_>) -> impl Fn(kube::Error) -> Failure {
    move |source| Failure::Secret { secret: format!("{namespace}/{name}"), source }
}

/// In a strategic merge patch: the finalizers to remove.
const WITHOUT: &str = "$deleteFromPrimitiveList/finalizers";
