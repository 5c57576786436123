//! Tells which copies of a node no volume needs any more.

use std::path::PathBuf;

use uuid::Uuid;

use super::ManagerError;
use disk_format::{LockMode, Store};
use model::{DiskName, NodeName, Parent, View, ViewNumber};
use replication_io::copy::recorded_view;
use replication_io::replica::leftover::{Leftover, judge};
use view_store::holds::is_held;
use view_store::{RecordDamage, ViewStore, ViewStoreError};

/// A copy of this node, and whether its volume needs it.
pub struct Judged {
    pub volume: Uuid,
    /// By the last view that the copy has accepted.
    pub name: Option<DiskName>,
    pub allocated_bytes: Option<u64>,
    pub verdict: Verdict,
}

pub enum Verdict {
    Needed,
    Leftover(Leftover),
    /// No writer has used the copy, and it has no stored view. A creation that failed leaves such a copy, but the view may also be in
    /// another place.
    Empty,
    /// The reason why that cannot be known.
    Unknown(String),
}

/// Compares copies, which are in these folders of this node, with their stored views. `names` are those of the node.
///
/// # Errors
///
/// [`ManagerError::Views`] if a view cannot be read.
pub fn judge_copies(
    copies: Vec<(Uuid, PathBuf)>,
    names: &[NodeName],
    views: impl Fn(Uuid) -> Box<dyn ViewStore>,
) -> Result<Vec<Judged>, ManagerError> {
    let mut judged = Vec::new();
    for (volume, dir) in copies {
        let recorded = recorded_view(&dir, volume);
        let last = recorded.as_ref().ok().and_then(Option::as_ref);
        let name = last.and_then(|view| view.name.clone());
        let store = Store::open(&dir, LockMode::Inspect).ok();
        let has_no_data = |store: &Store| store.parts_with_data(1 << 62, u64::MAX).is_ok_and(|parts| parts.is_empty());
        let is_empty = last.is_some_and(|view| view.number == ViewNumber(1)) && store.as_ref().is_some_and(has_no_data);
        let verdict = match views(volume).read() {
            // Its last clone has not got to delete it.
            Ok(stored) if stored.is_kept && !is_held(&mut *views(volume), &stored)? => {
                Verdict::Leftover(Leftover::Deleted)
            }
            Ok(stored) => match recorded {
                Ok(Some(recorded)) => judge(&recorded, &stored, names).map_or(Verdict::Needed, Verdict::Leftover),
                _ if stored.is_deleted() => Verdict::Leftover(Leftover::Deleted),
                Ok(None) => Verdict::Unknown("it has no record of its view".to_owned()),
                Err(error) => Verdict::Unknown(error.to_string()),
            },
            // An object of a cluster has the view of one volume.
            Err(ViewStoreError::Damaged { reason: RecordDamage::OtherVolume { .. }, .. }) => continue,
            Err(ViewStoreError::NotFound { .. }) if is_empty => match last.and_then(View::parent) {
                Some(parent) if may_be_last_way_to(parent, &mut *views(parent.volume)) => Verdict::Unknown(format!(
                    "its list of copies is not there, and {} may stay only for it",
                    parent.name
                )),
                _ => Verdict::Empty,
            },
            Err(ViewStoreError::NotFound { .. }) => {
                Verdict::Unknown("its list of copies is not there, so this may be the last copy".to_owned())
            }
            Err(error) => return Err(error.into()),
        };
        let allocated_bytes = store.and_then(|store| store.allocated_bytes().ok());
        judged.push(Judged { volume, name, allocated_bytes, verdict });
    }
    Ok(judged)
}

/// Whether the snapshot may be there, but deleted. Then a clone has data that nothing else leads to, even if it was never used.
fn may_be_last_way_to(parent: &Parent, views: &mut dyn ViewStore) -> bool {
    let Ok(view) = views.read() else { return true };
    // A recovery brings deleted snapshots back, but not the key of a deleted volume.
    let is_recovered = view.history.recovered != ViewNumber::NONE;
    view.snapshots.iter().any(|snapshot| parent.is(snapshot) && (snapshot.is_hidden() || is_recovered))
}
