//! The Secret with a cluster's wrapping key, and with the earlier keys that a rotation has yet to retire.

use serde_json::json;
use zeroize::Zeroizing;

use super::error::ClusterError;
use super::secret_of_volume::run;
use super::session::ClusterClient;
use crate::manifest::Secret;
use crate::names::{NAME_LABEL, Namespace, ObjectName, SEALBLK, WRAPPING_KEY_SECRET};
use crate::ring::{KeyId, KeyRing};
use crate::secret::{VOLUME_KEY_BYTES, xts_key};
use crate::{Cluster, KeyError};

/// Reads the keys. `None` if the Secret is missing or empty.
pub fn load(namespace: &Namespace, cluster: &Cluster<'_>) -> Result<Option<KeyRing>, KeyError> {
    let namespace = namespace.clone();
    run(cluster, async move |client| match find(client, &namespace).await? {
        Some(secret) => open(&secret),
        None => Ok(None),
    })
}

/// Makes the Secret without a key, unless it exists.
pub fn prepare(namespace: &Namespace, cluster: &Cluster<'_>) -> Result<(), KeyError> {
    let namespace = namespace.clone();
    run(cluster, async move |client| {
        if find(client, &namespace).await?.is_none() {
            let metadata = json!({"name": WRAPPING_KEY_SECRET, "labels": {NAME_LABEL: SEALBLK}});
            let object = json!({"apiVersion": "v1", "kind": "Secret", "type": "Opaque", "metadata": metadata});
            client.create_secret(&namespace, &name(), object.to_string().into_bytes()).await?;
        }
        Ok(())
    })
}

/// Replaces the keys in the Secret, which has to exist. Fails unless the Secret still has the keys with the ids in `before`.
pub fn store(namespace: &Namespace, ring: &KeyRing, before: Vec<KeyId>, cluster: &Cluster<'_>) -> Result<(), KeyError> {
    let namespace = namespace.clone();
    let mut bytes = Zeroizing::new(Vec::with_capacity(ring.keys().count() * VOLUME_KEY_BYTES));
    for key in ring.keys() {
        bytes.extend_from_slice(key.bytes());
    }
    run(cluster, async move |client| {
        let secret = client.secret(&namespace, &name()).await?;
        let found: Vec<KeyId> = open(&secret)?.iter().flat_map(KeyRing::keys).map(KeyId::of).collect();
        if found != before {
            return Err(ClusterError::Contended { object: secret.origin().to_string() }.into());
        }
        client.change_secret(&namespace, &name(), &secret, &[(FIELD, Some(&bytes))]).await?;
        Ok(())
    })
}

async fn find(client: &mut ClusterClient, namespace: &Namespace) -> Result<Option<Secret>, KeyError> {
    match client.secret(namespace, &name()).await {
        Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => Ok(None),
        found => found.map(Some),
    }
}

fn open(secret: &Secret) -> Result<Option<KeyRing>, KeyError> {
    let bytes = secret.field(FIELD)?.unwrap_or_default();
    let mut keys = bytes.chunks(VOLUME_KEY_BYTES).map(|key| xts_key(key, || secret.origin().clone()));
    let Some(present) = keys.next().transpose()? else { return Ok(None) };
    Ok(Some(KeyRing { earlier: keys.collect::<Result<_, _>>()?, ..KeyRing::of_key(present) }))
}

fn name() -> ObjectName {
    WRAPPING_KEY_SECRET.parse().expect("the constant is the name of an object")
}

/// The field with all keys, concatenated. The present key comes first.
const FIELD: &str = "wrapping-keys";
