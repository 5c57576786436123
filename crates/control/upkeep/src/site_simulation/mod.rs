//! Runs the planner, the writer and the replica in one simulation. All three are the real state machines.
//!
//! Every process that ends is started again, as systemd does. Drives go missing, come back old, die and fill, and nodes
//! boot in any order. The invariant: **while one drive has a flushed write, nothing automatic destroys it**. When the
//! faults have ended, the volume has to become whole. A person helps only after a rollback, or after the loss of every
//! copy in sync.
//!
//! Where hosts have several drives, these also hang, return late and are drained, and renewals crash between their steps.
//!
//! `SITE_SEEDS` is the number of worlds of each test, and `FIRST_SEED` the first one. `TRACE=1` prints what happens.

mod drive_faults;
mod drives;
mod faults;
mod host;
mod mirror;
mod process;
mod renewal;
mod rounds;
mod world;

use world::World;

#[test]
fn nothing_automatic_destroys_a_flushed_write() {
    use Event::*;
    let expected = [Recreated, Replaced, TakenBack, LeftoverDeleted, RolledBack, Diverged, Salvaged];
    simulate(Layout::OneDrive, REGRESSIONS, &expected);
}

#[test]
fn nothing_automatic_destroys_a_flushed_write_on_several_drives() {
    use Event::*;
    let expected = [
        SoundCopySetAside,
        LostCopySetAside,
        Renewed,
        RenewalCrashed,
        Mirrored,
        ReturnedLate,
        FormerDeleted,
        LinkDeleted,
    ];
    simulate(Layout::SeveralDrives, DRIVE_REGRESSIONS, &expected);
}

/// Runs all worlds, also after one has failed.
fn simulate(layout: Layout, regressions: &[u64], expected: &[Event]) {
    let setting = |name, default| std::env::var(name).map_or(default, |text: String| text.parse().unwrap());
    let first: u64 = setting("FIRST_SEED", 0);
    let count = seeds::count("SITE_SEEDS", SEEDS);
    let mut events = std::collections::BTreeMap::new();
    let mut failed = Vec::new();
    for seed in (first..first + count).chain(regressions.iter().copied()) {
        let lived = std::panic::catch_unwind(|| {
            let mut world = World::new(seed, layout, setting("TRACE", 0) > 0 && seed == first);
            world.suffer_faults();
            world.heal();
            world.events
        });
        match lived {
            Ok(happened) => happened.into_iter().for_each(|event| *events.entry(event).or_insert(0) += 1),
            Err(_) => failed.push(seed),
        }
    }
    println!("{events:?}");
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
    assert!(
        count < SEEDS || expected.iter().all(|event| events.contains_key(event)),
        "some events have never happened"
    );
}

/// How many drives the hosts of a world have.
#[derive(Clone, Copy, PartialEq)]
enum Layout {
    OneDrive,
    SeveralDrives,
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
    SoundCopySetAside,
    LostCopySetAside,
    Renewed,
    RenewalCrashed,
    Mirrored,
    /// A drive has returned after its copy was made anew.
    ReturnedLate,
    FormerDeleted,
    LinkDeleted,
    Recalled,
}

const SEEDS: u64 = 75;

/// Seeds that once found a bug.
const REGRESSIONS: &[u64] = &[219, 1217, 2935, 2995, 3415, 4403, 6312, 7127, 7520, 8061, 8078, 8392];
const DRIVE_REGRESSIONS: &[u64] = &[690, 732];
