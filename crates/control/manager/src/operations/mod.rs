//! What a user can do to a volume, whether it is in one folder or has copies. The command line and the CSI driver
//! only call these functions, and give [orders](crate::orders).
//!
//! | module | contents |
//! | --- | --- |
//! | [`create`], [`clone`] | a new volume: empty, from an image, or from a snapshot |
//! | [`snapshots`], [`merge`] | take, list and delete snapshots, and get their space back |
//! | [`fill`] | makes a clone independent of its origin |
//! | [`rename`], [`rekey`] | another name or key |
//! | [`backup`] | backs a volume up, and makes a new volume from a backup |
//! | [`delete`] | deletes a volume |
//! | `progress` | how a long operation reports to its caller |

pub mod backup;
pub mod clone;
mod clone_members;
mod command_jobs;
pub mod create;
pub mod delete;
pub mod fill;
pub mod merge;
pub mod rekey;
pub mod rename;
pub mod snapshots;

pub use block_io::pass::{Progress, Unwatched, Watcher};
pub use command_jobs::JobSocket;
pub use command_jobs::{CommandJob, jobs_of_commands};
