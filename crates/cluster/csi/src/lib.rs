//! The driver by which Kubernetes makes volumes and gives them to pods: the Container Storage Interface (CSI).
//!
//! A cluster runs two processes in mode `controller`, of which one leads, and one on each node in mode `node`. None keeps any
//! state that it cannot read again. So each can be restarted at any time, and Kubernetes repeats an interrupted call.
//!
//! | module | contents |
//! | --- | --- |
//! | [`server`] | answers calls on a Unix socket |
//! | `identity` | what the driver is and can do |
//! | [`controller`] | makes, enlarges and deletes volumes and snapshots; places copies, and has lost ones replaced |
//! | [`node`] | serves volumes on this node, and puts their sockets where pods see them |
//! | [`notices`] | how the controller tells the nodes of changes |
//! | [`offers`] | the work of upkeep in those notices |
//! | `request` | what all calls check, and their errors |
//! | `pods` | finds and deletes the pods of a node |
//! | `events` | tells people what the driver has done by itself |
//! | `error` | why the driver cannot start |
//! | [`messages`] | the messages and services, generated from the specification |
//!
//! The id of a volume is the name of its `Volume` object, `NAMESPACE/NAME`. All volumes that the driver makes are
//! encrypted. Their keys come with the calls: for a new volume from the Secret that the StorageClass names, and later
//! from the copy of that Secret beside the `Volume`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod controller;
mod error;
mod events;
mod growth;
mod identity;
pub mod messages;
pub mod node;
pub mod notices;
pub mod offers;
mod pods;
mod request;
pub mod server;
