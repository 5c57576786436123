//! The metrics of the etcd that has a site's views.

use std::fmt;
use std::iter::once;

use serde::{Deserialize, Serialize};

use super::family::{Families, Labels, Value};

/// A site's etcd, as one host has seen it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EtcdState {
    /// When the members were asked, in seconds since 1970.
    pub time_s: u64,
    pub has_majority: bool,
    /// Empty if no member has answered.
    pub members: Vec<EtcdMemberState>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EtcdMemberState {
    pub name: String,
    pub votes: bool,
    pub answers: bool,
    pub alarms: usize,
}

/// Writes the families of etcd.
pub(super) fn encode(state: &EtcdState, families: &mut Families<'_>) -> fmt::Result {
    let majority = once((Labels::new(), Value::Gauge(state.has_majority.into())));
    families.gauge("etcd_majority", "Whether this host reaches a majority of etcd's members", None, majority)?;
    let each = |value: fn(&EtcdMemberState) -> usize| {
        let sample = move |member: &EtcdMemberState| Value::Gauge(value(member) as u64);
        state.members.iter().map(move |member| (vec![("member", member.name.clone())], sample(member)))
    };
    let answers = each(|member| member.answers.into());
    families.gauge("etcd_member_answers", "Whether the member of etcd answers", None, answers)?;
    let votes = each(|member| member.votes.into());
    families.gauge("etcd_member_votes", "Whether the member of etcd votes, or only learns", None, votes)?;
    let alarms = each(|member| member.alarms);
    families.gauge(
        "etcd_member_alarms",
        "The alarms that the member reports, such as for a full database",
        None,
        alarms,
    )
}
