//! Errors in the configuration of an API server.
//!
//! No message contains a token, a password or a key. So the messages of parsers, which quote the text, are never passed
//! on.

use std::io;
use std::path::{Path, PathBuf};

use kube::config::{InClusterError, KubeconfigError, LoadDataError};

/// There is no usable configuration for an API server.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// There is no kubeconfig, and the process does not run in a pod.
    #[error(
        "there is no kubeconfig ({} cannot be read: {source}) and this is not a pod with a ServiceAccount: name a kubeconfig with --kubeconfig",
        .path.display()
    )]
    NoKubeconfig { path: PathBuf, source: io::Error },
    /// The kubeconfig on the command line or in `KUBECONFIG` cannot be read.
    #[error("kubeconfig {} cannot be read: {source}: check its path and permissions", .path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The kubeconfig is not YAML, or has another structure.
    #[error("kubeconfig {} is not valid{place}: correct it, or name another one with --kubeconfig", .path.display())]
    Syntax {
        path: PathBuf,
        /// ` at line N, column N`, or nothing if the parser does not say.
        place: String,
    },
    /// The kubeconfig does not have the context, or no current one.
    #[error("kubeconfig {} has no {what}: see `kubectl config get-contexts`, and choose one with --context", .path.display())]
    NoContext { path: PathBuf, what: String },
    /// A value in the kubeconfig, or a file that it names, is wrong.
    #[error("kubeconfig {} cannot be used: {what}: correct it, or name another one with --kubeconfig", .path.display())]
    Unusable { path: PathBuf, what: String },
    /// The token of the pod's ServiceAccount is not mounted.
    #[error("cannot use this pod's ServiceAccount: {0}: mount its token, or name a kubeconfig with --kubeconfig")]
    ServiceAccount(#[source] InClusterError),
    /// The client certificate, token or login command does not work.
    #[error("cannot use the credentials for {server}: {what}: correct them in the kubeconfig")]
    Credentials { server: String, what: &'static str },
}

impl ConnectError {
    /// Translates the client library's error about a kubeconfig. `is_named` is true if the user chose the kubeconfig.
    pub(super) fn of_kubeconfig(error: KubeconfigError, path: &Path, is_named: bool) -> ConnectError {
        let path = path.to_owned();
        let unusable = |what: String, path| ConnectError::Unusable { path, what };
        match error {
            KubeconfigError::ReadConfig(source, path) if is_named => ConnectError::Read { path, source },
            KubeconfigError::ReadConfig(source, path) => ConnectError::NoKubeconfig { path, source },
            KubeconfigError::Parse(error) => {
                let place = error.location().map(|at| format!(" at line {}, column {}", at.line(), at.column()));
                ConnectError::Syntax { path, place: place.unwrap_or_default() }
            }
            KubeconfigError::CurrentContextNotSet => {
                ConnectError::NoContext { path, what: "current context".to_owned() }
            }
            KubeconfigError::LoadContext(name) => ConnectError::NoContext { path, what: format!("context `{name}`") },
            KubeconfigError::LoadClusterOfContext(name) => {
                ConnectError::NoContext { path, what: format!("cluster `{name}`, which the context names") }
            }
            KubeconfigError::MissingClusterUrl => unusable("the cluster has no `server`".to_owned(), path),
            KubeconfigError::ParseClusterUrl(_) => unusable("the cluster's `server` is not a URL".to_owned(), path),
            KubeconfigError::LoadCertificateAuthority(error) => unusable(data("certificate-authority", &error), path),
            KubeconfigError::LoadClientCertificate(error) => unusable(data("client-certificate", &error), path),
            KubeconfigError::LoadClientKey(error) => unusable(data("client-key", &error), path),
            KubeconfigError::ParseCertificates(_) => unusable("`certificate-authority` is not PEM".to_owned(), path),
            _ => unusable("its entries do not fit together".to_owned(), path),
        }
    }

    /// Translates an error that the client library returns while it creates a client.
    pub(super) fn of_client(error: kube::Error, server: String) -> ConnectError {
        use kube::Error;
        let what = match error {
            Error::ProxyProtocolDisabled { .. } | Error::ProxyProtocolUnsupported { .. } => {
                "the cluster has a `proxy-url`, which sealblk does not support"
            }
            Error::Auth(kube::client::AuthError::ReadTokenFile(..)) => "the token's file cannot be read",
            Error::Auth(kube::client::AuthError::InvalidBearerToken(_)) => "the token is not one line of text",
            Error::Auth(_) => "the login command or the user's entry gives none",
            Error::RustlsTls(_) => "a certificate or its key is damaged, or is not PEM",
            _ => "the client library refuses them",
        };
        ConnectError::Credentials { server, what }
    }
}

fn data(field: &str, error: &LoadDataError) -> String {
    match error {
        LoadDataError::DecodeBase64(_) => format!("`{field}-data` is not base64"),
        LoadDataError::ReadFile(error, path) => format!("`{field}` {} cannot be read ({error})", path.display()),
        LoadDataError::NoBase64DataOrFile => format!("`{field}` is empty"),
    }
}
