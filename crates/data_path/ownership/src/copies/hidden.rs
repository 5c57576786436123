//! Drops the hidden snapshots of a replicated volume once no clone needs them.
//!
//! Clones run on any node and cannot reach the parent's writer. So the writer [asks](crate::clones::Clones::unneeded)
//! at intervals, for as long as it has the volume and the volume has hidden snapshots.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use super::Inner;
use admin::snapshots::SnapshotFailure;
use model::Snapshot;
use process::locks::{lock, unpoisoned};
use process::wait::{self, Wait};
use replication_io::writer::ReplicatedVolume;

impl Inner {
    /// Drops the hidden snapshots that no clone needs. Each change of the view is made under what `guard` returns.
    pub(super) fn collect<G>(&self, copies: &ReplicatedVolume, guard: impl Fn() -> G) {
        if let Err(error) = self.drop_unneeded(copies, guard) {
            log::warn!("a deleted snapshot keeps its space for now: {error}");
        }
    }

    fn drop_unneeded<G>(&self, copies: &ReplicatedVolume, guard: impl Fn() -> G) -> Result<(), SnapshotFailure> {
        for name in self.plan.clones.unneeded(&copies.view().snapshots)? {
            let _guard = guard();
            copies.drop_snapshot(&name)?;
        }
        Ok(())
    }

    /// Starts a thread that collects after an interval, if the volume has hidden snapshots and no such thread yet.
    pub(super) fn collect_later(self: &Arc<Self>, copies: &ReplicatedVolume) {
        if !copies.view().snapshots.iter().any(Snapshot::is_hidden) {
            return;
        }
        let was_collecting = std::mem::replace(&mut lock(&self.state).is_collecting, true);
        if was_collecting {
            return;
        }
        let inner = Arc::downgrade(self);
        let thread = thread::Builder::new().name("collect".to_owned());
        if let Err(error) = thread.spawn(move || collect_after_interval(&inner)) {
            log::warn!("cannot start a thread for deleted snapshots: {error}");
            lock(&self.state).is_collecting = false;
        }
    }

    /// Calls `work` with the copies, if this process has claimed the volume.
    fn with_claimed_copies(&self, work: impl FnOnce(&ReplicatedVolume)) {
        let claimed = lock(&self.state).claimed.clone();
        if let Some(attachment) = &claimed
            && let Some(copies) = attachment.copies()
        {
            work(copies);
        }
    }
}

fn collect_after_interval(inner: &Weak<Inner>) {
    wait::pause(INTERVAL.duration());
    let Some(inner) = inner.upgrade() else { return };
    inner.with_claimed_copies(|copies| {
        if copies.is_served() {
            inner.collect(copies, || unpoisoned(inner.editing.write()));
        }
    });
    lock(&inner.state).is_collecting = false;
    inner.with_claimed_copies(|copies| inner.collect_later(copies));
}

const INTERVAL: Wait = Wait { real: Duration::from_secs(10), short: Duration::from_secs(1) };
