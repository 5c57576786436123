//! Runs the simulator on folders, and on replicated volumes with views in files.
//!
//! On an overloaded machine the commands time out, so `.config/nextest.toml` runs few other tests beside the longest.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::family::{Command, Event, Family, Verb};
use super::folders::Folders;
use super::turns::Kill;
use super::world::{TIMEOUT, World};
use super::{Nodes, Replicated, Stores, live};
use view_store::FileViews;

/// Makes a world without volumes.
type NewWorld = fn() -> Box<dyn World>;

fn folders() -> Box<dyn World> {
    Box::new(Folders::new())
}

fn copies() -> Box<dyn World> {
    let nodes = Nodes::start();
    let dir = nodes.root().to_owned();
    let stores = Stores::Views(Arc::new(move |id| Box::new(FileViews::new(&dir, id, TIMEOUT))));
    Box::new(Replicated::new(nodes, stores))
}

#[test]
fn any_family_of_folders_holds() {
    any_family_holds(folders, 10);
}

fn any_family_holds(new_world: NewWorld, usual_seeds: u64) {
    let first = setting("FIRST_SEED", 1);
    let seeds = seeds::count("SEEDS", usual_seeds);
    let mut events = BTreeSet::new();
    for seed in first..first + seeds {
        events.append(&mut live(&*new_world(), seed, ROUNDS));
    }
    let expected =
        [Event::Killed, Event::CloneOfClone, Event::TwoClonesOfSnapshot, Event::DeletedParent, Event::DeletedSnapshot];
    let missing: Vec<_> = expected.iter().filter(|event| !events.contains(event)).collect();
    assert!(missing.is_empty() || seeds < usual_seeds, "these never happened: {missing:?}");
}

fn setting(name: &str, usual: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().expect("a number"),
        Err(_) => usual,
    }
}

#[test]
fn last_clone_in_a_folder_frees_its_deleted_ancestors_wherever_it_is_killed() {
    last_clone_frees_its_deleted_ancestors(folders);
}

fn last_clone_frees_its_deleted_ancestors(new_world: NewWorld) {
    for verb in [Verb::Delete, Verb::Fill] {
        let mut has_gc_freed = false;
        for places in 0.. {
            let world = new_world();
            let mut family = three_generations(&*world);
            family.alone(&Command { disk: 0, verb: Verb::Delete });
            family.alone(&Command { disk: 1, verb: Verb::Delete });
            family.round(&[Command { disk: 2, verb: verb.clone() }], &[Kill::After(places)]);
            has_gc_freed |= family.events.contains(&Event::GcHasFreed);
            if !family.events.contains(&Event::Killed) {
                assert!(places > 10, "{verb:?} has only {places} places");
                break;
            }
        }
        assert!(has_gc_freed, "no kill of {verb:?} has left anything to free");
    }
}

mod tier_system {
    use super::*;

    #[test]
    fn any_family_with_copies_holds() {
        any_family_holds(copies, 6);
    }

    #[test]
    fn deleted_clone_that_stays_for_its_own_clone_frees_its_parent_if_it_is_filled() {
        for new_world in [folders, copies] {
            for places in 0..8 {
                let world = new_world();
                let mut family = three_generations(&*world);
                family.alone(&Command { disk: 0, verb: Verb::Delete });
                family.run(&[Command { disk: 1, verb: Verb::Fill }], &[Kill::After(places)]);
                let was_released = world.stored(family.disks[1].id).unwrap().origin.is_none();
                family.alone(&Command { disk: 1, verb: Verb::Delete });
                // A clone that has dropped its origin no longer leads to its parent.
                if was_released {
                    family.gc();
                }
                family.check_space();
            }
        }
    }

    #[test]
    fn parent_that_is_deleted_under_a_new_clone_stays_only_if_that_is_made() {
        for new_world in [folders, copies] {
            let mut outcomes = BTreeSet::new();
            for seed in 0..40 {
                let world = new_world();
                let mut family = Family::new(&*world, seed);
                let clone = family.new_clone(0, family.disks[0].snapshots[0].clone());
                let delete = Command { disk: 0, verb: Verb::Delete };
                let results = family.run(&[clone, delete], &[Kill::Never; 2]);
                let succeeded = |command: usize| results[command].as_ref().unwrap().is_ok();
                family.disks[1].exists = succeeded(0);
                family.disks[0].exists = !succeeded(1);
                // No collection runs here: the two commands tidy up after each other.
                family.check_space();
                outcomes.insert(succeeded(0));
            }
            assert_eq!(outcomes.len(), 2, "the same command always wins");
        }
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn last_clone_with_copies_frees_its_deleted_ancestors_wherever_it_is_killed() {
        last_clone_frees_its_deleted_ancestors(copies);
    }
}

/// A family of a disk, its clone and the clone's clone, each with a snapshot.
fn three_generations(world: &dyn World) -> Family<'_> {
    let mut family = Family::new(world, 1);
    for parent in 0..2 {
        let create = family.new_clone(parent, family.disks[parent].snapshots[0].clone());
        family.alone(&create);
        let change = family.some_change(create.disk, 1);
        family.alone(&change);
    }
    family
}

const ROUNDS: usize = 20;
