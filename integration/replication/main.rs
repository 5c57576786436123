//! Volumes with copies on several nodes, as real processes in networks of their own. Replicas, disks, links and writers
//! fail and come back while a guest works.
//!
//! | module | what it has |
//! | --- | --- |
//! | `fixture` | nodes, their writer, and a guest at work |
//! | `scenarios` | the tests, one file for each kind of event |
//! | `replica`, `tls` | one replica alone, and certificates |
//!
//! Needs root, for the networks.

mod fixture;
mod replica;
mod scenarios;
mod tls;
