//! The Secret in which a volume of the CSI driver keeps its key. It has the namespace and the name of the `Volume`
//! object, and exists for as long as that object.
//!
//! A PVC gets a Secret of its own with the same key: see [`crate::generate`]. That Secret would not do for the volume,
//! because it goes with its namespace, and a volume can get another PVC.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::json;

use super::error::ClusterError;
use super::session::ClusterClient;
use super::{Cluster, wiped_thread};
use crate::error::KeyError;
use crate::generate;
use crate::manifest::Secret;
use crate::names::{KEY_FIELD, Namespace, ObjectName, VOLUME_FINALIZER, namespace_key_secret};
use crate::{KeySource, secret};
use crypto::xts::XtsKey;
use kubernetes::RequestError;
use process::alloc::Wiping;

/// Makes the Secret of a new volume from the fields with which the driver was called. An existing Secret stays. Returns
/// the key in the Secret, with which the volume's copies are made.
pub fn keep(
    (namespace, name): (Namespace, ObjectName),
    fields: HashMap<String, String>,
    cluster: &Cluster<'_>,
) -> Result<XtsKey, KeyError> {
    run(cluster, async move |client| {
        let object = generate::secret_of_volume(&name, &fields);
        let secret = match client.create_secret(&namespace, &name, object).await? {
            Some(secret) => secret,
            None => client.secret(&namespace, &name).await?,
        };
        secret::open_volume_key(&secret, None)
    })
}

/// Reads the fields for [`keep`] from a PVC's Secret. The caller holds a [`Wiping`] guard.
pub fn fields_of_pvc(
    (namespace, name): (Namespace, ObjectName),
    cluster: &Cluster<'_>,
) -> Result<HashMap<String, String>, KeyError> {
    run(cluster, async move |client| generate::fields_as_text(&client.secret(&namespace, &name).await?))
}

/// Adds the clear key to fields that have only the wrapped one, with the key of the PVC's `namespace`. Nodes get the volume's Secret
/// alone. The caller holds a [`Wiping`] guard.
pub fn unwrap_fields(
    fields: HashMap<String, String>,
    namespace: Namespace,
    cluster: &Cluster<'_>,
) -> Result<HashMap<String, String>, KeyError> {
    if fields.contains_key(KEY_FIELD) || !fields.contains_key("vuk") {
        return Ok(fields);
    }
    let source = KeySource::Kubernetes { namespace, name: namespace_key_secret() };
    let (key, _) = crate::passed(&fields, Some(&source.load_namespace_keys(cluster)?))?;
    Ok(generate::with_clear_key(fields, &key))
}

/// Whether this Secret exists and has the key.
pub fn is_in(
    (namespace, name): (Namespace, ObjectName),
    key: &XtsKey,
    cluster: &Cluster<'_>,
) -> Result<bool, KeyError> {
    let _wiping = Wiping::start();
    match run(cluster, async move |client| client.secret(&namespace, &name).await) {
        Ok(secret) => Ok(secret::is_of_key(&secret, key)),
        Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Deletes the Secret of a deleted volume, if there is one. Another program's Secret of that name stays.
pub fn remove((namespace, name): (Namespace, ObjectName), cluster: &Cluster<'_>) -> Result<(), KeyError> {
    run(cluster, async move |client| client.remove_secret_of_volume(&namespace, &name).await)
}

pub(super) fn run<T: Send + 'static>(
    cluster: &Cluster<'_>,
    work: impl AsyncFnOnce(&mut ClusterClient) -> Result<T, KeyError> + Send + 'static,
) -> Result<T, KeyError> {
    let access = cluster.access.clone();
    let patience = cluster.patience;
    wiped_thread::run(cluster.stop, move || async move {
        let mut client = ClusterClient::open(&access, patience).await?;
        work(&mut client).await
    })
}

impl ClusterClient {
    /// Deletes a volume's Secret, if there is one. Another program's Secret of that name stays.
    pub async fn remove_secret_of_volume(&mut self, namespace: &Namespace, name: &ObjectName) -> Result<(), KeyError> {
        let secret = match self.secret(namespace, name).await {
            Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => return Ok(()),
            secret => secret?,
        };
        if !secret.is_text() {
            return Ok(());
        }
        // First the deletion: without the finalizer, a crash in between would leave a Secret that anybody can delete.
        self.delete_secret(namespace, name, &secret).await?;
        let others: Vec<&str> = secret.finalizers().filter(|name| *name != VOLUME_FINALIZER).collect();
        let patch = json!({"metadata": {"uid": secret.uid(), "finalizers": others}}).to_string().into_bytes();
        let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
        match kubernetes::request::merge_patch(self.client(), &path, patch, TIME_MAX).await {
            // Another process was faster.
            Ok(_) | Err(RequestError::NotFound { .. }) => Ok(()),
            Err(source) => Err(self.action(format!("delete Secret {namespace}/{name}"), source).into()),
        }
    }

    /// Deletes a Secret that was read.
    pub async fn delete_secret(
        &mut self,
        namespace: &Namespace,
        name: &ObjectName,
        read: &Secret,
    ) -> Result<(), ClusterError> {
        let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
        match kubernetes::request::delete(self.client(), &path, read.uid().unwrap_or_default(), TIME_MAX).await {
            Ok(_) | Err(RequestError::NotFound { .. }) => Ok(()),
            Err(source) => Err(self.action(format!("delete Secret {namespace}/{name}"), source)),
        }
    }
}

const TIME_MAX: Duration = Duration::from_secs(10);
