//! Runs the planner in worlds made of seeds: all nodes are replaced, while planners and repairs are killed, two planners
//! run at once, tasks come late, machines start and move, lost nodes return, and drives rot.
//!
//! The writers here only model the real one, whose own simulator is in the crate `replication`. They check each order
//! by the real rules. `UPKEEP_SEEDS` is the number of worlds.

mod drives;
mod rest;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use uuid::Uuid;

use super::*;
use crate::tests::{IN_SYNC, name};
use admin::messages::MemberRepair;
use drives::Drives;
use manager::site::{Answer, Drain, Inventory, Move, Node, Site, SiteVolume, Standing};
use model::{ClaimKind, CopyDamage, Member, MemberState, NodeName, RenewalCheck, View, WriterId, Zone};
use replication::writer::check_end_of_replacement;

struct World {
    random: Rng,
    second: u64,
    nodes: BTreeMap<NodeName, SimulatedNode>,
    volumes: Vec<SimulatedVolume>,
    planners: [Planner; 2],
    /// Tasks on their way to a node, each with the second of its arrival.
    mail: Vec<(u64, Task)>,
    /// False in the end, when nothing fails any more.
    has_faults: bool,
    /// The moves of a rebalance.
    wishes: Vec<Move>,
}

struct SimulatedNode {
    is_up: bool,
    standing: Standing,
    drain: Drain,
    zone: Option<Zone>,
    drives: Drives,
    /// For each copy, how many writes it has.
    copies: HashMap<Uuid, u64>,
    /// True once a copy on the present drive has kept rotting.
    is_rotting: bool,
}

struct SimulatedVolume {
    view: View,
    wanted: usize,
    /// How many writes were acknowledged.
    writes: u64,
    /// True while the writer that the view names is alive.
    has_writer: bool,
    follow_after: Option<Duration>,
    /// The moves that have begun, to another node or to another drive.
    moves: Vec<String>,
}

/// How a node leaves.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Farewell {
    DrainAndDelete,
    Evacuate,
    /// The node dies, and nobody says so.
    Death,
    /// The node comes back at once, without its copies.
    Reinstall,
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            random: Rng::with_seed(seed),
            second: 0,
            nodes: BTreeMap::new(),
            volumes: Vec::new(),
            planners: [Planner::new(POLICY), Planner::new(POLICY)],
            mail: Vec::new(),
            has_faults: true,
            wishes: Vec::new(),
        };
        let nodes: Vec<NodeName> = (0..3).map(|_| world.add_node()).collect();
        for number in 0..8 {
            let wanted = if number < 2 { 2 } else { 3 };
            let members = (0..wanted).map(|index| Member::example(nodes[(number + index) % 3].as_str(), IN_SYNC));
            let view = View { volume: Uuid::from_u128(number as u128), ..View::example(members) };
            for member in view.present() {
                world.node(&member.node).copies.insert(view.volume, 0);
            }
            world.volumes.push(SimulatedVolume {
                view,
                wanted,
                writes: 0,
                has_writer: false,
                follow_after: None,
                moves: Vec::new(),
            });
        }
        world
    }

    fn add_node(&mut self) -> NodeName {
        let node = name(&format!("n{}", self.nodes.len()));
        let new = SimulatedNode {
            is_up: true,
            standing: Standing::Open,
            drain: Drain::None,
            zone: None,
            drives: Drives::new(),
            copies: HashMap::new(),
            is_rotting: false,
        };
        self.nodes.insert(node.clone(), new);
        node
    }

    fn node(&mut self, node: &NodeName) -> &mut SimulatedNode {
        self.nodes.get_mut(node).unwrap()
    }

    fn chance(&mut self, one_in: u32) -> bool {
        self.has_faults && self.random.u32(..one_in) == 0
    }

    /// Takes a node away as an operator or a fault would, and returns when the next node may follow.
    fn take_away(&mut self, node: &NodeName, farewell: Farewell) {
        match farewell {
            Farewell::DrainAndDelete => {
                self.node(node).standing = Standing::Closed;
                self.node(node).drain = Drain::Held;
                self.run_until("the drain", |world| world.nodes[node].drain == Drain::Allowed);
                self.node(node).drain = Drain::Passed;
                for _ in 0..self.random.u32(..20) {
                    self.tick();
                }
            }
            Farewell::Evacuate => {
                self.node(node).standing = Standing::Leaving;
                self.run_until("the evacuation", |world| !world.is_member(node));
            }
            Farewell::Death | Farewell::Reinstall => {
                self.run_until("whole volumes", World::is_whole);
                self.node(node).is_up = farewell == Farewell::Reinstall;
                if farewell == Farewell::Reinstall {
                    self.node(node).copies.clear();
                    self.node(node).is_rotting = false;
                    for volume in &mut self.volumes {
                        volume.view.upkeep.damage.retain(|damage| damage.node != *node);
                    }
                }
                return self.run_until("the repair", World::is_whole);
            }
        }
        let gone = self.node(node);
        gone.is_up = false;
        gone.standing = Standing::Gone;
        gone.drain = Drain::None;
        gone.copies.clear();
        for volume in &self.volumes {
            let complete =
                self.nodes.values().filter(|node| node.copies.get(&volume.view.volume) == Some(&volume.writes));
            assert!(complete.count() >= volume.wanted - 1, "too few copies are left of {:?}", volume.view);
        }
    }

    fn run_until(&mut self, what: &str, is_so: impl Fn(&World) -> bool) {
        for _ in 0..20_000 {
            if is_so(self) {
                return;
            }
            self.tick();
        }
        let plan = Planner::new(POLICY).plan(&self.site(), Now::default());
        panic!("{what} did not come: {plan:#?}");
    }

    fn tick(&mut self) {
        self.second += 1;
        self.disturb();
        for planner in 0..self.planners.len() {
            if self.random.u32(..3) == 0 {
                self.run_round(planner);
            }
        }
        let second = self.second;
        let due: Vec<_> = self.mail.extract_if(.., |(arrival, _)| *arrival <= second).collect();
        for (_, task) in due {
            self.deliver(&task);
        }
        for volume in 0..self.volumes.len() {
            self.run_writer(volume);
            self.check(volume);
        }
    }

    /// Kills planners and writers, starts and moves machines, and lets a dead node return.
    fn disturb(&mut self) {
        for planner in 0..self.planners.len() {
            if self.chance(400) {
                self.planners[planner] = Planner::new(POLICY);
            }
        }
        let volume = self.random.usize(..self.volumes.len());
        if self.chance(4) {
            self.volumes[volume].has_writer = false;
        } else if self.chance(8) {
            let up: Vec<&NodeName> = self.nodes.iter().filter(|(_, node)| node.is_up).map(|(name, _)| name).collect();
            let node = up[self.random.usize(..up.len())].clone();
            self.claim(volume, node, ClaimKind::Service);
        }
        if self.chance(300) {
            self.rot();
        }
        if self.chance(100) {
            let dead = self.nodes.values_mut().find(|node| !node.is_up && node.standing != Standing::Gone);
            dead.into_iter().for_each(|node| node.is_up = true);
        }
    }

    /// Lets a copy be healed so often that it keeps rotting.
    fn rot(&mut self) {
        let index = self.random.usize(..self.volumes.len());
        let view = &mut self.volumes[index].view;
        let members: Vec<NodeName> = view.present().map(|member| member.node.clone()).collect();
        let node = members[self.random.usize(..members.len())].clone();
        view.upkeep.damage.retain(|damage| damage.node != node);
        view.upkeep.damage.push(CopyDamage { places: 16, ..CopyDamage::new(node.clone()) });
        self.node(&node).is_rotting = true;
    }

    fn claim(&mut self, volume: usize, node: NodeName, kind: ClaimKind) {
        let attachment = kind.attachment(Uuid::from_u128(self.random.u128(..)));
        let volume = &mut self.volumes[volume];
        volume.view = volume.view.claimed_by(WriterId { node, attachment });
        volume.has_writer = true;
    }

    fn site(&self) -> Site {
        let mut site = Site { moves: self.wishes.clone(), ..Site::default() };
        for volume in &self.volumes {
            site.volumes.push(SiteVolume {
                follow_after: volume.follow_after,
                ..SiteVolume::new(Arc::new(volume.view.clone()))
            });
        }
        for (name, simulated) in &self.nodes {
            let mut node = Node::new(format!("{name}:1"), simulated.zone.clone(), simulated.standing);
            node.drain = simulated.drain;
            if simulated.is_up {
                let mut inventory = simulated.inventory();
                for copy in inventory.copies.values_mut() {
                    let volume = &self.volumes[copy.volume.as_u128() as usize];
                    copy.is_in_use = volume.has_writer && volume.view.member_on(name).is_some() && !copy.is_damaged;
                }
                node.answer = Answer::Inventory(inventory);
            }
            site.nodes.insert(name.clone(), node);
        }
        site
    }

    fn run_round(&mut self, planner: usize) {
        let site = self.site();
        let plan = self.planners[planner].plan(&site, Now { elapsed: Duration::from_secs(self.second), unix_s: 0 });
        for task in plan.tasks {
            self.check_move(&task);
            let delay = if self.chance(20) { self.random.u64(..200) } else { 0 };
            self.mail.push((self.second + delay, task));
        }
        for (node, verdict) in plan.drains {
            self.node(&node).drain = if verdict == DrainVerdict::Passes { Drain::Allowed } else { Drain::Held };
        }
        self.wishes.retain(|wish| !plan.ended_moves.contains(wish));
        for leftover in plan.leftovers {
            // The next task of a volume may overtake the deletion.
            if self.random.u32(..3) == 0 {
                self.node(&leftover.node).delete(&leftover);
            }
        }
    }

    fn deliver(&mut self, task: &Task) {
        let index = task.volume.as_u128() as usize;
        let volume = &self.volumes[index];
        if !self.nodes[task.runner.node()].is_up {
            return;
        }
        match &task.runner {
            Runner::Writer(node) if volume.has_writer && volume.view.holder().is_some_and(|it| it.node == *node) => {}
            Runner::Repair { node, .. } if !volume.has_writer && !task.step.is_outdated(&volume.view) => {
                self.claim(index, node.clone(), ClaimKind::Repair);
            }
            Runner::Writer(_) | Runner::Repair { .. } => return,
        }
        if self.drop_absent_copies(index)
            && let Step::Members(repair) = &task.step
        {
            self.change_members(index, repair);
        }
    }

    fn change_members(&mut self, index: usize, repair: &MemberRepair) {
        let SimulatedVolume { view, moves, .. } = &mut self.volumes[index];
        let receiver = match repair {
            MemberRepair::Replace(order) if order.check(view).is_ok() => {
                view.members.retain(|member| member.state != MemberState::Retired);
                view.members.push(Member::example(order.new.node.as_str(), MemberState::Added));
                view.upkeep.replacements.push(order.record());
                moves.push(format!("{}: {:?}", self.second, order.record()));
                &order.new.node
            }
            MemberRepair::Recreate { node } if view.member_on(node).is_some() && !view.is_in_sync(node) => node,
            MemberRepair::Abandon { node } if check_end_of_replacement(view, node).is_ok() => {
                return set_state(view, node, MemberState::Retired);
            }
            MemberRepair::Compare { node } if view.awaited_renewal_check().is_none() => {
                view.upkeep.renewal = Some(RenewalCheck { node: node.clone(), uncompared: Some(0), time_s: 0 });
                return;
            }
            MemberRepair::Renew { node, from, others_min, .. } => return self.renew(index, node, *from, *others_min),
            MemberRepair::Mirror { node, from, to } => return self.mirror(index, node, *from, *to),
            _ => return,
        };
        let view = view.clone();
        if self.chance(5) {
            // The writer is killed before it has made the copy.
            self.volumes[index].has_writer = false;
        } else if self.nodes[receiver].is_up && !self.nodes[receiver].copies.contains_key(&view.volume) {
            self.node(receiver).make_copy(&view, None);
        }
    }

    /// Marks the copies that a writer cannot reach as behind. Returns false if it reaches no copy in sync.
    fn drop_absent_copies(&mut self, index: usize) -> bool {
        let view = &self.volumes[index].view;
        let in_sync = view.present().map(|member| member.node.clone()).filter(|node| view.is_in_sync(node));
        let (present, absent): (Vec<_>, Vec<_>) = in_sync.partition(|node| self.reaches(node, view.volume));
        if present.is_empty() {
            return false;
        }
        for node in absent {
            set_state(&mut self.volumes[index].view, &node, MemberState::Behind);
        }
        true
    }

    fn reaches(&self, node: &NodeName, volume: Uuid) -> bool {
        let node = &self.nodes[node];
        node.is_up && node.copies.contains_key(&volume) && node.drives.of(volume).fault.is_none()
    }

    /// Lets a volume's writer write, resync, and end replacements. A repair ends when nothing is left to do.
    fn run_writer(&mut self, index: usize) {
        let volume = &mut self.volumes[index];
        volume.has_writer &= volume.view.writer.as_ref().is_some_and(|writer| self.nodes[&writer.node].is_up);
        if !volume.has_writer || !self.drop_absent_copies(index) {
            return;
        }
        let view = self.volumes[index].view.clone();
        let is_repair = view.claim_kind() == Some(ClaimKind::Repair);
        self.volumes[index].writes += u64::from(!is_repair);
        let writes = self.volumes[index].writes;
        let mut has_work = false;
        for Member { node, .. } in view.present() {
            if !self.reaches(node, view.volume) {
                continue;
            }
            has_work |= !view.is_in_sync(node);
            if view.is_in_sync(node) || self.random.u32(..15) == 0 {
                self.node(node).copies.insert(view.volume, writes);
                set_state(&mut self.volumes[index].view, node, IN_SYNC);
            }
        }
        if let Some(check) = view.awaited_renewal_check() {
            has_work = true;
            if self.random.u32(..8) == 0 {
                self.volumes[index].view.upkeep.renewal = Some(RenewalCheck { uncompared: None, ..check.clone() });
            }
        }
        if let Some(leaving) = view.replacements().find_map(|pair| view.due_to_leave(pair)) {
            set_state(&mut self.volumes[index].view, leaving, MemberState::Retired);
            has_work = true;
        }
        self.volumes[index].has_writer = has_work || !is_repair;
    }

    fn check(&self, index: usize) {
        let SimulatedVolume { view, wanted, writes, .. } = &self.volumes[index];
        assert_eq!(view.wanted_copies(), *wanted, "{view:?}");
        let has_all_writes = |member: &Member| self.nodes[&member.node].copies.get(&view.volume) == Some(writes);
        assert!(view.present().any(|member| view.is_in_sync(&member.node) && has_all_writes(member)), "{view:?}");
    }

    /// Checks that a good copy goes to a rotting drive only if its own node is going away.
    fn check_move(&self, task: &Task) {
        let Step::Members(MemberRepair::Replace(order)) = &task.step else { return };
        let old = &self.nodes[&order.old];
        let may_stay = old.standing == Standing::Open && self.reaches(&order.old, task.volume);
        assert!(!may_stay || !self.nodes[&order.new.node].is_rotting, "{task:?}");
    }

    fn is_member(&self, node: &NodeName) -> bool {
        self.volumes.iter().any(|volume| volume.view.member_on(node).is_some())
    }

    fn is_whole(&self) -> bool {
        self.volumes.iter().all(|SimulatedVolume { view, wanted, .. }| {
            let is_there = |member: &Member| view.is_in_sync(&member.node) && self.reaches(&member.node, view.volume);
            view.present().all(is_there) && view.present().count() == *wanted
        })
    }
}

fn set_state(view: &mut View, node: &NodeName, state: MemberState) {
    let index = view.member_on(node).unwrap();
    view.members[usize::from(index.0)].state = state;
    view.forget_ended_replacements();
}

#[test]
fn any_replacement_of_all_nodes_keeps_every_write_and_ends_with_whole_volumes() {
    let seeds = seeds::count("UPKEEP_SEEDS", 140);
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for oldest in 0..6 {
            world.add_node();
            let farewells = [Farewell::DrainAndDelete, Farewell::Evacuate, Farewell::Death, Farewell::Reinstall];
            let farewell = farewells[world.random.usize(..farewells.len())];
            world.take_away(&name(&format!("n{oldest}")), farewell);
        }
        world.has_faults = false;
        world.run_until("the last repair", World::is_whole);
        for _ in 0..400 {
            world.tick();
        }
        let plan = world.planners[0].clone().plan(&world.site(), Now::default());
        assert!(world.is_whole() && plan.tasks.is_empty() && plan.leftovers.is_empty(), "{plan:#?}");
    }
}

const POLICY: Policy = Policy { replace_after: Duration::from_secs(60), rebuilds_max: 2, scrub_every: None };
