//! Counts the moves of copies while all reasons for a move overlap, and a node flaps.
//!
//! Each event allows one move for each copy that it concerns, and the flapping allows none. No volume may need more, and in the
//! end nothing moves.

use super::*;
use model::{DriveReport, DriveState};

#[test]
fn following_rebalancing_drains_and_repairs_come_to_rest_together() {
    let seeds = seeds::count("UPKEEP_SEEDS", 20);
    let first: u64 = std::env::var("FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut moves = 0;
    for seed in (first..first + seeds).chain(REGRESSIONS) {
        println!("seed {seed}");
        let mut story = Story::new(seed);
        for _ in 0..EVENTS {
            story.begin_event();
            let seconds = story.world.random.u64(..50);
            story.run(seconds);
        }
        story.run(100);
        let flapping = story.flapping.take();
        story.come_to_rest();
        story.check_places();

        story.flapping = flapping;
        story.allowed = story.world.volumes.iter().map(|volume| volume.moves.len()).collect();
        story.run(2 * FLAP_SECONDS);
        moves += story.moves();
    }
    assert!(moves > seeds as usize * EVENTS / 2, "only {moves} copies have moved");
}

/// A site with zones and two classes of drives, in which no process is killed.
struct Story {
    world: World,
    /// The node that is away again and again, and never for long enough to be replaced.
    flapping: Option<NodeName>,
    /// The node of each volume's VM.
    machines: BTreeMap<usize, NodeName>,
    /// For each volume, how many moves the events justify.
    allowed: Vec<usize>,
    has_filled_drive: bool,
}

/// A reason for copies to move. The last three strike a drive.
#[derive(Clone, Copy, Debug)]
enum Event {
    Migration,
    Rebalance,
    NewClass,
    Failure,
    Filling,
    Drain,
}

impl Story {
    fn new(seed: u64) -> Story {
        let mut world = World::new(seed);
        world.has_faults = false;
        for _ in 0..world.random.usize(..4) {
            world.add_node();
        }
        for (index, node) in world.nodes.values_mut().enumerate() {
            node.zone = format!("zone-{}", index % 3).parse().ok();
            node.drives.mount("default/second");
            // One node lacks the other class.
            if index != 4 {
                node.drives.mount("hdd/first");
            }
        }
        for volume in &mut world.volumes {
            volume.follow_after = Some(Duration::from_secs(20));
        }
        let flapping = world.random.choice(world.nodes.keys()).cloned();
        Story {
            flapping,
            has_filled_drive: false,
            machines: BTreeMap::new(),
            allowed: vec![0; world.volumes.len()],
            world,
        }
    }

    fn begin_event(&mut self) {
        let world = &mut self.world;
        let index = world.random.usize(..world.volumes.len());
        let node = world.random.choice(world.nodes.keys()).unwrap().clone();
        let event = world.random.choice(EVENT_KINDS).unwrap();
        println!("{}: {event:?}, volume {index}, {node}", world.second);
        match event {
            Event::Migration => {
                world.volumes[index].has_writer = false;
                self.machines.insert(index, node);
                self.allowed[index] += 1;
            }
            Event::Rebalance => {
                let site = world.site();
                world.wishes = choose_moves(&site, &Planner::new(POLICY).plan(&site, Now::default()));
                for wish in &world.wishes {
                    self.allowed[wish.volume.as_u128() as usize] += 1;
                }
            }
            Event::NewClass => {
                let view = &mut world.volumes[index].view;
                view.upkeep.class = if view.class().is_default() { "hdd" } else { "default" }.parse().unwrap();
                self.allowed[index] +=
                    world.nodes.values().filter(|node| node.copies.contains_key(&view.volume)).count();
            }
            Event::Failure if world.is_whole() => self.replace_drive(&node, index).fault = Some("fails".to_owned()),
            Event::Filling => {
                self.replace_drive(&node, index).free_bytes /= 16;
                self.has_filled_drive = true;
            }
            Event::Failure | Event::Drain => self.replace_drive(&node, index).state = DriveState::Draining,
        }
    }

    /// Mounts a successor for the drive that has a volume's copy, and returns the old drive.
    fn replace_drive(&mut self, node: &NodeName, volume: usize) -> &mut DriveReport {
        let node = self.world.node(node);
        let old = node.drives.of(Uuid::from_u128(volume as u128)).clone();
        for volume in node.copies.keys().filter(|volume| node.drives.of(**volume).id == old.id) {
            self.allowed[volume.as_u128() as usize] += 1;
        }
        let name = format!("{}/new-{}", old.name.class(), node.drives.all.len());
        node.drives.mount(&name);
        node.drives.all.iter_mut().find(|drive| drive.id == old.id).unwrap()
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            let is_away = self.world.second % FLAP_SECONDS < 15;
            for (name, node) in &mut self.world.nodes {
                node.is_up = !is_away || self.flapping.as_ref() != Some(name);
            }
            for (&index, node) in &self.machines {
                if !self.world.volumes[index].has_writer && self.world.nodes[node].is_up {
                    self.world.claim(index, node.clone(), ClaimKind::Service);
                }
            }
            self.world.tick();
            for (SimulatedVolume { view, moves, .. }, allowed) in self.world.volumes.iter().zip(&self.allowed) {
                assert!(moves.len() <= *allowed, "{}: {moves:#?}", view.volume);
            }
        }
    }

    /// Runs until upkeep has had no work for longer than any delay.
    fn come_to_rest(&mut self) {
        let mut last_work = self.world.second;
        while self.world.second < last_work + POLICY.replace_after.as_secs() + 30 {
            let before = self.moves();
            self.run(10);
            let plan = self.plan();
            if self.moves() > before || !plan.leftovers.is_empty() || !self.is_settled(&plan) {
                last_work = self.world.second;
            }
            assert!(last_work < 5000, "the site does not come to rest: {plan:#?}");
        }
    }

    /// Whether all volumes are whole. Only one with two copies may have to wait for a person.
    fn is_settled(&self, plan: &Plan) -> bool {
        let is_done = |health: &Health| health.outlook.is_none();
        plan.health.values().all(is_done) && self.world.is_whole()
    }

    /// Checks that each copy is on an active drive of its class, and alone in its zone.
    fn check_places(&self) {
        let site = self.world.site();
        let plan = self.plan();
        for SimulatedVolume { view, moves, has_writer, wanted, .. } in &self.world.volumes {
            // One of two copies is not renewed. It flees to any zone if the guest cannot write for lack of room.
            let may_have_fled = *has_writer && *wanted == 2 && self.has_filled_drive;
            let members = site.members_of(view);
            for member in &members {
                let drive = self.world.nodes[&member.node].drives.of(view.volume);
                assert!(
                    drive.takes(view.class()) || plan.health[&view.volume].outlook.is_some(),
                    "{drive:?}: {view:?}"
                );
                let in_zone = members.iter().filter(|other| other.zone == member.zone).count();
                assert!(in_zone == 1 || may_have_fled, "{}: {moves:#?}", view.volume);
            }
        }
    }

    fn plan(&self) -> Plan {
        let now = Now { elapsed: Duration::from_secs(self.world.second), unix_s: 0 };
        self.world.planners[0].clone().plan(&self.world.site(), now)
    }

    fn moves(&self) -> usize {
        self.world.volumes.iter().map(|volume| volume.moves.len()).sum()
    }
}

const EVENTS: usize = 14;
const FLAP_SECONDS: u64 = 55;
const EVENT_KINDS: [Event; 8] = {
    use Event::*;
    [Migration, Migration, Migration, Rebalance, NewClass, Failure, Filling, Drain]
};
/// Seeds that once found a bug.
const REGRESSIONS: [u64; 2] = [31, 199];
