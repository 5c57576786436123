//! The options for a volume's key, and for the Kubernetes cluster that keys and volumes are read from.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::duration;
use cluster_names::Access;
use keys::Cluster;
use manager::options::{ClusterOptions, KeyOptions};

/// The options for a volume's key. A disk's settings, or the spec of a `Volume` object, may take their place.
#[derive(Args)]
#[command(next_help_heading = "Key")]
pub struct KeyArgs {
    #[command(flatten)]
    choice: Choice,
    /// Key of the namespace, for a Secret that holds the volume's key only wrapped [default: for a Secret in a
    /// cluster, the key of its namespace]
    #[arg(long, value_name = "SOURCE", conflicts_with = "no_encryption")]
    namespace_key: Option<String>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

// The sources stay text here. clap repeats wrong text in its errors, and that may be a key that was pasted by mistake.
#[derive(Args)]
#[group(multiple = false)]
struct Choice {
    /// Key of the volume: file:PATH (a Secret manifest, or 64 raw bytes), kubernetes:NAMESPACE/NAME (a Secret) or
    /// pvc:NAMESPACE/NAME (the Secret of a PVC)
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    /// The volume is not encrypted
    #[arg(long)]
    no_encryption: bool,
}

/// Which cluster keys and volumes are read from.
#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Kubernetes")]
pub struct ClusterArgs {
    /// Kubeconfig of the cluster [default: in a pod its ServiceAccount, elsewhere the one that kubectl uses]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig [default: its current one]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// How long to keep trying an API server or etcd that is busy or cannot be reached [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    key_timeout: Option<Duration>,
}

impl KeyArgs {
    /// The options for the key, as the manager takes them.
    pub fn options(&self) -> KeyOptions {
        KeyOptions {
            source: self.choice.key.clone(),
            no_encryption: self.choice.no_encryption,
            namespace_key: self.namespace_key.clone(),
            is_one_of_two: false,
            loaded: None,
        }
    }

    /// The options for the cluster, as the manager takes them.
    pub fn cluster_options(&self) -> ClusterOptions {
        self.cluster.options()
    }
}

impl ClusterArgs {
    /// The options as the manager takes them.
    pub fn options(&self) -> ClusterOptions {
        let access = Access { kubeconfig: self.kubeconfig.clone(), context: self.context.clone() };
        ClusterOptions { access, timeout: self.key_timeout }
    }

    /// The cluster that the options name.
    pub fn cluster(&self) -> Cluster<'static> {
        self.options().cluster()
    }
}
