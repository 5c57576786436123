//! Which [holds](disk_format::holds) on a replicated volume still count.
//!
//! A clone removes its hold when it is filled or deleted. But it may crash first, and in a cluster nodes have no right to. So the
//! clone's own view decides. A hold whose clone cannot be found counts: the clone may just be being made, or its view be lost.

use super::{ViewStore, ViewStoreError};
use model::{Snapshot, View};

/// Whether a clone needs the snapshot that it holds.
#[derive(Debug, PartialEq, Eq)]
pub enum Need {
    /// With the clone's view.
    Unfilled(Box<View>),
    Unknown,
    Over,
}

impl Need {
    pub(super) fn of(clone: View) -> Need {
        if clone.origin.as_ref().is_some_and(|origin| !origin.is_filled()) {
            Need::Unfilled(clone.into())
        } else {
            Need::Over
        }
    }
}

/// The snapshots of the view that are hidden, and that no clone needs. The view was stored before this call.
pub fn unneeded<'a>(views: &mut dyn ViewStore, view: &'a View) -> Result<Vec<&'a Snapshot>, ViewStoreError> {
    let mut hidden: Vec<_> = view.snapshots.iter().filter(|snapshot| snapshot.is_hidden()).collect();
    let holds = if hidden.is_empty() { Vec::new() } else { views.holds()? };
    hidden.retain(|snapshot| !holds.iter().any(|hold| hold.layer == snapshot.layer && views.need(hold) != Need::Over));
    Ok(hidden)
}

/// Whether a clone may need any snapshot of the view.
pub fn is_held(views: &mut dyn ViewStore, view: &View) -> Result<bool, ViewStoreError> {
    // A salvage may have lost the snapshot.
    let is_there = |layer| view.snapshots.iter().any(|snapshot| snapshot.layer == layer);
    Ok(views.holds()?.iter().any(|hold| is_there(hold.layer) && views.need(hold) != Need::Over))
}
