//! Volumes with views in etcd: a real one with client certificates, a `sealblk replica` for each node, and `sealblk
//! serve`.
//!
//! The nodes are processes on one machine, each with a port of its own.

mod families;
mod fixture;
mod members;
mod scenarios;
mod upkeep;
mod views;
