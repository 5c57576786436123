//! The commands that are only for a Kubernetes cluster, and what other commands need of the cluster's crates.
//!
//! Without the feature `cluster`, `without_cluster.rs` takes the place of this module, and exports the same names.

pub(super) mod controller;
mod csi;
mod error;
mod listed;
mod namespace_keys;
mod pvc_backups;
mod pvc_instants;
mod recover;
mod tls_request;
mod wrapping_key;

pub use ::csi::notices::follow_noted_moves;
pub use kubernetes::runs_programs;

pub use controller::{ControllerArgs, run as run_controller};
pub use csi::{CsiArgs, run as run_csi};
pub use error::CommandError;
pub use listed::ListedCluster;
pub use namespace_keys::{RotateArgs, VerifyArgs, rotate as rotate_keys, verify as verify_keys};
pub use pvc_backups::{PvcBackupArgs, PvcRestoreArgs, back_up as back_up_pvcs, restore as restore_pvcs};
pub use tls_request::{RequestArgs, run as request_certificate};
pub use wrapping_key::WholeCluster;
