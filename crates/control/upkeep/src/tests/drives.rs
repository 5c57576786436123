//! The planner's rules for drives that are dead or full, for resyncs that stall, and for copies that it must not touch.

use super::*;
use manager::site::placement;
use model::{Checkpoint, Position, Resumption, Shown, ViewNumber};

impl Bench {
    fn copy(&mut self, node: &str) -> &mut ListedCopy {
        self.inventory(node).copies.get_mut(&id(0)).unwrap()
    }

    fn place(&mut self, node: &str, accepted: u64, checkpoint: u64) {
        let shown = Shown { accepted: ViewNumber(accepted), attachment: None };
        self.copy(node).position = Some(Position { shown, checkpoint: Checkpoint(checkpoint), has_intents: false });
    }

    /// Five nodes, and a volume on the first three that node a serves.
    fn served() -> Bench {
        let mut bench = Bench::new("a b c d e");
        bench.add("a b c");
        bench.claim(0, "a", ClaimKind::Service);
        bench.node("e").standing = Standing::Closed;
        bench
    }
}

const REPLACE: [&str; 1] = ["replace the copy on c by one on d"];

#[test]
fn copy_on_a_dead_drive_counts_no_more_and_is_replaced_after_the_delay() {
    let mut bench = Bench::served();
    bench.node("c").answer = Answer::DriveFault("its drive hangs".to_owned());
    assert_eq!(bench.plan(0).health[&id(0)].count().in_sync, 2);
    assert_eq!(bench.steps(DELAY_S - 1), NO_STEP);
    assert_eq!(bench.steps(DELAY_S), REPLACE);
}

#[test]
fn resync_is_given_up_only_after_a_whole_delay_without_progress() {
    let mut bench = Bench::served();
    bench.view(0).members[2].state = MemberState::Behind;
    for round in 0..5 {
        bench.copy("c").written_ns = Some(round);
        assert_eq!(bench.steps(round * DELAY_S), NO_STEP);
    }
    // The next attempt writes the same blocks again.
    bench.place("c", 1, 5);
    bench.copy("c").written_ns = Some(9);
    assert_eq!(bench.outlook(5 * DELAY_S - 1, 0), Some(Outlook::Stuck));
    assert_eq!(bench.steps(5 * DELAY_S), REPLACE);
}

#[test]
fn rebuild_leaves_a_twentieth_of_its_node() {
    let mut bench = Bench::served();
    bench.delete("c");
    bench.inventory("d").drives[0].total_bytes = 20 * GIB;
    bench.inventory("d").drives[0].free_bytes = 2 * GIB - 1;
    assert_eq!(bench.outlook(0, 0), Some(Outlook::NoNode));
    bench.inventory("d").drives[0].free_bytes = 2 * GIB;
    assert_eq!(bench.steps(1), REPLACE);
}

#[test]
fn rebuild_that_fills_its_node_is_taken_back_and_goes_elsewhere() {
    let mut bench = Bench::served();
    bench.delete("c");
    bench.view(0).members.push(Member::example("d", MemberState::Added));
    bench.view(0).upkeep.replacements.push(Replacement {
        old: name("c"),
        new: name("d"),
        is_planned: true,
        uncompared: None,
    });
    bench.give_copy("d", 0);
    bench.copy("d").is_unfinished = true;
    bench.inventory("d").drives[0].total_bytes = 20 * GIB;
    assert_eq!(bench.steps(0), NO_STEP);
    bench.inventory("d").drives[0].free_bytes = GIB / 4;
    assert_eq!(bench.steps(1), ["give up the new copy on d"]);

    bench.view(0).members[3].state = MemberState::Retired;
    bench.node("e").standing = Standing::Open;
    assert_eq!(bench.plan(2).leftovers, [Leftover { node: name("d"), volume: id(0), kind: LeftoverKind::Copy }]);
    assert_eq!(bench.steps(3), ["replace the copy on c by one on e"]);
}

#[test]
fn full_copy_in_sync_moves_if_the_guest_cannot_write_without_it() {
    let mut bench = Bench::served();
    bench.inventory("c").drives[0].free_bytes = 0;
    bench.view(0).failure_mode = model::FailureMode::Soft;
    bench.plan(0);
    assert_eq!(bench.steps(DELAY_S), NO_STEP);
    bench.view(0).failure_mode = model::FailureMode::Hard;
    assert_eq!(bench.steps(DELAY_S + 1), REPLACE);
}

#[test]
fn nodes_with_one_address_are_one_failure_domain() {
    let mut bench = Bench::new("a b c d");
    bench.node("c").address = "a:7421".to_owned();
    bench.inventory("c").drives[0].free_bytes = 1 << 60;
    bench.add("a b");
    bench.delete("b");
    assert_eq!(bench.steps(0), ["replace the copy on b by one on d"]);

    let candidates = [("a", 1e9), ("c", 1e9), ("d", 1.0)]
        .map(|(node, weight)| placement::Candidate::of(&name(node), bench.node(node), DriveClass::DEFAULT, weight));
    assert_eq!(placement::spread(candidates.to_vec(), id(0), 2)[1].node, name("d"));
}

#[test]
fn second_copy_on_a_host_moves_when_another_host_can_take_it() {
    let mut bench = Bench::served();
    bench.node("a").address = "10.0.0.1:7420".to_owned();
    bench.node("c").address = "10.0.0.1:7421".to_owned();
    bench.node("d").standing = Standing::Closed;
    assert_eq!(bench.outlook(0, 0), None);
    bench.node("d").standing = Standing::Open;
    assert_eq!(bench.steps(1), REPLACE);
}

#[test]
fn former_member_with_writes_of_its_own_is_neither_deleted_nor_rebuilt() {
    let mut bench = Bench::served();
    bench.view(0).number = ViewNumber(20);
    bench.give_copy("d", 0);
    bench.place("d", 5, 50);
    assert_eq!(bench.plan(0).leftovers.len(), 1);
    bench.view(0).history.evidence.resume(Resumption {
        view: ViewNumber(7),
        checkpoint: Checkpoint(10),
        is_uncompared: false,
    });
    assert_eq!(bench.outlook(1, 0), Some(Outlook::Diverged(name("d"))));
    assert_eq!(bench.plan(2).leftovers, []);
    assert_eq!(bench.steps(2), REPLACE, "a writer has to meet the copy");

    // A salvage keeps the copies that it removes.
    *bench.view(0) = bench.view(0).recovered(ViewNumber::NONE);
    assert_eq!(bench.plan(3).leftovers, []);
    bench.delete("c");
    assert_eq!(bench.outlook(4, 0), Some(Outlook::NoNode));
    assert!(bench.plan(5).health[&id(0)].remarks().contains("d: it keeps an old copy"));
}

#[test]
fn former_member_in_dispute_keeps_its_copy() {
    let mut bench = Bench::served();
    bench.view(0).number = ViewNumber(20);
    bench.give_copy("d", 0);
    bench.place("d", 5, 11);
    bench.view(0).history.evidence.resume(Resumption {
        view: ViewNumber(7),
        checkpoint: Checkpoint(10),
        is_uncompared: false,
    });
    assert_eq!(bench.plan(0).leftovers.len(), 1);
    bench.view(0).history.evidence.dispute(name("d"));
    assert_eq!(bench.plan(1).leftovers, []);
    let view = bench.view(0).clone();
    assert_eq!(disputed_leftovers(&bench.site, &view).collect::<Vec<_>>(), [&name("d")]);
}

#[test]
fn old_copy_stays_while_the_members_have_blocks_that_no_scrub_could_repair() {
    let mut bench = Bench::served();
    bench.give_copy("d", 0);
    bench.view(0).upkeep.scrub = Some(ScrubRecord { wrong_bytes: 4096, ..ScrubRecord::default() });
    assert_eq!(bench.plan(0).leftovers, []);
}
