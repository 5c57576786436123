//! A node that is rolled back by a moment, so that it lacks a flushed write but hardly a checkpoint.
//!
//! The writer or the other replicas crash at the same time, and one of three copies may be away. The guest has to find
//! every flushed write afterwards.

use model::FailureMode;

use crate::random::Random;
use crate::run::{self, step};
use crate::world::{Scenario, World};

#[test]
fn node_that_is_rolled_back_by_a_moment_overwrites_no_flushed_write() {
    run::each_seed("ROLLBACK_SEEDS", SEEDS, scenario, live);
}

fn scenario(seed: u64) -> Scenario {
    let scenario = run::calm_scenario(seed);
    Scenario { members: scenario.members.clamp(2, 3), failure_mode: FailureMode::AlwaysOn, ..scenario }
}

fn live(world: &mut World, seed: u64) -> Result<(), String> {
    world.peace = true;
    let mut random = Random::new(seed ^ 0x726f_6c6c_6261_636b);
    let members = world.scenario.members;
    let node = random.below(members as u64) as usize;
    let away = (node + 1) % members;
    step(world, 2_000_000)?;
    let is_away = members == 3 && random.chance(50);
    if is_away {
        world.stop_daemon(away);
    }
    step(world, world.now + 3_000_000)?;
    let earlier = loop {
        let kept_at = world.now;
        let kept = world.nodes[node].disk.clone().ok_or("the node has no copy")?;
        step(world, kept_at + MOMENT_US)?;
        if world.flush_began > kept_at {
            break kept;
        }
    };
    if random.chance(60) {
        let running: Vec<u64> = world.processes.keys().copied().collect();
        for process in running {
            world.kill_process(process);
        }
    }
    let do_others_crash = random.chance(70);
    for other in (0..members).filter(|&other| do_others_crash && other != node && !(is_away && other == away)) {
        world.stop_daemon(other);
        world.start_daemon_at(other, world.now + random.below(300_000));
    }
    world.roll_back(node, &earlier, &mut random);
    world.attach_if_nobody();
    step(world, world.now + 10_000_000)?;
    world.start_daemon_at(away, world.now);
    run::settle(world)?;
    run::check_copies(world)?;
    run::read_everything(world)
}

const SEEDS: u64 = 60;
const MOMENT_US: u64 = 100_000;
