//! One volume on one host, served to front ends that the tests drive themselves.

#[path = "../support/mod.rs"]
#[macro_use]
mod support;

mod block_device;
mod frontends;
mod hostile;
mod serve;
