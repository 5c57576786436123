//! Decides which process uses a volume: only one at a time.
//!
//! `sealblk serve` may start long before its virtual machine runs here, for example at the target of a live migration,
//! or by mistake. So the process begins on **standby**: it has checked the volume and its key, but another process may
//! use the volume. The first virtqueue (ring) that the VMM starts **claims** it. When the last ring has stopped and
//! everything is flushed, the volume is **at rest**, and the next claim gets it, wherever that is made.
//!
//! | module | contents |
//! | --- | --- |
//! | [`service`] | what a device knows of this: claims for a guest's rings, and for programs that open the volume as a file |
//! | [`contract`] | what each kind of volume does for the service |
//! | [`folder`] | a volume in one folder changes hands by a lock |
//! | [`copies`] | one with several copies changes hands by its view |
//! | [`snapshot`] | a snapshot is only read, and needs no owner |
//! | [`clones`] | how the owner learns which hidden snapshots it may drop |
//! | [`changes`] | requests to make a served volume larger, or to change its snapshots |

pub mod changes;
pub mod clones;
pub mod contract;
pub mod copies;
pub mod folder;
pub mod service;
pub mod snapshot;
