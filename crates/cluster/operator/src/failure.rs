//! Why the comparison of a PVC has failed.

use crate::pvc::Pvc;
use keys::KeyError;

/// A request has failed. The operator repeats the comparison later.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("cannot change PVC {pvc}: {source}")]
    Pvc { pvc: String, source: kube::Error },
    #[error("cannot change Secret {secret}: {source}")]
    Secret { secret: String, source: kube::Error },
    #[error("cannot read the StorageClass of PVC {pvc}: {source}")]
    Class { pvc: String, source: kube::Error },
    #[error("cannot read or change the volume of PVC {pvc}: {source}")]
    Volume { pvc: String, source: kube::Error },
    #[error("cannot read the key of PVC {pvc}: {source}")]
    Key { pvc: String, source: Box<KeyError> },
}

impl Failure {
    /// Converts the error of a request about the PVC itself.
    pub fn of_pvc(pvc: &Pvc<'_>) -> impl Fn(kube::Error) -> Failure {
        move |source| Failure::Pvc { pvc: pvc.to_string(), source }
    }

    /// Converts the error of a request about the PVC's PersistentVolume or `Volume`.
    pub fn of_volume(pvc: &Pvc<'_>) -> impl Fn(kube::Error) -> Failure {
        move |source| Failure::Volume { pvc: pvc.to_string(), source }
    }

    pub fn of_key(pvc: &Pvc<'_>, source: KeyError) -> Failure {
        Failure::Key { pvc: pvc.to_string(), source: source.into() }
    }

    /// Whether the operator lacks the permission to change a Secret.
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Failure::Secret { source: kube::Error::Api(status), .. } if status.is_forbidden())
    }
}

/// Why a PVC does not get its key.
pub enum Obstacle {
    /// The operator tries again soon.
    Failure(Failure),
    /// A person has to act. The PVC's condition shows this sentence.
    Lasting(String),
}

impl From<Failure> for Obstacle {
    fn from(failure: Failure) -> Obstacle {
        Obstacle::Failure(failure)
    }
}
