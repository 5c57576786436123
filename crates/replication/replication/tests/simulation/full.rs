//! All disks run full at the same write, as equal nodes do, and nothing else goes wrong. The writer has to go on.

use crate::random::Random;
use crate::run;
use crate::world::World;

#[test]
fn writer_goes_on_when_all_disks_fill_at_once() {
    let first = crate::setting("FIRST_SEED", 1);
    let mut refused = 0;
    let seeds = first..first + seeds::count("FULL_SEEDS", SEEDS);
    for seed in seeds.chain(REGRESSIONS.iter().copied()) {
        let mut world = World::new(seed, run::scenario_without_faults(seed));
        world.trace = (crate::setting("TRACE", 0) > 0).then(Vec::new);
        let lived = live(&mut world, seed);
        world.trace.iter().flatten().for_each(|line| println!("{line}"));
        if let Err(error) = lived {
            panic!("seed {seed} failed: {error}");
        }
        refused += world.counts.writes_without_room;
    }
    assert!(refused > 0, "no write has found a disk full");
}

fn live(world: &mut World, seed: u64) -> Result<(), String> {
    // There are no other faults.
    world.peace = true;
    let mut random = Random::new(seed ^ 0x6675_6c6c);
    for _ in 0..ROUNDS {
        let until = world.now + random.between(500_000, 15_000_000);
        let spare_sectors = *random.pick(&[0, 3, 8]);
        world.fill_disks(None, spare_sectors, until);
        if !world.run_until(until + random.below(50_000)) {
            return Err(world.error.clone().unwrap_or_default());
        }
    }
    run::settle(world)?;
    if world.counts.attaches > 1 {
        return Err("the writer has stopped, and its guest has lost the disk".to_owned());
    }
    run::check_copies(world)
}

const SEEDS: u64 = 100;
/// Seeds that once found a bug.
const REGRESSIONS: &[u64] = &[233, 834];
const ROUNDS: usize = 3;
