//! Turns the state of a site into a plan. There is no I/O here, and no clock.
//!
//! The planner remembers only since when a node or a drive has been away or held, which resyncs stall, which tasks have failed,
//! and the [stays](super::follow) of volumes. A planner that starts anew therefore waits longer, and repairs nothing differently.

mod round;
mod tasks;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::drains::{DrainTurns, DrainVerdict};
use crate::drives::{DriveWatch, DriveWork};
use crate::follow::Stays;
use crate::health::{Health, Lost, Outlook, with_origins};
use crate::leftovers::{self, Leftover};
use crate::load::Load;
use crate::needs::Case;
use crate::offers::Offer;
use crate::stalls::Stalls;
use crate::task::Task;
use manager::site::{Move, Site, Standing};
use model::{NodeName, View};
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
                case.health.outlook =
                    case.outlook_without_consent().or_else(|| case.count_obstacle().map(Outlook::CountUnmet));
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
                // No such wait helps a volume whose writes need all copies.
                let is_wait_over = is_overdue || self.drain_turns.stops_writes(case, node);
                if case.health.wanted == 1 || (is_wait_over && case.health.is_whole()) {
                    pressed.entry(case.view().volume).or_default().push(node.clone());
                }
            }
        }
        pressed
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
