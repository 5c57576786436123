//! Errors of reading or changing keys in a cluster.

use super::super::error::KeyOrigin;
use super::super::names::{Namespace, ObjectName, SECRET_NAME_ANNOTATION, TEXT_SUFFIX};
use super::super::secret::OLD_KEYS_MAX;
use kubernetes::{ConnectError, RequestError};

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("there is no {origin} at {server}: check the namespace and the name, or restore it from a backup")]
    NoSecret { origin: KeyOrigin, server: String },
    #[error(
        "{volume} holds its key only wrapped, and {namespace}, which unwraps it, does not exist: restore that from a backup"
    )]
    NoNamespaceKey { volume: KeyOrigin, namespace: KeyOrigin },
    #[error("there is no PVC {pvc} at {server}: check the namespace and the name")]
    NoPvc { pvc: PvcName, server: String },
    #[error(
        "PVC {pvc} has no key yet, as it has no annotation `{SECRET_NAME_ANNOTATION}`: see why with `kubectl describe pvc`, or name the Secret with kubernetes:NAMESPACE/NAME"
    )]
    NotAnnotated { pvc: PvcName },
    /// Refused because a user who may write PVCs could otherwise make sealblk read keys that this user may not read.
    #[error(
        "the annotations of PVC {pvc} name a Secret outside of its namespace, which is refused: correct the annotations"
    )]
    ForeignSecret { pvc: PvcName },
    #[error("the annotations of PVC {pvc} do not hold the name of a Secret: correct the annotations")]
    BadAnnotation { pvc: PvcName },
    #[error(
        "{server} does not allow this user to read {namespace}/{name} ({message}): bind the user to a Role in namespace {namespace} with verb `get`, resource `{resource}` and resourceNames `{name}`"
    )]
    Forbidden {
        server: String,
        message: String,
        namespace: Namespace,
        /// `secrets` or `persistentvolumeclaims`.
        resource: &'static str,
        name: ObjectName,
    },
    #[error("cannot get {object} from {server}: {source}")]
    Request { object: String, server: String, source: RequestError },
    #[error("cannot {what} at {server}: {source}")]
    Action { what: String, server: String, source: RequestError },
    #[error(
        "{count} volume keys of namespace {namespace} cannot be wrapped under its new key, such as: {first}. The namespace keeps {OLD_KEYS_MAX} old keys for such volume keys already, and now has two current ones. Restore, replace or delete these Secrets (see `sealblk key verify`), then run this command again"
    )]
    RotationStuck { namespace: Namespace, count: usize, first: Box<super::super::error::KeyError> },
    #[error(
        "another process keeps changing {object}: check whether another rotation is running, then run this command again"
    )]
    Contended { object: String },
    #[error("the name of Secret {name} is too long for a copy with `{TEXT_SUFFIX}` at its end: give it a shorter one")]
    LongName { name: ObjectName },
    #[error("{server} did not answer with {object}: check that it is the address of an API server")]
    NotTheObject { server: String, object: String },
    #[error("cannot prepare a connection to the API server: {0}: check the limit of open files")]
    Runtime(#[source] std::io::Error),
}

impl ClusterError {
    /// Whether the next attempt may succeed although nobody has changed a key or a setting.
    pub fn is_transient(&self) -> bool {
        matches!(self, ClusterError::Request { .. } | ClusterError::Runtime(_))
    }

    /// Whether the Secret does not exist.
    pub fn is_no_secret(&self) -> bool {
        matches!(self, ClusterError::NoSecret { .. })
    }

    /// Whether the user has no right to read or change the object.
    pub fn is_forbidden(&self) -> bool {
        matches!(
            self,
            ClusterError::Forbidden { .. } | ClusterError::Action { source: RequestError::Forbidden { .. }, .. }
        )
    }
}

/// A PVC, as errors name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PvcName {
    pub namespace: Namespace,
    pub name: ObjectName,
}

impl std::fmt::Display for PvcName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
