//! The drives of all copies but one die, hang or become unreadable under a quiet guest. Then the node of the good copy is away
//! for a while, and the guest may go on meanwhile.
//!
//! - The good copy never leaves the stored view.
//! - When it is back, the guest reads all its data.

use model::FailureMode;

use crate::disk::DriveFault;
use crate::random::Random;
use crate::run::{self, step};
use crate::world::{Scenario, World, name_of};

#[test]
fn good_copy_never_leaves_for_a_faulty_drive() {
    run::each_seed("DRIVE_SEEDS", SEEDS, scenario, live);
}

fn scenario(seed: u64) -> Scenario {
    let scenario = run::calm_scenario(seed);
    Scenario { members: scenario.members.max(2), failure_mode: FailureMode::AlwaysOn, ..scenario }
}

fn live(world: &mut World, seed: u64) -> Result<(), String> {
    world.peace = true;
    let mut random = Random::new(seed ^ 0x6472_6976_6573);
    step(world, 3_000_000)?;
    run::settle(world)?;
    let (&process, served) = world.processes.iter().next().ok_or("nobody serves")?;
    let host = served.node;
    let good = usize::from(host == 0);
    let sectors = world.scenario.sectors;
    for node in (0..world.scenario.members).filter(|&node| node != good) {
        let disk = world.nodes[node].disk.as_mut().ok_or("a member has no copy")?;
        // A probe takes a few unreadable blocks for rot.
        let has_data = (0..sectors).filter(|&sector| disk.value(.., sector) != 0).count() >= 8;
        let faults = [DriveFault::Dead, DriveFault::Hanging, DriveFault::Unreadable];
        disk.fault = Some(*random.pick(if has_data { &faults } else { &faults[..2] }));
    }
    match random.below(3) {
        0 => world.stop_daemon(good),
        1 => world.power_off(good),
        _ => world.cuts.extend([(host, good), (good, host)]),
    }
    let back = world.now + *random.pick(&[100_000, 2_000_000, 9_000_000]);
    world.power_on_at(good, back);
    world.heal_at(back);
    match random.below(3) {
        0 => world.attach_on_at(host, world.now),
        1 => world.processes.get_mut(&process).ok_or("the writer has ended")?.guest.quiet = false,
        _ => {}
    }
    while world.now < back + WATCH_US {
        step(world, world.now + STEP_US)?;
        if !world.store.view.is_in_sync(&name_of(good)) {
            return Err(format!("at {} µs: the only good copy has left the view", world.now));
        }
    }
    world.processes.values_mut().next().ok_or("nobody serves in the end")?.guest.quiet = true;
    run::read_everything(world)
}

const SEEDS: u64 = 60;
const STEP_US: u64 = 2_000;
const WATCH_US: u64 = 12_000_000;
