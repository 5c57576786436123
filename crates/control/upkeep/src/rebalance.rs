//! Evens out the copies of a site, as after a node has joined.
//!
//! A rebalance is a list of [`Move`]s that [`choose_moves`] makes once. The planner then carries each move out as a
//! planned replacement, after all repairs. So the old copy goes only when the new one is in sync.
//!
//! Invariants: a move never puts more copies of a volume on one host or in one zone, never puts a copy on a drive that
//! keeps rotting, and never takes a copy off the node at which the volume is at home.

use std::collections::{BTreeMap, BTreeSet};

use crate::health::Health;
use crate::needs::Case;
use crate::planner::Plan;
use manager::site::placement::Neighbours;
use manager::site::{Move, Site, SiteVolume, Standing};
use model::{DriveClass, NewMember, NodeName, View};

/// How far a move has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MoveState {
    /// The move can begin.
    Ready,
    /// The move is under way, or waits for a node or for a repair.
    Pending,
    /// The move is done, or the site has changed so that the move would do harm.
    Over,
}

impl MoveState {
    pub(crate) fn of(wish: &Move, case: &Case<'_>) -> MoveState {
        let view = case.view();
        if view.replacement_of(&wish.from).is_some_and(|pair| pair.new == wish.to) {
            return MoveState::Pending;
        }
        let Some(target) = case.site.nodes.get(&wish.to) else { return MoveState::Over };
        let is_wanted = view.member_on(&wish.from).is_some() && view.member_on(&wish.to).is_none();
        if !is_wanted || target.standing != Standing::Open || view.home_node() == Some(&wish.from) {
            return MoveState::Over;
        }
        if case.awaits_consent(&wish.from) {
            return MoveState::Over;
        }
        if !is_at_rest(view, &case.health) || target.inventory().is_none() {
            return MoveState::Pending;
        }
        let fits = case.room_beside_copy(target).is_some() && case.may_rebuild_on(&wish.to);
        if fits
            && !target.is_rotting(view.class())
            && !case.has_misplaced_leftover(&wish.to)
            && keeps_spread(&case.site.members_of(view), &wish.from, &target.as_member(&wish.to))
        {
            MoveState::Ready
        } else {
            MoveState::Over
        }
    }
}

/// Chooses the moves after which all active nodes are about equally full. `plan` has the health of the site's volumes.
///
/// Copies go from the fullest node to the emptiest, the largest first, and no copy moves twice. Nodes that do not answer
/// and volumes that need a repair are left out.
pub fn choose_moves(site: &Site, plan: &Plan) -> Vec<Move> {
    let classes: BTreeSet<&DriveClass> = site.volumes.iter().map(|volume| volume.view.class()).collect();
    let mut moves = Vec::new();
    for class in classes {
        let mut balance = Balance::of(site, plan, class);
        while let Some(step) = balance.next_step() {
            moves.push(balance.take(step));
        }
    }
    moves
}

/// One class of drives of the site, as it will be after the moves that are chosen so far.
struct Balance<'a> {
    nodes: BTreeMap<&'a NodeName, Share>,
    /// The largest volume comes first.
    volumes: Vec<Movable<'a>>,
}

/// The part of the site's copies that one node has.
struct Share {
    member: NewMember,
    /// The sum of the [weights](weight) of the node's copies.
    load: f64,
    /// The bytes that the node has for copies, used or not.
    capacity: f64,
    /// The bytes that the node is to receive.
    awaited_bytes: u64,
    /// The indexes of the volumes whose copies may still leave the node, in ascending order.
    movable: Vec<usize>,
}

/// A volume whose copies may move.
struct Movable<'a> {
    case: Case<'a>,
    members: Vec<NewMember>,
    bytes: u64,
}

/// One move, by the index of its volume.
struct Step<'a> {
    index: usize,
    from: &'a NodeName,
    to: &'a NodeName,
}

impl<'a> Balance<'a> {
    fn of(site: &'a Site, plan: &Plan, class: &DriveClass) -> Balance<'a> {
        let mut nodes = BTreeMap::new();
        for (name, node) in site.nodes.iter().filter(|(_, node)| node.standing == Standing::Open) {
            let Some(inventory) = node.inventory() else { continue };
            if node.best_drive(class).is_none() {
                continue;
            }
            let copies = inventory
                .copies
                .values()
                .filter(|copy| inventory.drive_of(copy).is_some_and(|drive| drive.name.class() == class));
            let used_bytes: f64 = copies.map(|copy| copy.bytes as f64).sum();
            let free_bytes: f64 =
                inventory.drives.iter().filter(|drive| drive.takes(class)).map(|drive| drive.free_bytes as f64).sum();
            let capacity = used_bytes + free_bytes + 1.0;
            let member = node.as_member(name);
            nodes.insert(name, Share { member, load: 0.0, capacity, awaited_bytes: 0, movable: Vec::new() });
        }

        let mut volumes = Vec::new();
        for volume in site.volumes.iter().filter(|volume| volume.view.class() == class) {
            let Some(health) = plan.health.get(&volume.view.volume) else { continue };
            let movable = Movable::of(site, volume, health);
            for member in &movable.members {
                if let Some(share) = nodes.get_mut(&member.node) {
                    share.load += weight(movable.bytes);
                }
            }
            if volume.is_managed && health.outlook.is_none() && is_at_rest(&volume.view, health) {
                volumes.push(movable);
            }
        }
        volumes.sort_by_key(|volume| (std::cmp::Reverse(volume.bytes), volume.case.view().volume));
        for (index, volume) in volumes.iter().enumerate() {
            let home = volume.case.view().home_node();
            for member in volume.members.iter().filter(|member| Some(&member.node) != home) {
                if let Some(share) = nodes.get_mut(&member.node) {
                    share.movable.push(index);
                }
            }
        }
        Balance { nodes, volumes }
    }

    fn next_step(&self) -> Option<Step<'a>> {
        let mut emptiest_first: Vec<&'a NodeName> = self.nodes.keys().copied().collect();
        emptiest_first.sort_by(|one, other| self.nodes[one].fullness().total_cmp(&self.nodes[other].fullness()));
        for &from in emptiest_first.iter().rev() {
            for &to in &emptiest_first {
                let source = &self.nodes[from];
                let target = &self.nodes[to];
                if !source.gains_by_giving(weight(0), target) {
                    continue;
                }
                let is_good = |index: &&usize| self.volumes[**index].can_move(source, target);
                if let Some(&index) = source.movable.iter().find(is_good) {
                    return Some(Step { index, from, to });
                }
            }
        }
        None
    }

    fn take(&mut self, Step { index, from, to }: Step<'a>) -> Move {
        let volume = &mut self.volumes[index];
        let source = self.nodes.get_mut(from).expect("a node of the balance");
        source.load -= weight(volume.bytes);
        source.movable.retain(|other| *other != index);
        let target = self.nodes.get_mut(to).expect("a node of the balance");
        target.load += weight(volume.bytes);
        target.awaited_bytes = target.awaited_bytes.saturating_add(volume.bytes);
        volume.members.retain(|member| member.node != *from);
        volume.members.push(target.member.clone());
        Move { volume: volume.case.view().volume, from: from.clone(), to: to.clone() }
    }
}

impl Share {
    fn fullness(&self) -> f64 {
        self.load / self.capacity
    }

    /// Whether the two nodes are clearly more even after this node has given `weight` to the target.
    fn gains_by_giving(&self, weight: f64, target: &Share) -> bool {
        let own_halfway = (self.load - weight / 2.0) / self.capacity;
        let targets_halfway = (target.load + weight / 2.0) / target.capacity;
        targets_halfway < own_halfway * (1.0 - TOLERANCE)
    }
}

impl<'a> Movable<'a> {
    fn of(site: &'a Site, volume: &'a SiteVolume, health: &Health) -> Movable<'a> {
        let case = Case { site, volume, health: health.clone(), stalled: Vec::new(), ahead: None };
        Movable { members: site.members_of(&volume.view), bytes: case.copy_bytes(), case }
    }

    fn can_move(&self, source: &Share, target: &Share) -> bool {
        let to = &target.member.node;
        if !source.gains_by_giving(weight(self.bytes), target) {
            return false;
        }
        // A node that gives its copy up does not get another one.
        if self.case.view().member_on(to).is_some() || self.members.iter().any(|member| member.node == *to) {
            return false;
        }
        let node = &self.case.site.nodes[to];
        self.case.room_beside_copy(node).is_some_and(|room| room >= target.awaited_bytes)
            && !node.is_rotting(self.case.view().class())
            && self.case.may_rebuild_on(to)
            && !self.case.has_misplaced_leftover(to)
            && keeps_spread(&self.members, &source.member.node, &target.member)
    }
}

/// Whether all copies of a volume are in sync, and none is being replaced.
pub(crate) fn is_at_rest(view: &View, health: &Health) -> bool {
    health.is_whole() && view.replacements().next().is_none()
}

/// Whether the copy on `from` would have no more neighbours on the target than it has now.
pub(crate) fn keeps_spread(members: &[NewMember], from: &NodeName, target: &NewMember) -> bool {
    let Some(source) = members.iter().find(|member| member.node == *from) else { return false };
    let staying: Vec<NewMember> = members.iter().filter(|member| member.node != *from).cloned().collect();
    Neighbours::of(target, &staying).is_within(Neighbours::of(source, &staying))
}

/// How much a copy with this much data counts. Thin disks grow, so an empty copy counts, too.
fn weight(bytes: u64) -> f64 {
    bytes.max(WEIGHT_BYTES_MIN) as f64
}

const WEIGHT_BYTES_MIN: u64 = 1 << 30;
/// The part by which the fullness of two nodes may differ without a move.
const TOLERANCE: f64 = 0.05;
