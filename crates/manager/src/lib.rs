//! Manages volumes, for the command line, for `serve` and for the CSI driver.
//!
//! | module | contents |
//! | --- | --- |
//! | [`handle`] | the resolver: a name, folder, socket, id, object or PVC becomes one [`Handle`] |
//! | [`options`] | the key, the view and the certificate by which a command reaches a volume |
//! | [`settings`], [`installed`], [`defaults`] | the settings files of a host: their format, its disks, its defaults |
//! | [`copies`] | the steps that only a replicated volume has |
//! | [`durable`] | renames and removals that survive a power cut |

pub mod copies;
pub mod defaults;
pub mod durable;
mod error;
pub mod handle;
pub mod installed;
pub mod options;
pub mod settings;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use keys::Cluster;
use view_store::kubernetes::VolumeName;
use view_store::{ClusterVolume, ViewStore};

pub use error::{ManagerError, reasons};
pub use handle::{DiskRef, Handle, Kind, Replicated, SnapshotRef};
pub use options::{ViewPlace, VolumeOptions};

/// Makes a way to the store of a volume's view.
pub type Views = Arc<dyn Fn() -> Box<dyn ViewStore> + Send + Sync>;

/// The `Volume` object of this name, and the way to it.
pub fn in_cluster(name: &VolumeName, cluster: &Cluster<'_>) -> ClusterVolume {
    ClusterVolume { name: name.clone(), access: cluster.access.clone(), timeout: cluster.patience }
}
