//! Reads keys from a cluster's API server when a volume is attached.
//!
//! Most attaches take one request, for the volume key's Secret. With `pvc:` a request for the PVC comes first. If the
//! Secret has only a wrapped key, a request for the namespace's key follows. All use one connection.
//!
//! The namespace's key may be rotated between two requests, so that one Secret is older than the rotation and the other
//! newer. The wrapped key then does not open, and both Secrets are read again until neither has changed.
//!
//! Invariant: every part of a key (in the connection's buffers, the answer, the fields) stays on one thread, which
//! wipes all memory that it frees, and at last its stack (`wiped_thread`).

pub(super) mod error;
pub mod rotation;
pub mod secret_of_volume;
pub(super) mod session;
pub mod verification;
mod wiped_thread;
pub mod wrapping_key;

use super::error::{KeyError, SourceError};
use super::manifest::Secret;
use super::names::{Namespace, ObjectName, namespace_key_secret};
use super::secret::{self, NamespaceKeys};
use super::{Cluster, KeySource};
use crypto::xts::XtsKey;

pub use error::ClusterError;
pub use session::ClusterClient;

/// Parses the `NAMESPACE/NAME` of a Secret or a PVC.
pub(super) fn parse_object(text: &str) -> Result<(Namespace, ObjectName), SourceError> {
    let (namespace, name) = text.split_once('/').ok_or(SourceError::NoObject)?;
    if namespace.is_empty() || name.is_empty() {
        return Err(SourceError::NoObject);
    }
    Ok((namespace.parse()?, name.parse()?))
}

/// Reads a volume's key when it, or the namespace key that opens it, is in the cluster.
pub(super) fn load_volume_key(
    volume: &KeySource,
    namespace_key: Option<&KeySource>,
    cluster: &Cluster<'_>,
) -> Result<XtsKey, KeyError> {
    let volume = volume.clone();
    let namespace_key = namespace_key.cloned();
    let access = cluster.access.clone();
    let patience = cluster.patience;
    wiped_thread::run(cluster.stop, move || async move {
        let mut session = ClusterClient::open(&access, patience).await?;
        read_volume_key(&mut session, &volume, namespace_key.as_ref()).await
    })
}

/// Reads the keys of a namespace from the cluster.
pub(super) fn load_namespace_keys(source: &KeySource, cluster: &Cluster<'_>) -> Result<NamespaceKeys, KeyError> {
    let KeySource::Kubernetes { namespace, name } = source.clone() else {
        return Err(SourceError::NotOfNamespace.into());
    };
    let access = cluster.access.clone();
    let patience = cluster.patience;
    wiped_thread::run(cluster.stop, move || async move {
        let mut session = ClusterClient::open(&access, patience).await?;
        secret::open_namespace_keys(&session.secret(&namespace, &name).await?)
    })
}

async fn read_volume_key(
    session: &mut ClusterClient,
    volume: &KeySource,
    namespace_key: Option<&KeySource>,
) -> Result<XtsKey, KeyError> {
    let (namespace, name) = match volume {
        KeySource::File(_) => {
            let Some(KeySource::Kubernetes { namespace, name }) = namespace_key else {
                return Err(SourceError::NotOfNamespace.into());
            };
            let keys = secret::open_namespace_keys(&session.secret(namespace, name).await?)?;
            return volume.read_volume_key(Some(&keys));
        }
        KeySource::Kubernetes { namespace, name } => (namespace.clone(), name.clone()),
        KeySource::Pvc { namespace, name } => session.secret_of_pvc(namespace, name).await?,
    };
    match namespace_key {
        Some(KeySource::File(_)) => {
            let keys = namespace_key.map(KeySource::read_namespace_keys).transpose()?;
            secret::open_volume_key(&session.secret(&namespace, &name).await?, keys.as_ref())
        }
        Some(KeySource::Pvc { .. }) => Err(SourceError::NotOfNamespace.into()),
        Some(KeySource::Kubernetes { namespace: at, name: key_name }) => {
            let wrapped = Wrapped { volume: (&namespace, &name), namespace_key: (at, key_name), always: true };
            wrapped.open(session).await
        }
        None => {
            let key_name = namespace_key_secret();
            let wrapped =
                Wrapped { volume: (&namespace, &name), namespace_key: (&namespace, &key_name), always: false };
            wrapped.open(session).await
        }
    }
}

/// A volume key's Secret and the Secret of the namespace key that opens it.
struct Wrapped<'a> {
    volume: (&'a Namespace, &'a ObjectName),
    namespace_key: (&'a Namespace, &'a ObjectName),
    /// Whether to read the namespace key even if the volume key is in the clear.
    always: bool,
}

impl Wrapped<'_> {
    async fn open(&self, session: &mut ClusterClient) -> Result<XtsKey, KeyError> {
        let mut volume = session.secret(self.volume.0, self.volume.1).await?;
        if !self.always && !secret::is_wrapped(&volume) {
            return secret::open_volume_key(&volume, None);
        }
        let mut namespace_key = self.namespace_key(session, &volume).await?;
        for _ in 0..ROTATIONS_MAX {
            let keys = secret::open_namespace_keys(&namespace_key)?;
            let error = match secret::open_volume_key(&volume, Some(&keys)) {
                Err(error @ KeyError::UnwrapMismatch { .. }) => error,
                result => return result,
            };
            let before = [&volume, &namespace_key].map(|secret| secret.resource_version().map(str::to_owned));
            volume = session.secret(self.volume.0, self.volume.1).await?;
            namespace_key = self.namespace_key(session, &volume).await?;
            let after = [&volume, &namespace_key].map(|secret| secret.resource_version().map(str::to_owned));
            if before == after {
                return Err(error);
            }
        }
        let keys = secret::open_namespace_keys(&namespace_key)?;
        secret::open_volume_key(&volume, Some(&keys))
    }

    async fn namespace_key(&self, session: &mut ClusterClient, volume: &Secret) -> Result<Secret, KeyError> {
        match session.secret(self.namespace_key.0, self.namespace_key.1).await {
            Err(KeyError::Cluster(ClusterError::NoSecret { origin, .. })) if !self.always => {
                Err(ClusterError::NoNamespaceKey { volume: volume.origin().clone(), namespace: origin }.into())
            }
            result => result,
        }
    }
}

/// More rotations than can finish during a few requests.
const ROTATIONS_MAX: usize = 4;
