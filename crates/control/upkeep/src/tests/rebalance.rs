//! The moves of a rebalance: which are chosen, and when the planner carries them out or ends them.

use std::collections::BTreeMap;

use super::*;

impl Bench {
    fn with_volumes(nodes: &str, count: usize) -> Bench {
        let mut bench = Bench::new(nodes);
        for _ in 0..count {
            bench.add("a b c");
        }
        bench
    }

    fn choose(&mut self) -> Vec<Move> {
        let plan = self.plan(0);
        choose_moves(&self.site, &plan)
    }

    /// Changes the site as if a move had ended.
    fn carry_out(&mut self, wish: &Move) {
        let view = self.view(wish.volume.as_u128() as usize);
        assert!(view.member_on(&wish.from).is_some() && view.member_on(&wish.to).is_none(), "{wish:?}");
        view.members.retain(|member| member.node != wish.from);
        view.members.push(Member::example(wish.to.as_str(), IN_SYNC));
        let source = self.inventory(wish.from.as_str());
        let copy = source.copies.remove(&wish.volume).unwrap();
        source.drives[0].free_bytes += copy.bytes;
        let target = self.inventory(wish.to.as_str());
        target.drives[0].free_bytes -= copy.bytes;
        target.copies.insert(wish.volume, copy);
    }

    /// Carries a whole rebalance out, and returns the number of copies on each node.
    fn rebalance(&mut self) -> Vec<usize> {
        for wish in self.choose() {
            self.carry_out(&wish);
        }
        self.site.nodes.values().map(|node| node.inventory().map_or(0, |known| known.copies.len())).collect()
    }

    fn with_move() -> Bench {
        let mut bench = Bench::with_volumes("a b c d e", 1);
        bench.site.moves.push(Move { volume: id(0), from: name("a"), to: name("e") });
        bench
    }
}

#[test]
fn new_nodes_get_their_share_and_a_second_rebalance_moves_nothing() {
    for (nodes, volumes, expected) in [
        ("a b c", 4, vec![4; 3]),
        ("a b c d", 4, vec![3; 4]),
        ("a b c d e f", 4, vec![2; 6]),
        ("a b c d", 1, vec![1, 1, 1, 0]),
    ] {
        let mut bench = Bench::with_volumes(nodes, volumes);
        assert_eq!(bench.rebalance(), expected, "{nodes}");
        assert_eq!(bench.choose(), [], "{nodes}");
    }
}

#[test]
fn larger_node_gets_more_and_a_full_node_gets_nothing() {
    let mut bench = Bench::with_volumes("a b c d e", 20);
    bench.inventory("d").drives[0].free_bytes = 1000 * GIB;
    bench.inventory("e").drives[0].free_bytes = GIB / 2;
    assert_eq!(bench.rebalance()[3..], [20, 0]);
}

#[test]
fn chosen_moves_fit_on_their_node_together() {
    let mut bench = Bench::with_volumes("a b c d", 20);
    for node in ["a", "b", "c"] {
        bench.inventory(node).drives[0].free_bytes = 0;
    }
    *bench.inventory("d") =
        Inventory::of_root(DriveReport { free_bytes: 5 * GIB, total_bytes: 20 * GIB, ..DriveReport::default() });
    let margin_bytes = replication_io::measure::margin_bytes(20 * GIB);
    assert!(bench.rebalance()[3] > 0);
    assert!(bench.inventory("d").drives[0].free_bytes >= margin_bytes);
}

#[test]
fn serving_node_keeps_its_copies() {
    let mut bench = Bench::with_volumes("a b c d", 8);
    // The service of a disk is on standby after an import.
    for (volume, kind) in (0..8).zip([ClaimKind::Service, ClaimKind::Command].into_iter().cycle()) {
        bench.claim(volume, "a", kind);
    }
    assert_eq!(bench.rebalance(), [8, 6, 5, 5]);
}

#[test]
fn no_move_puts_two_copies_into_one_zone_or_onto_one_host() {
    let mut bench = Bench::with_volumes("a b c d", 8);
    for (node, zone) in [("a", "x"), ("b", "y"), ("c", "z"), ("d", "z")] {
        bench.node(node).zone = zone.parse().ok();
    }
    assert_eq!(bench.rebalance(), [8, 8, 4, 4]);

    let mut bench = Bench::with_volumes("a b c d", 8);
    bench.node("d").address = "b:7421".to_owned();
    assert_eq!(bench.rebalance(), [8, 4, 8, 4]);
}

#[test]
fn volumes_that_lack_a_copy_and_nodes_that_are_not_active_are_left_out() {
    let mut bench = Bench::with_volumes("a b c d", 8);
    bench.node("d").standing = Standing::Leaving;
    assert_eq!(bench.choose(), []);
    bench.node("d").standing = Standing::Open;
    bench.silence("c");
    assert_eq!(bench.choose(), []);
}

#[test]
fn five_thousand_volumes_of_any_size_end_up_even() {
    let nodes: Vec<String> = (0..12).map(|number| format!("n{number}")).collect();
    let mut bench = Bench::new(&nodes.join(" "));
    let mut loads: BTreeMap<String, u64> = BTreeMap::new();
    for volume in 0..5000 {
        let members = [0, 1, 2].map(|offset| nodes[(volume + offset) % 10].as_str());
        bench.add(&members.join(" "));
        let bytes = (1 + volume as u64 * 7919 % 200) * GIB;
        for node in members {
            bench.inventory(node).copies.get_mut(&id(volume)).unwrap().bytes = bytes;
            *loads.entry(node.to_owned()).or_default() += bytes;
        }
    }
    for node in &nodes {
        bench.inventory(node).drives[0].free_bytes = 400_000 * GIB - loads.get(node).unwrap_or(&0);
    }
    bench.rebalance();
    let used: Vec<u64> = nodes.iter().map(|node| 400_000 - bench.inventory(node).drives[0].free_bytes / GIB).collect();
    assert!(used.iter().min().unwrap() * 100 > used.iter().max().unwrap() * 94, "{used:?}");
}

#[test]
fn move_is_a_planned_replacement_and_is_over_when_it_has_ended() {
    let mut bench = Bench::with_move();
    let plan = bench.plan(0);
    let Step::Members(MemberRepair::Replace(order)) = &plan.tasks[0].step else { panic!("{plan:?}") };
    assert!(order.old == name("a") && order.new.node == name("e") && order.is_planned);
    assert_eq!(plan.ended_moves, []);

    let wish = bench.site.moves[0].clone();
    bench.carry_out(&wish);
    let plan = bench.plan(1);
    assert_eq!((plan.tasks, plan.ended_moves), (Vec::new(), vec![wish]));
}

#[test]
fn move_waits_for_its_node_and_for_repairs() {
    for silent in ["e", "b"] {
        let mut bench = Bench::with_move();
        bench.silence(silent);
        let plan = bench.plan(0);
        assert!(plan.tasks.is_empty() && plan.ended_moves.is_empty(), "{plan:?}");
    }
    let mut bench = Bench::with_move();
    bench.planner = Planner::new(Policy { rebuilds_max: 1, ..Policy::default() });
    let lacking = bench.add("b c e");
    bench.inventory("e").copies.remove(&id(lacking));
    assert_eq!(bench.steps(0), ["make the copy on e anew"]);
    assert_eq!(bench.outlook(1, 0), None);
}

#[test]
fn move_that_would_now_do_harm_is_over() {
    let changes: [fn(&mut Bench); 5] = [
        |bench| bench.node("e").standing = Standing::Leaving,
        |bench| bench.inventory("e").drives[0].free_bytes = GIB,
        |bench| bench.node("e").address = "b:7421".to_owned(),
        |bench| bench.claim(0, "a", ClaimKind::Service),
        |bench| bench.site.volumes.clear(),
    ];
    for change in changes {
        let mut bench = Bench::with_move();
        change(&mut bench);
        let plan = bench.plan(0);
        assert!(plan.tasks.is_empty() && plan.ended_moves.len() == 1, "{plan:?}");
    }
}

#[test]
fn only_copy_moves_for_no_record_without_a_consent() {
    let mut bench = Bench::new("a b");
    bench.add("a");
    bench.site.volumes[0].lacks_consent = true;
    bench.site.moves.push(Move { volume: id(0), from: name("a"), to: name("b") });
    assert_eq!(bench.plan(0).ended_moves, bench.site.moves);
    for standing in [Standing::Leaving, Standing::Gone] {
        bench.node("a").standing = standing;
        assert_eq!(bench.steps(1), NO_STEP);
        assert_eq!(bench.outlook(1, 0), Some(Outlook::NoConsent(name("a"))));
    }
    bench.site.volumes[0].lacks_consent = false;
    assert_eq!(bench.steps(2), ["replace the copy on a by one on b"]);
}
