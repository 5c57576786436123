//! Drops the hidden snapshots of a replicated volume once no clone needs them.
//!
//! Clones run on any node and cannot reach this process. So it looks at their [holds](view_store::holds) from time to time, while it
//! has the volume and that has hidden snapshots.

use std::sync::mpsc::channel;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::Inner;
use admin::snapshots::{CloneStatus, SnapshotFailure};
use disk_format::holds::Hold;
use model::{Snapshot, SnapshotName};
use process::locks::{lock, unpoisoned};
use replication_io::writer::ReplicatedVolume;
use view_store::ViewStore;
use view_store::holds::{Need, unneeded};

impl Inner {
    /// Drops what no clone needs. It holds what `guard` returns while it changes the view.
    pub(super) fn collect<G>(&self, copies: &ReplicatedVolume, guard: impl Fn() -> G) {
        let view = copies.view();
        let dropped = unneeded(&mut *(self.plan.views)(), &view).map_err(SnapshotFailure::other).and_then(|all| {
            all.into_iter().try_for_each(|snapshot| {
                let _guard = guard();
                copies.drop_snapshot(&snapshot.name).map(drop)
            })
        });
        if let Err(error) = dropped {
            log::warn!("a deleted snapshot keeps its space for now: {error}");
        }
    }

    /// Has a thread look after the hidden snapshots, if there are some.
    pub(super) fn collect_later(self: &Arc<Self>, copies: &ReplicatedVolume) {
        if !has_hidden(copies) || std::mem::replace(&mut lock(&self.state).is_collecting, true) {
            return;
        }
        let inner = Arc::downgrade(self);
        if let Err(error) = thread::Builder::new().name("collect".to_owned()).spawn(move || look_after(&inner)) {
            log::warn!("cannot start a thread for deleted snapshots: {error}");
            lock(&self.state).is_collecting = false;
        }
    }
}

fn look_after(inner: &Weak<Inner>) {
    thread::sleep(LOOK);
    let Some(inner) = inner.upgrade() else { return };
    let claimed = || lock(&inner.state).claimed.clone();
    if let Some(copies) = claimed().as_ref().and_then(|claimed| claimed.copies()).filter(|copies| copies.is_served()) {
        inner.collect(copies, || unpoisoned(inner.editing.write()));
    }
    lock(&inner.state).is_collecting = false;
    claimed().iter().filter_map(|claimed| claimed.copies()).for_each(|copies| inner.collect_later(copies));
}

fn has_hidden(copies: &ReplicatedVolume) -> bool {
    copies.view().snapshots.iter().any(Snapshot::is_hidden)
}

/// As [`Snapshots::clones`](admin::snapshots::Snapshots::clones), for the volume with this store. It answers within seconds.
pub fn clones(mut views: Box<dyn ViewStore>) -> Option<Vec<(SnapshotName, CloneStatus)>> {
    let (deadline, (answer, answered)) = (Instant::now() + ASKING_TIME, channel());
    let mut find = move || {
        let (holds, view) = (views.holds().ok()?, views.read().ok()?);
        let status = |hold: &Hold| {
            let clone = match if Instant::now() < deadline { views.need(hold) } else { Need::Unknown } {
                Need::Unfilled(clone) => Some(clone),
                Need::Unknown => None,
                Need::Over => return None,
            };
            let named = clone.as_ref().and_then(|clone| clone.name.clone()).map(String::from);
            let name = named.or(hold.place.clone()).unwrap_or_else(|| hold.clone.to_string());
            let filled_bytes = clone.and_then(|clone| clone.origin).map(|origin| origin.filled_bytes);
            let snapshot = view.snapshots.iter().find(|snapshot| snapshot.layer == hold.layer)?;
            Some((snapshot.name.clone(), CloneStatus { volume: hold.clone, name, filled_bytes }))
        };
        Some(holds.iter().filter_map(status).collect())
    };
    thread::Builder::new().name("clones".to_owned()).spawn(move || answer.send(find())).ok()?;
    answered.recv_timeout(ANSWER_TIME).ok()?
}

const LOOK: Duration = Duration::from_secs(10);
/// Later clones are listed without their state.
const ASKING_TIME: Duration = Duration::from_secs(2);
/// Less than a client of the admin socket waits.
const ANSWER_TIME: Duration = Duration::from_secs(3);
