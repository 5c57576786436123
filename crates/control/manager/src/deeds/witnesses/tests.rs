use super::*;
use crate::deeds::tests::signer;
use crypto::derive::WriterKey;
use model::{Checkpoint, FailureMode, Incarnation, Layer, Member, MemberState, Origin, RenewalCheck, Snapshot};
use replication::message::Examination;
use replication_io::view_signature::{sign, sign_for_copy};

const IN_SYNC: MemberState = MemberState::InSync(Incarnation(Uuid::nil()));

fn key() -> WriterKey {
    signer(0, Uuid::nil())
}

/// A clone with a snapshot, whose copies on `a` and `b` are in sync.
fn genuine() -> View {
    let states = [("a", IN_SYNC), ("b", IN_SYNC), ("c", MemberState::Behind)];
    let name = "monday".parse().unwrap();
    let snapshot = Snapshot { layer: Layer(3), name, taken_s: 1, size_bytes: 1 << 20, committed: Some(Checkpoint(1)) };
    View {
        number: ViewNumber(5),
        snapshots: vec![snapshot],
        origin: Some(Box::new(Origin::example(1 << 20))),
        ..View::example(states.map(|(node, state)| Member::example(node, state)))
    }
}

fn witnesses() -> Witnesses {
    Witnesses { public: key().public(), known: KnownMembers::of(&genuine()), statement: Some(Statement::default()) }
}

fn next(change: impl FnOnce(&mut View)) -> View {
    let mut view = View { number: ViewNumber(6), ..genuine() };
    change(&mut view);
    view
}

fn unsigned_copy(node: &str, view: &View) -> NodeAnswer {
    let view = Box::new(view.clone());
    let copy = Examination {
        view,
        checkpoint: Checkpoint(1),
        noted_s: 1,
        open_regions: 0,
        intact: None,
        merged_for_bytes: None,
    };
    NodeAnswer { node: node.parse().unwrap(), result: Ok(copy) }
}

fn signed_copy(node: &str, view: &View) -> NodeAnswer {
    let mut view = view.clone();
    sign_for_copy(&mut view, &key());
    unsigned_copy(node, &view)
}

fn finished_check(node: &str) -> RenewalCheck {
    RenewalCheck { node: node.parse().unwrap(), uncompared: None, time_s: 1 }
}

fn harm_of(view: &View, answers: &[NodeAnswer]) -> Option<Harm> {
    match witnesses().judge(view, answers) {
        Ok(()) => None,
        Err(Doubt::Contradicted { harm, .. }) => Some(harm),
        Err(Doubt::Unconfirmed) => panic!("no copy confirms the view"),
    }
}

#[test]
fn one_honest_copy_refutes_each_harm_that_a_lying_copy_confirms() {
    let snapshot = Harm::DropsSnapshot("monday".parse().unwrap());
    let changed = Harm::ChangesSnapshot("monday".parse().unwrap());
    let forgeries = [
        (next(|view| view.snapshots[0].name = "backup-1".parse().unwrap()), changed.clone()),
        (next(|view| view.snapshots[0].committed = Some(Checkpoint(0))), changed),
        (next(|view| view.snapshots[0].committed = Some(Checkpoint(1000))), Harm::DropsCopy),
        (next(|view| view.history.checkpoint = Checkpoint(1000)), Harm::DropsCopy),
        (next(|view| view.origin.as_mut().unwrap().wrapped.push_str("ff")), Harm::ChangesOrigin),
        (next(|view| view.origin.as_mut().unwrap().committed = Checkpoint(1000)), Harm::DropsCopy),
        (next(|view| view.size_bytes *= 2), Harm::ChangesSettings),
        (next(|view| view.upkeep.sums = Some(false)), Harm::ChangesSettings),
        (next(|view| view.upkeep.renewal = Some(finished_check("b"))), Harm::ChangesRecords),
        (next(|view| view.snapshots.clear()), snapshot.clone()),
        (next(|view| view.snapshots[0].hide()), snapshot.clone()),
        (next(|view| view.snapshots[0].committed = None), snapshot),
        (next(|view| view.members[1].state = MemberState::Behind), Harm::DropsCopy),
        (next(|view| view.members.truncate(1)), Harm::DropsCopy),
        (next(|view| view.members[2].state = IN_SYNC), Harm::Promotes("c".parse().unwrap())),
        (
            next(|view| view.members.push(Member::example("d", MemberState::Added))),
            Harm::Promotes("d".parse().unwrap()),
        ),
        (next(|view| view.origin = None), Harm::ChangesOrigin),
        (next(|view| view.origin.as_mut().unwrap().filled_bytes = 4096), Harm::ChangesOrigin),
        (next(|view| view.size_bytes /= 2), Harm::ChangesSettings),
        (next(|view| view.failure_mode = FailureMode::Hard), Harm::ChangesSettings),
    ];
    for (mut forged, harm) in forgeries {
        for honest in [signed_copy, unsigned_copy] {
            let answers = [unsigned_copy("a", &forged), honest("b", &genuine())];
            assert_eq!(harm_of(&forged, &answers).as_ref(), Some(&harm));
        }
        let answers = [signed_copy("b", &genuine())];
        sign(&mut forged, &signer(1, Uuid::nil()));
        assert!(harm_of(&forged, &answers).is_some(), "another key has signed it");
        sign_for_copy(&mut forged, &key());
        assert!(harm_of(&forged, &answers).is_some(), "it is the view of a copy");
        sign(&mut forged, &key());
        assert_eq!(harm_of(&forged, &answers), None);
    }
}

#[test]
fn views_of_release_0_9_and_of_a_recovery_without_the_key_are_believed() {
    let recovered = genuine().recovered(ViewNumber(9));
    assert_eq!(harm_of(&recovered, &[signed_copy("a", &genuine()), signed_copy("b", &genuine())]), None);
    let without_silent = next(|view| view.members[1].state = MemberState::Retired);
    assert_eq!(harm_of(&without_silent, &[signed_copy("a", &genuine())]), None);
    let salvaged = next(|view| view.members = vec![Member::example("c", IN_SYNC)]);
    assert_eq!(harm_of(&salvaged, &[unsigned_copy("c", &genuine())]), None);

    // The copy on b has missed the view that has dropped it.
    let later = next(|view| {
        view.members[1].state = MemberState::Behind;
        view.members[2].state = IN_SYNC;
    });
    let left_behind = || signed_copy("b", &genuine());
    assert_eq!(harm_of(&later, &[signed_copy("a", &later), left_behind()]), None);
    assert_eq!(harm_of(&later, &[unsigned_copy("a", &later), left_behind(), unsigned_copy("c", &later)]), None);
}

#[test]
fn members_that_a_view_has_put_in_place_confirm_nothing() {
    let forged = next(|view| view.members = vec![Member::example("d", IN_SYNC), Member::example("e", IN_SYNC)]);
    let mut answers = vec![unsigned_copy("d", &forged), unsigned_copy("e", &forged)];
    assert_eq!(witnesses().judge(&forged, &answers), Err(Doubt::Unconfirmed));
    answers.push(signed_copy("a", &genuine()));
    assert_eq!(harm_of(&forged, &answers), Some(Harm::DropsCopy));
}

#[test]
fn recovery_takes_neither_a_deletion_nor_a_name_from_an_unsigned_copy() {
    let forged = next(|view| {
        view.is_kept = true;
        view.name = "forged".parse().ok();
    });
    let mut answers = [unsigned_copy("a", &forged), signed_copy("b", &genuine())];
    witnesses().discount_beside(None, &mut answers, None);
    assert_eq!(*answers[0].result.as_ref().unwrap().view, next(|view| view.name = None));

    let with_hidden_snapshot = next(|view| {
        view.is_kept = true;
        view.snapshots[0].hide();
    });
    let mut answers = [unsigned_copy("a", &with_hidden_snapshot), signed_copy("b", &genuine())];
    witnesses().discount_beside(None, &mut answers, None);
    assert!(is_discounted(&answers[0]) && !is_discounted(&answers[1]));
}

#[test]
fn recovery_takes_a_lying_copy_only_if_a_person_names_it() {
    let forged = next(|view| view.members[1].state = MemberState::Behind);
    let usable = |chosen: Option<NodeName>| {
        let mut answers = [unsigned_copy("a", &forged), signed_copy("b", &genuine())];
        witnesses().discount_beside(None, &mut answers, chosen.as_ref());
        answers.map(|answer| answer.result.is_ok())
    };
    assert_eq!(usable(None), [false, true]);
    assert_eq!(usable("a".parse().ok()), [true, true]);
}
