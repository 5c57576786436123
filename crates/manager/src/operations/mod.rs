//! What a user can do to a volume, whether it is in one folder or has copies. The command line and the CSI driver
//! only call these functions.
//!
//! | module | contents |
//! | --- | --- |
//! | [`create`], [`clone`] | a new volume: empty, from an image, or from a snapshot |
//! | [`snapshots`], [`merge`] | take, list and delete snapshots, and get their space back |
//! | [`fill`] | makes a clone independent of its origin |
//! | [`resize`], [`rename`], [`rekey`] | another size, name or key |
//! | [`backup`] | backs a volume up, and makes a new volume from a backup |
//! | [`delete`] | deletes a volume |
//! | `progress` | how a long operation reports to its caller |
//! | `turn` | makes the commands for one volume's snapshots run one after the other |

pub mod backup;
pub mod clone;
mod clone_members;
pub mod create;
pub mod delete;
pub mod fill;
pub mod merge;
mod progress;
pub mod rekey;
pub mod rename;
pub mod resize;
pub mod snapshots;
mod turn;

pub use progress::{Progress, Quiet};
