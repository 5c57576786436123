//! Measures and judges a host and its site, for `sealblk status` and `sealblk metrics`. Nothing here prints or asks.
//!
//! | module | contents |
//! | --- | --- |
//! | [`survey`] | gathers the state of a host, within time limits |
//! | [`metrics`] | that state, and its text for Prometheus |
//! | [`exporter`] | serves that text |
//! | [`proof`], [`problem`], [`limits`] | the guarantees, and what can be wrong with them |
//! | [`status`] | proves the guarantees of each disk and of the site |
//! | [`stored_volume`] | describes a volume by its folder |

#![forbid(unsafe_code)]

pub mod exporter;
pub mod limits;
pub mod metrics;
pub mod problem;
pub mod proof;
pub mod status;
pub mod stored_volume;
pub mod survey;
