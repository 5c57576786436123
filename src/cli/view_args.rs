//! The options that say where the views of volumes are kept, and which volume of a cluster is meant.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use uuid::Uuid;

use clap::Args;

use super::outdated;
use keys::Cluster;
use manager::in_cluster;
use view_store::etcd::{Endpoints, EtcdTls};
use view_store::kubernetes::VolumeName;
use view_store::{FileViews, ViewStore};

/// Where the view of a volume is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ViewPlace {
    /// In a folder, for nodes that are all on one machine or see the same files.
    Folder(PathBuf),
    /// In the status of a Volume of a cluster.
    Kubernetes(VolumeName),
    /// Under a key of an etcd.
    Etcd(Endpoints),
}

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
    /// Prefix of the keys in etcd
    #[arg(long, value_name = "PREFIX", default_value = PREFIX)]
    etcd_prefix: String,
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
            ("--etcd-prefix", self.etcd_prefix != PREFIX),
        ];
        options.into_iter().filter_map(|(option, is_given)| is_given.then_some(option)).collect()
    }

    /// The files that are given, which are read for each connection.
    pub fn files(&self) -> impl Iterator<Item = PathBuf> {
        [&self.etcd_ca, &self.etcd_cert, &self.etcd_key].into_iter().flatten().cloned()
    }

    fn tls(&self) -> EtcdTls {
        let identity = self.etcd_cert.clone().zip(self.etcd_key.clone());
        EtcdTls { authorities: self.etcd_ca.clone(), identity }
    }
}

impl ViewPlace {
    /// The view of one volume there.
    pub fn of(&self, volume: Uuid, cluster: &Cluster<'_>, etcd: &EtcdArgs) -> Box<dyn ViewStore> {
        match self {
            Self::Folder(dir) => Box::new(FileViews::new(dir, volume, LOCK_WAIT)),
            Self::Kubernetes(name) => in_cluster(name, cluster).views(volume),
            Self::Etcd(endpoints) => endpoints.views(etcd.tls(), &etcd.etcd_prefix, volume, cluster.patience),
        }
    }
}

impl FromStr for ViewPlace {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some(("file", dir)) if !dir.is_empty() => Ok(Self::Folder(dir.into())),
            Some(("kubernetes", name)) => name.parse().map(Self::Kubernetes).map_err(|error| format!("{error}")),
            Some(("etcd", endpoints)) => endpoints.parse().map(Self::Etcd),
            _ => Err("write file:DIR, etcd:https://HOST:PORT,... or kubernetes:NAMESPACE/NAME".to_owned()),
        }
    }
}

/// A volume of a cluster, as an argument.
pub fn volume_name(text: &str) -> Result<VolumeName, String> {
    match text.split_once(':') {
        Some(("kubernetes", name)) => name.parse().map_err(|error| format!("{error}")),
        _ => Err("write kubernetes:NAMESPACE/NAME".to_owned()),
    }
}

/// The default of `--etcd-prefix`.
const PREFIX: &str = "/sealblk/views";
/// How long to wait for a process that is changing a view.
const LOCK_WAIT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn view_places_are_parsed() {
        assert_eq!("file:/a:b".parse(), Ok(ViewPlace::Folder("/a:b".into())));
        assert_eq!("kubernetes:vms/disk".parse(), Ok(ViewPlace::Kubernetes("vms/disk".parse().unwrap())));
        assert!(matches!("etcd:https://a:1,https://b:2".parse(), Ok(ViewPlace::Etcd(_))));
        for text in ["", "file:", "/views", "etcd:/views", "kubernetes:", "kubernetes:vms", "kubernetes:vms/../a"] {
            assert!(text.parse::<ViewPlace>().is_err(), "{text}");
        }
        assert!(volume_name("vms/disk").is_err() && volume_name("kubernetes:vms/disk").is_ok());
    }
}
