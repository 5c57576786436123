//! Turns the state of a site into a plan. There is no I/O here, and no clock.
//!
//! The planner remembers only since when a node or a drive has been away or held, which resyncs stall, which tasks have failed,
//! and the [stays](super::follow) of volumes. A planner that starts anew therefore waits longer, and repairs nothing differently.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::drains::{DrainTurns, DrainVerdict};
use crate::drives::{DriveWatch, DriveWork};
use crate::follow::Stays;
use crate::health::Lost;
use crate::health::{Condition, Health, Outlook, with_origins};
use crate::leftovers::{self, Leftover};
use crate::load::Load;
use crate::needs::{Activity, Case, Need};
use crate::offers::{Offer, Stage};
use crate::rebalance::MoveState;
use crate::stalls::Stalls;
use crate::task::{Runner, Step, Task};
use admin::messages::MemberRepair;
use manager::site::placement::{Candidate, Neighbours, spread};
use manager::site::{Answer, Move, Site, Standing};
use model::{DriveId, MEMBERS_MAX, NewMember, NodeName, View};
use replication::writer::ReplaceMember;
use replication_io::drive_choice::room_beside;
use replication_io::wire::ListedCopy;

/// The settings of upkeep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// How long a node may be silent before its copies are replaced.
    pub replace_after: Duration,
    /// How many copies a node receives at a time.
    pub rebuilds_max: usize,
    /// The time between two scrubs of an idle volume. `None` for no scrubs.
    pub scrub_every: Option<Duration>,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            replace_after: Duration::from_secs(600),
            rebuilds_max: 4,
            scrub_every: Some(Duration::from_secs(30 * 24 * 3600)),
        }
    }
}

/// The time of a round.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// The time since the planner started, which a change of the system's clock does not affect.
    pub elapsed: Duration,
    /// Seconds since 1970.
    pub unix_s: u64,
}

impl Now {
    /// The present time, for a planner that started at `start`.
    pub fn since(start: Instant) -> Now {
        Now { elapsed: start.elapsed(), unix_s: admin::snapshots::now_s() }
    }
}

/// The result of a round.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The health of each volume that has copies.
    pub health: HashMap<Uuid, Health>,
    /// The tasks that should begin now, the most urgent first.
    pub tasks: Vec<Task>,
    pub leftovers: Vec<Leftover>,
    /// The moves of the site that are done, or that are no longer good.
    pub ended_moves: Vec<Move>,
    /// The verdict on each drain that has not passed yet.
    pub drains: BTreeMap<NodeName, DrainVerdict>,
    /// True if so many nodes are silent that no copy is replaced.
    pub is_halted: bool,
    /// The policy's time between two scrubs.
    pub scrub_every: Option<Duration>,
    /// True if tasks are offered, running or queued, so that the next round should come soon.
    pub is_busy: bool,
}

/// Plans the rounds of one site.
#[derive(Clone, Debug, Default)]
pub struct Planner {
    policy: Policy,
    silent_since: HashMap<NodeName, Duration>,
    /// Since when the drain of a node has had to wait.
    held_since: HashMap<NodeName, Duration>,
    drain_turns: DrainTurns,
    stalls: Stalls,
    drives: DriveWatch,
    stays: Stays,
    offers: HashMap<Uuid, Offer>,
}

/// The work of one round.
struct Round {
    policy: Policy,
    now: Now,
    is_halted: bool,
    load: Load,
    drives: DriveWork,
    /// The offers of the round before. Each volume takes its own out.
    earlier: HashMap<Uuid, Offer>,
    offers: HashMap<Uuid, Offer>,
    tasks: Vec<Task>,
}

impl Planner {
    pub fn new(policy: Policy) -> Planner {
        Planner { policy, ..Planner::default() }
    }

    /// Forgets all but the stays, after a time without rounds. A node that was silent before may have answered meanwhile.
    pub fn forget_faults(&mut self) {
        *self = Planner { stays: std::mem::take(&mut self.stays), ..Planner::new(self.policy) };
    }

    /// Plans a round. The site has every node that a view names: see [`Site::add_other_members`].
    pub fn plan(&mut self, site: &Site, now: Now) -> Plan {
        let is_halted = are_too_many_silent(site);
        let lost = Lost {
            nodes: self.lost_nodes(site, is_halted, now),
            drives: self.drives.lost(site, now.elapsed, self.policy.replace_after),
        };
        let mut ahead = copies_ahead(site);
        let mut cases = Vec::new();
        for volume in &site.volumes {
            // A volume without a copy in sync was deleted, or is being made.
            if volume.view.in_sync().next().is_some() {
                let health = Health::of(&volume.view, site, &lost, now.unix_s);
                cases.push(Case {
                    site,
                    volume,
                    health,
                    stalled: Vec::new(),
                    ahead: ahead.remove(&volume.view.volume),
                });
            }
        }
        self.stalls.mark(&mut cases, now.elapsed, self.policy.replace_after);
        self.stays.note(&cases, &self.offers, now.elapsed);
        let drains = self.drain_turns.judge(site, &cases, now.elapsed);
        let mut pressed = self.pressed_copies(&drains, &cases, now);
        self.stalls.relieve_full_nodes(site, &cases, self.policy.replace_after, &mut pressed);

        let mut round = Round {
            policy: self.policy,
            now,
            is_halted,
            load: Load::new(self.policy.rebuilds_max),
            drives: self.drives.work(site, &cases, now.elapsed, self.policy.replace_after),
            earlier: std::mem::take(&mut self.offers),
            offers: HashMap::new(),
            tasks: Vec::new(),
        };
        for case in &cases {
            round.count_work_under_way(case);
        }
        // The volumes with the fewest copies come first.
        cases.sort_by_cached_key(|case| (case.health.is_whole(), case.health.count().in_sync, case.view().volume));
        for case in &mut cases {
            let pressed = pressed.get(&case.view().volume).map(Vec::as_slice).unwrap_or_default();
            case.health.outlook = round.doubt(case).or_else(|| round.repair(case, pressed));
            self.stalls.note_turn(case);
        }
        for case in &mut cases {
            round.add_copy(case);
        }
        let ended_moves = round.rebalance(site, &mut cases);
        for case in &mut cases {
            if let Some(need) = self.stays.need_of(case, now.elapsed) {
                round.offer_move(case, need);
            }
        }
        for case in &mut cases {
            round.scrub(case);
            round.heal(case);
            if case.health.outlook.is_none() {
                case.health.outlook = case.count_obstacle().map(Outlook::CountUnmet);
            }
            if leftovers::needs_node(&case.health) {
                case.note_copies_in_the_way();
            }
        }

        self.offers = round.offers;
        let is_moving = |case: &Case<'_>| matches!(case.health.outlook, Some(Outlook::Repairing | Outlook::Queued));
        let is_busy = cases.iter().any(is_moving) || drains.values().any(|verdict| *verdict == DrainVerdict::Yields);
        let health = with_origins(cases);
        let leftovers = leftovers::find(site, &health);
        Plan {
            leftovers,
            health,
            tasks: round.tasks,
            ended_moves,
            drains,
            is_halted,
            scrub_every: self.policy.scrub_every,
            is_busy,
        }
    }

    /// Notes which nodes are silent or without a working drive, and returns those that are not expected back.
    fn lost_nodes<'a>(&mut self, site: &'a Site, is_halted: bool, now: Now) -> HashSet<&'a NodeName> {
        let earlier = std::mem::take(&mut self.silent_since);
        let mut lost = HashSet::new();
        for (name, node) in &site.nodes {
            if !node.is_silent() && node.drive_fault().is_none() {
                continue;
            }
            if node.standing == Standing::Gone {
                lost.insert(name);
            } else if !is_halted {
                // After a halt the nodes return one by one, and each gets the whole delay.
                let since = earlier.get(name).copied().unwrap_or(now.elapsed);
                self.silent_since.insert(name.clone(), since);
                if now.elapsed.saturating_sub(since) >= self.policy.replace_after {
                    lost.insert(name);
                }
            }
        }
        lost
    }

    /// The copies that have to move, because a drain would wait for ever. The result has their nodes for each volume.
    fn pressed_copies(
        &mut self,
        drains: &BTreeMap<NodeName, DrainVerdict>,
        cases: &[Case<'_>],
        now: Now,
    ) -> HashMap<Uuid, Vec<NodeName>> {
        let earlier = std::mem::take(&mut self.held_since);
        let mut pressed: HashMap<Uuid, Vec<NodeName>> = HashMap::new();
        for (node, verdict) in drains {
            let DrainVerdict::Waits(volumes) = verdict else { continue };
            let since = earlier.get(node).copied().unwrap_or(now.elapsed);
            self.held_since.insert(node.clone(), since);
            let is_overdue = now.elapsed.saturating_sub(since) >= self.policy.replace_after;
            let volumes: HashSet<&Uuid> = volumes.iter().collect();
            for case in cases.iter().filter(|case| volumes.contains(&case.view().volume)) {
                // A whole volume with other copies waits for a drained node, which may just be about to reboot.
                if case.health.wanted == 1 || (is_overdue && case.health.is_whole()) {
                    pressed.entry(case.view().volume).or_default().push(node.clone());
                }
            }
        }
        pressed
    }
}

impl Round {
    /// Adds to the load what writers are doing for a volume, and what is still offered.
    fn count_work_under_way(&mut self, case: &Case<'_>) {
        let mut receivers: Vec<&NodeName> = case.health.nodes_with(Condition::Behind).collect();
        // The copies that stall on a full drive would otherwise take the turns of their own renewals.
        receivers.retain(|node| case.is_in_use(node) && !case.stalled.contains(node));
        let offer = self.earlier.get(&case.view().volume);
        // A task that has failed puts no load on any node.
        let offer = offer.filter(|offer| !matches!(offer.stage, Stage::Failed(_)));
        if let Some(offer) = offer {
            receivers.extend(offer.task.step.receiver().filter(|receiver| !receivers.contains(receiver)));
        }
        let is_scrubbed = offer.is_some_and(|offer| matches!(offer.task.step, Step::Scrub { .. }));
        if receivers.is_empty() && (is_scrubbed || case.activity() == Activity::Repairing) {
            self.load.add_scrub(case);
        }
        for receiver in receivers {
            self.load.add_rebuild(case, receiver);
        }
    }

    /// The outlook of a volume about which a person has to decide. Upkeep changes no copy of such a volume.
    fn doubt(&mut self, case: &Case<'_>) -> Option<Outlook> {
        if let Some(node) = case.view().diverged() {
            return Some(Outlook::Diverged(node.clone()));
        }
        if case.site.stale.contains(&case.view().volume) {
            return Some(Outlook::StaleView);
        }
        let node = case.ahead.clone()?;
        if !case.site.listed(&node, case.view().volume).is_some_and(|copy| is_ahead(case.view(), copy)) {
            return Some(Outlook::FormerAhead(node));
        }
        let can_be_claimed = case.volume.is_managed && case.health.count().in_sync > 0;
        if can_be_claimed && let Some(need) = case.need_of_verdict(&node) {
            self.offer(case, need);
        }
        Some(Outlook::Diverged(node))
    }

    /// Offers the next step in the repair of a volume, if there is one. Returns the volume's outlook.
    fn repair(&mut self, case: &Case<'_>, pressed: &[NodeName]) -> Option<Outlook> {
        let replacing = case
            .need_of_other_node(pressed)
            .or_else(|| case.need_of_sound_drive())
            .or_else(|| case.need_of_other_host());
        let moved = case.need_of_address();
        // A surplus copy needs neither a repair nor another place.
        if moved.is_none()
            && !self.is_halted
            && let Some(need) = case.need_of_fewer_copies(self.now.unix_s)
        {
            return Some(self.offer(case, need));
        }
        let is_changing = replacing.is_some() || moved.is_some() || case.view().replacements().next().is_some();
        if case.health.is_whole() && !is_changing {
            return self.change_drive(case);
        }
        if case.health.count().in_sync == 0 {
            return Some(Outlook::NoSource);
        }
        if !case.volume.is_managed {
            return Some(Outlook::Unmanaged);
        }
        if let Some(need) = moved.or_else(|| case.need_in_place()).or_else(|| case.need_of_renewal(!self.is_halted)) {
            return Some(self.offer(case, need));
        }
        let mut obstacle = if self.is_halted { Outlook::Halted } else { Outlook::AwaitsReturn };
        if let Some(need) = replacing
            && !self.is_halted
        {
            obstacle = self.offer(case, need);
            if obstacle != Outlook::NoNode {
                return Some(obstacle);
            }
            // A full drive may have a neighbour with room.
            if let Some(outlook) = self.change_drive(case) {
                return Some(outlook);
            }
        }
        let outlook = match case.need_of_writer() {
            Some(_) if matches!(case.activity(), Activity::Served(_)) => Outlook::Repairing,
            Some(need) => self.offer(case, need),
            None => return Some(obstacle),
        };
        if !case.stalled.is_empty() && matches!(obstacle, Outlook::NoNode | Outlook::Halted) {
            return Some(obstacle);
        }
        if outlook == Outlook::Repairing && case.is_stuck() {
            return Some(Outlook::Stuck);
        }
        Some(outlook)
    }

    /// Offers the next step of a whole volume that has a copy on the wrong drive.
    fn change_drive(&mut self, case: &Case<'_>) -> Option<Outlook> {
        if !case.volume.is_managed {
            return DriveWork::default().need_of(case, self.now.unix_s).map(|_| Outlook::Unmanaged);
        }
        Some(match self.drives.need_of(case, self.now.unix_s)? {
            Ok(_) if self.is_halted => Outlook::Halted,
            Ok(need) => {
                let outlook = self.offer(case, need.clone());
                self.drives.note_offer(case, &need, &outlook);
                outlook
            }
            Err(outlook) => outlook,
        })
    }

    /// Offers one more copy to a volume that is to have more, and needs no repair.
    fn add_copy(&mut self, case: &mut Case<'_>) {
        let is_free = matches!(case.health.outlook, None | Some(Outlook::DriveWaits(..)));
        if is_free
            && !self.is_halted
            && let Some(need) = case.need_of_more_copies()
        {
            case.health.outlook = Some(self.offer(case, need));
        }
    }

    /// Offers the moves for which the repairs leave time, one for a volume. Returns the moves that are over.
    fn rebalance(&mut self, site: &Site, cases: &mut [Case<'_>]) -> Vec<Move> {
        let mut by_volume: HashMap<Uuid, &mut Case<'_>> = HashMap::new();
        if !site.moves.is_empty() {
            by_volume.extend(cases.iter_mut().map(|case| (case.view().volume, case)));
        }
        let mut ended = Vec::new();
        for wish in &site.moves {
            let Some(case) = by_volume.get_mut(&wish.volume) else {
                ended.push(wish.clone());
                continue;
            };
            match MoveState::of(wish, case) {
                MoveState::Over => ended.push(wish.clone()),
                MoveState::Ready => self.offer_move(case, Need::Move { old: wish.from.clone(), new: wish.to.clone() }),
                MoveState::Pending => {}
            }
        }
        ended
    }

    /// Offers a move that the volume can do without, unless the volume has other work.
    fn offer_move(&mut self, case: &mut Case<'_>, need: Need) {
        if case.health.outlook.is_none() && !self.is_halted {
            let outlook = self.offer(case, need);
            // A volume that waits for its move needs no repair.
            case.health.outlook = Some(outlook).filter(|outlook| *outlook != Outlook::Queued);
        }
    }

    /// Offers the search for lost blocks, unless the volume has other work.
    fn heal(&mut self, case: &Case<'_>) {
        if !self.offers.contains_key(&case.view().volume)
            && let Some(need) = case.need_of_healing()
        {
            self.offer(case, need);
        }
    }

    /// Offers the scrub of an idle volume, if one is due.
    fn scrub(&mut self, case: &Case<'_>) {
        let Some(every) = self.policy.scrub_every else { return };
        if !matches!(case.health.outlook, None | Some(Outlook::DriveWaits(..))) || !case.volume.is_managed {
            return;
        }
        if let Some(need) = case.need_of_scrub(self.now.unix_s, every.as_secs())
            && !matches!(case.activity(), Activity::Served(_))
        {
            self.offer(case, need);
        }
    }

    /// Makes a task of a need, if the volume and its nodes are ready for one.
    fn offer(&mut self, case: &Case<'_>, need: Need) -> Outlook {
        let volume = case.view().volume;
        let activity = case.activity();
        if activity == Activity::Repairing {
            if let Some(offer) = self.earlier.remove(&volume) {
                self.offers.insert(volume, Offer { stage: Stage::Running, ..offer });
            }
            return Outlook::Repairing;
        }
        let is_comparing = case.view().awaited_renewal_check().is_some() && matches!(activity, Activity::Served(_));
        if is_comparing && matches!(need, Need::Compare(_)) {
            return Outlook::Repairing;
        }
        if activity == Activity::Busy {
            return Outlook::Queued;
        }
        if activity == Activity::Idle
            && let Some(node) = outdated_member(case)
        {
            return Outlook::Outdated(node.clone());
        }

        let mut earlier = self.earlier.get(&volume).filter(|offer| offer.need == need).cloned();
        if let Some(offer) = &mut earlier {
            offer.note_unmet(self.now.elapsed);
            if activity != Activity::Idle {
                offer.unserved_since = self.now.elapsed;
            }
            self.offers.insert(volume, offer.clone());
            if matches!(offer.stage, Stage::Failed(until) if self.now.elapsed < until) {
                return Outlook::Failing(offer.task.runner.node().clone());
            }
        }
        match self.next_offer(case, need, &activity, earlier) {
            Ok(offer) => {
                self.tasks.push(offer.task.clone());
                self.offers.insert(volume, offer);
                Outlook::Repairing
            }
            Err(outlook) => outlook,
        }
    }

    /// Renews the `earlier` offer for a need, or makes a new one and counts it in the load.
    fn next_offer(
        &mut self,
        case: &Case<'_>,
        need: Need,
        activity: &Activity,
        earlier: Option<Offer>,
    ) -> Result<Offer, Outlook> {
        let failures = earlier.as_ref().map_or(0, |offer| offer.task.failures);
        let unserved_since = earlier.as_ref().map_or(self.now.elapsed, |offer| offer.unserved_since);
        let (step, stage) = match earlier {
            Some(Offer { task, stage: stage @ Stage::Open(_), .. }) if is_receiver_ready(case, &need, &task.step) => {
                (task.step, stage)
            }
            _ => (self.begin(case, &need, failures)?, Stage::Open(self.now.elapsed)),
        };
        let runner = match activity {
            Activity::Served(node) => Runner::Writer(node.clone()),
            _ => {
                let is_overdue = self.now.elapsed.saturating_sub(unserved_since) >= self.policy.replace_after;
                Runner::Repair {
                    node: runner(case, &step, failures),
                    is_writer_lost: is_overdue || is_writer_lost(case),
                }
            }
        };
        let task = Task { volume: case.view().volume, step, runner, failures };
        Ok(Offer { need, task, stage, unserved_since })
    }

    /// Chooses the step for a need, and counts it in the load.
    fn begin(&mut self, case: &Case<'_>, need: &Need, failures: u32) -> Result<Step, Outlook> {
        let step = match need.clone() {
            Need::Readdress(node) => {
                let address = case.site.nodes[&node].address.clone();
                return Ok(Step::Members(MemberRepair::Readdress { node, address }));
            }
            Need::Abandon(node) => return Ok(Step::Members(MemberRepair::Abandon { node })),
            Need::Recall { former, old } => {
                let new = case.site.nodes[&former].as_member(&former);
                return Ok(Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true })));
            }
            Need::Scrub { .. } if !self.load.allows_scrub(case) => return Err(Outlook::Queued),
            Need::Scrub { position } => {
                self.load.add_scrub(case);
                return Ok(Step::Scrub { position });
            }
            Need::Recreate(node) if self.is_room_promised(case, &node) => return Err(Outlook::Queued),
            Need::Recreate(node) => Step::Members(MemberRepair::Recreate { node }),
            Need::Vacate(old) => {
                let new = case.choose_spare_node(&old, &self.load, failures).ok_or(Outlook::Queued)?;
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true }))
            }
            Need::Compare(node) => Step::Members(MemberRepair::Compare { node }),
            Need::Renew { node, to, .. } if self.is_drive_promised(case, &node, to) => return Err(Outlook::Queued),
            Need::Renew { node, from, to, others_min } => {
                Step::Members(MemberRepair::Renew { node, from, to, others_min })
            }
            Need::Mirror { node, to, .. } if self.is_drive_promised(case, &node, Some(to)) => {
                return Err(Outlook::Queued);
            }
            Need::Mirror { node, from, to } => Step::Members(MemberRepair::Mirror { node, from, to }),
            Need::SwitchToMirror(node) => Step::Members(MemberRepair::SwitchToMirror { node }),
            Need::Heal { mut nodes, .. } => {
                nodes.dedup();
                let nodes = nodes.iter().map(|node| case.site.nodes[node].as_member(node)).collect();
                Step::Members(MemberRepair::Heal { nodes })
            }
            Need::CatchUp(node) => Step::CatchUp(node),
            Need::Remove { node, copies } => Step::Members(MemberRepair::Remove { node, copies }),
            Need::Add { copies, .. } => {
                // Some node has room, which it may have promised to other volumes.
                let new = self.choose_node(case, None, failures).map_err(|_| Outlook::Queued)?;
                Step::Members(MemberRepair::Add { new, copies })
            }
            Need::Follow { new, .. } if case.room_after_following(&new) < Some(self.load.awaited_bytes(&new)) => {
                return Err(Outlook::Queued);
            }
            Need::Move { new, .. } | Need::Follow { new, .. } if self.is_room_promised(case, &new) => {
                return Err(Outlook::Queued);
            }
            Need::Move { old, new } | Need::Follow { old, new } => {
                let new = case.site.nodes[&new].as_member(&new);
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true }))
            }
            Need::Improve(old) => {
                let new = self.choose_node(case, Some(&old), failures)?;
                // The sound drives may have promised their room to other volumes.
                if case.site.nodes[&new.node].is_rotting(case.view().class()) {
                    return Err(Outlook::Queued);
                }
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true }))
            }
            Need::Replace { old, is_planned } => {
                let new = self.choose_node(case, Some(&old), failures)?;
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned }))
            }
        };
        if let Some(receiver) = step.receiver() {
            if !self.load.allows_rebuild(case, receiver) {
                return Err(Outlook::Queued);
            }
            self.load.add_rebuild(case, receiver);
        }
        Ok(step)
    }

    /// Whether a copy fits on a node only if the rebuilds under way there are left out.
    fn is_room_promised(&self, case: &Case<'_>, node: &NodeName) -> bool {
        case.room_beside_copy(&case.site.nodes[node]).is_some_and(|room| room < self.load.awaited_bytes(node))
    }

    /// The same for the drive `to` of a member, or else for its best other drive.
    fn is_drive_promised(&self, case: &Case<'_>, node: &NodeName, to: Option<DriveId>) -> bool {
        let named = case.site.nodes[node].drives().iter().find(|drive| Some(drive.id) == to).cloned();
        let drive = named.or_else(|| case.other_drive(node));
        drive.and_then(|drive| room_beside(&drive, case.copy_bytes())) < Some(self.load.awaited_bytes(node))
    }

    /// Chooses the node for a new copy, which may replace `old`. A busy node in the right zone is worth the wait.
    fn choose_node(&self, case: &Case<'_>, old: Option<&NodeName>, failures: u32) -> Result<NewMember, Outlook> {
        let view = case.view();
        if view.present().count() == MEMBERS_MAX {
            return Err(Outlook::NoNode);
        }
        let mut staying = Vec::new();
        for member in view.present() {
            let is_replaced = Some(&member.node) == old || view.replacements().any(|pair| pair.old == member.node);
            if !is_replaced {
                staying.push(case.site.nodes[&member.node].as_member(&member.node));
            }
        }
        let mut candidates = Vec::new();
        for (name, node) in &case.site.nodes {
            if view.member_on(name).is_none()
                && case.may_rebuild_on(name)
                && let Some(room) = case.room_beside_copy(node)
                && let Some(room) = room.checked_sub(self.load.awaited_bytes(name))
            {
                candidates.push(Candidate::of(name, node, view.class(), room as f64 + 1.0));
            }
        }
        // A node on which a rebuild was given up is the last choice, and a rotting drive the last but one.
        let rank = |Candidate { member, is_rotting, .. }: &Candidate| {
            (case.has_failed_on(&member.node), *is_rotting, Neighbours::of(member, &staying))
        };
        let best = candidates.iter().map(rank).min().ok_or(Outlook::NoNode)?;
        candidates.retain(|candidate| rank(candidate) == best);
        candidates.retain(|candidate| self.load.allows_rebuild(case, &candidate.member.node));
        // After a failure, another node gets its chance.
        let seed = Uuid::from_u128(view.volume.as_u128() ^ u128::from(failures));
        spread(candidates, seed, 1).pop().ok_or(Outlook::Queued)
    }
}

/// Finds, for each volume, a node whose copy has writes that the copies in sync lack. It need not be a member any more.
fn copies_ahead(site: &Site) -> HashMap<Uuid, NodeName> {
    let views: HashMap<Uuid, &View> = site.volumes.iter().map(|volume| (volume.view.volume, &*volume.view)).collect();
    let mut ahead = HashMap::new();
    for (name, node) in &site.nodes {
        for copy in node.inventory().iter().flat_map(|inventory| inventory.all_copies()) {
            if views.get(&copy.volume).is_some_and(|view| is_ahead(view, copy)) {
                ahead.entry(copy.volume).or_insert_with(|| name.clone());
            }
        }
    }
    ahead
}

fn is_ahead(view: &View, copy: &ListedCopy) -> bool {
    // These states are the same on any node.
    view.classify_former(copy.position).needs_choice()
}

/// Whether at least two nodes, and half of all, are silent. The fault is then more likely the network's.
///
/// Deleted nodes do not count, nor do silent nodes whose copies were all replaced.
fn are_too_many_silent(site: &Site) -> bool {
    let mut members = HashSet::new();
    for volume in &site.volumes {
        members.extend(volume.view.present().map(|member| &member.node));
    }
    let mut silent = 0;
    let mut answering = 0;
    for (name, node) in &site.nodes {
        if node.standing == Standing::Gone {
            continue;
        }
        if !node.is_silent() {
            answering += 1;
        } else if members.contains(name) {
            silent += 1;
        }
    }
    silent >= 2 && silent >= answering
}

/// A member whose replica takes no permit.
fn outdated_member<'a>(case: &'a Case<'_>) -> Option<&'a NodeName> {
    let mut members = case.health.copies.iter().map(|copy| &copy.node);
    members.find(|node| matches!(case.site.nodes[*node].answer, Answer::Outdated))
}

/// Whether the node that an offered replacement or addition names can still take the copy.
fn is_receiver_ready(case: &Case<'_>, need: &Need, step: &Step) -> bool {
    if let Step::Members(MemberRepair::Add { new, .. }) = step {
        return case.can_join(&new.node);
    }
    let Step::Members(MemberRepair::Replace(order)) = step else { return true };
    let Some(node) = case.site.nodes.get(&order.new.node) else { return false };
    if case.ahead.as_ref() == Some(&order.new.node) {
        return true;
    }
    if matches!(need, Need::Improve(_)) && node.is_rotting(case.view().class()) {
        return false;
    }
    case.view().member_on(&order.new.node).is_none()
        && case.room_beside_copy(node).is_some()
        && case.may_rebuild_on(&order.new.node)
}

/// Whether the last writer has ended with its node.
fn is_writer_lost(case: &Case<'_>) -> bool {
    let Some(writer) = case.view().holder() else { return false };
    case.volume.is_writer_gone || case.health.condition_of(&writer.node).is_some_and(Condition::is_lost)
}

/// The node that runs a repair. That is the receiver, so that the data crosses the network only once. After a failure
/// the nodes with copies in sync take turns with it.
fn runner(case: &Case<'_>, step: &Step, failures: u32) -> NodeName {
    let sources = case.health.nodes_with(Condition::InSync).filter(|node| step.removed() != Some(*node));
    let nodes: Vec<&NodeName> = step.receiver().into_iter().chain(sources).collect();
    nodes[failures as usize % nodes.len()].clone()
}
