//! Compares the states with the rules of release 0.9.0, for every small view and position.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::CopyState::{self, *};
use crate::history::Kinship;
use crate::{
    Checkpoint, Incarnation, Member, MemberState, NodeName, Position, RESUMPTIONS_MAX, Resumption, Shown, View,
    ViewNumber,
};

#[test]
fn states_agree_with_the_rules_of_release_0_9() {
    let mut seen = BTreeSet::new();
    let positions = small_positions();
    for view in small_views() {
        for &copy in &positions {
            let state = view.classify(&node(), Some(copy));
            seen.insert(state as u8);
            compare(&view, copy, state);
            let is_former_deleted = view.supersedes(copy) && !view.is_unsettled(copy);
            assert_eq!(view.classify_former(Some(copy)) == Superseded, is_former_deleted);
        }
        seen.insert(view.classify(&node(), None) as u8);
    }
    assert_eq!(seen.len(), Unreadable as usize + 1, "each state has a case");
}

#[test]
fn copy_from_before_zeros_replaced_a_lost_block_is_disputed() {
    let mut view = plain_view(MemberState::Retired);
    let copy = |accepted| Some(position(accepted, WRITER, 4));
    view.history.evidence.note_zeroed(ViewNumber(4));
    assert_eq!(view.classify(&node(), copy(3)), Disputed);
    assert_eq!(view.classify_former(copy(3)), Disputed);
    assert_eq!(view.classify_former(copy(4)), Superseded);
}

fn compare(view: &View, copy: Position, state: CopyState) {
    let node = node();
    let kinship = view.history.kinship(copy.shown);
    let is_known = copy.shown.accepted <= view.number;
    let is_kin = is_known && kinship == Kinship::Same;
    assert_eq!(state.is_of_history(), is_kin);
    assert_eq!(state == Abandoned, kinship == Kinship::GivenUp);
    assert_eq!(matches!(state, Newer | Foreign), view.is_contradicted_by(copy.shown));
    assert_eq!(state.needs_choice(), (is_known && kinship == Kinship::Other) || view.has_bypassed(copy));
    if view.member_on(&node).is_none() {
        assert_eq!(state.is_reusable(), view.supersedes(copy));
        assert_eq!(state == Superseded, view.supersedes(copy) && !view.disputes(&node, copy));
    } else if state == Diverged {
        // The one difference: 0.9.0 could count such a copy as a good one, although each writer stops at it.
    } else if view.is_in_sync(&node) {
        assert_eq!(state == InSync, is_kin && !view.is_too_old(copy));
        assert_eq!(state == RolledBack, is_kin && view.is_too_old(copy));
    } else {
        assert_eq!(state == Disputed, is_kin && view.disputes(&node, copy));
    }
}

impl View {
    /// The rule by which release 0.9.0 deleted or reused the copy of a former member.
    pub(crate) fn supersedes(&self, copy: Position) -> bool {
        (self.history.recovered..=self.number).contains(&copy.shown.accepted)
            && self.history.kinship(copy.shown) == Kinship::Same
            && self.history.evidence.diverged.is_none()
            && self.history.evidence.reaches_back_to(copy.shown.accepted)
            && !self.has_bypassed(copy)
    }
}

/// A view for each state of the member, and each combination of events.
fn small_views() -> Vec<View> {
    let events: [fn(&mut View); 10] = [
        |view| view.history.recovered = ViewNumber(3),
        |view| view.history.checkpoint = Checkpoint(4),
        |view| view.history.evidence.resume(resumption(4)),
        |view| view.history.evidence.judged_from = None,
        |view| (1..RESUMPTIONS_MAX).for_each(|_| view.history.evidence.resume(resumption(5))),
        |view| view.history.evidence.note_resynced(ViewNumber(3)),
        |view| view.history.evidence.note_diverged(node()),
        |view| view.history.evidence.dispute(node()),
        |view| view.history.evidence.leave_unsettled(ViewNumber(4)),
        |view| view.history.evidence.has_dropped_doubts = true,
    ];
    let mut views = [IN_SYNC, MemberState::Behind, MemberState::Retired].map(plain_view).to_vec();
    for event in events {
        let mut after = views.clone();
        after.iter_mut().for_each(event);
        views.extend(after);
    }
    views
}

fn small_positions() -> Vec<Position> {
    let mut positions = Vec::new();
    for accepted in 1..=6 {
        for writer in [WRITER, Uuid::nil()] {
            for checkpoint in 1..=5 {
                let at_rest = position(accepted, writer, checkpoint);
                positions.extend([at_rest, Position { has_intents: true, ..at_rest }]);
            }
        }
    }
    positions
}

fn plain_view(state: MemberState) -> View {
    let mut view = View::example([Member::example("a", IN_SYNC), Member::example("b", state)]);
    view.number = ViewNumber(5);
    view.history.begin(ViewNumber(2), Some(WRITER));
    view
}

fn position(accepted: u64, writer: Uuid, checkpoint: u64) -> Position {
    let shown = Shown { accepted: ViewNumber(accepted), attachment: Some(writer) };
    Position { shown, checkpoint: Checkpoint(checkpoint), has_intents: false }
}

fn resumption(view: u64) -> Resumption {
    Resumption { view: ViewNumber(view), checkpoint: Checkpoint(3), is_uncompared: false }
}

fn node() -> NodeName {
    "b".parse().unwrap()
}

const WRITER: Uuid = Uuid::max();
const IN_SYNC: MemberState = MemberState::InSync(Incarnation(Uuid::nil()));
