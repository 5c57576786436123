//! Names of Kubernetes objects and the choice of a cluster, without a Kubernetes client.
//!
//! Key files and options contain such names even on hosts without a cluster. This crate is therefore also part of a
//! build without the feature `cluster`, and defines the error that such a build returns when asked to use a cluster.

pub mod name;

use std::path::PathBuf;

/// The command-line options that select an API server.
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
