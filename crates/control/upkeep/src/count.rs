//! Decides which copies come or go when a volume is to have another number of them.
//!
//! The number changes by one copy at a time. A sound copy leaves only after a comparison, because it may have the last good
//! block. A copy whose node is away stays until the node is back or lost.

use uuid::Uuid;

use crate::health::{Condition, Health};
use crate::needs::{Case, Need};
use crate::rebalance::is_at_rest;
use manager::site::placement::{Neighbours, Openings, complete};
use manager::site::{Drain, Site};
use model::{DriveClass, FailureMode, MEMBERS_MAX, MemberState, NewMember, NodeName, View};

/// Why a volume cannot get the number of copies that was asked for. The text completes a sentence after "as".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CountObstacle {
    #[error("a volume has 1 to {MEMBERS_MAX} copies")]
    OutOfRange,
    #[error("the failure mode needs {0} copies: change the failure mode first")]
    FailureMode(u8),
    #[error(
        "no further node has room on a drive of the class {0}: bring a node back or add one, or ask for fewer copies"
    )]
    NoNode(DriveClass),
    #[error("each copy may have blocks that the others lack: see `sealblk disk scrub`")]
    Damage,
}

impl CountObstacle {
    /// The reason to refuse `count` copies for a volume, whatever its nodes answer.
    pub fn of(view: &View, count: usize) -> Option<CountObstacle> {
        if !(1..=MEMBERS_MAX).contains(&count) {
            return Some(CountObstacle::OutOfRange);
        }
        let FailureMode::AtLeast(needed) = view.failure_mode else { return None };
        let is_too_low = count < view.wanted_copies() && count < usize::from(needed);
        is_too_low.then_some(CountObstacle::FailureMode(needed))
    }
}

impl Case<'_> {
    /// What keeps the volume from the number of copies that was asked for.
    pub fn count_obstacle(&self) -> Option<CountObstacle> {
        let count = self.other_count()?;
        if let Some(obstacle) = CountObstacle::of(self.view(), count) {
            return Some(obstacle);
        }
        if count < self.health.wanted {
            return (self.health.wrong_bytes > 0).then_some(CountObstacle::Damage);
        }
        let has_node = self.site.nodes.keys().any(|name| self.can_join(name));
        (!has_node).then(|| CountObstacle::NoNode(self.view().class().clone()))
    }

    /// The need of a whole volume for one more copy.
    pub fn need_of_more_copies(&self) -> Option<Need> {
        let present = self.health.wanted;
        let copies = self.other_count().filter(|count| *count > present)?;
        let is_ready = is_at_rest(self.view(), &self.health) && self.count_obstacle().is_none();
        is_ready.then_some(Need::Add { present, copies })
    }

    /// The next step towards one copy fewer. `now_s` is the time in seconds since 1970.
    pub fn need_of_fewer_copies(&self, now_s: u64) -> Option<Need> {
        let view = self.view();
        let copies = self.other_count().filter(|count| *count < self.health.wanted)?;
        if self.health.is_whole() && self.can_scrub_sooner(now_s) {
            return view.present().next().map(|member| Need::Compare(member.node.clone()));
        }
        if self.count_obstacle().is_some() || view.replacements().next().is_some() {
            return None;
        }
        let mut surplus = choose_surplus(self.site, view, &self.health, copies)?.into_iter();
        if !self.health.is_whole() {
            let node = surplus.find(|node| self.is_useless(node))?;
            return Some(Need::Remove { node, copies });
        }
        let node = surplus.next()?;
        if view.has_passed_renewal_check(&node, now_s) {
            return Some(Need::Remove { node, copies });
        }
        Some(Need::Compare(node))
    }

    /// The number of copies that was asked for, if the volume has another number.
    fn other_count(&self) -> Option<usize> {
        self.volume.wanted_copies.filter(|count| self.volume.is_managed && *count != self.health.wanted)
    }

    /// Whether a member's copy is lost, or has never been complete.
    fn is_useless(&self, node: &NodeName) -> bool {
        let is_new = self.view().present().any(|member| member.node == *node && member.state == MemberState::Added);
        is_new || self.health.condition_of(node).is_some_and(|condition| self.is_given_up(node, condition))
    }
}

/// Adds nodes of a surveyed site to the `present` members, by zone and free space, until there are `count` or no node is left.
pub fn choose_more(
    site: &Site,
    present: Vec<NewMember>,
    volume: Uuid,
    class: &DriveClass,
    count: usize,
) -> Vec<NewMember> {
    let mut candidates = Openings::of(site, class).candidates;
    candidates.retain(|candidate| present.iter().all(|member| member.node != candidate.member.node));
    complete(present, candidates, volume, count)
}

/// The members to remove so that `count` stay, the most dispensable first. `None` unless all that stay are in sync and answer.
pub fn choose_surplus(site: &Site, view: &View, health: &Health, count: usize) -> Option<Vec<NodeName>> {
    let is_good = |member: &NewMember| health.condition_of(&member.node) == Some(Condition::InSync);
    let mut staying = site.members_of(view);
    let mut surplus = Vec::new();
    while staying.len() > count {
        let rank = |index: &usize| {
            let member = &staying[*index];
            let node = &site.nodes[&member.node];
            let drive = site.drive_of(&member.node, view.volume);
            Dispensability {
                is_lacking: !is_good(member),
                is_leaving: node.is_leaving() || matches!(node.drain, Drain::Allowed | Drain::Passed),
                is_remote: view.home_node() != Some(&member.node),
                is_rotting: health.rotting.contains(&member.node),
                neighbours: Neighbours::of(member, &staying),
                is_on_wrong_drive: drive
                    .is_some_and(|drive| drive.state.is_leaving() || drive.name.class() != view.class()),
            }
        };
        let next = (0..staying.len()).max_by_key(rank)?;
        surplus.push(staying.remove(next).node);
    }
    staying.iter().all(is_good).then_some(surplus)
}

/// How well a volume can do without a copy. The fields are in the order of their weight.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Dispensability {
    is_lacking: bool,
    is_leaving: bool,
    /// False on the node at which the volume is at home.
    is_remote: bool,
    is_rotting: bool,
    neighbours: Neighbours,
    is_on_wrong_drive: bool,
}
