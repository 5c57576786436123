//! Manages volumes, for the command line, for `serve` and for the CSI driver.
//!
//! | module | contents |
//! | --- | --- |
//! | [`handle`] | the resolver: a name, folder, socket, id, object or PVC becomes one [`Handle`] |
//! | [`options`] | the key, the view and the certificate by which a command reaches a volume |
//! | [`settings`], [`installed`], [`defaults`] | the settings files of a host: their format, its disks, its defaults |
//! | [`settings_edit`] | changes single settings in a file |
//! | `settings_command` | reads the settings that are shell commands |
//! | [`shared_settings`] | the settings that follow a replicated disk to another host |
//! | [`operations`] | what a user can do to a volume, whichever kind it is |
//! | [`orders`] | the one road by which a change reaches the writer of a volume, on any host |
//! | [`catalog`] | what is stored about a volume's snapshots, clones and deletion, in a folder or in a store of views |
//! | [`plan`] | decides what to free next, from a volume's state alone |
//! | [`collect`] | takes the plan's steps in a catalog |
//! | [`delete`], [`gc`] | delete a volume or a snapshot in a catalog, and report what stays |
//! | [`holds`] | the holds of clones, for a new clone, a writer and a list |
//! | [`recovery`] | stores a recovered view, and looks after the volume's relatives |
//! | [`site`] | the nodes and volumes of a site, which copies the nodes have, and where new copies go |
//! | [`repair`] | claims a volume that has no writer, and waits for its resync |
//! | [`local_drives`], [`drive_class`] | the drives of this host, and whether a site can keep a volume on a class of drives |
//! | [`driver`] | the life cycle of `Volume` objects, for the CSI driver |
//! | [`folder_clone`], [`folder_snapshots`] | the steps that only a volume in one folder has |
//! | [`copies`] | the steps that only a replicated volume has |
//! | [`wrapped_keys`] | the keys that are kept with the data, under the wrapping key of a host or a site |
//! | [`deeds`] | what the key of a volume has signed of it, in a site whose nodes can all write to etcd |
//! | [`times`], [`words`] | times, numbers and commands in texts for people |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod catalog;
pub mod collect;
pub mod copies;
pub mod deeds;
pub mod defaults;
pub mod delete;
pub mod drive_class;
pub mod driver;
mod error;
pub mod folder_clone;
pub mod folder_snapshots;
pub mod gc;
pub mod handle;
pub mod holds;
pub mod installed;
pub mod local_drives;
pub mod operations;
pub mod options;
pub mod orders;
pub mod plan;
pub mod recovery;
pub mod repair;
pub mod sealed_json;
pub mod settings;
mod settings_command;
pub mod settings_edit;
pub mod shared_settings;
#[cfg(any(test, feature = "testing"))]
pub mod simulation;
pub mod site;
pub mod times;
pub mod words;
pub mod wrapped_keys;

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
