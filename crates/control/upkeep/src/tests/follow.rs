//! A copy follows its VM.

use super::*;

const STAY_S: u64 = 1800;
const C_TO_D: [&str; 1] = ["replace the copy on c by one on d"];

/// A volume on a, b and c, which d has served since the second 0.
fn served_on_d() -> Bench {
    let mut bench = Bench::new("a b c d e");
    bench.add("a b c");
    bench.site.volumes[0].follow_after = Some(Duration::from_secs(STAY_S));
    arrive(&mut bench, "d", 0);
    bench
}

fn arrive(bench: &mut Bench, node: &str, second: u64) {
    bench.claim(0, "a", ClaimKind::Service);
    bench.view(0).writer.as_mut().unwrap().node = name(node);
    assert_eq!(bench.steps(second), NO_STEP);
}

/// Gives the volume its third copy on `node`.
fn put_third(bench: &mut Bench, node: &str) {
    bench.view(0).members[2] = Member::example(node, IN_SYNC);
    bench.give_copy(node, 0);
}

#[test]
fn copy_follows_after_the_delay_from_the_fullest_node() {
    let mut bench = served_on_d();
    bench.inventory("b").drives[0].total_bytes = 200 * GIB;
    assert_eq!(bench.steps(STAY_S - 1), NO_STEP);
    let task = bench.plan(STAY_S).tasks.remove(0);
    assert_eq!(task.step.to_string(), "replace the copy on b by one on d");
    assert_eq!(task.runner, Runner::Writer(name("d")));
}

#[test]
fn delay_begins_anew_on_another_node_and_after_a_break() {
    let mut bench = served_on_d();
    arrive(&mut bench, "e", STAY_S - 1);
    arrive(&mut bench, "d", STAY_S);
    bench.give_copy("a", 0);
    assert_eq!(bench.steps(2 * STAY_S), NO_STEP);
    arrive(&mut bench, "d", 3 * STAY_S);
    assert_eq!(bench.steps(4 * STAY_S), C_TO_D);
}

#[test]
fn only_a_copy_leaves_whose_move_keeps_the_spread() {
    let mut bench = served_on_d();
    for (node, zone) in [("a", "x"), ("b", "y"), ("c", "z"), ("d", "x")] {
        bench.node(node).zone = Some(zone.parse().unwrap());
    }
    assert_eq!(bench.steps(STAY_S), ["replace the copy on a by one on d"]);
    bench.node("d").address = "b:7421".to_owned();
    assert_eq!(bench.steps(STAY_S + 1), NO_STEP);
}

#[test]
fn volume_whose_copy_cannot_follow_is_healthy_and_gets_repairs() {
    let hindrances: [fn(&mut Bench); 8] = [
        |bench| bench.site.volumes[0].follow_after = None,
        |bench| bench.inventory("d").drives[0].total_bytes = 500 * GIB,
        |bench| bench.inventory("d").drives[0].name = "hdd/one".parse().unwrap(),
        |bench| bench.inventory("d").drives[0].is_rotting = true,
        |bench| bench.inventory("d").drives.clear(),
        |bench| bench.node("d").standing = Standing::Closed,
        |bench| bench.silence("d"),
        |bench| drop(bench.site.nodes.remove(&name("d"))),
    ];
    for (number, hinder) in hindrances.iter().enumerate() {
        let mut bench = served_on_d();
        hinder(&mut bench);
        assert_eq!(bench.outlook(STAY_S, 0), None, "{number}");
        bench.inventory("c").copies.clear();
        assert_eq!(bench.steps(STAY_S + 1), ["make the copy on c anew"], "{number}");
    }
}

#[test]
fn repairs_of_all_volumes_come_first() {
    let mut bench = served_on_d();
    bench.planner = Planner::new(Policy { rebuilds_max: 1, ..Policy::default() });
    bench.plan(0);
    bench.add("a b d");
    bench.inventory("d").copies.clear();
    assert_eq!(bench.steps(STAY_S), ["make the copy on d anew"]);
    bench.give_copy("d", 1);
    bench.plan(STAY_S + 1);
    assert_eq!(bench.steps(STAY_S + 2), C_TO_D);
    bench.silence("b");
    assert_eq!(bench.steps(STAY_S + 3), NO_STEP);
}

#[test]
fn copy_follows_once_for_each_stay() {
    let mut bench = served_on_d();
    put_third(&mut bench, "d");
    bench.plan(1);
    put_third(&mut bench, "c");
    bench.planner.forget_faults();
    bench.plan(2);
    assert_eq!(bench.steps(2 * STAY_S), NO_STEP);
    arrive(&mut bench, "a", 3 * STAY_S);
    arrive(&mut bench, "d", 4 * STAY_S);
    assert_eq!(bench.steps(5 * STAY_S), C_TO_D);
}

#[test]
fn restart_brings_no_copy_back_that_has_left_the_serving_node() {
    let mut bench = served_on_d();
    bench.view(0).members.push(Member::example("d", MemberState::Retired));
    assert_eq!(bench.steps(STAY_S), NO_STEP);
    bench.planner = Planner::default();
    bench.plan(0);
    assert_eq!(bench.steps(STAY_S), NO_STEP);
    arrive(&mut bench, "a", 2 * STAY_S);
    arrive(&mut bench, "d", 3 * STAY_S);
    assert_eq!(bench.steps(4 * STAY_S), C_TO_D);
}

#[test]
fn vm_that_arrives_where_a_copy_is_leaving_gets_one_again() {
    let mut bench = served_on_d();
    bench.give_copy("d", 0);
    bench.view(0).members.push(Member::example("d", MemberState::Added));
    let pair = Replacement { old: name("c"), new: name("d"), is_planned: true, uncompared: None };
    bench.view(0).upkeep.replacements.push(pair);
    arrive(&mut bench, "c", 1);
    bench.view(0).members[2].state = MemberState::Retired;
    bench.view(0).members[3].state = IN_SYNC;
    assert_eq!(bench.steps(1 + STAY_S), ["replace the copy on d by one on c"]);
}

#[test]
fn move_that_keeps_failing_is_given_up() {
    let mut bench = served_on_d();
    let outlooks: Vec<_> = (STAY_S..2 * STAY_S).map(|second| bench.outlook(second, 0)).collect();
    assert!(outlooks.contains(&Some(Outlook::Failing(name("d")))));
    assert!(outlooks[900..].iter().all(Option::is_none));
}
