//! The planner's rules for copies that rot.

use super::*;
use manager::site::placement;
use model::CopyDamage;

#[test]
fn copy_that_keeps_rotting_is_replaced_only_while_all_copies_are_in_sync() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.view(0).upkeep.damage.push(CopyDamage { places: 15, since_s: 1, ..CopyDamage::new(name("b")) });
    assert_eq!(bench.steps(0), NO_STEP);
    bench.view(0).upkeep.damage[0].places = 16;
    let mut degraded = Bench::new("a b c d");
    degraded.add("a b c");
    degraded.view(0).upkeep = bench.view(0).upkeep.clone();
    degraded.silence("c");
    assert_eq!(degraded.steps(1), NO_STEP);
    let steps = bench.steps(1);
    assert!(steps.len() == 1 && steps[0].contains("on b") && steps[0].ends_with(" d"), "{steps:?}");
}

#[test]
fn note_of_damage_brings_the_scrub_of_an_idle_volume_forward() {
    let mut bench = Bench::new("a b c");
    bench.add("a b c");
    bench.inventory("b").copies.get_mut(&id(0)).unwrap().damage_notes = 2;
    bench.view(0).upkeep.damage.push(CopyDamage { notes: 2, ..CopyDamage::new(name("b")) });
    assert_eq!(bench.steps(0), NO_STEP);
    bench.view(0).upkeep.damage[0].notes = 1;
    let steps: Vec<Step> = bench.plan(1).tasks.into_iter().map(|task| task.step).collect();
    assert_eq!(steps, [Step::Scrub { position: 0 }]);
}

impl Bench {
    /// Records that the copy of a volume on `node` keeps rotting.
    fn rot(&mut self, volume: usize, node: &str) {
        self.view(volume).upkeep.damage.push(CopyDamage { places: 16, since_s: 1, ..CopyDamage::new(name(node)) });
    }
}

#[test]
fn copy_is_not_moved_from_one_rotting_drive_to_another() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.rot(0, "b");
    bench.inventory("d").drives[0].is_rotting = true;
    assert_eq!(bench.steps(1), NO_STEP);
    assert_eq!(bench.plan(1).health[&id(0)].remarks(), "b: the copy keeps rotting");
}

#[test]
fn rot_of_one_volume_counts_against_the_drive_until_it_is_replaced_or_the_time_is_over() {
    let is_marked = |made_s, now_s| {
        let mut bench = Bench::new("a b");
        bench.add("a b");
        bench.rot(0, "b");
        bench.inventory("b").copies.get_mut(&id(0)).unwrap().made_s = made_s;
        bench.site.mark_rotting_drives(now_s);
        bench.node("b").is_rotting(DriveClass::DEFAULT)
    };
    assert!(is_marked(1, 5));
    assert!(!is_marked(2, 5));
    assert!(!is_marked(1, 4 * MONTH_S));
}

#[test]
fn rotting_drive_gets_a_lost_copy_only_if_no_other_node_can_take_it() {
    let mut bench = Bench::new("a b c d e");
    bench.add("a b c");
    bench.delete("c");
    *bench.inventory("d") =
        Inventory::of_root(DriveReport { free_bytes: u64::MAX, is_rotting: true, ..DriveReport::default() });
    assert_eq!(bench.steps(0), ["replace the copy on c by one on e"]);
    bench.inventory("e").drives[0].free_bytes = 0;
    assert_eq!(bench.steps(1), ["replace the copy on c by one on d"]);
}

#[test]
fn missing_copy_of_a_rotting_drive_is_made_on_another_node() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.inventory("c").copies.clear();
    bench.inventory("c").drives[0].is_rotting = true;
    assert_eq!(bench.steps(0), ["replace the copy on c by one on d"]);
    bench.inventory("d").drives[0].is_rotting = true;
    assert_eq!(bench.plan(1).tasks[0].step.receiver(), Some(&name("c")));
}

#[test]
fn new_volume_and_rebalance_avoid_a_rotting_drive() {
    let mut bench = Bench::new("a b c");
    for _ in 0..6 {
        bench.add("a b");
    }
    *bench.inventory("c") =
        Inventory::of_root(DriveReport { free_bytes: 1 << 50, is_rotting: true, ..DriveReport::default() });
    let chosen = placement::spread(placement::Openings::of(&bench.site, DriveClass::DEFAULT).candidates, id(9), 3);
    assert_eq!(chosen[2].node, name("c"));

    let wish = Move { volume: id(0), from: name("b"), to: name("c") };
    bench.site.moves.push(wish.clone());
    let plan = bench.plan(0);
    assert_eq!(choose_moves(&bench.site, &plan), []);
    assert_eq!(plan.ended_moves, [wish]);
}
