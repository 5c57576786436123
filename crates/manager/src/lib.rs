//! Manages volumes, for the command line, for `serve` and for the CSI driver.
//!
//! | module | contents |
//! | --- | --- |
//! | [`copies`] | the steps that only a replicated volume has |
//! | [`durable`] | renames and removals that survive a power cut |

pub mod copies;
pub mod durable;
mod error;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use keys::Cluster;
use view_store::kubernetes::VolumeName;
use view_store::{ClusterVolume, ViewStore};

pub use error::{ManagerError, reasons};

/// Makes a way to the store of a volume's view.
pub type Views = Arc<dyn Fn() -> Box<dyn ViewStore> + Send + Sync>;

/// The `Volume` object of this name, and the way to it.
pub fn in_cluster(name: &VolumeName, cluster: &Cluster<'_>) -> ClusterVolume {
    ClusterVolume { name: name.clone(), access: cluster.access.clone(), timeout: cluster.patience }
}
