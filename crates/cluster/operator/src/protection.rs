//! The finalizers by which PVCs keep their Secrets from being deleted, and the label by which a Secret names its PVC.
//!
//! Each PVC puts a finalizer of its own on a Secret, so releasing one PVC needs no look at other PVCs.

use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use crate::context::Context;
use crate::failure::Failure;
use crate::pvc::Pvc;
use keys::manifest::Secret;
use keys::names::{Namespace, OLD_SECRET_FINALIZER, ObjectName, PVC_LABEL, SECRET_FINALIZER_PREFIX};

/// Adds the PVC's finalizer to a Secret in the PVC's namespace, in place of the finalizer of the first release.
pub async fn protect(context: &Context, pvc: &Pvc<'_>, name: &ObjectName, secret: &Secret) -> Result<(), Failure> {
    let is_protected = secret.has_finalizer(&pvc.secret_finalizer()) && !secret.has_finalizer(OLD_SECRET_FINALIZER);
    // Kubernetes adds no finalizer to a Secret that is being deleted.
    if is_protected || secret.is_being_deleted() {
        return Ok(());
    }
    // Another operator may have released the Secret for a deletion that this one's watch has not shown yet.
    if pvc.had_key() && context.pvcs.is_going(pvc).await? {
        return Ok(());
    }
    let metadata = json!({ "finalizers": [pvc.secret_finalizer()], WITHOUT: [OLD_SECRET_FINALIZER] });
    let secret = SecretAt::new(&context.client, &pvc.namespace, name);
    secret.patch(metadata).await.map_err(|error| secret.failure(error))
}

/// Adds the PVC's finalizer to a Secret in another namespace. Removes the label, which cannot name that PVC.
pub async fn protect_elsewhere(
    client: &Client,
    pvc: &Pvc<'_>,
    namespace: &Namespace,
    name: &ObjectName,
) -> Result<(), Failure> {
    let metadata = json!({ "finalizers": [pvc.secret_finalizer()], "labels": { PVC_LABEL: null } });
    let secret = SecretAt::new(client, namespace, name);
    secret.patch(metadata).await.map_err(|error| secret.failure(error))
}

/// Removes the PVC's finalizer from a Secret, if that exists. The Secret stays: a volume or a backup may need it.
pub async fn release(client: &Client, pvc: &Pvc<'_>, namespace: &Namespace, name: &ObjectName) -> Result<(), Failure> {
    let mut finalizers = vec![pvc.secret_finalizer()];
    // The first release's finalizer names no PVC. It stands for the PVCs of the Secret's namespace.
    if *namespace == pvc.namespace {
        finalizers.push(OLD_SECRET_FINALIZER.to_owned());
    }
    let secret = SecretAt::new(client, namespace, name);
    secret.remove_finalizers(&finalizers).await.map_err(|error| secret.failure(error))
}

/// Releases all Secrets that a PVC has named, except `kept`. They contain other keys than the volume's, so they also
/// lose the label that names the PVC.
pub async fn leave_others(client: &Client, pvc: &Pvc<'_>, kept: &ObjectName) -> Result<(), Failure> {
    for name in pvc.secrets() {
        if name != *kept {
            unlabel(client, &pvc.namespace, &name, &pvc.object.name_any()).await?;
            release(client, pvc, &pvc.namespace, &name).await?;
        }
    }
    Ok(())
}

/// Moves the label that names a PVC to this Secret in the PVC's namespace.
///
/// A Secret that other PVCs use keeps its present label, unless it was made for this PVC's volume (`is_of_volume`).
pub async fn relabel(client: &Client, pvc: &Pvc<'_>, name: &ObjectName, is_of_volume: bool) -> Result<(), Failure> {
    let secret = SecretAt::new(client, &pvc.namespace, name);
    let Some(found) = secret.metadata().await? else { return Ok(()) };
    let mut users = found.finalizers().iter().filter_map(|finalizer| finalizer.strip_prefix(SECRET_FINALIZER_PREFIX));
    let is_shared = !is_of_volume && users.any(|uid| uid != pvc.uid);
    if is_shared || found.labels().get(PVC_LABEL) == pvc.label().as_ref() {
        return Ok(());
    }
    leave_others(client, pvc, name).await?;
    // The label comes last: it tells the next comparison that all is done.
    secret.set_label(pvc.label()).await
}

/// Removes the label of a Secret if the label names this PVC.
pub async fn unlabel(client: &Client, namespace: &Namespace, name: &ObjectName, pvc_name: &str) -> Result<(), Failure> {
    let secret = SecretAt::new(client, namespace, name);
    let Some(found) = secret.metadata().await? else { return Ok(()) };
    if found.labels().get(PVC_LABEL).map(String::as_str) != Some(pvc_name) {
        return Ok(());
    }
    secret.set_label(None).await
}

/// A Secret, of which only the metadata is read and changed.
pub struct SecretAt<'a> {
    pub client: &'a Client,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> SecretAt<'a> {
    fn new(client: &'a Client, namespace: &'a Namespace, name: &'a ObjectName) -> SecretAt<'a> {
        SecretAt { client, namespace: namespace.as_str(), name: name.as_str() }
    }

    /// Removes these finalizers, if the Secret exists and has them.
    pub async fn remove_finalizers(&self, finalizers: &[String]) -> Result<(), kube::Error> {
        self.patch_if_present(json!({ WITHOUT: finalizers })).await
    }

    /// Sets or removes the label that names a PVC, if the Secret exists.
    async fn set_label(&self, value: Option<String>) -> Result<(), Failure> {
        self.patch_if_present(json!({ "labels": { PVC_LABEL: value } })).await.map_err(|error| self.failure(error))
    }

    /// Reads the metadata. `None` if the Secret does not exist, or the operator may not see it.
    async fn metadata(&self) -> Result<Option<PartialObjectMeta<SecretObject>>, Failure> {
        match self.api().get_metadata_opt(self.name).await {
            Err(kube::Error::Api(status)) if status.is_forbidden() => Ok(None),
            found => found.map_err(|error| self.failure(error)),
        }
    }

    async fn patch_if_present(&self, metadata: Value) -> Result<(), kube::Error> {
        match self.patch(metadata).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            patched => patched,
        }
    }

    async fn patch(&self, metadata: Value) -> Result<(), kube::Error> {
        let patch = Patch::Strategic(json!({ "metadata": metadata }));
        self.api().patch_metadata(self.name, &PatchParams::default(), &patch).await?;
        Ok(())
    }

    fn api(&self) -> Api<SecretObject> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    fn failure(&self, source: kube::Error) -> Failure {
        Failure::Secret { secret: format!("{}/{}", self.namespace, self.name), source }
    }
}

/// The field of a strategic merge patch that lists finalizers to remove.
const WITHOUT: &str = "$deleteFromPrimitiveList/finalizers";
