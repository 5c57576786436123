//! The planner's rules for nodes with several drives.

use std::num::NonZeroU32;

use super::*;
use model::{Checkpoint, DriveId, DriveState, FailureMode, Position, RenewalCheck, Resumption, Shown, ViewNumber};
use replication_io::wire::MirrorStage;

impl Bench {
    /// Each node has the drives `FIRST`, `SECOND` and `HDD`. The volumes are on the first drives of the nodes a, b and c.
    fn with_drives(nodes: &str, volumes: usize) -> Bench {
        let mut bench = Bench::new(nodes);
        for node in nodes.split(' ') {
            for (index, place) in [(SECOND, "default/second"), (HDD, "hdd/slow")] {
                let drive = DriveReport {
                    id: DriveId(id(index)),
                    name: place.parse().unwrap(),
                    free_bytes: 100 * GIB,
                    ..DriveReport::default()
                };
                bench.inventory(node).drives.push(drive);
            }
        }
        for _ in 0..volumes {
            let volume = bench.add("a b c");
            bench.view(volume).failure_mode = FailureMode::Soft;
        }
        bench
    }

    /// The same, while the first drive of node c is drained.
    fn draining(nodes: &str, volumes: usize) -> Bench {
        let mut bench = Bench::with_drives(nodes, volumes);
        bench.drive("c", FIRST).state = DriveState::Draining;
        bench
    }

    fn drive(&mut self, node: &str, index: usize) -> &mut DriveReport {
        &mut self.inventory(node).drives[index]
    }

    fn listed(&mut self, node: &str, volume: usize) -> &mut ListedCopy {
        self.inventory(node).copies.get_mut(&id(volume)).unwrap()
    }

    fn fail_first_drive(&mut self, node: &str) {
        self.drive(node, FIRST).fault = Some("hangs".to_owned());
        for copy in self.inventory(node).copies.values_mut() {
            copy.is_damaged = copy.drive.is_root();
        }
    }

    fn pass_check(&mut self, volume: usize, node: &str) {
        self.view(volume).upkeep.renewal = Some(RenewalCheck { node: name(node), uncompared: None, time_s: 0 });
    }

    /// Puts a copy of node c on the second drive, and returns the former copy.
    fn renew(&mut self, volume: usize) -> &mut ListedCopy {
        let shown = Shown { accepted: ViewNumber(1), attachment: None };
        let position = Some(Position { shown, checkpoint: Checkpoint(9), has_intents: false });
        let former = ListedCopy { former: Some(NonZeroU32::MIN), position, ..*self.listed("c", volume) };
        self.listed("c", volume).drive = DriveId(id(SECOND));
        self.inventory("c").former.push(former);
        self.inventory("c").former.last_mut().unwrap()
    }

    fn volumes_with_tasks(&mut self, second: u64) -> Vec<Uuid> {
        self.plan(second).tasks.iter().map(|task| task.volume).collect()
    }
}

#[test]
fn copy_that_its_host_needs_to_serve_waits_beside_a_spare_node() {
    let mut bench = Bench::draining("a b c d", 1);
    bench.claim(0, "c", ClaimKind::Service);
    bench.drive("c", SECOND).free_bytes = GIB;
    bench.listed("c", 0).is_unencrypted = true;
    let plan = bench.plan(0);
    assert!(plan.tasks.is_empty());
    let wait = DriveWait::NoRoomAtHome(DriveClass::default());
    assert_eq!(plan.health[&id(0)].outlook, Some(Outlook::DriveWaits(name("c"), wait)));
    bench.listed("c", 0).is_named_writer = true;
    assert_eq!(bench.plan(1).tasks.len(), 1);
}

#[test]
fn replaced_copy_that_its_host_needs_to_serve_is_renewed_and_stays() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.claim(0, "c", ClaimKind::Service);
    bench.listed("a", 0).is_in_use = true;
    bench.listed("a", 0).is_unencrypted = true;
    let pair = Replacement { old: name("c"), new: name("b"), is_planned: true, uncompared: None };
    bench.view(0).upkeep.replacements.push(pair);
    assert!(bench.plan(0).tasks.is_empty(), "a move waits until another node serves the volume");
    bench.view(0).upkeep.replacements[0].is_planned = false;
    let order = |bench: &mut Bench, second| bench.plan(second).tasks[0].step.clone();
    assert_eq!(order(&mut bench, 0), Step::Members(MemberRepair::Abandon { node: name("b") }));
    bench.fail_first_drive("c");
    bench.drive("c", FIRST).state = DriveState::Removed;
    let step = order(&mut bench, DELAY_S);
    assert!(matches!(step, Step::Members(MemberRepair::Renew { .. })), "{step:?}");
}

#[test]
fn failed_drive_costs_only_its_own_copies_and_only_after_the_delay() {
    let mut bench = Bench::with_drives("a b c", 2);
    bench.listed("c", 1).drive = DriveId(id(SECOND));
    bench.fail_first_drive("c");
    let plan = bench.plan(0);
    assert!(plan.health[&id(0)].remarks().starts_with("c: its drive root hangs"));
    assert_eq!(plan.health[&id(1)].remarks(), "");
    assert_eq!(bench.steps(DELAY_S - 1), NO_STEP);
    assert_eq!(bench.steps(DELAY_S), RENEW);
}

#[test]
fn delay_of_a_failed_drive_outlasts_a_silence_of_its_node() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.fail_first_drive("c");
    bench.plan(0);
    let answer = std::mem::take(&mut bench.node("c").answer);
    bench.plan(1);
    bench.node("c").answer = answer;
    assert_eq!(bench.steps(DELAY_S), RENEW);
}

#[test]
fn copy_of_a_removed_drive_is_rebuilt_at_once_and_never_on_a_failed_drive_or_another_class() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.fail_first_drive("c");
    bench.drive("c", FIRST).state = DriveState::Removed;
    assert_eq!(bench.steps(0), RENEW);
    bench.drive("c", SECOND).fault = Some("is not mounted".to_owned());
    assert_eq!(bench.outlook(1, 0), Some(Outlook::NoNode));
}

#[test]
fn lost_copy_goes_to_a_spare_node_unless_its_node_serves_the_volume() {
    let mut bench = Bench::with_drives("a b c d", 1);
    bench.fail_first_drive("c");
    bench.plan(0);
    assert_eq!(bench.steps(DELAY_S), REPLACE);
    bench.claim(0, "c", ClaimKind::Service);
    assert_eq!(bench.steps(DELAY_S + 1), RENEW);
}

#[test]
fn renewals_that_do_not_end_stop_at_three_former_copies() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.listed("c", 0).is_damaged = true;
    for _ in 0..3 {
        assert_eq!(bench.steps(0), RENEW);
        bench.renew(0);
    }
    assert_eq!(bench.steps(0), NO_STEP);
}

#[test]
fn drain_compares_and_renews_one_volume_at_a_time() {
    let mut bench = Bench::draining("a b c", 2);
    assert_eq!(bench.steps(0), COMPARE);
    bench.pass_check(0, "b");
    assert_eq!(bench.steps(1), COMPARE);
    bench.pass_check(0, "c");
    assert_eq!(bench.steps(2), RENEW);
    bench.renew(0);
    bench.view(0).members[2].state = MemberState::Behind;
    assert_eq!(bench.outlook(3, 1), Some(Outlook::Queued));
    bench.view(0).members[2].state = IN_SYNC;
    assert_eq!(bench.volumes_with_tasks(4), [id(1)]);
}

#[test]
fn old_comparison_is_repeated() {
    let mut bench = Bench::draining("a b c", 1);
    bench.pass_check(0, "c");
    assert_eq!(bench.steps(MONTH_S / 2), COMPARE);
}

#[test]
fn volume_whose_task_never_begins_does_not_hold_up_a_drain() {
    let mut bench = Bench::draining("a b c", 2);
    assert_eq!(bench.volumes_with_tasks(0), [id(0)]);
    assert_eq!(bench.volumes_with_tasks(60), [id(1)]);
}

#[test]
fn drain_that_waits_says_why() {
    let assert_waits = |wait: DriveWait, change: fn(&mut Bench)| {
        let mut bench = Bench::draining("a b c", 1);
        for node in ["a", "b"] {
            bench.node(node).standing = Standing::Closed;
        }
        change(&mut bench);
        assert_eq!(bench.outlook(0, 0), Some(Outlook::DriveWaits(name("c"), wait)));
        assert_eq!(bench.steps(1), NO_STEP);
    };
    assert_waits(DriveWait::NoRoom(DriveClass::default()), |bench| bench.drive("c", SECOND).free_bytes = GIB);
    assert_waits(DriveWait::Outpaced, |bench| {
        bench.view(0).failure_mode = FailureMode::Hard;
        bench.listed("c", 0).mirror = Some(MirrorStage::Outpaced);
    });
    assert_waits(DriveWait::Damage, |bench| {
        bench.view(0).upkeep.scrub = Some(ScrubRecord { wrong_bytes: 4096, ..ScrubRecord::default() });
    });
}

#[test]
fn forced_drain_accepts_one_other_copy_and_keeps_the_failure_mode() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.view(0).members.remove(0);
    bench.node("a").standing = Standing::Closed;
    bench.drive("c", FIRST).state = DriveState::ForceDraining;
    assert_eq!(bench.steps(0), COMPARE);
    bench.view(0).failure_mode = FailureMode::Hard;
    assert_eq!(bench.steps(1), ["mirror the copy on c to another drive"]);
}

#[test]
fn drain_rests_while_another_copy_is_away() {
    let mut bench = Bench::draining("a b c d", 1);
    bench.silence("b");
    assert_eq!(bench.steps(0), NO_STEP);
}

#[test]
fn serving_node_gives_its_copy_to_a_spare_node_only_if_it_cannot_renew() {
    let mut bench = Bench::draining("a b c d", 1);
    assert_eq!(bench.steps(0), REPLACE);
    bench.claim(0, "c", ClaimKind::Service);
    assert_eq!(bench.steps(1), COMPARE);
    bench.view(0).failure_mode = FailureMode::Hard;
    assert_eq!(bench.steps(2), REPLACE);
}

#[test]
fn drain_keeps_the_zones_also_when_the_spare_node_has_promised_its_room() {
    let mut bench = Bench::draining("a b c d e", 2);
    for (node, zone) in [("a", "1"), ("b", "2"), ("c", "3"), ("d", "3"), ("e", "1")] {
        bench.node(node).zone = zone.parse().ok();
    }
    bench.inventory("d").drives.truncate(1);
    bench.drive("d", FIRST).free_bytes = 2 * GIB;
    assert_eq!(bench.steps(0), REPLACE);
    bench.drive("d", FIRST).free_bytes = GIB;
    assert_eq!(bench.steps(1), COMPARE);
}

#[test]
fn new_class_moves_a_copy_and_does_not_reuse_a_leftover_of_the_old_class() {
    let mut bench = Bench::with_drives("a b c d", 1);
    bench.view(0).upkeep.class = "hdd".parse().unwrap();
    for node in ["a", "b"] {
        bench.listed(node, 0).drive = DriveId(id(HDD));
    }
    assert_eq!(bench.steps(0), REPLACE);
    bench.give_copy("d", 0);
    assert_eq!(bench.steps(1), COMPARE);
    bench.listed("c", 0).drive = DriveId(id(HDD));
    assert_eq!(bench.outlook(2, 0), None);
}

#[test]
fn full_drive_gives_up_its_largest_copy_and_counts_on_that_room_unless_it_stays_taken() {
    let mut bench = Bench::with_drives("a b c", 3);
    bench.listed("c", 1).bytes = 2 * GIB;
    bench.drive("c", FIRST).free_bytes = 0;
    assert_eq!(bench.steps(0), NO_STEP);
    assert_eq!(bench.volumes_with_tasks(DELAY_S), [id(1)]);
    bench.renew(1);
    assert_eq!(bench.steps(2 * DELAY_S), NO_STEP);
    bench.view(1).history.evidence.leave_unsettled(ViewNumber(2));
    bench.plan(3 * DELAY_S);
    assert_eq!(bench.steps(4 * DELAY_S), COMPARE);
}

#[test]
fn copies_that_stall_on_a_full_drive_do_not_wait_for_each_other() {
    let mut bench = Bench::with_drives("a b c", 10);
    bench.drive("c", FIRST).free_bytes = 0;
    for volume in 0..10 {
        bench.claim(volume, "a", ClaimKind::Service);
        bench.view(volume).members[2].state = MemberState::Behind;
        bench.listed("c", volume).is_in_use = true;
    }
    bench.plan(0);
    assert_eq!(bench.steps(DELAY_S), RENEW.repeat(Policy::default().rebuilds_max));
}

#[test]
fn rebuild_does_not_reuse_a_leftover_on_a_full_drive() {
    let mut bench = Bench::with_drives("a b c d", 1);
    bench.delete("c");
    bench.drive("d", FIRST).free_bytes = 0;
    assert_eq!(bench.steps(0), REPLACE);
    bench.give_copy("d", 0);
    assert_eq!(bench.outlook(1, 0), Some(Outlook::NoNode));
}

#[test]
fn guest_that_waits_for_room_gets_a_renewal_rather_than_two_copies_on_one_host() {
    let mut bench = Bench::with_drives("a b c d", 1);
    bench.claim(0, "a", ClaimKind::Service);
    bench.node("d").address = "a:7421".to_owned();
    for node in ["b", "c"] {
        bench.drive(node, FIRST).free_bytes = 0;
    }
    bench.plan(0);
    assert_eq!(bench.steps(DELAY_S), ["make the copy on b anew on another drive"]);
    bench.silence("b");
    assert_eq!(bench.steps(DELAY_S + 1), NO_STEP);
}

#[test]
fn each_full_drive_gets_its_own_delay() {
    let mut bench = Bench::with_drives("a b c d", 1);
    bench.view(0).failure_mode = FailureMode::Hard;
    bench.claim(0, "a", ClaimKind::Service);
    bench.drive("c", HDD).free_bytes = 0;
    bench.plan(0);
    bench.drive("c", FIRST).free_bytes = 0;
    assert_eq!(bench.steps(DELAY_S), NO_STEP);
    assert_eq!(bench.steps(2 * DELAY_S), REPLACE);
}

#[test]
fn former_copy_is_deleted_only_if_the_volume_is_whole_and_has_all_its_data() {
    let leftovers_after = |change: fn(&mut Bench)| {
        let mut bench = Bench::with_drives("a b c", 1);
        bench.renew(0);
        change(&mut bench);
        bench.plan(0).leftovers
    };
    assert!(matches!(leftovers_after(|_| ())[..], [Leftover { kind: LeftoverKind::Former(_), .. }]));
    assert_eq!(leftovers_after(|bench| bench.view(0).members[2].state = MemberState::Behind), []);
    assert_eq!(leftovers_after(|bench| bench.silence("a")), []);
    assert_eq!(leftovers_after(|bench| bench.view(0).history.evidence.leave_unsettled(ViewNumber(2))), []);
    assert_eq!(leftovers_after(|bench| bench.inventory("c").former[0].position = None), []);
}

#[test]
fn former_copy_with_newer_data_stays_and_is_reported() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.renew(0);
    bench.view(0).number = ViewNumber(5);
    bench.view(0).history.evidence.resume(Resumption {
        view: ViewNumber(3),
        checkpoint: Checkpoint(2),
        is_uncompared: false,
    });
    assert_eq!(bench.outlook(0, 0), Some(Outlook::FormerAhead(name("c"))));
    assert_eq!(bench.plan(1).leftovers, []);
}

#[test]
fn link_to_a_failed_drive_goes_when_its_node_is_no_member() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.fail_first_drive("c");
    assert_eq!(bench.plan(0).leftovers, []);
    bench.view(0).members.pop();
    assert_eq!(bench.plan(1).leftovers, [Leftover { node: name("c"), volume: id(0), kind: LeftoverKind::Link }]);
}

const FIRST: usize = 0;
const SECOND: usize = 1;
const HDD: usize = 2;
const COMPARE: [&str; 1] = ["compare the copies before that on c leaves its drive"];
const RENEW: [&str; 1] = ["make the copy on c anew on another drive"];
const REPLACE: [&str; 1] = ["replace the copy on c by one on d"];

#[test]
fn copy_that_the_volume_cannot_spare_is_mirrored() {
    let changes: [fn(&mut Bench); 4] = [
        |bench| bench.view(0).failure_mode = FailureMode::Hard,
        |bench| bench.node("b").drain = Drain::Passed,
        |bench| _ = bench.view(0).members.remove(0),
        |bench| _ = bench.view(0).members.drain(..2),
    ];
    for change in changes {
        let mut bench = Bench::draining("a b c", 1);
        for node in ["a", "b"] {
            bench.node(node).standing = Standing::Closed;
        }
        change(&mut bench);
        assert_eq!(bench.steps(0), ["mirror the copy on c to another drive"]);
        bench.listed("c", 0).mirror = Some(MirrorStage::Copying);
        assert_eq!(bench.steps(1), NO_STEP);
        bench.listed("c", 0).mirror = Some(MirrorStage::Ready);
        assert_eq!(bench.steps(2), ["switch the copy on c to its mirror"]);
    }
}

#[test]
fn closed_root_takes_a_copy_only_after_the_order_of_a_person() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.drive("c", FIRST).state = DriveState::Closed;
    bench.listed("c", 0).drive = DriveId(id(SECOND));
    bench.drive("c", SECOND).fault = Some("is not mounted".to_owned());
    bench.plan(0);
    assert_eq!(bench.outlook(3600, 0), Some(Outlook::NoNode));
    bench.drive("c", SECOND).state = DriveState::Removed;
    let step = bench.plan(3601).tasks.remove(0).step;
    assert!(matches!(step, Step::Members(admin::messages::MemberRepair::Renew { to: Some(DriveId::ROOT), .. })));
}

#[test]
fn damaged_copy_is_rebuilt_in_place_if_nothing_else_has_room() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.drive("c", SECOND).free_bytes = 0;
    bench.listed("c", 0).is_damaged = true;
    assert_eq!(bench.steps(0), ["rebuild the copy on c in place"]);
    bench.drive("c", FIRST).free_bytes = GIB;
    assert_eq!(bench.outlook(1, 0), Some(Outlook::NoNode));
}

#[test]
fn former_copy_stays_and_is_searched_while_a_block_is_lost() {
    let mut bench = Bench::with_drives("a b c", 1);
    bench.view(0).upkeep.lost.add(model::LostRange { layer: model::Layer::LOWEST, offset: 0, len: 4096 });
    assert_eq!(bench.steps(0), NO_STEP);
    bench.renew(0);
    assert_eq!(bench.steps(1), ["look for lost blocks in old copies"]);
    assert_eq!(bench.plan(2).leftovers, []);
}
