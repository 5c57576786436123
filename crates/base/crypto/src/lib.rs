//! Ciphers, key derivation and locked memory: all code that handles key bytes.
//!
//! **Key bytes are stored only in [`Locked`] pages.** Keys are read straight into locked pages, expanded there, wiped
//! when dropped, and redacted in `Debug`. This crate knows nothing of volumes, files or guests.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`xts`] | AES-256-XTS (IEEE 1619), with the fastest implementation that this CPU runs |
//! | [`mod@derive`] | derives the key check and the writer's identity from a volume's key |
//! | [`self_test`] | compares the cipher with an independent implementation before a volume trusts it |
//! | [`benchmark`] | measures the cipher on this machine |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod benchmark;
pub mod derive;
mod locked;
pub mod self_test;
pub mod wrap;
pub mod xts;

pub use locked::{Locked, LockedError};
