//! Decides the next step for a volume, from the volume's state alone. This module does no I/O.
//!
//! The rule is to free what no clone needs:
//!
//! - A hold is removed when its clone is filled or deleted.
//! - A hidden snapshot is dropped when no hold on it counts.
//! - A retired volume is deleted when it has neither a snapshot that users see nor a hold that counts.
//! - A deleted volume without such a hold releases its parent, and then it is destroyed.
//!
//! A parent may have hundreds of clones, and reading the record of each costs a request. So a [`State`] begins without
//! them, and the plan [asks](Step::AskClone) only for those on which its decision depends.

use uuid::Uuid;

use crate::catalog::{Life, Need, Record, Role};
use crate::holds::is_stand_in;
use disk_format::holds::Hold;
use model::{Layer, SnapshotName};

/// All that the plan knows about a volume. The holds were read after the record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    pub record: Record,
    pub holds: Vec<HoldState>,
    /// True once this run has released the parent. A repeated run releases it again, which is harmless.
    pub has_released_parent: bool,
}

/// A hold, and what is known of its clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldState {
    pub hold: Hold,
    /// `None` until the clone's record has been read.
    pub need: Option<Need>,
}

/// One thing to do for a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Read the record of the clone with this hold, and plan again.
    AskClone(Hold),
    /// Remove the hold of this clone.
    RemoveHold(Uuid),
    /// Drop this hidden snapshot.
    DropSnapshot(SnapshotName),
    /// Mark the retired volume as deleted.
    MarkDeleted,
    /// Remove the volume's own hold from its parent, and plan for the parent.
    ReleaseParent,
    /// Remove the volume's data and record.
    Destroy,
}

/// Returns the next step, or `None` if all that the volume stores is needed.
pub fn next_step(state: &State) -> Option<Step> {
    if let Some(void) = state.holds.iter().find(|held| state.is_void(held)) {
        return Some(Step::RemoveHold(void.hold.clone));
    }
    match state.record.life {
        Life::Live => next_for_snapshots(state),
        Life::Retired if state.record.snapshots_with(Role::Offered).next().is_some() => next_for_snapshots(state),
        Life::Retired => next_for_retired(state),
        Life::Deleted => next_for_deleted(state),
    }
}

fn next_for_snapshots(state: &State) -> Option<Step> {
    for snapshot in state.record.snapshots_with(Role::Hidden) {
        match demand(state.holds_on(snapshot.layer)) {
            Demand::None => return Some(Step::DropSnapshot(snapshot.name.clone())),
            Demand::DependsOn(hold) => return Some(Step::AskClone(hold)),
            Demand::Held => {}
        }
    }
    None
}

fn next_for_retired(state: &State) -> Option<Step> {
    match demand(state.holds.iter()) {
        Demand::None => Some(Step::MarkDeleted),
        Demand::DependsOn(hold) => Some(Step::AskClone(hold)),
        Demand::Held => None,
    }
}

/// A deleted volume has no writer, so it keeps all its snapshots until it goes as a whole.
fn next_for_deleted(state: &State) -> Option<Step> {
    let is_held = match demand(state.holds.iter()) {
        Demand::None => false,
        Demand::DependsOn(hold) => return Some(Step::AskClone(hold)),
        Demand::Held => true,
    };
    // The parent is released first, because a destroyed volume names no parent. A volume that stays needs its parent
    // for its own clones, unless its fill was interrupted at the very end.
    if let Some(parent) = state.record.parent
        && !state.has_released_parent
        && (!is_held || parent.is_filled && state.holds_on_lost_snapshots().next().is_none())
    {
        return Some(Step::ReleaseParent);
    }
    if is_held { None } else { Some(Step::Destroy) }
}

/// Whether any of some holds counts.
enum Demand {
    None,
    Held,
    /// No hold is known to count, and the clone of this one has not been asked.
    DependsOn(Hold),
}

/// None of the holds is void.
fn demand<'a>(holds: impl Iterator<Item = &'a HoldState>) -> Demand {
    let mut demand = Demand::None;
    for held in holds {
        if held.need.is_some() {
            return Demand::Held;
        }
        if matches!(demand, Demand::None) {
            demand = Demand::DependsOn(held.hold.clone());
        }
    }
    demand
}

impl State {
    /// The state of a volume of whose clones nothing is known yet.
    pub fn new(record: Record, holds: Vec<Hold>) -> State {
        let holds = holds.into_iter().map(|hold| HoldState { hold, need: None }).collect();
        State { record, holds, has_released_parent: false }
    }

    /// Notes the answer to [`Step::AskClone`].
    pub fn note_need(&mut self, clone: Uuid, need: Need) {
        if let Some(held) = self.holds.iter_mut().find(|held| held.hold.clone == clone) {
            held.need = Some(need);
        }
    }

    /// Notes that the hold of a clone is gone, or does not count.
    pub fn forget_hold(&mut self, clone: Uuid) {
        self.holds.retain(|held| held.hold.clone != clone);
    }

    /// The holds on the snapshot with this layer.
    pub fn holds_on(&self, layer: Layer) -> impl Iterator<Item = &HoldState> {
        self.holds.iter().filter(move |held| held.hold.layer == layer)
    }

    /// The holds on snapshots that the record lacks.
    pub fn holds_on_lost_snapshots(&self) -> impl Iterator<Item = &HoldState> {
        self.holds.iter().filter(|held| !self.has_snapshot_of(held))
    }

    /// Whether a node that has not answered may know more of the volume than its record does.
    pub fn has_stand_in(&self) -> bool {
        self.holds.iter().any(|held| is_stand_in(&held.hold))
    }

    fn has_snapshot_of(&self, held: &HoldState) -> bool {
        self.record.snapshots.iter().any(|record| record.snapshot.layer == held.hold.layer)
    }

    /// Whether a hold keeps nothing that its clone could read.
    fn is_void(&self, held: &HoldState) -> bool {
        if held.need == Some(Need::Over) {
            return true;
        }
        // Until the volume is deleted, its record may just be outdated.
        let awaits_snapshot = self.record.may_get_snapshots_back && held.need != Some(Need::NotFound);
        self.record.life == Life::Deleted && !self.has_snapshot_of(held) && !awaits_snapshot && !self.has_stand_in()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{ParentRecord, SnapshotRecord};
    use model::Snapshot;

    /// A volume whose snapshots have the layers 1, 2 and so on.
    fn volume(life: Life, roles: &[Role]) -> State {
        let mut snapshots = Vec::new();
        for (layer, role) in (1..).zip(roles) {
            let snapshot =
                Snapshot { layer: Layer(layer), name: name(layer), taken_s: 0, size_bytes: 512, committed: None };
            snapshots.push(SnapshotRecord { snapshot, role: *role });
        }
        State::new(Record { id: Uuid::nil(), life, snapshots, may_get_snapshots_back: false, parent: None }, Vec::new())
    }

    fn name(layer: u64) -> SnapshotName {
        format!("s{layer}").parse().unwrap()
    }

    fn add_hold(state: &mut State, layer: u64, need: Option<Need>) -> Hold {
        let hold = Hold { clone: Uuid::new_v4(), layer: Layer(layer), place: None };
        state.holds.push(HoldState { hold: hold.clone(), need });
        hold
    }

    #[test]
    fn only_a_hidden_snapshot_without_a_hold_is_dropped() {
        let roles = [Role::Offered, Role::Temporary, Role::Hidden, Role::Hidden, Role::BeingTaken];
        let mut state = volume(Life::Live, &roles);
        add_hold(&mut state, 3, Some(Need::NotFound));
        assert_eq!(next_step(&state), Some(Step::DropSnapshot(name(4))));
        add_hold(&mut state, 4, Some(Need::Unknown));
        assert_eq!(next_step(&state), None);
    }

    #[test]
    fn clones_are_asked_only_until_one_needs_the_snapshot() {
        let mut state = volume(Life::Live, &[Role::Offered, Role::Hidden]);
        add_hold(&mut state, 1, None);
        let filled = add_hold(&mut state, 2, None);
        let unfilled = add_hold(&mut state, 2, None);
        add_hold(&mut state, 2, None);

        assert_eq!(next_step(&state), Some(Step::AskClone(filled.clone())));
        state.note_need(filled.clone, Need::Over);
        assert_eq!(next_step(&state), Some(Step::RemoveHold(filled.clone)));
        state.forget_hold(filled.clone);
        assert_eq!(next_step(&state), Some(Step::AskClone(unfilled.clone())));
        state.note_need(unfilled.clone, Need::Unfilled { name: None, filled_bytes: 0 });
        assert_eq!(next_step(&state), None);
    }

    #[test]
    fn retired_volume_stays_for_an_offered_snapshot_or_a_hold() {
        assert_eq!(next_step(&volume(Life::Retired, &[Role::Offered])), None);
        let with_hidden = volume(Life::Retired, &[Role::Offered, Role::Hidden]);
        assert_eq!(next_step(&with_hidden), Some(Step::DropSnapshot(name(2))));

        let mut state = volume(Life::Retired, &[Role::Temporary, Role::Hidden]);
        assert_eq!(next_step(&state), Some(Step::MarkDeleted));
        add_hold(&mut state, 1, Some(Need::NotFound));
        assert_eq!(next_step(&state), None);
    }

    #[test]
    fn deleted_clone_releases_its_parent_before_it_is_destroyed() {
        let mut state = volume(Life::Deleted, &[]);
        state.record.parent = Some(ParentRecord { is_filled: false });
        assert_eq!(next_step(&state), Some(Step::ReleaseParent));
        state.has_released_parent = true;
        assert_eq!(next_step(&state), Some(Step::Destroy));
    }

    #[test]
    fn deleted_clone_that_stays_keeps_its_parent_unless_it_is_filled() {
        let mut state = volume(Life::Deleted, &[Role::Hidden, Role::Hidden]);
        add_hold(&mut state, 1, Some(Need::Unknown));
        state.record.parent = Some(ParentRecord { is_filled: false });
        assert_eq!(next_step(&state), None);

        state.record.parent = Some(ParentRecord { is_filled: true });
        assert_eq!(next_step(&state), Some(Step::ReleaseParent));
        state.has_released_parent = true;
        assert_eq!(next_step(&state), None);
    }

    #[test]
    fn deleted_volume_stays_for_a_clone_whose_snapshot_may_come_back() {
        let mut state = volume(Life::Deleted, &[]);
        state.record.may_get_snapshots_back = true;
        let hold = add_hold(&mut state, 7, None);
        assert_eq!(next_step(&state), Some(Step::AskClone(hold.clone())));
        state.note_need(hold.clone, Need::Unfilled { name: None, filled_bytes: 0 });
        state.record.parent = Some(ParentRecord { is_filled: true });
        assert_eq!(next_step(&state), None);
        state.note_need(hold.clone, Need::NotFound);
        assert_eq!(next_step(&state), Some(Step::RemoveHold(hold.clone)));
    }

    #[test]
    fn hold_on_a_lost_snapshot_is_removed_only_from_a_deleted_volume() {
        let mut state = volume(Life::Live, &[Role::Offered]);
        let hold = add_hold(&mut state, 7, None);
        assert_eq!(next_step(&state), None);
        state.record.life = Life::Deleted;
        assert_eq!(next_step(&state), Some(Step::RemoveHold(hold.clone)));
    }
}
