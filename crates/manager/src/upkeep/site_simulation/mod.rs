//! Runs the planner, the writer and the replica in one simulation. All three are the real state machines.
//!
//! Every process that ends is started again, as systemd does. Drives go missing, come back old, die and fill, and nodes
//! boot in any order. The invariant: **while one drive has a flushed write, nothing automatic destroys it**. When the
//! faults have ended, the volume has to become whole. A person helps only after a rollback, or after the loss of every
//! copy in sync.
//!
//! `SITE_SEEDS` is the number of worlds, and `FIRST_SEED` the first one. `TRACE=1` prints what happens.

mod faults;
mod host;
mod process;
mod rounds;
mod world;

use world::World;

#[test]
fn nothing_automatic_destroys_a_flushed_write() {
    let setting = |name, default| std::env::var(name).map_or(default, |text: String| text.parse().unwrap());
    let first: u64 = setting("FIRST_SEED", 0);
    let seeds = first..first + setting("SITE_SEEDS", 150);
    let mut events = std::collections::BTreeMap::new();
    for seed in seeds.clone().chain(REGRESSIONS.iter().copied()) {
        let mut world = World::new(seed, setting("TRACE", 0) > 0 && seed == first);
        world.suffer_faults();
        world.heal();
        for event in world.events {
            *events.entry(event).or_insert(0) += 1;
        }
    }
    println!("{events:?}");
    assert!(seeds.count() < 150 || events.len() == Event::Salvaged as usize + 1, "some events have never happened");
}

/// What has to happen in some worlds, or the simulation proves little.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Recreated,
    Replaced,
    TakenBack,
    LeftoverDeleted,
    RolledBack,
    Diverged,
    Salvaged,
}

/// Seeds that once found a bug.
const REGRESSIONS: &[u64] = &[219, 1217, 2935, 2995, 3415, 4403, 6312, 7127, 7520, 8061, 8078, 8392];
