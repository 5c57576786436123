//! Decides when a copy moves to the node that serves its volume.
//!
//! A **stay** lasts until another node serves the volume. A copy follows at most once for each stay: if the node has been a
//! member during the stay, something has taken the copy away on purpose, and would do so again.
//!
//! A planner that has not seen the beginning of a stay goes by the view, which keeps the place of a removed member until
//! another node needs it.

use std::collections::HashMap;
use std::time::Duration;

use uuid::Uuid;

use crate::needs::{Activity, Case, Need};
use crate::offers::Offer;
use crate::rebalance::{is_at_rest, keeps_spread};
use manager::site::Drain;
use model::{DriveReport, NodeName};

/// The present stay of each volume that has been served.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stays(HashMap<Uuid, Stay>);

#[derive(Clone, Debug)]
struct Stay {
    node: NodeName,
    /// Since when the node has served the volume without a break. `None` during a break.
    served_since: Option<Duration>,
    /// True if the node has had its copy or its chance.
    is_spent: bool,
    /// True if the view had a place for the node when the stay was first seen.
    had_place: bool,
}

impl Stays {
    /// Notes which nodes serve the volumes. `offers` are those of the round before.
    pub fn note(&mut self, cases: &[Case<'_>], offers: &HashMap<Uuid, Offer>, now: Duration) {
        let mut earlier = std::mem::take(&mut self.0);
        for case in cases {
            let view = case.view();
            let Some(node) = view.last_serving_node() else { continue };
            let had_place = view.place_of(node).is_some();
            let mut stay = match earlier.remove(&view.volume) {
                Some(stay) if stay.node == *node => stay,
                Some(_) => Stay { node: node.clone(), served_since: None, is_spent: false, had_place },
                None => Stay { node: node.clone(), served_since: None, is_spent: had_place, had_place },
            };
            // A VM may arrive at the very node whose copy is moving away.
            let is_moving_away = view.replacement_of(node).is_some_and(|pair| pair.old == *node);
            stay.is_spent |= view.member_on(node).is_some() && !is_moving_away;
            // A small copy may come and go between two rounds.
            stay.is_spent |= view.place_of(node).is_some() && !stay.had_place;
            stay.is_spent |= offers.get(&view.volume).is_some_and(|offer| has_failed_too_often(offer, node));
            match case.activity() {
                Activity::Served(_) => stay.served_since = stay.served_since.or(Some(now)),
                Activity::Idle | Activity::Repairing => stay.served_since = None,
                Activity::Busy => {}
            }
            self.0.insert(view.volume, stay);
        }
    }

    /// The need to move a copy to the node that serves the volume.
    pub fn need_of(&self, case: &Case<'_>, now: Duration) -> Option<Need> {
        let delay = case.volume.follow_after?;
        let stay = self.0.get(&case.view().volume)?;
        let is_due = !stay.is_spent && now.saturating_sub(stay.served_since?) >= delay;
        if !is_due || !case.can_follow_to(&stay.node) {
            return None;
        }
        let old = case.fullest_to_leave_for(&stay.node)?;
        Some(Need::Follow { old, new: stay.node.clone() })
    }
}

impl Case<'_> {
    /// The bytes that a node could take beside a copy that follows, and still keep a fifth of the drive free.
    pub fn room_after_following(&self, node: &NodeName) -> Option<u64> {
        let drive = self.site.nodes.get(node)?.best_drive(self.view().class())?;
        drive.free_bytes.checked_sub(self.copy_bytes().saturating_add(drive.total_bytes / 5))
    }

    fn can_follow_to(&self, target: &NodeName) -> bool {
        let view = self.view();
        let is_filled = view.origin.as_ref().is_none_or(|origin| origin.is_filled());
        let is_sound = is_at_rest(view, &self.health) && self.health.wrong_bytes == 0 && is_filled;
        let is_open = self.sound_openings().any(|(name, node)| name == target && node.drain == Drain::None);
        self.volume.is_managed && is_sound && is_open && self.room_after_following(target).is_some()
    }

    /// The member with the fullest drive, among those whose place `target` can take without harm to the spread.
    fn fullest_to_leave_for(&self, target: &NodeName) -> Option<NodeName> {
        let members = self.site.members_of(self.view());
        let target = self.site.nodes[target].as_member(target);
        let nodes = members.iter().map(|member| &member.node);
        let movable = nodes.filter(|node| keeps_spread(&members, node, &target));
        movable.max_by_key(|node| self.drive_on(node).map(used_percent)).cloned()
    }
}

fn has_failed_too_often(offer: &Offer, target: &NodeName) -> bool {
    matches!(&offer.need, Need::Follow { new, .. } if new == target) && offer.task.failures >= FAILURES_MAX
}

/// How full a drive is. The measure is coarse, so that the writes of guests rarely change the choice between two rounds.
fn used_percent(drive: &DriveReport) -> u64 {
    drive.total_bytes.saturating_sub(drive.free_bytes) / (drive.total_bytes / 100).max(1)
}

/// After this many attempts, which take about ten minutes, the volume stays as it is.
const FAILURES_MAX: u32 = 8;
