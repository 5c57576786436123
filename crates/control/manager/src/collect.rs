//! Carries out the [plan](crate::plan) for a volume: reads the volume's [catalog](crate::catalog), and takes one step
//! after another until nothing is left to free.
//!
//! Any process may do this at any time, also several at once. A run that is killed leaves a state from which the next
//! run goes on. A process runs it when it has deleted a volume or released a parent. `sealblk volume gc` runs it on
//! request, and the CSI driver at intervals.

use uuid::Uuid;

use crate::ManagerError;
use crate::catalog::{Catalog, Destroyed, Life, Obstacle, Role};
use crate::plan::{State, Step, next_step};
use admin::snapshots::SnapshotEdit;

/// Which clones a run asks whether they still need their snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asking {
    /// Only those on which a step depends.
    AsNeeded,
    /// All clones, so that the run removes every hold that does not count, and can tell why the others stay.
    All,
}

/// What a run has done.
#[derive(Debug)]
pub struct Collection {
    /// The changes that were made, in their order.
    pub done: Vec<Step>,
    pub outcome: Outcome,
}

/// The state in which a run has left a volume.
#[derive(Debug)]
pub enum Outcome {
    /// The volume no longer exists.
    Gone(Destroyed),
    /// All that the volume still stores is needed.
    Needed(State),
    /// The volume's next step is left to another process.
    Blocked { state: State, step: Step, obstacle: Obstacle },
}

/// Frees what no clone needs of a volume. If that destroys a clone, the run goes on with the clone's parent.
pub fn collect(catalog: &mut dyn Catalog, asking: Asking) -> Result<Collection, ManagerError> {
    let mut run = Run { catalog, asking, done: Vec::new() };
    let outcome = run.take_steps()?;
    Ok(Collection { done: run.done, outcome })
}

/// Removes the hold of a clone that needs its parent no more, and frees what the parent has kept for that clone.
///
/// Only the removal can fail. If the space is not freed, this function warns, and a later run frees it.
pub fn release(parent: &mut dyn Catalog, clone: Uuid) -> Result<(), ManagerError> {
    match parent.remove_hold(clone) {
        Ok(()) => collect_or_warn(parent),
        // The process is a node of a cluster. The CSI driver finds out that the hold is over.
        Err(ManagerError::Obstacle(Obstacle::NoRight)) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Frees what no clone needs of a volume, and warns if space stays that no other process is going to free.
pub fn collect_or_warn(catalog: &mut dyn Catalog) {
    let reason = match collect(catalog, Asking::AsNeeded) {
        Ok(Collection { outcome: Outcome::Blocked { obstacle: Obstacle::NoKey, .. }, .. }) => {
            "its key is not known".to_owned()
        }
        Ok(_) => return,
        Err(error) => error.to_string(),
    };
    let volume = catalog.label();
    log::warn!("{volume} may keep space that no clone needs: {reason}. See `sealblk disk gc {volume}`");
}

/// Reads the state of a volume. Returns `None` if nothing is stored of the volume.
pub(crate) fn read_state(catalog: &mut dyn Catalog, asking: Asking) -> Result<Option<State>, ManagerError> {
    let Some(record) = catalog.record()? else { return Ok(None) };
    // Without a snapshot no hold counts, except that a stand-in keeps a retired volume.
    let may_be_held = !record.snapshots.is_empty() || record.may_get_snapshots_back || record.life == Life::Retired;
    if !may_be_held && asking == Asking::AsNeeded {
        return Ok(Some(State::new(record, Vec::new())));
    }
    let may_free = record.life != Life::Live || record.snapshots_with(Role::Hidden).next().is_some();
    let holds = if may_free { catalog.all_holds()? } else { catalog.holds()? };
    let mut state = State::new(record, holds);
    if asking == Asking::All {
        for held in &mut state.holds {
            held.need = Some(catalog.need(&held.hold));
        }
    }
    Ok(Some(state))
}

/// One run for one volume.
struct Run<'a> {
    catalog: &'a mut dyn Catalog,
    asking: Asking,
    done: Vec<Step>,
}

/// How a run goes on after a step.
enum Sequel {
    /// The state in memory is still true.
    Plan,
    /// The step has changed the record.
    Read,
    Gone(Destroyed),
}

impl Run<'_> {
    fn take_steps(&mut self) -> Result<Outcome, ManagerError> {
        while let Some(mut state) = read_state(self.catalog, self.asking)? {
            loop {
                let Some(step) = next_step(&state) else { return Ok(Outcome::Needed(state)) };
                match self.take(&step, &mut state) {
                    Ok(Sequel::Plan) => {}
                    Ok(Sequel::Read) => break,
                    Ok(Sequel::Gone(destroyed)) => return Ok(Outcome::Gone(destroyed)),
                    Err(ManagerError::Obstacle(obstacle)) => return Ok(Outcome::Blocked { state, step, obstacle }),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(Outcome::Gone(Destroyed::default()))
    }

    fn take(&mut self, step: &Step, state: &mut State) -> Result<Sequel, ManagerError> {
        // The writer has seen a hold that this run has not, such as that of a clone that is about to be refused.
        if matches!(step, Step::DropSnapshot(_) | Step::MarkDeleted) && self.done.contains(step) {
            return Err(Obstacle::Busy.into());
        }
        let sequel = match step {
            Step::AskClone(hold) => {
                state.note_need(hold.clone, self.catalog.need(hold));
                return Ok(Sequel::Plan);
            }
            Step::RemoveHold(clone) => {
                state.forget_hold(*clone);
                match self.catalog.remove_hold(*clone) {
                    Ok(()) => Sequel::Plan,
                    // The hold does not count, so it is in the way of no other step.
                    Err(ManagerError::Obstacle(_)) => return Ok(Sequel::Plan),
                    Err(error) => return Err(error),
                }
            }
            Step::DropSnapshot(name) => {
                self.catalog.delete_snapshot(&SnapshotEdit::DeleteHeld(name.clone()))?;
                Sequel::Read
            }
            Step::MarkDeleted => {
                self.catalog.mark_deleted()?;
                Sequel::Read
            }
            Step::ReleaseParent => {
                self.release_parent(state.record.id);
                state.has_released_parent = true;
                Sequel::Plan
            }
            Step::Destroy => Sequel::Gone(self.catalog.destroy()?),
        };
        self.done.push(step.clone());
        Ok(sequel)
    }

    /// A parent that cannot be reached must not keep a clone from being deleted. So a failure is only a warning.
    fn release_parent(&mut self, clone: Uuid) {
        let volume = self.catalog.label();
        let released = match self.catalog.parent() {
            Ok(Some(mut parent)) => release(&mut *parent, clone),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = released {
            log::warn!("the parent of {volume} may keep its hold: {error}. Run `sealblk disk gc` for the parent");
        }
    }
}
