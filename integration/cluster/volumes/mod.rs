//! Volumes in Kubernetes: `Volume` objects in a real API server with RBAC, a `sealblk replica` for each node, and
//! `sealblk serve` with the permissions of `deploy/`.
//!
//! The nodes are processes on one machine, each with a port of its own.

mod families;
pub mod fixture;
mod scale;
mod scenarios;
mod views;
