//! The driver by which Kubernetes makes volumes and gives them to pods: the Container Storage Interface (CSI).
//!
//! A cluster runs one process in mode `controller` and one on each node in mode `node`. Neither holds anything that cannot
//! be read again, so both can be restarted at any time, and a call that was interrupted is made again.
//!
//! | module | contents |
//! | --- | --- |
//! | [`server`] | answers calls on a Unix socket |
//! | `identity` | what the driver is and can do |
//! | [`controller`] | makes, enlarges and deletes volumes; places their copies; has snapshots taken, and restores them |
//! | [`node`] | serves volumes on this node, and puts their sockets where pods see them |
//! | [`notices`] | how the controller tells the nodes of changes |
//! | `request` | what all calls check, and their errors |
//! | [`messages`] | the messages and services, generated from the specification |
//!
//! The id of a volume is that of its `Volume` object, `NAMESPACE/NAME`. All volumes are encrypted. Their keys come with the
//! calls: for a new volume from the Secret that the StorageClass names, and later from the copy of it that the controller keeps beside the
//! `Volume`.

pub mod controller;
mod error;
mod identity;
pub mod messages;
pub mod node;
pub mod notices;
mod request;
pub mod server;
