//! Upkeep for hosts without Kubernetes. Their site is a store of views, which also has a record for each node.
//!
//! | file | contents |
//! | --- | --- |
//! | this one | the health of the volumes, as a command can judge it |
//! | `service` | the rounds of one host's `sealblk upkeep` |
//! | `work` | which tasks are this host's, and how it carries them out |
//! | `keys` | the keys that this host can get |
//! | `consent` | lets upkeep move the only copies that a person's command has asked for |
//! | `chores` | work that is done now and then: wrapped keys, and what no clone needs |

mod chores;
mod consent;
mod keys;
mod service;
mod work;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::{Health, Now, Outlook, Plan, Planner, Policy};
use manager::site::hosts::Reading;

pub use consent::give_consent;
pub use service::{Round, Service, ServiceSettings};

/// The planner's verdict on a [`Reading`].
pub trait Judge {
    /// Judges the health of all volumes after a survey, for a command. The plan has only [`lasting`] outlooks.
    fn judge(&self) -> Plan;

    /// Judges the health of all volumes after a survey, and says which repairs are due and have not begun.
    ///
    /// A command cannot know for how long a node has been away. So `overdue` are the volumes of which this host's
    /// upkeep has given a copy up.
    fn judge_repairs(&self, overdue: &HashSet<Uuid>) -> Plan;
}

impl Judge for Reading {
    fn judge(&self) -> Plan {
        let mut plan = plan_with(self, Policy::default().replace_after);
        for health in plan.health.values_mut() {
            *health = lasting(health);
        }
        plan
    }

    fn judge_repairs(&self, overdue: &HashSet<Uuid>) -> Plan {
        let mut plan = plan_with(self, Policy::default().replace_after);
        let after_delay = plan_with(self, Duration::ZERO);
        let offered: HashSet<Uuid> = plan.tasks.iter().map(|task| task.volume).collect();
        for (volume, health) in &mut plan.health {
            let is_overdue = health.outlook == Some(Outlook::AwaitsReturn) && overdue.contains(volume);
            let is_hindered =
                matches!(health.outlook, Some(Outlook::AwaitsReturn | Outlook::Stuck)) && !health.causes.is_empty();
            let later = &after_delay.health[volume];
            if (is_overdue || is_hindered) && later.outlook == Some(Outlook::NoNode) {
                health.causes = later.causes.clone();
                health.outlook = Some(Outlook::NoNode);
            } else if is_overdue || (offered.contains(volume) && health.outlook == Some(Outlook::Repairing)) {
                health.outlook = Some(Outlook::Due);
            }
        }
        plan
    }
}

fn plan_with(reading: &Reading, replace_after: Duration) -> Plan {
    let mut planner = Planner::new(Policy { replace_after, scrub_every: None, ..Policy::default() });
    planner.plan(&reading.site, Now::since(Instant::now()))
}

/// The health of a volume, with its outlook only if that follows from the site alone. One host cannot know whether
/// another one takes a task.
pub fn lasting(health: &Health) -> Health {
    let outlook = match &health.outlook {
        Some(
            Outlook::Halted
            | Outlook::NoNode
            | Outlook::NoConsent(_)
            | Outlook::NoSource
            | Outlook::Outdated(_)
            | Outlook::Diverged(_)
            | Outlook::FormerAhead(_)
            | Outlook::DriveWaits(..)
            | Outlook::StaleView,
        ) => health.outlook.clone(),
        _ => None,
    };
    Health { outlook, ..health.clone() }
}
