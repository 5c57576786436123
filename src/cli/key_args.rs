//! The options for a volume's key, and for the Kubernetes cluster that keys and volumes are read from.

use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;

use super::{CliError, ViewPlace, duration, outdated};
use cluster_names::Access;
use crypto::xts::XtsKey;
use keys::{Cluster, KeyError, KeySource};
use manager::options::{ClusterOptions, KeyOptions};
pub use manager::options::{is_in_cluster, namespace_source};

/// A volume's key: one of `--key` and `--no-encryption`, unless the volume's description in a cluster says where it is.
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
    /// The command has a second key, and `--namespace-key` may belong to that key alone.
    #[arg(skip)]
    is_one_of_two: bool,
}

// The sources are parsed when they are loaded, not by clap: its errors repeat the text, which may be a key that was pasted
// by mistake.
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
#[derive(Args, Clone)]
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
        }
    }

    /// The options for the cluster, as the manager takes them.
    pub fn cluster_options(&self) -> ClusterOptions {
        self.cluster.options()
    }

    /// Loads the key; `None` when the volume is not to be encrypted.
    ///
    /// # Errors
    ///
    /// [`CliError::Source`] for a source that cannot be one, [`CliError::Key`] when it holds no good
    /// key.
    pub fn load(&self) -> Result<Option<XtsKey>, CliError> {
        self.load_unless(None)
    }

    /// The same, until `stop` is readable.
    ///
    /// # Errors
    ///
    /// As above, and [`KeyError::Stopped`].
    pub fn load_unless(&self, stop: Option<BorrowedFd<'_>>) -> Result<Option<XtsKey>, CliError> {
        match self.source()? {
            Some(source) => self.load_from(&source, stop).map(Some),
            None if self.choice.no_encryption => Ok(None),
            None => Err(CliError::Usage("give --key SOURCE or --no-encryption".to_owned())),
        }
    }

    /// The key from another source than `--key`.
    pub fn load_from(&self, source: &KeySource, stop: Option<BorrowedFd<'_>>) -> Result<XtsKey, CliError> {
        let namespace_key = self.namespace_key.as_deref().map(namespace_source).transpose()?;
        let cluster = Cluster { stop, ..self.cluster() };
        match source.load(namespace_key.as_ref(), &cluster) {
            Err(mismatch @ KeyError::UnwrapMismatch { .. }) if self.is_one_of_two => {
                source.load(None, &cluster).map_err(|_| mismatch.into())
            }
            loaded => Ok(loaded?),
        }
    }

    /// What `--key` names.
    ///
    /// # Errors
    ///
    /// [`CliError::Source`].
    pub fn source(&self) -> Result<Option<KeySource>, CliError> {
        Ok(self.choice.key.as_deref().map(KeySource::from_str).transpose()?)
    }

    /// Whether `--key` is given.
    pub fn is_key(&self) -> bool {
        self.choice.key.is_some()
    }

    /// Whether `--no-encryption` is given.
    pub fn is_no_encryption(&self) -> bool {
        self.choice.no_encryption
    }

    /// The cluster of keys and volumes.
    pub fn cluster(&self) -> Cluster<'static> {
        self.cluster.cluster()
    }

    /// Warns of options for a cluster if neither a key nor anything else comes from one.
    ///
    /// # Errors
    ///
    /// [`CliError::Source`].
    pub fn check_cluster(&self, is_cluster_volume: bool, view: Option<&ViewPlace>) -> Result<(), CliError> {
        let namespace_key = self.namespace_key.as_deref().map(namespace_source).transpose()?;
        let sources = [self.source()?, namespace_key];
        self.cluster.check(is_cluster_volume || sources.iter().flatten().any(is_in_cluster), view);
        Ok(())
    }
}

impl ClusterArgs {
    /// The options as the manager takes them.
    pub fn options(&self) -> ClusterOptions {
        let access = Access { kubeconfig: self.kubeconfig.clone(), context: self.context.clone() };
        ClusterOptions { access, timeout: self.key_timeout }
    }

    /// The cluster, which nothing makes stop waiting.
    pub fn cluster(&self) -> Cluster<'static> {
        let access = Access { kubeconfig: self.kubeconfig.clone(), context: self.context.clone() };
        Cluster { access, patience: self.key_timeout.unwrap_or(TIMEOUT), stop: None }
    }

    /// Warns of these options if they have no effect: nothing comes from a cluster, nor, for the timeout, from etcd.
    pub fn check(&self, is_cluster_used: bool, view: Option<&ViewPlace>) {
        self.idle(is_cluster_used, view).into_iter().for_each(outdated::warn);
    }

    fn idle(&self, is_cluster_used: bool, view: Option<&ViewPlace>) -> Vec<&'static str> {
        if is_cluster_used || matches!(view, Some(ViewPlace::Kubernetes(_))) {
            return Vec::new();
        }
        let is_etcd_used = matches!(view, Some(ViewPlace::Etcd(_)));
        let options = [
            ("--kubeconfig", self.kubeconfig.is_some()),
            ("--context", self.context.is_some()),
            ("--key-timeout", self.key_timeout.is_some() && !is_etcd_used),
        ];
        options.into_iter().filter_map(|(option, is_idle)| is_idle.then_some(option)).collect()
    }
}

/// The default of `--key-timeout`.
const TIMEOUT: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_options_without_effect_are_found() {
        let none = || ClusterArgs { kubeconfig: None, context: None, key_timeout: None };
        let all =
            ClusterArgs { kubeconfig: Some("f".into()), context: Some("c".to_owned()), key_timeout: Some(TIMEOUT) };
        let [folder, etcd, cluster] =
            ["file:v", "etcd:https://a:1", "kubernetes:a/b"].map(|place| place.parse().unwrap());
        assert!(none().idle(false, None).is_empty());
        assert!(all.idle(true, None).is_empty() && all.idle(false, Some(&cluster)).is_empty());
        assert_eq!(all.idle(false, Some(&etcd)), ["--kubeconfig", "--context"]);
        assert_eq!(all.idle(false, Some(&folder)), ["--kubeconfig", "--context", "--key-timeout"]);
        assert_eq!(all.idle(false, None).len(), 3);
    }
}
