//! Keeps the copies of all volumes of a site complete, without a person.
//!
//! A site is a Kubernetes cluster, or the hosts that share a store of views. Upkeep goes in rounds:
//!
//! 1. The caller reads the views and the nodes into a [`Site`](manager::site::Site).
//! 2. [`Site::survey`](manager::site::Site::survey) asks each node which copies it has.
//! 3. [`Planner::plan`] decides, without any I/O. The [`Plan`] has the health of each volume, and [`Task`]s.
//! 4. The node that a task names hands it to the volume's writer, or calls [`run_repair`] if there is no writer.
//!
//! Every change goes through a writer, which checks it against the view in force. So a plan that is late, or that two
//! processes have made, does no harm.
//!
//! | file | contents |
//! | --- | --- |
//! | `health` | the condition of each copy |
//! | `stalls` | which resyncs make no progress, and which nodes stay full |
//! | `needs` | what one volume needs next |
//! | `drives` | which copies have to leave their drives |
//! | `planner`, `offers`, `load` | which needs become tasks now |
//! | `rebalance` | which copies move to an emptier node |
//! | `follow` | which copies move to the node that serves their volume |
//! | `count` | which copies come or go when their number changes |
//! | `drains` | which nodes a cluster can do without |
//! | `leftovers` | copies that no volume needs |
//! | [`hosts`] | the service of a host without Kubernetes |
//! | `summary` | the result of a round, for metrics |
//! | `waiting` | the pods and VMs on a cluster's lost nodes, for `sealblk status` |
//! | `task`, `jobs`, `repair` | a task, the threads that carry tasks out, and the work on a volume without a writer |

mod count;
mod drains;
mod drives;
mod follow;
mod health;
pub mod hosts;
mod jobs;
mod leftovers;
mod load;
mod needs;
mod offers;
mod planner;
mod rebalance;
mod repair;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod site_simulation;
mod stalls;
mod summary;
mod task;
#[cfg(test)]
mod tests;
mod waiting;

pub use count::{CountObstacle, choose_more, choose_surplus};
pub use drains::DrainVerdict;
pub use drives::DriveWait;
pub use health::{Cause, Condition, CopyCount, CopyHealth, Health, Outlook};
pub use jobs::Jobs;
pub use leftovers::{Leftover, LeftoverKind, disputed_leftovers, unproven_leftovers};
pub use planner::{Now, Plan, Planner, Policy};
pub use rebalance::choose_moves;
pub use repair::{order_writer, run_repair};
pub use summary::{NodeSummary, Summary, VolumeLabel, VolumeSummary};
pub use task::{Runner, Step, Task};
pub use waiting::{Waiting, WaitingWorkload};
