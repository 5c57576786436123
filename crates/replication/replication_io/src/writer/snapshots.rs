//! Takes and deletes snapshots of a replicated volume that this process serves.
//!
//! The [`Writer`](replication::writer::Writer) does both by changing the view. A stored view cannot be taken back, so
//! before a snapshot each copy first creates the files that it will need.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use super::ReplicatedVolume;
use super::connector::Connector;
use super::damage_watch::recheck_lost;
use super::members::{EDIT_TIME, MembersError};
use crate::measure;
use crate::transport::{OrderScope, order};
use crate::wire::{Order, Report};
use admin::snapshots::{Cause, PREPARATION_TIME, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots, now_s};
use disk_format::layers::SnapshotError;
use disk_format::{LockMode, Store};
use model::{Member, SnapshotName, ViewNumber};
use replication::writer::{EditRefusal, MemberEdit};

impl Snapshots for ReplicatedVolume {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        Ok(measure::snapshots(&self.view(), self.copy.as_ref().map(|copy| copy.dir())))
    }

    /// Takes or hides a snapshot. After hiding one, the caller [drops](ReplicatedVolume::drop_snapshot) it if no clone
    /// needs it.
    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        match edit.clone() {
            SnapshotEdit::Take(name) => self.take_snapshot(&name),
            SnapshotEdit::Delete(name) | SnapshotEdit::DeleteHeld(name) => {
                self.change_snapshots(MemberEdit::HideSnapshot { name })
            }
        }
    }
}

impl ReplicatedVolume {
    /// Removes a snapshot from the view, so that the copies merge its layer. After an error the snapshot may still
    /// exist.
    pub fn drop_snapshot(&self, name: &SnapshotName) -> Result<Duration, SnapshotFailure> {
        let pause = self.change_snapshots(MemberEdit::DeleteSnapshot { name: name.clone() })?;
        recheck_lost(&self.shared);
        Ok(pause)
    }

    /// Takes a snapshot. Under a quiet guest, that may be the first thing to meet a dead drive. So a failed attempt is repeated
    /// if a probe takes some copy out of sync.
    fn take_snapshot(&self, name: &SnapshotName) -> Result<Duration, SnapshotFailure> {
        let attempt = || {
            self.prepare_snapshot()?;
            self.change_snapshots(MemberEdit::TakeSnapshot { name: name.clone(), taken_s: now_s() })
        };
        let in_sync = self.view().in_sync().count();
        let taken = attempt();
        if !matches!(taken, Err(SnapshotFailure { cause: Cause::Other, .. })) {
            return taken;
        }
        self.shared.probe_copies();
        if self.view().in_sync().count() < in_sync { attempt() } else { taken }
    }

    fn change_snapshots(&self, edit: MemberEdit) -> Result<Duration, SnapshotFailure> {
        self.shared.change_members(edit, EDIT_TIME).map_err(|error| match error {
            MembersError::Refused(EditRefusal::TooManySnapshots) => SnapshotFailure::new(Cause::Exhausted, error),
            MembersError::Refused(EditRefusal::Busy) => SnapshotFailure::new(Cause::Busy, error),
            error => SnapshotFailure::other(error),
        })
    }

    /// Asks every connected copy to create the files for a new snapshot, and waits for all. Other copies do so when
    /// they return, and so does a copy that is out of sync on a drive that hangs or fails.
    fn prepare_snapshot(&self) -> Result<(), SnapshotFailure> {
        if self.connector.right.is_certificate() {
            return Err(SnapshotError::NotEncrypted.into());
        }
        let (view, mut waiting) = self.shared.look(|state| (state.writer.view().number, state.linked_members()));
        let start = Instant::now();
        let deadline = start + PREPARATION_TIME;
        let (answer, answers) = channel();
        for member in waiting.clone() {
            let connector = self.connector.clone();
            let answer = answer.clone();
            let dir = match &self.copy {
                Some(copy) if member.node == connector.writer.node => Some(copy.dir().to_owned()),
                _ => None,
            };
            // The thread is never joined, because a disk may hang.
            let prepare = move || {
                let prepared = match dir {
                    Some(dir) => prepare_copy(&dir).map_err(SnapshotFailure::from),
                    None => prepare_member(&connector, &member, view, deadline),
                };
                let _ = answer.send((member.node, prepared));
            };
            thread::Builder::new().name("prepare".to_owned()).spawn(prepare).map_err(SnapshotFailure::other)?;
        }
        while !waiting.is_empty() {
            let needed = waiting.iter().find(|member| self.view().is_in_sync(&member.node));
            let patience = if needed.is_some() { PREPARATION_TIME } else { OUT_OF_SYNC_TIME };
            let Ok((node, prepared)) = answers.recv_timeout(patience.saturating_sub(start.elapsed())) else {
                let Some(slow) = needed else { break };
                return Err(SnapshotFailure::other(EditRefusal::SlowCopy(slow.node.clone())));
            };
            if let Err(failure) = prepared
                && (failure.cause != Cause::Other || self.view().is_in_sync(&node))
            {
                return Err(SnapshotFailure::new(failure.cause, format!("on node {node}: {failure}")));
            }
            waiting.retain(|member| member.node != node);
        }
        Ok(())
    }
}

/// Creates the files for the next snapshot in the copy in `dir`. Another process may have the copy open.
pub(crate) fn prepare_copy(dir: &Path) -> Result<(), SnapshotError> {
    Store::open(dir, LockMode::Inspect)?.prepare_snapshot()
}

/// Asks the replica of another node to create the files for the next snapshot.
fn prepare_member(
    connector: &Arc<Connector>,
    member: &Member,
    view: ViewNumber,
    deadline: Instant,
) -> Result<(), SnapshotFailure> {
    let address = connector.resolve(member);
    let configs = connector.tls.current();
    let scope = OrderScope { volume: connector.volume, view };
    match order(&address, &member.node, &configs, scope, Order::PrepareSnapshot, &connector.right, deadline) {
        Ok(Report::Unprepared(failure)) => Err(failure),
        Ok(_) => Ok(()),
        Err(error) if error.is_not_understood() || error.is_too_old() => {
            Err(SnapshotFailure::new(Cause::Unfit, "its sealblk knows no snapshots: upgrade it to 0.5 or later"))
        }
        Err(error) => Err(SnapshotFailure::other(error)),
    }
}

/// How long a snapshot waits for the preparation of a copy that is out of sync.
const OUT_OF_SYNC_TIME: Duration = Duration::from_secs(2);
