//! The CSI driver, called as Kubernetes' sidecars and kubelets call it. API server, replicas, driver and disks are real
//! processes; the guest is a front end on the socket that a pod would see.

mod backups;
mod bad_days;
pub mod client;
mod clone_failures;
mod clone_objects;
pub mod clones;
mod conformance;
mod copy_counts;
mod devices;
mod drives;
mod empty_roots;
mod fencing;
pub mod fixture;
pub mod guests;
mod kubevirt;
mod lead;
mod nodes;
mod other_claims;
mod platform;
mod proofs;
mod restarts;
mod retained;
mod salvage;
mod scenarios;
pub mod sidecars;
pub mod snapshot_calls;
mod snapshot_failures;
mod snapshot_objects;
mod snapshots;
mod upkeep;
mod volume_calls;
