//! A volume gets another number of copies.

use super::*;
use model::{FailureMode, RenewalCheck};

/// An idle volume on a, b and c that is to have `count` copies.
fn wanting(nodes: &str, count: usize) -> Bench {
    let mut bench = Bench::new(nodes);
    bench.add("a b c");
    bench.site.volumes[0].wanted_copies = Some(count);
    bench
}

fn step(bench: &mut Bench, second: u64) -> Step {
    bench.plan(second).tasks.remove(0).step
}

fn comparison_for(node: &str) -> Step {
    Step::Members(MemberRepair::Compare { node: name(node) })
}

#[test]
fn copies_are_added_as_far_as_the_class_allows_and_the_rest_can_be_taken_back() {
    let mut bench = wanting("a b c d e", 5);
    bench.inventory("d").drives[0].name = "hdd/one".parse().unwrap();
    assert_eq!(bench.steps(0), ["add a copy on e"]);
    bench.view(0).members.push(Member::example("e", IN_SYNC));
    bench.give_copy("e", 0);
    assert_eq!(bench.outlook(1, 0), Some(Outlook::CountUnmet(CountObstacle::NoNode(DriveClass::default()))));
    assert_eq!(bench.steps(2 * MONTH_S), ["compare the copies"]);
    bench.site.volumes[0].wanted_copies = Some(4);
    assert_eq!(bench.outlook(2 * MONTH_S, 0), None);
}

#[test]
fn new_copy_that_is_no_longer_wanted_goes_at_once() {
    let mut bench = wanting("a b c d", 3);
    bench.view(0).members.push(Member::example("d", MemberState::Added));
    bench.give_copy("d", 0);
    assert_eq!(bench.steps(0), ["remove the copy on d"]);
}

#[test]
fn sound_copy_goes_only_after_a_comparison_and_not_from_the_serving_node() {
    let mut bench = wanting("a b c", 2);
    bench.claim(0, "c", ClaimKind::Service);
    assert_eq!(step(&mut bench, 0), comparison_for("b"));
    bench.view(0).upkeep.renewal = Some(RenewalCheck { node: name("b"), uncompared: Some(0), time_s: 1 });
    assert_eq!(bench.steps(1), NO_STEP);
    bench.view(0).upkeep.renewal.as_mut().unwrap().uncompared = None;
    assert_eq!(bench.steps(2), ["remove the copy on b"]);
    bench.view(0).upkeep.scrub = Some(ScrubRecord { wrong_bytes: 4096, ..ScrubRecord::default() });
    assert_eq!(bench.outlook(3, 0), Some(Outlook::CountUnmet(CountObstacle::Damage)));
}

#[test]
fn surplus_copy_is_taken_from_a_leaving_node_or_else_from_a_crowded_zone() {
    let mut bench = wanting("a b c", 2);
    bench.node("c").zone = Some("z".parse().unwrap());
    assert_eq!(step(&mut bench, 0), comparison_for("b"));
    bench.node("a").standing = Standing::Leaving;
    assert_eq!(step(&mut bench, 1), comparison_for("a"));
}

#[test]
fn copy_that_is_away_stays_until_it_is_lost_and_is_not_replaced_then() {
    let mut bench = wanting("a b c d", 2);
    bench.silence("a");
    assert_eq!(bench.steps(0), NO_STEP);
    assert_eq!(bench.steps(DELAY_S), ["remove the copy on a"]);
    bench.inventory("b").copies.clear();
    assert_eq!(bench.steps(DELAY_S + 1), ["make the copy on b anew"]);
}

#[test]
fn count_below_the_failure_mode_or_out_of_range_is_refused() {
    use CountObstacle::OutOfRange;
    for (count, obstacle) in [(1, CountObstacle::FailureMode(2)), (0, OutOfRange), (9, OutOfRange)] {
        let mut bench = wanting("a b c d", count);
        bench.view(0).failure_mode = FailureMode::AtLeast(2);
        assert_eq!(bench.steps(0), NO_STEP);
        assert_eq!(bench.outlook(1, 0), Some(Outlook::CountUnmet(obstacle)));
    }
}

#[test]
fn deleted_volume_keeps_its_debt_and_gives_no_copy_up() {
    for (count, steps) in [(4, &["add a copy on d"][..]), (2, &[])] {
        let mut bench = wanting("a b c d", count);
        bench.site.want_copies_for_clones(|_| true);
        assert_eq!(bench.steps(0), steps);
    }
}
