//! Copies and view stores that have gone back in time.

use super::*;
use model::REIGNS_MAX;

fn shown(accepted: u64, writer: u128) -> Shown {
    Shown { accepted: ViewNumber(accepted), attachment: Some(Uuid::from_u128(writer)) }
}

fn is_stopped(bench: &Bench) -> Option<&StopReason> {
    bench.seen.iter().find_map(|action| match action {
        Action::Stop(reason) => Some(reason),
        _ => None,
    })
}

/// The view that a bench finds stored, with another number.
fn stored(bench: &Bench, number: u64) -> View {
    View { number: ViewNumber(number), ..bench.writer.view().clone() }
}

#[test]
fn attach_with_a_restored_view_store_changes_nothing() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.shown.insert(1, shown(5, 7));
    bench.run();
    assert_eq!(bench.find(|action| *action == Action::Reload), Some(2), "the view may have changed since it was read");
    let view = stored(&bench, 1);
    bench.writer.reloaded(Time(0), Some(view));
    bench.run();
    let Some(StopReason::WentBack { node, accepted, stored }) = is_stopped(&bench) else { panic!("{:?}", bench.seen) };
    assert_eq!((node.as_str(), *accepted, *stored), ("node-1", ViewNumber(5), ViewNumber(1)));
    assert!(bench.swaps().is_empty(), "each try would bring the stored number nearer to theirs");
}

#[test]
fn attach_reloads_a_view_that_has_changed() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.shown.insert(1, shown(5, 7));
    bench.run();
    bench.writer.reloaded(Time(0), None);
    bench.pass(100_000);
    assert!(bench.swaps().is_empty(), "the store is asked until it answers");
    let view = stored(&bench, 5);
    bench.writer.reloaded(Time(bench.now), Some(view));
    bench.run();
    assert!(bench.find(|action| matches!(action, Action::Swap { current: ViewNumber(5), .. })).is_some());
}

#[test]
fn attach_does_not_wait_for_a_silent_copy() {
    let mut bench = Bench::claim(&[1, 1], false);
    let actions = bench.writer.take_actions();
    assert!(matches!(actions[..], [Action::Examine { .. }, Action::Examine { .. }]), "{actions:?}");
    bench.writer.examined(Time(0), MemberIndex(0), None);
    bench.pass(TIMEOUT_US / 5);
    assert!(bench.swaps().is_empty());
    bench.pass(TIMEOUT_US / 10);
    assert_eq!(bench.swaps().len(), 1);
}

#[test]
fn copy_of_another_history_stops_the_writer() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.deaf = vec![1];
    bench.pass(u64::from(LEASE_MS) * 3000);
    assert!(bench.find(|action| *action == Action::Serve).is_some());
    // The numbers of this history have overtaken those of the copy.
    bench.shown.insert(1, shown(2, 7));
    assert!(bench.writer.view().number > ViewNumber(2));
    bench.deaf.clear();
    bench.pass(10_000_000);
    assert!(matches!(is_stopped(&bench), Some(StopReason::WentBack { .. })), "{:?}", is_stopped(&bench));
    assert!(!bench.seen.iter().any(|action| matches!(action, Action::Send { member: MemberIndex(1), .. })));
}

#[test]
fn copy_given_up_by_a_recovery_is_left_alone() {
    let mut bench = Bench::claim(&[1, 1], false);
    let mut view = stored(&bench, 1).recovered(ViewNumber(20));
    view.members[1].state = MemberState::Behind;
    bench.shown.insert(1, shown(9, 7));
    bench.run();
    bench.writer.reloaded(Time(0), Some(view));
    bench.run();
    bench.pass(10_000_000);
    let left_alone = |action: &Action| matches!(action, Action::LeftAlone { member: MemberIndex(1), .. });
    let times = bench.seen.iter().filter(|action| left_alone(action)).count();
    assert!((1..=5).contains(&times), "{times} times in ten seconds");
    assert!(!bench.seen.iter().any(|action| matches!(action, Action::Send { member: MemberIndex(1), .. })));
    bench.write(1, 0);
    assert_eq!(bench.ended(1), Some(Ok(())));
}

#[test]
fn copy_that_a_recovery_has_decided_against_is_not_ahead_after_half_of_its_resync() {
    let mut first = Bench::with_snapshots(1, true, |view| {
        view.snapshots[0].committed = Some(Checkpoint(3));
        view.members[1].state = MemberState::Behind;
        *view = view.recovered(view.number);
    });
    first.checkpoints.extend([(0, Checkpoint(5)), (1, Checkpoint(500))]);
    run_until_second_copy_is_written(&mut first);
    assert_eq!(first.checkpoints[&1], Checkpoint(3), "the copy still has the snapshot");

    let mut next = Bench::attach(first.writer.view().clone(), None, &[1, 1], true);
    next.checkpoints = first.checkpoints;
    next.shown = first.shown;
    next.await_all_in_sync();
    assert_eq!(is_stopped(&next), None);
}

#[test]
fn copy_from_before_a_recovery_does_not_claim_a_later_snapshot() {
    for (accepted, expected) in [(40, Checkpoint(1)), (70, Checkpoint(8))] {
        let mut bench = Bench::with_snapshots(1, true, |view| {
            view.history.recovered = ViewNumber(50);
            view.snapshots[0].layer = model::Layer(60);
            view.snapshots[0].committed = Some(Checkpoint(7));
            view.members[1].state = MemberState::Behind;
        });
        bench.shown.insert(1, shown(accepted, 7));
        bench.checkpoints.extend([(0, Checkpoint(20)), (1, Checkpoint(8))]);
        run_until_second_copy_is_written(&mut bench);
        assert_eq!(bench.checkpoints[&1], expected);
    }
}

fn run_until_second_copy_is_written(bench: &mut Bench) {
    bench.wrong = vec![(1, super::REGION_BYTES, super::Wrong::Differs(1))];
    bench.held = |request| matches!(request, Request::Write { .. });
    let has_begun = (0..1000).any(|_| {
        bench.pass(100_000);
        !bench.written_layers(1).is_empty()
    });
    assert!(has_begun);
}

#[test]
fn attach_removes_a_copy_that_lacks_checkpoints() {
    let mut bench = Bench::claim(&[1, 1, 1], false);
    bench.checkpoints.extend([(0, Checkpoint(4)), (1, Checkpoint(9)), (2, Checkpoint(8))]);
    bench.run();
    assert_eq!(bench.swaps()[..2], [vec![1, 1, 1], vec![BEHIND, 1, 1]], "one may lack the last");
    let left = bench.find(|action| matches!(action, Action::Adopted(view) if view.in_sync().count() == 2));
    assert!(left < bench.find(|action| *action == Action::Serve));
}

#[test]
fn reconcile_source_has_the_last_checkpoint() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.checkpoints.extend([(0, Checkpoint(8)), (1, Checkpoint(9))]);
    // Its region table is older than that of the other copy.
    bench.other_rows.insert(0, vec![Row::default(); 4]);
    bench.wrong = (0..4).map(|region| (0, region * super::REGION_BYTES, super::Wrong::Differs(1))).collect();
    bench.run();
    let reads = bench.seen.iter().filter_map(|action| match action {
        Action::Send { member, request: Request::Read { .. }, .. } => Some(member.0),
        _ => None,
    });
    assert_eq!(reads.collect::<Vec<_>>(), [1; 4]);
}

#[test]
fn reconnected_copy_that_lacks_a_checkpoint_is_lost() {
    for incarnation in [1, 2] {
        let mut bench = Bench::serving(&[1, 1], false);
        bench.write(1, 0);
        bench.pass(SETTLE_US * 2);
        assert!(bench.checkpoints[&1] > Checkpoint(0), "each intent flush is one");
        bench.checkpoints.insert(1, Checkpoint(0));
        bench.restart(1, incarnation);
        let lost = |action: &Action| matches!(action, Action::Lost(MemberIndex(1), Loss::WentBack));
        assert!(bench.find(lost).is_some(), "in incarnation {incarnation}");
    }
}

/// A writer whose second copy has come back from a backup, in which the region table is newer than the data.
fn with_torn_backup(is_reachable: bool) -> Bench {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.write(1, 0);
    bench.pass(SETTLE_US * 2);
    bench.checkpoints.insert(1, Checkpoint(0));
    bench.wrong.push((1, 2 * super::REGION_BYTES, super::Wrong::Differs(1)));
    bench.restart(1, 2);
    if !is_reachable {
        bench.deaf.push(1);
    }
    bench
}

#[test]
fn copy_that_went_back_is_compared_where_its_table_is_up_to_date() {
    let mut bench = with_torn_backup(true);
    bench.pass(TIMEOUT_US * 3);
    assert_eq!(bench.writer.view().in_sync().count(), 2);
    assert_eq!(bench.wrong, [], "the copy is in sync with old data");
    assert_eq!(bench.writer.view().history.evidence.reverted(), []);
}

#[test]
fn copy_that_went_back_is_compared_after_it_was_removed_and_added_again() {
    let mut bench = with_torn_backup(false);
    let member = bench.writer.view().members[1].as_new();
    bench.change(1, MemberEdit::Remove { node: member.node.clone() });
    bench.change(2, MemberEdit::Add(member));
    bench.deaf.clear();
    bench.pass(TIMEOUT_US * 3);
    assert_eq!(bench.writer.view().in_sync().count(), 2);
    assert_eq!(bench.wrong, [], "the copy is in sync with old data");
    assert_eq!(bench.writer.view().history.evidence.reverted(), []);
}

#[test]
fn next_writer_knows_which_copy_went_back() {
    let first = with_torn_backup(false);
    assert_eq!(first.writer.view().in_sync().count(), 1);
    let mut bench = Bench::attach(first.writer.view().clone(), None, &[1, 2], false);
    bench.checkpoints = first.checkpoints;
    bench.wrong = first.wrong;
    bench.pass(TIMEOUT_US * 3);
    assert_eq!(bench.writer.view().in_sync().count(), 2);
    assert_eq!(bench.wrong, [], "the copy is in sync with old data");
}

#[test]
fn reconnected_copy_that_lacks_the_view_is_lost() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.shown.insert(1, Shown { accepted: ViewNumber(1), attachment: None });
    bench.restart(1, 1);
    assert!(bench.find(|action| matches!(action, Action::Lost(MemberIndex(1), Loss::WentBack))).is_some());
}

#[test]
fn checkpoints_continue_while_one_region_is_busy() {
    let mut bench = Bench::serving(&[1, 1], false);
    for token in 0..40 {
        bench.write(token, 0);
        bench.pass(SETTLE_US / 8);
    }
    assert!(bench.checkpoints[&1] >= Checkpoint(3), "{:?}", bench.checkpoints);
}

#[test]
fn attach_stops_if_all_copies_went_back() {
    let mut bench = Bench::claim(&[1], false);
    let mut view = stored(&bench, 3);
    view.history.checkpoint = Checkpoint(9);
    bench.checkpoints.insert(0, Checkpoint(7));
    bench.shown.insert(0, Shown { accepted: ViewNumber(3), attachment: None });
    bench.run();
    bench.writer.reloaded(Time(0), Some(view));
    bench.pass(TIMEOUT_US / 4);
    assert_eq!(is_stopped(&bench), Some(&StopReason::CopiesWentBack { noted: Checkpoint(9) }));
}

#[test]
fn history_shrinks_when_every_copy_is_in_sync() {
    let mut bench = Bench::claim(&[1, 1], false);
    let mut view = stored(&bench, 90);
    for number in 1..=REIGNS_MAX as u64 {
        view.history.begin(ViewNumber(number), Some(Uuid::from_u128(number.into())));
    }
    bench.shown.insert(0, shown(90, REIGNS_MAX as u128));
    bench.run();
    bench.writer.reloaded(Time(0), Some(view));
    bench.run();
    assert_eq!(bench.writer.view().history.reigns.len(), REIGNS_MAX);
    bench.restart(1, 2);
    bench.pass(10_000_000);
    assert_eq!((bench.writer.view().in_sync().count(), bench.writer.view().history.reigns.len()), (2, 8));
}

#[test]
fn attach_stops_if_another_writer_has_claimed() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.shown.insert(1, shown(5, 7));
    bench.run();
    let other = WriterId { node: "other".parse().unwrap(), attachment: Uuid::from_u128(7) };
    let view = View { writer: Some(other), ..stored(&bench, 5) };
    bench.writer.reloaded(Time(0), Some(view));
    bench.run();
    assert!(matches!(is_stopped(&bench), Some(StopReason::Replaced(Some(_)))), "{:?}", is_stopped(&bench));
    assert!(bench.swaps().is_empty());
}

#[test]
fn first_checkpoint_follows_the_oldest_copy() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.checkpoints.extend([(0, Checkpoint(9)), (1, Checkpoint(8))]);
    bench.run();
    bench.write(1, 0);
    bench.pass(SETTLE_US * 2);
    let first = bench.seen.iter().find_map(|action| match action {
        Action::Send { request: Request::Settle { checkpoint, .. }, .. } => Some(*checkpoint),
        _ => None,
    });
    assert_eq!(first, Some(Checkpoint(9)), "a writer that ends now would leave copies that are two apart");
}

#[test]
fn returning_member_shows_that_copies_went_back() {
    for (its, stops) in [(10, false), (11, true)] {
        let mut bench = Bench::claim(&[1, 1], false);
        bench.checkpoints.extend([(0, Checkpoint(9)), (1, Checkpoint(its))]);
        bench.deaf = vec![1];
        bench.pass(u64::from(LEASE_MS) * 3000);
        assert!(bench.find(|action| *action == Action::Serve).is_some());
        // The writer has made more checkpoints since.
        for token in 0..8 {
            bench.write(token, 0);
            bench.pass(SETTLE_US * 2);
        }
        bench.deaf.clear();
        bench.pass(10_000_000);
        assert_eq!(matches!(is_stopped(&bench), Some(StopReason::Diverged { .. })), stops, "{:?}", is_stopped(&bench));
        assert_eq!(
            bench.seen.iter().any(|action| matches!(action, Action::Send { member: MemberIndex(1), .. })),
            !stops
        );
    }
}
