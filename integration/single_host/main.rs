//! One volume on one host, served to front ends that the tests drive themselves.

mod block_device;
mod frontends;
mod hostile;
mod serve;
