//! Takes up a copy that has come to this node, or back to it, during a claim.
//!
//! A writer opens its node's copy only when it claims the volume. So a thread watches for a copy in sync that the claim lacks,
//! and the next start of a guest's rings claims anew. The rings of a running guest are stopped and started for that.
//!
//! A process at rest claims nothing, because its guest may be going on elsewhere. And there is only one attempt: if the copy
//! does not open, the writer goes on reaching it through the replica.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use rustix::fs::Access;
use rustix::io::Errno;

use super::Inner;
use crate::changes::Change;
use admin::writer::Writer;
use model::{ClaimKind, ViewNumber};
use process::locks::lock;
use process::wait::{self, Wait};
use replication_io::writer::ReplicatedVolume;

/// How far the process has come with a copy on its node that its claim lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Uptake {
    #[default]
    NotDue,
    /// The last look has found the copy ready in this view. A command that has brought it may not have ended yet.
    Seen(ViewNumber),
    /// The copy has been ready in this view at two looks.
    Due(ViewNumber),
    /// A claim was ended for the copy. Until one has opened it, claims may do without it.
    Tried,
}

/// Whether this process has a user of its own, who may not write to a copy, and so reaches that through the replica.
pub fn is_closed_to_user(copy: &Path) -> bool {
    !rustix::process::geteuid().is_root() && rustix::fs::access(copy, Access::WRITE_OK) == Err(Errno::ACCESS)
}

impl Inner {
    /// Starts the thread that watches for a copy on this node, unless that thread runs or the claim is not for a guest.
    pub(super) fn watch_own_copy(self: &Arc<Self>, copies: &ReplicatedVolume) {
        if ClaimKind::of(copies.claim()) != ClaimKind::Service {
            return;
        }
        let was_watched = std::mem::replace(&mut lock(&self.state).is_own_copy_watched, true);
        if was_watched {
            return;
        }
        let inner = Arc::downgrade(self);
        if let Err(error) = thread::Builder::new().name("own-copy".to_owned()).spawn(move || watch(&inner)) {
            log::warn!("cannot start a thread that notices a new copy on this node: {error}");
            lock(&self.state).is_own_copy_watched = false;
        }
    }

    /// Ends the claim of a volume at rest, if the next claim would open the copy on this node.
    pub(super) fn end_claim_without_own_copy(&self) {
        let Uptake::Due(view) = lock(&self.state).uptake else { return };
        let Ok(_no_edits) = self.editing.try_write() else { return };
        if self.view_with_ready_copy() != Some(view) || !self.can_claim_anew() {
            return;
        }
        lock(&self.state).uptake = Uptake::Tried;
        // Until a flush succeeds, the writer may be the only one that can repeat some writes.
        let claimed = lock(&self.state).claimed.clone();
        let flushed = claimed.map_or(Ok(()), |attachment| attachment.flush());
        match flushed.and_then(|()| self.end_claim()) {
            Ok(()) => log::info!("this node has a copy in sync now: claiming the volume anew, to read from that copy"),
            Err(error) => log::warn!("cannot change over to the copy on this node: {error}"),
        }
    }

    /// Updates the [`Uptake`]. Returns true if the rings of a guest should start anew.
    fn look_at_own_copy(&self) -> bool {
        // The replica may keep its copies where this process does not look, or may not read.
        let dir = self.plan.copy.dir();
        let is_readable = || !is_closed_to_user(dir) && disk_format::read_superblock(dir).is_ok();
        let ready = self.view_with_ready_copy().filter(|_| is_readable());
        let mut state = lock(&self.state);
        state.uptake = match (state.uptake, ready) {
            (Uptake::Tried, _) => Uptake::Tried,
            (_, None) => Uptake::NotDue,
            (Uptake::Seen(seen) | Uptake::Due(seen), Some(view)) if seen == view => Uptake::Due(view),
            (_, Some(view)) => Uptake::Seen(view),
        };
        state.in_use && !state.is_for_program && matches!(state.uptake, Uptake::Due(_))
    }

    /// The view in force, if the claim lacks a copy in sync on this node, and a new claim would neither wait nor end a job.
    fn view_with_ready_copy(&self) -> Option<ViewNumber> {
        let attachment = lock(&self.state).claimed.clone()?;
        let copies = attachment.copies()?;
        let writer = copies.as_writer();
        if writer.has_local_copy() {
            return None;
        }
        let view = copies.view();
        if !view.is_in_sync(&self.plan.setup.node) {
            return None;
        }
        let is_well = copies.is_served() && copies.missing().is_empty() && copies.status().writes.is_none();
        let has_job = !writer.jobs().is_empty() || !self.plan.volume.jobs().is_empty();
        (is_well && !has_job && view.replacements().next().is_none()).then_some(view.number)
    }

    /// Whether the store of views answers, and names this process as the writer.
    fn can_claim_anew(&self) -> bool {
        self.is_last_writer().unwrap_or(false)
    }
}

/// Looks at the copy on this node, and at that of a clone's parent, from time to time, until the process has no claim.
fn watch(inner: &Weak<Inner>) {
    let mut pause = LOOK;
    loop {
        wait::pause(pause.duration());
        let Some(inner) = inner.upgrade() else { return };
        let mut state = lock(&inner.state);
        if state.claimed.is_none() {
            state.is_own_copy_watched = false;
            return;
        }
        drop(state);

        if let Some(origin) = inner.plan.volume.origin() {
            origin.close_if_outdated();
        }
        let needs_restart = inner.look_at_own_copy();
        if needs_restart
            && inner.can_claim_anew()
            && let Err(error) = inner.changes.ask(Change::RestartRings)
        {
            log::debug!("the copy on this node is taken up later: {error}");
        }
        pause = if needs_restart { RETRY } else { LOOK };
    }
}

const LOOK: Wait = Wait { real: Duration::from_secs(3), short: Duration::from_secs(1) };
/// The pause after a request to start the rings anew, which does nothing during a migration.
const RETRY: Wait = Wait { real: Duration::from_secs(30), short: Duration::from_secs(2) };
