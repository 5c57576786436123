//! Creates, opens, claims and deletes volumes with copies on several nodes: for the command line, for `serve`, and for the
//! driver of Kubernetes.
//!
//! | module | contents |
//! | --- | --- |
//! | [`create`] | the copies and the first view |
//! | [`replicate`] | turns a volume in one folder into the first copy |
//! | [`open`] | checks the key, and prepares this process to claim the volume |
//! | [`claim`] | uses a volume while no virtual machine does |
//! | [`snapshot`] | reads a snapshot, while a virtual machine may use the volume |
//! | [`origin`] | how a clone reads its parent, and lets it go |
//! | [`delete`] | the copies, once nobody uses them |
//! | [`leftovers`] | copies of one node that no volume needs |
//! | `lookup` | asks the copies what a volume is, for a node that has none |
//!
//! The callers know which volume is meant, and where its key is. All functions fail with a [`ProvisionError`].

pub mod claim;
pub mod create;
pub mod delete;
mod error;
pub mod leftovers;
mod lookup;
pub mod open;
pub mod origin;
pub mod replicate;
pub mod snapshot;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use keys::Cluster;
use view_store::kubernetes::VolumeName;
use view_store::{ClusterVolume, ViewStore};

pub use error::{ProvisionError, reasons};

/// Makes a way to the store of a volume's view.
pub type Views = Arc<dyn Fn() -> Box<dyn ViewStore> + Send + Sync>;

/// The `Volume` object of this name, and the way to it.
pub fn in_cluster(name: &VolumeName, cluster: &Cluster<'_>) -> ClusterVolume {
    ClusterVolume { name: name.clone(), access: cluster.access.clone(), timeout: cluster.patience }
}
