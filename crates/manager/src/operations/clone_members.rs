//! Chooses the members of a clone, if the user has named none: those of its parent, as far as they can take a copy.

use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::VolumeOptions;
use crate::upkeep::Standing;
use crate::upkeep::hosts::HostSite;
use crate::upkeep::placement::{Candidate, complete};
use model::{Member, NewMember, NodeName, View};
use replication_io::{each, transport};
use tls::Configs;

/// The members of a new clone.
pub(super) struct CloneMembers {
    pub all: Vec<NewMember>,
    /// The members that get their copies later, from upkeep.
    pub absent: Vec<NodeName>,
}

impl CloneMembers {
    /// Takes the parent's members that answer, and other nodes of the site in place of the rest. If the site has too few
    /// other nodes, entered nodes that are down stay members.
    pub fn of(parent: &View, clone: Uuid, options: &VolumeOptions, configs: &Configs) -> CloneMembers {
        let mut members: Vec<NewMember> = parent.present().map(Member::as_new).collect();
        members.retain(|member| parent.replacements().all(|pair| pair.old != member.node));
        let count = members.len();
        let find_if_down = |member: &NewMember| {
            let measured =
                transport::measure(&member.address, &member.node, configs, None, Instant::now() + ANSWER_TIME);
            measured.is_err_and(|error| !error.is_not_understood()).then(|| member.clone())
        };
        let down: Vec<NewMember> = each(members.iter().collect(), find_if_down).into_iter().flatten().collect();
        if down.is_empty() {
            return CloneMembers { all: members, absent: Vec::new() };
        }

        // Without a site, the creation names the nodes that are down.
        let mut site =
            HostSite::open(options).and_then(|mut store| store.read()).map(|read| read.site).unwrap_or_default();
        let mut entered = site.nodes.clone();
        entered.retain(|_, node| node.standing != Standing::Unlisted);
        site.nodes.retain(|name, node| node.standing == Standing::Open && parent.member_on(name).is_none());
        site.survey(configs);
        let mut candidates = Vec::new();
        for (name, node) in &site.nodes {
            if let Ok(free_bytes) = node.room_for_new_volume() {
                candidates.push(Candidate { member: node.as_member(name), weight: free_bytes as f64 });
            }
        }

        members.retain(|member| !down.contains(member));
        let mut chosen = CloneMembers { all: complete(members, candidates, clone, count), absent: Vec::new() };
        for member in down.into_iter().take(count - chosen.all.len()) {
            if entered.contains_key(&member.node) {
                chosen.absent.push(member.node.clone());
            }
            chosen.all.push(member);
        }
        chosen
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
