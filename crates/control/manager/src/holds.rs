//! The holds of clones, as the other parts of the product need them: to make a clone, to list the clones of a volume,
//! and to tell a writer which hidden snapshots it may drop.

use std::path::PathBuf;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::catalog::{Catalog, FolderCatalog, Life, Need, Record, SnapshotRecord, ViewCatalog};
use crate::collect::{Asking, read_state};
use crate::plan::{State, Step, next_step};
use crate::{ManagerError, Views};
use admin::snapshots::{CloneStatus, SnapshotFailure};
use disk_format::holds::Hold;
use model::{Layer, Parent, Snapshot, SnapshotName, View};
use ownership::clones::Clones;
use volume::VolumeError;

/// Stores the hold of a new clone on its parent, and then checks that the snapshot has not been deleted.
///
/// After an error the hold may be stored. So the caller [releases](crate::collect::release) the parent whenever the
/// clone is not made.
pub(crate) fn hold(catalog: &mut dyn Catalog, hold: &Hold, parent: &Parent) -> Result<(), ManagerError> {
    let added = catalog.add_hold(hold);
    let snapshots = match catalog.record()? {
        Some(record) => record.snapshots,
        None => Vec::new(),
    };
    if !snapshots.iter().any(|record| parent.is(&record.snapshot) && record.can_be_cloned()) {
        let reason = "that has just been deleted".to_owned();
        return Err(VolumeError::Unfit { origin: parent.name.clone(), reason }.into());
    }
    added
}

/// The hold that stands in for the clones which a silent node may have, and which the store may have lost. It keeps a `snapshot`, or
/// with `None` the whole volume. Returns `None` if no such snapshot can be cloned.
pub fn stand_in(view: &View, snapshot: Option<&SnapshotName>) -> Option<Hold> {
    let mut records = view.snapshots.iter().map(SnapshotRecord::in_cluster);
    let is_meant = |record: &SnapshotRecord| snapshot.is_none_or(|name| record.snapshot.name == *name);
    let layer = records.find(|record| record.can_be_cloned() && is_meant(record))?.snapshot.layer;
    Some(Hold { clone: Uuid::from_u64_pair(1, layer.0), layer, place: Some(STAND_IN.to_owned()) })
}

/// Whether a hold is a [stand-in](stand_in).
pub fn is_stand_in(hold: &Hold) -> bool {
    hold.place.as_deref() == Some(STAND_IN)
}

/// The hold for the clones of a snapshot that have lost their own holds. Only a person drops it.
pub fn for_unknown_clones(layer: Layer) -> Hold {
    Hold { clone: Uuid::from_u64_pair(0, layer.0), layer, place: Some("unknown".to_owned()) }
}

/// Whether a hold is [for unknown clones](for_unknown_clones).
pub fn is_for_unknown_clones(hold: &Hold) -> bool {
    *hold == for_unknown_clones(hold.layer)
}

/// Lists the clones that need snapshots of a volume, each with the name of its snapshot.
pub fn clones(catalog: &mut dyn Catalog) -> Result<Vec<(SnapshotName, CloneStatus)>, ManagerError> {
    let deadline = Instant::now() + ASKING_TIME;
    let Some(state) = read_state(catalog, Asking::AsNeeded)? else { return Ok(Vec::new()) };
    let mut clones = Vec::new();
    for SnapshotRecord { snapshot, .. } in &state.record.snapshots {
        for held in state.holds_on(snapshot.layer) {
            let need = if Instant::now() < deadline { catalog.need(&held.hold) } else { Need::Unknown };
            if need != Need::Over {
                clones.push((snapshot.name.clone(), status_of(&held.hold, &need)));
            }
        }
    }
    Ok(clones)
}

/// Describes the clone that has a hold.
pub(crate) fn status_of(hold: &Hold, need: &Need) -> CloneStatus {
    let name = hold.place.clone().unwrap_or_else(|| hold.clone.to_string());
    let mut status = CloneStatus { volume: hold.clone, name, filled_bytes: None };
    if let Need::Unfilled { name, filled_bytes } = need {
        status.filled_bytes = Some(*filled_bytes);
        if let Some(name) = name {
            status.name = name.clone();
        }
    }
    status
}

/// Whether the plan would destroy a volume now: the volume is deleted, and no clone needs it.
pub(crate) fn is_garbage(catalog: &mut dyn Catalog) -> Result<bool, ManagerError> {
    let Some(mut state) = read_state(catalog, Asking::AsNeeded)? else { return Ok(false) };
    state.has_released_parent = true;
    let step = next_change(&mut state, |hold| catalog.need(hold));
    Ok(step == Some(Step::Destroy))
}

/// The clones of a volume in one folder, for the process that has the volume's lock.
pub struct FolderClones(pub PathBuf);

impl Clones for FolderClones {
    /// Every hold counts here. The guest may be waiting, and the folder of a clone could hang or be outside the sandbox.
    fn unneeded(&self, snapshots: &[Snapshot]) -> Result<Vec<SnapshotName>, SnapshotFailure> {
        unneeded(&mut FolderCatalog::new(&self.0), snapshots, |_, _| Need::Unknown)
    }

    fn list(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        clones(&mut FolderCatalog::new(&self.0)).ok()
    }
}

/// The clones of a replicated volume, for the volume's writer and for lists.
pub struct ViewClones(pub Views);

impl Clones for ViewClones {
    /// The records of the clones decide, because a clone in a cluster has no right to remove its hold.
    fn unneeded(&self, snapshots: &[Snapshot]) -> Result<Vec<SnapshotName>, SnapshotFailure> {
        let mut catalog = ViewCatalog::for_reading(self.0.clone());
        let mut names = unneeded(&mut catalog, snapshots, |catalog, hold| catalog.need(hold))?;
        if names.is_empty() {
            return Ok(names);
        }
        // A store that has gone back in time lacks holds. Then its view lacks the hidden snapshot, too.
        let stored = (self.0)().read().map_err(SnapshotFailure::other)?;
        // A recovery adds holds before it stores the view.
        let confirmed = unneeded(&mut catalog, &stored.snapshots, |catalog, hold| catalog.need(hold))?;
        names.retain(|name| confirmed.contains(name));
        Ok(names)
    }

    /// Answers within seconds, even if the store of the views hangs.
    fn list(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        let views = self.0.clone();
        let (sender, receiver) = channel();
        let list = move || sender.send(clones(&mut ViewCatalog::for_reading(views)).ok());
        thread::Builder::new().name("clones".to_owned()).spawn(list).ok()?;
        receiver.recv_timeout(ANSWER_TIME).ok()?
    }
}

/// Runs the plan in memory for the snapshots that a writer has stored, and returns those that it would drop.
fn unneeded(
    catalog: &mut dyn Catalog,
    snapshots: &[Snapshot],
    ask: impl Fn(&dyn Catalog, &Hold) -> Need,
) -> Result<Vec<SnapshotName>, SnapshotFailure> {
    let mut names = Vec::new();
    if !snapshots.iter().any(Snapshot::is_hidden) {
        return Ok(names);
    }
    let snapshots = snapshots.iter().map(SnapshotRecord::taken).collect();
    let record = Record { id: Uuid::nil(), life: Life::Live, snapshots, may_get_snapshots_back: false, parent: None };
    let holds = catalog.all_holds().map_err(SnapshotFailure::other)?;
    let mut state = State::new(record, holds);
    while let Some(Step::DropSnapshot(name)) = next_change(&mut state, |hold| ask(catalog, hold)) {
        state.record.snapshots.retain(|record| record.snapshot.name != name);
        names.push(name);
    }
    Ok(names)
}

/// The plan's first step that is not about a hold. Holds that do not count stay stored.
fn next_change(state: &mut State, ask: impl Fn(&Hold) -> Need) -> Option<Step> {
    loop {
        match next_step(state)? {
            Step::AskClone(hold) => state.note_need(hold.clone, ask(&hold)),
            Step::RemoveHold(clone) => state.forget_hold(clone),
            step => return Some(step),
        }
    }
}

/// What lists show in the place of a clone's name.
const STAND_IN: &str = "(any on a silent node)";
/// How long a list asks clones for their state. Later clones are listed without it.
const ASKING_TIME: Duration = Duration::from_secs(2);
/// How long a list may take. A client of the admin socket waits longer.
const ANSWER_TIME: Duration = Duration::from_secs(3);
