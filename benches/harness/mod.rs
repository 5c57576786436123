//! What the benchmarks share: a comparison of back ends, a load generator, programs and folders that go when the
//! benchmark ends, and figures about the host.

// Each benchmark uses a part of this module.
#![allow(dead_code)]
#![allow(clippy::disallowed_methods)]

pub mod comparison;
pub mod disks;
pub mod drive;
pub mod fio;
pub mod front_end;
pub mod guest_memory;
pub mod link;
pub mod listening;
pub mod load;
pub mod machine;
pub mod nodes;
pub mod random;
pub mod rounds;
pub mod scratch;
pub mod sealblk;
pub mod setting;
pub mod statistics;
pub mod virtqueue;
pub mod workload;

use std::error::Error;

/// Errors are only printed.
pub type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;
