//! The places in which the views of volumes are kept, and how to reach them.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use uuid::Uuid;

use crate::in_cluster;
use keys::Cluster;
use view_store::etcd::{Endpoints, EtcdTls};
use view_store::file::FileSite;
use view_store::kubernetes::VolumeName;
use view_store::membership::Membership;
use view_store::site::SiteStore;
use view_store::{FileViews, ViewStore};

/// Where the view of a volume is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ViewPlace {
    /// In a folder, for nodes that are all on one machine or see the same files.
    Folder(PathBuf),
    /// In the status of a `Volume` object of a cluster.
    Kubernetes(VolumeName),
    /// Under a key of an etcd.
    Etcd(Endpoints),
}

impl ViewPlace {
    /// The store of one volume's view in this place. Nothing is read yet.
    pub fn store(&self, volume: Uuid, cluster: &Cluster<'_>, etcd: &EtcdOptions) -> Box<dyn ViewStore> {
        match self {
            Self::Folder(dir) => Box::new(FileViews::new(dir, volume, LOCK_WAIT)),
            Self::Kubernetes(name) => in_cluster(name, cluster).views(volume),
            Self::Etcd(endpoints) => endpoints.views(etcd.tls(), etcd.prefix(), volume, cluster.patience),
        }
    }

    /// The store of the whole site. `None` in a cluster, where this place is that of one volume.
    pub fn site(&self, etcd: &EtcdOptions) -> Option<Box<dyn SiteStore>> {
        match self {
            Self::Folder(dir) => Some(Box::new(FileSite::new(dir))),
            Self::Kubernetes(_) => None,
            Self::Etcd(endpoints) => Some(endpoints.site(etcd.tls(), etcd.prefix())),
        }
    }

    /// The members of the etcd, if the views are in one.
    pub fn membership(&self, etcd: &EtcdOptions) -> Option<Box<dyn Membership>> {
        match self {
            Self::Etcd(endpoints) => Some(endpoints.membership(etcd.tls(), etcd.prefix())),
            Self::Folder(_) | Self::Kubernetes(_) => None,
        }
    }

    /// The name of the `Volume` object, if the view is in one.
    pub fn object(&self) -> Option<&VolumeName> {
        match self {
            Self::Kubernetes(name) => Some(name),
            Self::Folder(_) | Self::Etcd(_) => None,
        }
    }
}

impl FromStr for ViewPlace {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some(("file", dir)) if !dir.is_empty() => Ok(Self::Folder(dir.into())),
            Some(("kubernetes", _)) => volume_name(text).map(Self::Kubernetes),
            Some(("etcd", endpoints)) => endpoints.parse().map(Self::Etcd),
            _ => Err("write file:DIR, etcd:https://HOST:PORT,... or kubernetes:NAMESPACE/NAME".to_owned()),
        }
    }
}

/// Parses `kubernetes:NAMESPACE/NAME`, the name of a `Volume` object.
pub fn volume_name(text: &str) -> Result<VolumeName, String> {
    match text.strip_prefix("kubernetes:") {
        Some(name) => name.parse().map_err(|error| format!("{error}")),
        None => Err("write kubernetes:NAMESPACE/NAME".to_owned()),
    }
}

/// How to reach the etcd that keeps the views. The files are in PEM, and are read for each connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdOptions {
    /// The authorities of etcd's certificate. `None` for those that the machine trusts.
    pub ca: Option<PathBuf>,
    /// The client certificate. Given together with `key`.
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The prefix of the keys in etcd. `None` for `/sealblk/views`.
    pub prefix: Option<String>,
}

impl EtcdOptions {
    /// The files that are given.
    pub fn files(&self) -> Vec<PathBuf> {
        [&self.ca, &self.cert, &self.key].into_iter().flatten().cloned().collect()
    }

    fn prefix(&self) -> &str {
        self.prefix.as_deref().unwrap_or(PREFIX)
    }

    /// The options that are given, as a command line spells them.
    pub(super) fn given(&self) -> Vec<&'static str> {
        let mut given = Vec::new();
        if self.ca.is_some() {
            given.push("--etcd-ca");
        }
        if self.cert.is_some() {
            given.extend(["--etcd-cert", "--etcd-key"]);
        }
        if self.prefix() != PREFIX {
            given.push("--etcd-prefix");
        }
        given
    }

    fn tls(&self) -> EtcdTls {
        let identity = self.cert.clone().zip(self.key.clone());
        EtcdTls { authorities: self.ca.clone(), identity }
    }
}

const PREFIX: &str = "/sealblk/views";
/// How long to wait for a process that is changing a view in a folder.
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
