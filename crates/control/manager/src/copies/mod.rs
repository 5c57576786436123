//! The steps that only a replicated volume has. Each of them talks to the replicas on the volume's nodes.
//!
//! | module | contents |
//! | --- | --- |
//! | [`create`] | makes the copies and stores the first view |
//! | [`replicate`] | turns a volume in one folder into the first copy |
//! | [`open`] | checks the key, and prepares this process to claim the volume |
//! | [`claim`] | uses a volume while no virtual machine does |
//! | [`snapshot`] | reads a snapshot, while a virtual machine may use the volume |
//! | [`origin`] | how a clone reads its parent |
//! | `blocks` | has the copies read their blocks, before an old copy is deleted |
//! | `count` | counts the copies that are good now |
//! | `delete` | deletes the copies, once no process uses them |
//! | [`deletable`] | proves that a volume can do without an old copy |
//! | [`leftovers`] | finds the copies of one node that no volume needs |
//! | `lookup` | asks the copies what a volume is, for a node that has none |

mod blocks;
pub mod claim;
pub(crate) mod count;
pub mod create;
pub mod deletable;
pub(crate) mod delete;
pub mod leftovers;
pub(crate) mod lookup;
pub mod open;
pub mod origin;
pub mod replicate;
pub mod snapshot;
#[cfg(test)]
mod tests;

use crate::{ManagerError, Views, reasons};
