//! Why there is no certificate, or no newer one.

use std::io;
use std::path::PathBuf;

use super::identity::IdentityError;
use kubernetes::RequestError;

/// A certificate cannot be had, kept or made trusted.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot read {}: {source}: check its path and permissions", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} with {} cannot be used: {source}: check the program that writes them", .certificate.display(), .key.display())]
    Files { certificate: PathBuf, key: PathBuf, source: IdentityError },
    #[error("cannot create a certificate: {0}: check --service-name")]
    Make(#[source] rcgen::Error),
    #[error("cannot {verb} Secret {secret}, which the certificate is kept in: {source}")]
    Secret {
        /// `get`, `create` or `patch`.
        verb: &'static str,
        /// Namespace and name.
        secret: String,
        source: RequestError,
    },
    #[error("cannot {verb} {configuration}, which API servers learn the certificate from: {source}")]
    Configuration {
        /// `get` or `patch`.
        verb: &'static str,
        /// Kind and name.
        configuration: String,
        source: RequestError,
    },
    #[error("the API server did not answer with {object}: check that it is the address of an API server")]
    NotTheObject { object: String },
}

impl CertificateError {
    /// Whether another replica has changed the object first, so that it must be read again.
    pub(super) fn is_conflict(&self) -> bool {
        let (CertificateError::Secret { source, .. } | CertificateError::Configuration { source, .. }) = self else {
            return false;
        };
        matches!(source, RequestError::Conflict { .. } | RequestError::Exists { .. })
    }
}
