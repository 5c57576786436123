//! Names a Kubernetes cluster and its objects, without a client for them.
//!
//! Key files and options have such names on hosts without a cluster, too. So this crate is also in a program
//! that is built without the feature `cluster`, and has the error with which that program refuses to use one.

pub mod name;

use std::path::PathBuf;

/// The choice of an API server on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    pub kubeconfig: Option<PathBuf>,
    /// A context in the kubeconfig. Without one, its current context is used.
    pub context: Option<String>,
}

/// A command, key or view needs a cluster, and this program has no client for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this sealblk was built without the feature `cluster`: for Kubernetes and etcd, build it with its default features"
)]
pub struct WithoutCluster;
