//! Recovers a volume whose view, or whose last copy in sync, is lost.
//!
//! Every recovery takes the same steps. A command gathers the [`Findings`], makes a [`Plan`] of them, prints the plan, asks, and
//! stores the plan. No plan deletes a copy. [`Findings::advise`] says which plan is the best one.
//!
//! | file | contents |
//! | --- | --- |
//! | `findings` | the stored view, and the records of all copies and former copies |
//! | `plan` | the next view, the fate of each copy, and the losses |
//! | `advice` | the choice among the plans, a backup, and waiting |
//! | `origin` | the ancestor that a clone has lost |
//! | `stored` | the store of views, and the parent and the clones of a volume |

mod advice;
mod findings;
mod origin;
mod plan;
mod stored;

pub use advice::Advice;
pub use findings::{CopyRecords, Findings, FoundCopy, FoundFormer, Scope, Unusable, find_without_view};
pub use origin::lost_origin_of_folder;
pub use plan::{Action, CopyFate, Plan, PlannedCopy};
pub(crate) use stored::is_lost_name;
pub use stored::{
    ParentState, check_key_of_object, check_size_of_copy, give_name_up, has_given_name_up, lost_name, orphans,
    parent_state, rejoin_parent, signing_views, waiting_clones,
};
