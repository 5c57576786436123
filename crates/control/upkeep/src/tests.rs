//! The rules of the planner, one by one.

mod count;
mod damage;
mod drives;
mod follow;
mod rebalance;
mod renewal;

use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::*;
use admin::messages::MemberRepair;
use manager::site::{Answer, Drain, Inventory, Move, Node, Site, SiteVolume, Standing};
use model::{
    ClaimKind, DriveClass, DriveReport, FailureMode, Incarnation, Member, MemberState, NodeName, Origin, OriginSource,
    Replacement, ScrubRecord, View, WriterId,
};
use replication_io::wire::ListedCopy;

pub(crate) const IN_SYNC: MemberState = MemberState::InSync(Incarnation(Uuid::nil()));
const GIB: u64 = 1 << 30;
const DELAY_S: u64 = 600;
const MONTH_S: u64 = 30 * 24 * 3600;

/// A site whose nodes all answer at first, and its planner.
struct Bench {
    site: Site,
    planner: Planner,
}

pub(crate) fn name(node: &str) -> NodeName {
    node.parse().unwrap()
}

impl Bench {
    /// The names of the nodes are separated by spaces.
    fn new(nodes: &str) -> Bench {
        let mut site = Site::default();
        for node in nodes.split(' ') {
            let answer =
                Answer::Inventory(Inventory::of_root(DriveReport { free_bytes: 100 * GIB, ..DriveReport::default() }));
            site.nodes.insert(name(node), Node { answer, ..Node::new(format!("{node}:7420"), None, Standing::Open) });
        }
        Bench { site, planner: Planner::default() }
    }

    /// Adds a volume of 1 GiB whose copies on these nodes are in sync. Returns its index, which is also its id.
    fn add(&mut self, nodes: &str) -> usize {
        let index = self.site.volumes.len();
        let members = nodes.split(' ').map(|node| Member::example(node, IN_SYNC));
        let view = Arc::new(View { volume: id(index), ..View::example(members) });
        self.site.volumes.push(SiteVolume::new(view));
        for node in nodes.split(' ') {
            self.give_copy(node, index);
        }
        index
    }

    fn give_copy(&mut self, node: &str, volume: usize) {
        let copy = ListedCopy { volume: id(volume), bytes: GIB, made_s: 1, ..ListedCopy::default() };
        self.inventory(node).copies.insert(copy.volume, copy);
    }

    fn node(&mut self, node: &str) -> &mut Node {
        self.site.nodes.get_mut(&name(node)).unwrap()
    }

    fn inventory(&mut self, node: &str) -> &mut Inventory {
        let Answer::Inventory(inventory) = &mut self.node(node).answer else { panic!("{node} does not answer") };
        inventory
    }

    fn view(&mut self, volume: usize) -> &mut View {
        Arc::make_mut(&mut self.site.volumes[volume].view)
    }

    fn silence(&mut self, node: &str) {
        self.node(node).answer = Answer::Silent;
    }

    fn delete(&mut self, node: &str) {
        self.silence(node);
        self.node(node).standing = Standing::Gone;
    }

    /// Lets a writer on `node` use the copy there.
    fn claim(&mut self, volume: usize, node: &str, kind: ClaimKind) {
        self.view(volume).writer = Some(WriterId { node: name(node), attachment: kind.attachment(Uuid::nil()) });
        self.inventory(node).copies.get_mut(&id(volume)).unwrap().is_in_use = true;
    }

    fn plan(&mut self, second: u64) -> Plan {
        self.planner.plan(&self.site, Now { elapsed: Duration::from_secs(second), unix_s: second })
    }

    /// The steps of a round, as text.
    fn steps(&mut self, second: u64) -> Vec<String> {
        self.plan(second).tasks.iter().map(|task| task.step.to_string()).collect()
    }

    fn outlook(&mut self, second: u64, volume: usize) -> Option<Outlook> {
        self.plan(second).health[&id(volume)].outlook.clone()
    }
}

fn id(volume: usize) -> Uuid {
    Uuid::from_u128(volume as u128)
}

const NO_STEP: [&str; 0] = [];

#[test]
fn silent_node_counts_at_once_and_is_replaced_only_after_the_delay() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    assert_eq!(bench.plan(0).health[&id(0)].remarks(), "");
    bench.silence("c");
    let health = bench.plan(10).health[&id(0)].clone();
    assert_eq!(health.count().to_string(), "2/3");
    assert_eq!(health.remarks(), "c does not answer; a copy is replaced if its node or drive stays away");
    assert_eq!(bench.steps(9 + DELAY_S), NO_STEP);
    let task = bench.plan(10 + DELAY_S).tasks.remove(0);
    assert_eq!(task.step.to_string(), "replace the copy on c by one on d");
    assert_eq!(task.runner, Runner::Repair { node: name("d"), is_writer_lost: false });
}

#[test]
fn view_gets_a_new_address_only_for_one_that_an_answering_node_has_left() {
    let mut bench = Bench::new("a b c");
    bench.add("a b c");
    let in_view = bench.view(0).members[2].address.clone();
    bench.node("c").address = "moved:7420".to_owned();
    assert_eq!(bench.steps(0), NO_STEP);
    bench.node("c").left_addresses = vec![in_view];
    assert_eq!(bench.steps(1), ["follow c to moved:7420"]);
    bench.silence("c");
    assert_eq!(bench.steps(2), NO_STEP);
}

#[test]
fn deleted_node_and_missing_or_damaged_copy_are_lost_at_once() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.inventory("c").copies.get_mut(&id(0)).unwrap().is_damaged = true;
    assert_eq!(bench.steps(0), ["replace the copy on c by one on d"]);
    bench.inventory("c").copies.clear();
    assert_eq!(bench.steps(1), ["make the copy on c anew"]);
    bench.node("c").standing = Standing::Closed;
    assert_eq!(bench.steps(2), ["replace the copy on c by one on d"]);

    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.delete("c");
    assert_eq!(bench.steps(0), ["replace the copy on c by one on d"]);
}

#[test]
fn nothing_is_replaced_while_half_of_the_nodes_are_silent_nor_right_afterwards() {
    let mut bench = Bench::new("a b c d e f");
    bench.add("a b c");
    bench.add("c d e");
    for node in ["a", "c", "d"] {
        bench.silence(node);
    }
    assert!(bench.plan(0).is_halted);
    assert_eq!(bench.outlook(10 * DELAY_S, 0), Some(Outlook::Halted));
    bench.node("d").answer = Answer::Inventory(Inventory::default());
    bench.give_copy("d", 1);
    assert_eq!(bench.steps(10 * DELAY_S + 1), NO_STEP);
    assert_eq!(bench.steps(11 * DELAY_S + 1).len(), 2);
}

#[test]
fn dead_nodes_whose_copies_were_replaced_halt_nothing() {
    let mut bench = Bench::new("a b c d e f");
    bench.add("c d e");
    for node in ["a", "b", "c"] {
        bench.silence(node);
    }
    assert!(!bench.plan(0).is_halted);
}

#[test]
fn volume_without_an_answering_copy_in_sync_is_left_to_a_person() {
    let mut bench = Bench::new("a b c");
    bench.add("a b");
    bench.view(0).members[1].state = MemberState::Behind;
    bench.delete("a");
    assert_eq!(bench.outlook(0, 0), Some(Outlook::NoSource));
    assert_eq!(bench.steps(10 * DELAY_S), NO_STEP);
}

#[test]
fn new_copy_keeps_to_zones_and_to_free_space() {
    for volumes_before in 0..8 {
        let mut bench = Bench::new("a b c same-zone own-zone full");
        for (node, zone) in [("a", "1"), ("b", "2"), ("same-zone", "1"), ("own-zone", "3"), ("full", "3")] {
            bench.node(node).zone = zone.parse().ok();
        }
        bench.inventory("full").drives[0].free_bytes = GIB;
        // The volume's id is the seed of its draw.
        for _ in 0..volumes_before {
            bench.add("a b");
        }
        let volume = bench.add("a b c");
        bench.delete("c");
        assert_eq!(bench.steps(0), ["replace the copy on c by one on own-zone"]);
        bench.delete("own-zone");
        assert_eq!(bench.steps(1), ["replace the copy on c by one on same-zone"]);
        bench.node("same-zone").standing = Standing::Closed;
        assert_eq!(bench.outlook(2, volume), Some(Outlook::NoNode));
    }
}

#[test]
fn space_is_promised_only_once() {
    let mut bench = Bench::new("a b c");
    bench.add("a b");
    bench.add("a b");
    bench.inventory("c").drives[0].free_bytes = 2 * GIB;
    bench.delete("b");
    assert_eq!(bench.steps(0).len(), 1);
    assert_eq!(bench.steps(1).len(), 1);
}

#[test]
fn fewest_copies_come_first_and_a_node_takes_few_at_once() {
    let mut bench = Bench::new("a b c d");
    for _ in 0..10 {
        bench.add("a b c");
    }
    let weakest = bench.add("a c");
    bench.delete("c");
    for second in 0..3 {
        let plan = bench.plan(second);
        assert_eq!(plan.tasks[0].volume, id(weakest));
        let into_d = plan.tasks.iter().filter(|task| task.step.receiver() == Some(&name("d")));
        assert_eq!(into_d.count(), 4);
        assert_eq!(plan.health[&id(9)].outlook, Some(Outlook::Queued));
    }
}

#[test]
fn node_is_the_source_of_few_rebuilds_at_once() {
    let mut bench = Bench::new("a b c d e f g");
    for _ in 0..20 {
        bench.add("a b c");
    }
    bench.delete("c");
    // Four nodes could take four copies each.
    assert_eq!(bench.steps(0).len(), 8);
}

#[test]
fn tasks_that_never_begin_make_way_and_move_to_another_node() {
    let mut bench = Bench::new("a b c d");
    for _ in 0..5 {
        bench.add("a b c");
    }
    bench.delete("c");
    bench.plan(0);
    let plan = bench.plan(45);
    assert_eq!(plan.health[&id(0)].outlook, Some(Outlook::Failing(name("d"))));
    assert_eq!(bench.plan(46).tasks[0].volume, id(4));
    assert_eq!(bench.plan(47).tasks[0].runner.node(), &name("a"));
}

#[test]
fn served_volume_is_repaired_by_its_writer_and_an_idle_one_catches_up() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.view(0).members[2].state = MemberState::Behind;
    assert_eq!(bench.steps(0), ["bring the copy on c in sync"]);
    for kind in [ClaimKind::Command, ClaimKind::Repair, ClaimKind::Service] {
        bench.claim(0, "a", kind);
        assert_eq!(bench.steps(1), NO_STEP, "{kind:?}");
    }
    bench.delete("c");
    assert_eq!(bench.plan(2).tasks[0].runner, Runner::Writer(name("a")));
}

#[test]
fn new_copy_on_a_lost_node_is_given_up() {
    let mut bench = Bench::new("a old new d");
    bench.add("a old new");
    bench.view(0).members[2].state = MemberState::Added;
    bench.view(0).upkeep.replacements.push(Replacement {
        old: name("old"),
        new: name("new"),
        is_planned: true,
        uncompared: None,
    });
    bench.node("old").standing = Standing::Leaving;
    assert_eq!(bench.steps(0), ["bring the copy on new in sync"]);
    bench.delete("new");
    assert_eq!(bench.plan(1).tasks[0].step, Step::Members(MemberRepair::Abandon { node: name("new") }));
}

#[test]
fn old_replicas_and_foreign_volumes_wait_and_say_so() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.delete("c");
    bench.node("b").answer = Answer::Outdated;
    assert_eq!(bench.outlook(0, 0), Some(Outlook::Outdated(name("b"))));
    bench.claim(0, "a", ClaimKind::Service);
    assert_eq!(bench.steps(1).len(), 1, "a writer with the key needs no permit");
    bench.site.volumes[0].is_managed = false;
    assert_eq!(bench.outlook(2, 0), Some(Outlook::Unmanaged));
    assert_eq!(bench.steps(3), NO_STEP);
}

#[test]
fn clone_shows_the_copies_of_its_deleted_parent_which_is_repaired() {
    let mut bench = Bench::new("a b c d e");
    let parent = bench.add("a b c");
    let clone = bench.add("a b d");
    bench.view(parent).is_kept = true;
    let mut origin = Origin::example(1 << 20);
    let OriginSource::Parent(link) = &mut origin.source else { unreachable!() };
    link.volume = id(parent);
    bench.view(clone).origin = Some(Box::new(origin));
    bench.delete("c");
    let plan = bench.plan(0);
    assert_eq!(plan.health[&id(clone)].remarks(), "the origin has 2 of 3 copies");
    assert_eq!(plan.tasks[0].volume, id(parent));
}

#[test]
fn failed_scrub_makes_way_for_others_and_is_offered_again() {
    let mut bench = Bench::new("a b c");
    let failing = bench.add("a b c");
    let other = bench.add("a b c");
    let offered = |plan: Plan| plan.tasks.iter().map(|task| task.volume).collect::<Vec<_>>();
    assert_eq!(offered(bench.plan(MONTH_S + 1)), [id(failing)]);
    // The scrub has not begun in time.
    assert!(bench.plan(MONTH_S + 60).tasks.is_empty());
    assert_eq!(offered(bench.plan(MONTH_S + 61)), [id(other)]);

    bench.view(other).upkeep.scrub = Some(ScrubRecord { ended_s: MONTH_S + 70, ..ScrubRecord::default() });
    bench.plan(MONTH_S + 70);
    assert_eq!(offered(bench.plan(MONTH_S + 71)), [id(failing)]);
}

#[test]
fn idle_volumes_are_scrubbed_when_due_and_one_at_a_time() {
    let mut bench = Bench::new("a b c");
    let served = bench.add("a b c");
    let recent = bench.add("a b c");
    let due = bench.add("a b c");
    bench.add("a b c");
    bench.claim(served, "a", ClaimKind::Service);
    bench.view(recent).upkeep.scrub = Some(ScrubRecord { ended_s: 1000, ..ScrubRecord::default() });
    assert_eq!(bench.steps(MONTH_S), NO_STEP);
    let tasks = bench.plan(MONTH_S + 1).tasks;
    assert_eq!(
        tasks.iter().map(|task| (task.volume, &task.step)).collect::<Vec<_>>(),
        [(id(due), &Step::Scrub { position: 0 })]
    );
}

#[test]
fn drain_waits_for_the_other_copies_and_moves_nothing() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.node("a").drain = Drain::Held;
    bench.view(0).members[1].state = MemberState::Behind;
    assert_eq!(bench.plan(0).drains[&name("a")], DrainVerdict::Waits(vec![id(0)]));
    bench.view(0).members[1].state = IN_SYNC;
    let plan = bench.plan(1);
    assert_eq!((&plan.drains[&name("a")], plan.tasks.len()), (&DrainVerdict::Passes, 0));
}

#[test]
fn drains_that_exclude_each_other_take_turns() {
    let mut bench = Bench::new("a b c d");
    bench.add("a b c");
    bench.node("a").drain = Drain::Held;
    bench.node("b").drain = Drain::Held;
    let waits = DrainVerdict::Waits(vec![id(0)]);
    let verdicts = |plan: Plan| plan.drains.into_values().collect::<Vec<_>>();
    assert_eq!(verdicts(bench.plan(0)), [DrainVerdict::Passes, waits.clone()]);
    bench.node("a").drain = Drain::Allowed;
    assert_eq!(verdicts(bench.plan(20)), [DrainVerdict::Yields, waits.clone()]);
    bench.node("a").drain = Drain::Held;
    assert_eq!(verdicts(bench.plan(21)), [waits.clone(), DrainVerdict::Passes]);

    // The drained node stays, so the other one's copy has to move in the end.
    bench.node("b").drain = Drain::Passed;
    assert_eq!(bench.steps(20 + DELAY_S), NO_STEP);
    assert_eq!(bench.steps(21 + DELAY_S), ["replace the copy on a by one on d"]);
}

#[test]
fn only_copy_moves_off_a_node_that_is_drained() {
    let mut bench = Bench::new("a b");
    bench.add("a");
    bench.node("a").drain = Drain::Held;
    let plan = bench.plan(0);
    assert_eq!(plan.drains[&name("a")], DrainVerdict::Waits(vec![id(0)]));
    assert_eq!(plan.tasks[0].step.to_string(), "replace the copy on a by one on b");
}

#[test]
fn copy_that_writes_need_moves_before_its_node_is_drained() {
    let mut bench = Bench::new("a b c");
    bench.add("a b");
    bench.view(0).failure_mode = FailureMode::Hard;
    bench.node("a").drain = Drain::Held;
    assert_eq!(bench.plan(0).drains[&name("a")], DrainVerdict::Passes, "nothing uses the volume");

    bench.claim(0, "b", ClaimKind::Service);
    let waits = DrainVerdict::Waits(vec![id(0)]);
    assert_eq!(bench.plan(1).drains[&name("a")], waits);
    assert_eq!(bench.steps(2), ["replace the copy on a by one on c"]);

    // An evicted pod may be about to start on another node.
    bench.inventory("b").copies.get_mut(&id(0)).unwrap().is_in_use = false;
    assert_eq!(bench.plan(121).drains[&name("a")], waits);
    assert_eq!(bench.plan(122).drains[&name("a")], DrainVerdict::Passes);

    bench.claim(0, "b", ClaimKind::Service);
    bench.view(0).failure_mode = FailureMode::Soft;
    assert_eq!(bench.plan(123).drains[&name("a")], DrainVerdict::Passes);

    // The writes wait for a dead node already.
    bench.view(0).failure_mode = FailureMode::Hard;
    bench.silence("a");
    assert_eq!(bench.plan(124).drains[&name("a")], DrainVerdict::Passes);
}

#[test]
fn only_copies_of_whole_or_destroyed_volumes_are_left_over() {
    let mut bench = Bench::new("a b c");
    let whole = bench.add("a b");
    let degraded = bench.add("a b");
    bench.view(degraded).members[1].state = MemberState::Behind;
    let destroyed = 7;
    let unknown = 8;
    bench.site.destroyed.insert(id(destroyed));
    for volume in [whole, degraded, destroyed, unknown] {
        bench.give_copy("c", volume);
    }
    let leftovers = bench.plan(0).leftovers;
    assert_eq!(
        leftovers,
        [whole, destroyed].map(|volume| Leftover { node: name("c"), volume: id(volume), kind: LeftoverKind::Copy })
    );
}

#[test]
fn copy_stays_that_is_later_than_the_deletion_of_its_volume() {
    let mut bench = Bench::new("a b c");
    let volume = bench.add("a");
    bench.inventory("a").copies.clear();
    bench.give_copy("c", volume);
    *bench.view(volume) = bench.view(volume).deleted(model::ViewNumber::NONE);
    assert_eq!(bench.plan(0).leftovers.len(), 1);
    let accepted = bench.view(volume).number;
    let copy = bench.inventory("c").copies.get_mut(&id(volume)).unwrap();
    let shown = model::Shown { accepted, attachment: Some(id(9)) };
    copy.position = Some(model::Position { shown, checkpoint: model::Checkpoint(1), has_intents: false });
    assert_eq!(bench.plan(1).leftovers, []);
}

mod tier_long {
    use super::*;

    /// The controller of a cluster writes to the API server only for a task or for a volume with remarks.
    #[test]
    fn large_site_has_nothing_to_say_at_rest_and_only_of_a_lost_nodes_volumes_afterwards() {
        let nodes: Vec<String> = (0..1000).map(|node| format!("n{node}")).collect();
        let mut bench = Bench::new(&nodes.join(" "));
        let mut random = fastrand::Rng::with_seed(1);
        let mut on_lost_node = 0;
        for _ in 0..100_000 {
            let first = random.usize(..1000);
            let chosen = [first, (first + random.usize(1..500)) % 1000, (first + random.usize(500..1000)) % 1000];
            on_lost_node += usize::from(chosen.contains(&0));
            bench.add(&chosen.map(|node| nodes[node].as_str()).join(" "));
        }
        let with_remarks = |plan: &Plan| plan.health.values().filter(|health| !health.remarks().is_empty()).count();
        let plan = bench.plan(0);
        assert_eq!((with_remarks(&plan), plan.tasks.len(), plan.leftovers.len(), plan.is_busy), (0, 0, 0, false));
        bench.delete("n0");
        let began = std::time::Instant::now();
        let plan = bench.plan(1);
        println!("{on_lost_node} volumes have lost a copy, and the round took {:?}", began.elapsed());
        assert_eq!((with_remarks(&plan), plan.tasks.len()), (on_lost_node, on_lost_node));
    }
}
