//! Chooses the members of a clone, if the user has named none: those of its parent, as far as they can take a copy.

use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::VolumeOptions;
use crate::site::Standing;
use crate::site::hosts::HostSite;
use crate::site::placement::{Candidate, complete};
use model::{DriveClass, Member, NewMember, NodeName, View};
use replication_io::{drive_choice, each, transport};
use tls::Configs;

/// The members of a new clone.
pub(super) struct CloneMembers {
    pub all: Vec<NewMember>,
    /// The members that get their copies later, from upkeep.
    pub absent: Vec<NodeName>,
}

impl CloneMembers {
    /// Takes the parent's members that answer and have a drive of the class, and other nodes in place of the rest. If the site
    /// has too few other nodes, entered nodes that are down stay members. A member whose drive keeps rotting stays
    /// only if no sound drive can take its place.
    pub fn of(
        parent: &View,
        clone: Uuid,
        class: &DriveClass,
        options: &VolumeOptions,
        configs: &Configs,
    ) -> CloneMembers {
        let mut members: Vec<NewMember> = parent.present().map(Member::as_new).collect();
        members.retain(|member| parent.replacements().all(|pair| pair.old != member.node));
        let count = members.len();
        let mut down = Vec::new();
        let mut rotting = Vec::new();
        let mut without_drive = Vec::new();
        let measure = |member: NewMember| {
            let deadline = Instant::now() + ANSWER_TIME;
            let measured = transport::measure(&member.address, &member.node, configs, None, deadline);
            (member, measured)
        };
        for (member, measured) in each(members.clone(), measure) {
            match measured {
                Ok(space) if !space.drives.is_empty() => match drive_choice::best(&space.drives, class) {
                    None => without_drive.push(member),
                    Some(drive) if drive.is_rotting => rotting.push(member),
                    Some(_) => {}
                },
                Ok(space) if space.is_rotting => rotting.push(member),
                Err(error) if !error.is_not_understood() => down.push(member),
                Ok(_) | Err(_) => {}
            }
        }
        // A member whose only drive of the class has failed counts as down.
        down.extend(without_drive.iter().cloned());
        if down.is_empty() && rotting.is_empty() {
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
            if let Ok(free_bytes) = node.room_for_new_volume(class) {
                candidates.push(Candidate::of(name, node, class, free_bytes as f64));
            }
        }

        members.retain(|member| !down.contains(member) && !rotting.contains(member));
        candidates.extend(rotting.into_iter().map(|member| Candidate {
            member,
            weight: f64::INFINITY,
            is_rotting: true,
        }));
        let mut chosen = CloneMembers { all: complete(members, candidates, clone, count), absent: Vec::new() };
        for member in down.into_iter().take(count - chosen.all.len()) {
            let may_get_copy = class == parent.class() || !without_drive.contains(&member);
            if may_get_copy && entered.contains_key(&member.node) {
                chosen.absent.push(member.node.clone());
            }
            chosen.all.push(member);
        }
        chosen
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
