//! Names a Kubernetes cluster and its objects, without a client for them.
//!
//! Key files and options have such names on hosts without a cluster, too.

pub mod name;

use std::path::PathBuf;

/// The choice of an API server on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    pub kubeconfig: Option<PathBuf>,
    /// A context in the kubeconfig. Without one, its current context is used.
    pub context: Option<String>,
}
