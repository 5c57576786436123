//! Measures and judges a host and its site, for `sealblk status` and `sealblk metrics`. Nothing here prints or asks.
//!
//! | module | contents |
//! | --- | --- |
//! | [`survey`] | gathers the state of a host, within time limits |
//! | [`metrics`] | that state, and its text for Prometheus |
//! | [`exporter`] | serves that text |
//! | [`status`] | the problems of a host and its site, each with its remedy |
//! | [`stored_volume`] | describes a volume by its folder |

#![forbid(unsafe_code)]

pub mod exporter;
pub mod metrics;
pub mod status;
pub mod stored_volume;
pub mod survey;
