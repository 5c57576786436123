//! Decides what one volume needs next. Whether its nodes have time for that is the planner's question.

use crate::Cause;
use crate::health::{Condition, CopyHealth, Health, Outlook};
use crate::leftovers::old_copies_on;
use manager::site::placement::is_same_host;
use manager::site::{Node, Site, SiteVolume, Standing};
use model::{
    ClaimKind, CopyState, DriveId, DriveReport, MEMBERS_MAX, NodeName, ScrubClock, ScrubRecord, View, ViewNumber,
};
use replication_io::drive_choice::room_beside;
use replication_io::wire::ListedCopy;

/// One volume in one round.
pub(crate) struct Case<'a> {
    pub site: &'a Site,
    pub volume: &'a SiteVolume,
    pub health: Health,
    /// The nodes whose copies are behind, and will not come into sync.
    pub stalled: Vec<NodeName>,
    /// A node whose copy has writes that the copies in sync lack, by its answer in this round.
    pub ahead: Option<NodeName>,
}

/// What a volume needs. The most urgent need comes first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The view has an address that this member's node has left.
    Readdress(NodeName),
    /// The new member of a replacement will not come into sync, or is not needed any more.
    Abandon(NodeName),
    /// A member has lost its copy, and can take a new one.
    Recreate(NodeName),
    /// The copies have to be compared before the sound one on this node is renewed or removed.
    Compare(NodeName),
    /// The sound copy on this node has to leave its drive, and a spare node can take it.
    Vacate(NodeName),
    /// A member is to make its copy anew.
    Renew {
        node: NodeName,
        from: DriveId,
        /// `None` if the node has another open drive, and chooses it.
        to: Option<DriveId>,
        others_min: usize,
    },
    /// The volume cannot do without a copy that has to leave its drive.
    Mirror {
        node: NodeName,
        from: DriveId,
        to: DriveId,
    },
    SwitchToMirror(NodeName),
    /// Old copies may have blocks that are lost. Each further old copy or loss makes this a new need.
    Heal {
        /// The node of each old copy.
        nodes: Vec<NodeName>,
        lost_bytes: u64,
    },
    Replace {
        old: NodeName,
        is_planned: bool,
    },
    /// The copy on this node is in sync, and a sound drive or another host would be a better place for it.
    Improve(NodeName),
    CatchUp(NodeName),
    /// A former member has writes that the copies in sync lack. It takes the place of `old`, so that a writer meets it.
    Recall {
        former: NodeName,
        old: NodeName,
    },
    /// The volume is to have only this many `copies`, and can best do without the one on `node`.
    Remove {
        node: NodeName,
        copies: usize,
    },
    /// The volume is to have more `copies` than the `present` ones.
    Add {
        present: usize,
        copies: usize,
    },
    /// A rebalance wants the copy on `old` to be on `new`.
    Move {
        old: NodeName,
        new: NodeName,
    },
    /// The copy on `old` is to be on `new`, which serves the volume.
    Follow {
        old: NodeName,
        new: NodeName,
    },
    Scrub {
        /// The byte from which the scrub goes on.
        position: u64,
    },
}

/// Which kind of process uses a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Idle,
    /// A `sealblk serve` on this node is the writer.
    Served(NodeName),
    Repairing,
    /// A command or an order has the volume, and ends by itself.
    Busy,
}

impl Case<'_> {
    pub fn view(&self) -> &View {
        &self.volume.view
    }

    pub fn activity(&self) -> Activity {
        let Some(writer) = &self.view().writer else { return Activity::Idle };
        // A writer that was replaced may still be connected to copies that are not in sync.
        if !self.health.nodes_with(Condition::InSync).any(|node| self.is_in_use(node)) {
            return Activity::Idle;
        }
        match ClaimKind::of(writer.attachment) {
            ClaimKind::Service => Activity::Served(writer.node.clone()),
            ClaimKind::Repair => Activity::Repairing,
            ClaimKind::Command | ClaimKind::Loan => Activity::Busy,
        }
    }

    /// Whether something keeps each copy that is behind from coming into sync.
    pub fn is_stuck(&self) -> bool {
        let is_hindered =
            |node| matches!(self.health.causes.get(node), Some(Cause::Full | Cause::Unconnected | Cause::Stalled));
        let mut behind = self.health.nodes_with(Condition::Behind).peekable();
        behind.peek().is_some() && behind.all(is_hindered)
    }

    /// Whether a writer uses the copy on `node`.
    pub fn is_in_use(&self, node: &NodeName) -> bool {
        self.site.listed(node, self.view().volume).is_some_and(|copy| copy.is_in_use)
    }

    /// The bytes that a new copy will take. Disks are thin, so that is what the copies in sync take now.
    pub fn copy_bytes(&self) -> u64 {
        let sources = self.health.nodes_with(Condition::InSync);
        let listed = sources.filter_map(|node| self.site.listed(node, self.view().volume));
        listed.map(|copy| copy.bytes).max().unwrap_or(self.view().size_bytes)
    }

    /// The free space that a node would have beside a new copy. `None` if the node cannot take one.
    pub fn room_beside_copy(&self, node: &Node) -> Option<u64> {
        if node.standing != Standing::Open {
            return None;
        }
        room_beside(node.best_drive(self.view().class())?, self.copy_bytes())
    }

    /// The drive that has the copy on `node`.
    pub fn drive_on(&self, node: &NodeName) -> Option<&DriveReport> {
        self.site.drive_of(node, self.view().volume)
    }

    /// Whether a node that is no member has no copy, or one that a rebuild may overwrite.
    pub fn may_rebuild_on(&self, node: &NodeName) -> bool {
        let history = &self.view().history;
        match self.site.listed(node, self.view().volume) {
            None => true,
            Some(copy) if copy.is_damaged => false,
            // A rebuild would reuse this copy, whatever room the other drives have.
            Some(_) if self.is_on_full_drive(node) => false,
            Some(&ListedCopy { position: position @ Some(_), .. }) => {
                self.view().classify(node, position).is_reusable()
            }
            // The writer checks all else.
            Some(_) => history.recovered == ViewNumber::NONE,
        }
    }

    /// Whether a node is no member, and can take a new copy.
    pub fn can_join(&self, name: &NodeName) -> bool {
        let has_room = self.site.nodes.get(name).is_some_and(|node| self.room_beside_copy(node).is_some());
        has_room && self.view().member_on(name).is_none() && self.may_rebuild_on(name)
    }

    /// Whether waiting does not bring a copy into sync.
    pub fn is_given_up(&self, node: &NodeName, condition: Condition) -> bool {
        condition.is_lost() || self.stalled.contains(node)
    }

    /// The need to follow a member to the address at which its node answers.
    pub fn need_of_address(&self) -> Option<Need> {
        let moved = self.view().present().find(|member| {
            let node = &self.site.nodes[&member.node];
            node.left_addresses.contains(&member.address) && !node.is_silent()
        })?;
        Some(Need::Readdress(moved.node.clone()))
    }

    /// The need that takes no other node: to give a new copy up, or to make a missing copy anew.
    pub fn need_in_place(&self) -> Option<Need> {
        for CopyHealth { node: name, condition } in &self.health.copies {
            let node = &self.site.nodes[name];
            let replacement = self.view().replacement_of(name);
            if let Some(pair) = replacement.filter(|pair| pair.old == *name) {
                if *condition == Condition::InSync && self.outlasts_replacement(name) {
                    return Some(Need::Abandon(pair.new.clone()));
                }
                continue;
            }
            let has_better_node = node.is_rotting(self.view().class()) && self.sound_openings().next().is_some();
            if *condition == Condition::Missing && self.room_beside_copy(node).is_some() && !has_better_node {
                return Some(Need::Recreate(name.clone()));
            }
            let is_hopeless =
                self.is_given_up(name, *condition) || (node.is_leaving() && *condition != Condition::InSync);
            if replacement.is_some() && is_hopeless {
                return Some(Need::Abandon(name.clone()));
            }
        }
        None
    }

    /// Whether the copy on `node` is the only one in sync, and stays until a holder of the key agrees to its move.
    pub fn awaits_consent(&self, node: &NodeName) -> bool {
        let view = self.view();
        self.volume.lacks_consent && view.is_in_sync(node) && !self.site.is_unencrypted_on(node, view.volume)
    }

    /// The outlook of a volume whose only copy stays on a node that is to be drained.
    pub fn outlook_without_consent(&self) -> Option<Outlook> {
        let mut sources = self.health.nodes_with(Condition::InSync);
        let node = sources.find(|node| self.site.nodes[*node].is_leaving() && self.awaits_consent(node))?;
        Some(Outlook::NoConsent(node.clone()))
    }

    /// The member that is to be replaced first. A drain waits for the copies on the nodes that are `pressed`.
    pub fn need_of_other_node(&self, pressed: &[NodeName]) -> Option<Need> {
        let mut planned = None;
        for CopyHealth { node, condition } in &self.health.copies {
            if self.view().replacement_of(node).is_some() {
                continue;
            }
            let is_asked_to_leave = self.site.nodes[node].is_leaving() && !self.awaits_consent(node);
            let is_planned = is_asked_to_leave || pressed.contains(node);
            if self.is_given_up(node, *condition) {
                // A writer whose guest is quiet has not noticed the dead drive, and would say that the copy is not lost.
                let has_fault = matches!(self.health.causes.get(node), Some(Cause::Drive(_)));
                let is_open_and_damaged = *condition == Condition::Damaged && self.is_in_use(node);
                let is_unnoticed = self.view().is_in_sync(node) && (has_fault || is_open_and_damaged);
                let is_planned = is_planned || is_unnoticed;
                return Some(Need::Replace { old: node.clone(), is_planned });
            }
            if is_planned && planned.is_none() {
                planned = Some(Need::Replace { old: node.clone(), is_planned });
            }
        }
        planned
    }

    /// The need that makes a writer meet the copy on `ahead`. That writer stores its verdict, and stops.
    pub fn need_of_verdict(&self, ahead: &NodeName) -> Option<Need> {
        let view = self.view();
        if let Some(condition) = self.health.condition_of(ahead) {
            return (condition == Condition::Behind).then(|| Need::CatchUp(ahead.clone()));
        }
        let position = self.site.listed(ahead, view.volume)?.position;
        let old = view.present().filter(|member| view.replacement_of(&member.node).is_none()).last()?;
        (view.classify(ahead, position) == CopyState::Diverged)
            .then(|| Need::Recall { former: ahead.clone(), old: old.node.clone() })
    }

    /// The need to move a copy off a host that has two, if a host without a copy can take it.
    pub fn need_of_other_host(&self) -> Option<Need> {
        let view = self.view();
        if !self.health.is_whole() || !self.volume.is_managed || view.replacements().next().is_some() {
            return None;
        }
        let copies_beside = |node: &Node| {
            let addresses = view.present().map(|member| &self.site.nodes[&member.node].address);
            addresses.filter(|address| is_same_host(address, &node.address)).count()
        };
        let crowded = view.present().find(|member| {
            let node = &self.site.nodes[&member.node];
            let is_writer = view.writer.as_ref().is_some_and(|writer| writer.node == member.node);
            let may_move = !is_writer && !self.is_needed_at_home(&member.node);
            node.standing == Standing::Open && may_move && copies_beside(node) > 1
        })?;
        let has_free_host = self.sound_openings().any(|(_, node)| copies_beside(node) == 0);
        has_free_host.then(|| Need::Improve(crowded.node.clone()))
    }

    /// The need to replace a copy that keeps rotting, if a node with a sound drive can take a copy.
    pub fn need_of_sound_drive(&self) -> Option<Need> {
        let view = self.view();
        if !self.health.is_whole() || !self.volume.is_managed || view.replacements().next().is_some() {
            return None;
        }
        let rotting = self.health.rotting.iter().find(|node| !self.is_needed_at_home(node))?;
        self.sound_openings().next().map(|_| Need::Improve(rotting.clone()))
    }

    /// The nodes that could become members now, whose drives do not rot, and on which no rebuild has failed.
    pub fn sound_openings(&self) -> impl Iterator<Item = (&NodeName, &Node)> {
        let has_free_place = self.view().present().count() < MEMBERS_MAX;
        let is_open = move |name: &NodeName, node: &Node| {
            let fits = self.may_rebuild_on(name) && self.room_beside_copy(node).is_some();
            has_free_place && fits && self.view().member_on(name).is_none()
        };
        let nodes = self
            .site
            .nodes
            .iter()
            .filter(|(name, node)| !node.is_rotting(self.view().class()) && !self.has_failed_on(name));
        nodes.filter(move |(name, node)| is_open(name, node) && !self.has_misplaced_leftover(name))
    }

    /// Whether a rebuild on a node was given up.
    pub fn has_failed_on(&self, node: &NodeName) -> bool {
        self.site.listed(node, self.view().volume).is_some_and(|copy| copy.is_unfinished)
    }

    /// Notes the nodes that cannot take a new copy because they keep an old one.
    pub fn note_copies_in_the_way(&mut self) {
        for name in self.site.nodes.keys() {
            if self.view().member_on(name).is_none() && !self.may_rebuild_on(name) && !self.is_on_full_drive(name) {
                self.health.causes.insert(name.clone(), Cause::InTheWay);
            }
        }
    }

    /// What any writer would do unasked: bring a copy in sync, or end a replacement.
    pub fn need_of_writer(&self) -> Option<Need> {
        if let Some(node) = self.health.nodes_with(Condition::Behind).next() {
            // The copy has gone back in time, and only a claim takes it out of the view.
            if self.view().is_in_sync(node) {
                return Some(Need::Recreate(node.clone()));
            }
            return Some(Need::CatchUp(node.clone()));
        }
        if let Some(pair) = self.view().awaited_comparisons().next().filter(|_| self.health.is_whole()) {
            return Some(Need::CatchUp(pair.new.clone()));
        }
        for pair in self.view().replacements() {
            let Some(leaving) = self.view().due_to_leave(pair) else { continue };
            let staying = if *leaving == pair.old { &pair.new } else { &pair.old };
            if self.health.condition_of(staying) == Some(Condition::InSync) && self.can_spare(leaving) {
                return Some(Need::CatchUp(staying.clone()));
            }
        }
        None
    }

    /// Whether the failure mode lets a writer remove the member on `node`.
    fn can_spare(&self, node: &NodeName) -> bool {
        let mut next = self.view().clone();
        next.members.retain(|member| member.node != *node);
        !self.view().is_in_sync(node) || next.in_sync().count() >= next.in_sync_min()
    }

    /// The need for a scrub: if one is under way, if the last one ended `every_s` ago, or if damage is suspected.
    ///
    /// `now_s` is the time in seconds since 1970.
    pub fn need_of_scrub(&self, now_s: u64, every_s: u64) -> Option<Need> {
        let view = self.view();
        // A single copy without sums can be compared with nothing.
        if !self.health.is_whole() || (self.health.copies.len() < 2 && view.upkeep.sums != Some(true)) {
            return None;
        }
        let record = view.upkeep.scrub.unwrap_or_default();
        let listed = self.health.copies.iter().filter_map(|copy| self.site.listed(&copy.node, view.volume));
        let made_s = listed.map(|copy| copy.made_s).min()?;
        let clock = ScrubClock { now_s, every_s };
        let ended_s = clock.credible(record.ended_s);
        // New copies need no scrub yet.
        let last = ScrubRecord { ended_s: ended_s.max(clock.credible(made_s)), ..record };
        let is_due = clock.is_due(last) || view.is_early_scrub_due(now_s);
        // A lost block is noted again at each read, and no scrub heals it.
        let may_help = view.upkeep.lost.is_empty() || ended_s + LOST_SCRUB_PAUSE_S <= now_s;
        let is_needed = is_due || (may_help && self.site.has_new_damage_notes(view));
        is_needed.then_some(Need::Scrub { position: record.position })
    }

    /// The need to look for lost blocks in old copies.
    pub fn need_of_healing(&self) -> Option<Need> {
        let lost_bytes = self.view().upkeep.lost.bytes();
        if lost_bytes == 0 || self.health.count().in_sync == 0 || self.ahead.is_some() || !self.volume.is_managed {
            return None;
        }
        let mut nodes = Vec::new();
        for node in self.site.nodes.keys() {
            nodes.extend(old_copies_on(self.site, self.view(), node).map(|_| node.clone()));
        }
        (!nodes.is_empty()).then_some(Need::Heal { nodes, lost_bytes })
    }
}

/// The shortest time between two scrubs that notes of damage cause, in a volume with lost blocks.
const LOST_SCRUB_PAUSE_S: u64 = 24 * 3600;
