//! The options that a command needs to reach a volume: its key, its view, and this node's certificate.
//!
//! A command line fills [`VolumeOptions`] first. A disk's settings file and the host's defaults fill what is left.

mod fill;
mod key;
mod view_place;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use crate::copies::origin::Host;
use crate::installed::VOLUMES;
use crate::{ManagerError, Views};
use cluster_names::Access;
use keys::Cluster;
use model::{DiskName, NodeName};
use replication::writer::StopReason;
use tls::{Reloading, TlsPaths};
use volume::Location;

pub use fill::certificate_in;
pub use key::{KeyOptions, is_in_cluster, namespace_source};
pub use view_place::{EtcdOptions, ViewPlace, volume_name};

/// The options that a command needs to reach a volume. `None` means that an option is not given.
#[derive(Clone, Default)]
pub struct VolumeOptions {
    pub key: KeyOptions,
    pub cluster: ClusterOptions,
    pub view: Option<ViewPlace>,
    /// The files of this node's certificate.
    pub tls: Option<TlsPaths>,
    pub etcd: EtcdOptions,
    /// The folder in which this node's replica keeps its copies.
    pub root: Option<PathBuf>,
    /// The name of this node, if that is not the first name in its certificate.
    pub node: Option<NodeName>,
    /// The file with the host's defaults.
    pub defaults: Option<PathBuf>,
    pub hooks: Hooks,
}

/// The cluster from which keys and `Volume` objects are read.
#[derive(Clone, Default)]
pub struct ClusterOptions {
    pub access: Access,
    /// How long to keep trying an API server or an etcd that is busy or cannot be reached.
    pub timeout: Option<Duration>,
}

/// The functions by which the program hears of events in the manager.
#[derive(Clone, Copy)]
pub struct Hooks {
    /// Called when the writer of an opened volume has stopped. Its requests get no answer from then on.
    pub writer_stopped: fn(&Location, StopReason),
    /// Called when an argument has turned out to be a volume of this cluster.
    pub found_in_cluster: fn(&Access),
    /// Called when an argument has turned out to be the name of the volume at this location.
    pub found_by_name: fn(&DiskName, Location),
}

impl Default for Hooks {
    fn default() -> Hooks {
        Hooks {
            writer_stopped: |volume, reason| log::warn!("volume {volume} has stopped: {reason}"),
            found_in_cluster: |_| {},
            found_by_name: |_, _| {},
        }
    }
}

impl VolumeOptions {
    /// The cluster of keys and `Volume` objects.
    pub fn cluster(&self) -> Cluster<'static> {
        self.cluster.cluster()
    }

    /// The folder in which this node's replica keeps its copies.
    pub fn root(&self) -> &Path {
        self.root.as_deref().unwrap_or(Path::new(VOLUMES))
    }

    /// The place of the view, for a command that cannot do without one.
    pub fn view_place(&self) -> Result<&ViewPlace, ManagerError> {
        self.view.as_ref().ok_or_else(|| ManagerError::usage("missing --view <PLACE>"))
    }

    /// Returns a function that makes connections to the store of a volume's view.
    pub fn views(&self, place: &ViewPlace, id: Uuid) -> Views {
        let place = place.clone();
        let cluster = self.cluster();
        let etcd = self.etcd.clone();
        if !matches!(place, ViewPlace::Etcd(_)) {
            return Arc::new(move || place.store(id, &cluster, &etcd));
        }
        let root = crate::deeds::replica_root(self);
        Arc::new(move || crate::deeds::beside_drive(place.store(id, &cluster, &etcd), root.clone()))
    }

    /// Reads this node's certificate.
    pub fn certificate(&self) -> Result<Reloading, ManagerError> {
        let Some(paths) = &self.tls else {
            return Err(ManagerError::usage("give --tls-cert, --tls-key and --tls-ca"));
        };
        Ok(Reloading::open(paths.clone())?)
    }

    /// Reads the certificate, and describes this node for a command that talks to the replicas.
    pub fn host(&self) -> Result<Host, ManagerError> {
        let tls = self.certificate()?;
        let node = match &self.node {
            Some(node) => node.clone(),
            None => own_name(&tls)?,
        };
        // A command has no virtual machine. Other processes find its admin socket in the folder of the copy.
        let socket = std::env::temp_dir().join(format!("sealblk-{}", std::process::id()));
        Ok(Host { node, tls: Arc::new(tls), root: self.root().to_owned(), socket })
    }

    /// Logs a warning for each option that has no effect: those for a cluster, an etcd or other nodes, if none
    /// is used.
    pub fn warn_of_unused(&self, is_cluster_volume: bool) -> Result<(), ManagerError> {
        for option in self.unused(is_cluster_volume)? {
            warn_of_no_effect(option);
        }
        Ok(())
    }

    fn unused(&self, is_cluster_volume: bool) -> Result<Vec<&'static str>, ManagerError> {
        let is_view_in_cluster = matches!(self.view, Some(ViewPlace::Kubernetes(_)));
        let is_cluster_used = self.is_key_in_cluster()? || is_cluster_volume || is_view_in_cluster;
        let is_etcd_used = matches!(self.view, Some(ViewPlace::Etcd(_)));
        let mut unused = Vec::new();
        if !is_cluster_used {
            if self.cluster.access.kubeconfig.is_some() {
                unused.push("--kubeconfig");
            }
            if self.cluster.access.context.is_some() {
                unused.push("--context");
            }
            if self.cluster.timeout.is_some() && !is_etcd_used {
                unused.push("--key-timeout");
            }
        }
        // A volume without a view involves no other node.
        if self.tls.is_some() && self.view.is_none() && !is_cluster_volume {
            unused.extend(["--tls-cert", "--tls-key", "--tls-ca"]);
        }
        if !is_etcd_used {
            unused.extend(self.etcd.given());
        }
        Ok(unused)
    }
}

impl ClusterOptions {
    /// The cluster that these options name.
    pub fn cluster(&self) -> Cluster<'static> {
        Cluster { access: self.access.clone(), patience: self.timeout.unwrap_or(Cluster::PATIENCE), stop: None }
    }
}

/// The name of this node: the first name in its certificate.
pub fn own_name(tls: &Reloading) -> Result<NodeName, ManagerError> {
    let configs = tls.current();
    let name = configs.names.iter().find_map(|name| name.parse().ok());
    name.ok_or_else(|| ManagerError::usage("the certificate has no DNS name that can be a node's: give --node"))
}

/// Tells the user that an option, such as `--poll-us`, can be removed. Such options are accepted, so that scripts,
/// services and manifests go on working after an upgrade.
pub fn warn_of_no_effect(option: &str) {
    log::warn!("{option} has no effect, and can be removed");
}

#[cfg(test)]
mod tests;
