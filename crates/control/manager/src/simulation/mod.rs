//! A simulator for families of clones: several of one snapshot, clones of clones, and deletions of any of them at any
//! moment. It runs on every [catalog](crate::catalog): the unit tests use folders and views in files, and the tests in
//! `integration/cluster` use etcd and Kubernetes.
//!
//! The volumes are real ones. A seed decides which commands run side by side, in which order they reach the catalogs,
//! and where they are killed. The simulator checks this:
//!
//! - After each turn, every clone that may be read has a snapshot to read in each of its ancestors.
//! - Reads return the written data. A read fails only if its own volume or snapshot is deleted.
//! - After a command that ran alone and to its end, no deleted volume or snapshot stays unless a clone needs it.
//! - After commands that ran side by side or were killed, the same holds once [`gc`](crate::gc::gc) has run for each
//!   volume. Nobody repeats a deletion that has taken effect.
//! - In the end all copies of each volume are plain files, and equal.
//!
//! `SEEDS=N` runs N seeds, beginning with `FIRST_SEED`. The threads of one command race, so a seed that fails may need
//! some tries.

mod checks;
mod choices;
mod family;
#[cfg(test)]
mod folders;
mod nodes;
mod replicated;
#[cfg(test)]
mod tests;
mod turns;
mod world;

pub use family::live;
pub use nodes::Nodes;
pub use replicated::{Replicated, Stores};
