//! The conditions in which the CSI driver's controller says what it has proven of a volume.
//!
//! They are about one view. So whoever stores the next view drops them, as release 0.9.0 does, too.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;

use super::status::Status;

/// Such a condition, without its times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// What is to be proven, such as `Key`. The condition then has the type `KeyProven`.
    pub guarantee: String,
    /// `None` if that is unknown.
    pub holds: Option<bool>,
    pub reason: String,
    pub message: String,
}

impl Verdict {
    /// `None` for any other condition.
    pub(super) fn of(condition: &Condition) -> Option<Verdict> {
        Some(Verdict {
            guarantee: condition.type_.strip_suffix(SUFFIX)?.to_owned(),
            holds: condition.status.to_lowercase().parse().ok(),
            reason: condition.reason.clone(),
            message: condition.message.clone(),
        })
    }

    /// The condition for the status that follows `before`.
    pub(super) fn condition(&self, before: &Status, generation: Option<i64>, now: Timestamp) -> Condition {
        let kind = format!("{}{SUFFIX}", self.guarantee);
        let status = match self.holds {
            Some(true) => "True",
            Some(false) => "False",
            None => "Unknown",
        };
        Condition {
            last_transition_time: before.since(&kind, status).unwrap_or(Time(now)),
            type_: kind,
            status: status.to_owned(),
            reason: self.reason.clone(),
            message: self.message.clone(),
            observed_generation: generation,
        }
    }
}

const SUFFIX: &str = "Proven";
