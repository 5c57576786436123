//! A writer that is cut off from the other copies, one after the other, and perhaps from the store of views.
//!
//! - A copy leaves the stored view only if that lets writes go on.
//! - While the writer reaches the store and a copy, the guest reads.
//! - When everything returns at once, no copy leaves, unless the writer has restarted meanwhile.
//! - When the writer's node dies instead, another node serves the volume.

use replication::writer::Time;

use crate::random::Random;
use crate::run::{self, step};
use crate::world::{Scenario, World};

#[test]
fn writer_that_is_cut_off_keeps_the_other_copies_in_the_view() {
    run::each_seed("ISOLATION_SEEDS", SEEDS, scenario, live);
}

fn scenario(seed: u64) -> Scenario {
    let scenario = run::calm_scenario(seed);
    Scenario { members: scenario.members.max(2), ..scenario }
}

/// The writer that is cut off.
#[derive(Clone, Copy)]
struct Victim {
    process: u64,
    node: usize,
}

fn live(world: &mut World, seed: u64) -> Result<(), String> {
    world.peace = true;
    let mut random = Random::new(seed ^ 0x69_736f_6c61_7465);
    step(world, 3_000_000)?;
    let (&process, served) = world.processes.iter().next().ok_or("nobody serves")?;
    let mut victim = Victim { process, node: served.node };
    let members = world.scenario.members;
    let has_copy = victim.node < members;
    let can_write_alone = has_copy && world.store.view.in_sync_min() == 1;
    let has_store = random.chance(50);
    if !has_store {
        world.store.cut_off.insert(victim.node);
    }
    if random.chance(50) {
        world.processes.get_mut(&process).ok_or("the writer has ended")?.guest.quiet = true;
    }
    for other in (0..members).filter(|&other| other != victim.node) {
        world.cuts.extend([(victim.node, other), (other, victim.node)]);
        // All copies are cut off before the first one is overdue.
        step(world, world.now + random.below(world.scenario.settings.peer_timeout_us / 8))?;
    }
    step(world, world.now + random.between(5_000_000, 12_000_000))?;
    if has_store && has_copy && random.chance(50) {
        victim = restart(world, victim)?;
    }
    if has_store && has_copy {
        check_lease(world, victim)?;
    }
    if has_store && can_write_alone {
        expect_in_sync(world, 1)?;
    } else if random.chance(50) {
        world.heal_at(world.now);
        if victim.process == process {
            watch(world, members)?;
        }
    } else if !can_write_alone {
        world.store.cut_off.clear();
        watch(world, members)?;
        take_over(world, victim)?;
    }
    world.heal_at(world.now);
    run::settle(world)?;
    run::check_copies(world)
}

/// Kills the writer, and starts another on its node.
fn restart(world: &mut World, victim: Victim) -> Result<Victim, String> {
    world.kill_process(victim.process);
    world.attach_on_at(victim.node, world.now);
    step(world, world.now + WATCH_US)?;
    let (&process, _) = world.processes.iter().find(|(_, process)| process.served).ok_or("nobody serves")?;
    Ok(Victim { process, ..victim })
}

fn check_lease(world: &mut World, victim: Victim) -> Result<(), String> {
    let now = Time(world.now);
    let process = world.processes.get_mut(&victim.process).ok_or("the writer has ended")?;
    if process.writer.may_read(now) { Ok(()) } else { Err("the guest cannot read".to_owned()) }
}

/// Checks for a while that the stored view keeps `count` copies in sync.
fn watch(world: &mut World, count: usize) -> Result<(), String> {
    let end = world.now + WATCH_US;
    while world.now < end {
        expect_in_sync(world, count)?;
        step(world, world.now + STEP_US)?;
    }
    Ok(())
}

fn expect_in_sync(world: &World, count: usize) -> Result<(), String> {
    let view = &world.store.view;
    let found = view.in_sync().count();
    if found == count {
        return Ok(());
    }
    Err(format!("at {} µs: {found} copies are in sync, not {count}, in mode {}", world.now, view.failure_mode))
}

/// The writer's node dies, and another node has to serve the volume.
fn take_over(world: &mut World, victim: Victim) -> Result<(), String> {
    world.power_off(victim.node);
    let heir = usize::from(victim.node == 0);
    world.attach_on_at(heir, world.now);
    step(world, world.now + WATCH_US)?;
    if !world.processes.values().any(|process| process.served) {
        return Err("no other node can serve the volume".to_owned());
    }
    world.power_on_at(victim.node, world.now);
    Ok(())
}

const SEEDS: u64 = 60;
const STEP_US: u64 = 2_000;
const WATCH_US: u64 = 8_000_000;
