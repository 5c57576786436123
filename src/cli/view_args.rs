//! The options that say where the views of volumes are kept, and which volume of a cluster is meant.

use std::path::PathBuf;

use uuid::Uuid;

use clap::Args;

use super::outdated;
use keys::Cluster;
use manager::options::EtcdOptions;
pub use manager::options::{ViewPlace, volume_name};
use view_store::ViewStore;

/// How to reach the etcd that keeps the views.
#[derive(Args, Clone)]
#[command(next_help_heading = "etcd")]
pub struct EtcdArgs {
    /// Certificates of the authorities that sign etcd's certificate, in PEM [default: those of this machine]
    #[arg(long, value_name = "FILE")]
    etcd_ca: Option<PathBuf>,
    /// Client certificate for etcd, in PEM
    #[arg(long, value_name = "FILE", requires = "etcd_key")]
    etcd_cert: Option<PathBuf>,
    /// Private key of the client certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    etcd_key: Option<PathBuf>,
    /// Prefix of the keys in etcd [default: /sealblk/views]
    #[arg(long, value_name = "PREFIX")]
    etcd_prefix: Option<String>,
}

impl EtcdArgs {
    /// Warns of `--etcd-...` if no view is in an etcd.
    pub fn check(&self, place: Option<&ViewPlace>) {
        if !matches!(place, Some(ViewPlace::Etcd(_))) {
            self.given().into_iter().for_each(outdated::warn);
        }
    }

    fn given(&self) -> Vec<&'static str> {
        let options = [
            ("--etcd-ca", self.etcd_ca.is_some()),
            ("--etcd-cert", self.etcd_cert.is_some()),
            ("--etcd-key", self.etcd_key.is_some()),
            ("--etcd-prefix", self.etcd_prefix.as_ref().is_some_and(|prefix| prefix != "/sealblk/views")),
        ];
        options.into_iter().filter_map(|(option, is_given)| is_given.then_some(option)).collect()
    }

    /// The files that are given, which are read for each connection.
    pub fn files(&self) -> impl Iterator<Item = PathBuf> {
        [&self.etcd_ca, &self.etcd_cert, &self.etcd_key].into_iter().flatten().cloned()
    }

    /// The options as the manager takes them.
    pub fn options(&self) -> EtcdOptions {
        EtcdOptions {
            ca: self.etcd_ca.clone(),
            cert: self.etcd_cert.clone(),
            key: self.etcd_key.clone(),
            prefix: self.etcd_prefix.clone(),
        }
    }
}

/// The store of a view, by the options of a command line.
pub trait OfPlace {
    fn of(&self, volume: Uuid, cluster: &Cluster<'_>, etcd: &EtcdArgs) -> Box<dyn ViewStore>;
}

impl OfPlace for ViewPlace {
    fn of(&self, volume: Uuid, cluster: &Cluster<'_>, etcd: &EtcdArgs) -> Box<dyn ViewStore> {
        self.store(volume, cluster, &etcd.options())
    }
}
