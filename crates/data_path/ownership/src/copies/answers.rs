//! Answers the admin requests of a process with a replicated volume, whether or not it has claimed the volume.
//!
//! Another process may ask for the copy on this node at any time. It gets the copy while no guest runs here, or once it
//! has replaced this process as the writer. That ends this process's claim.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Inner;
use crate::changes::Change;
use admin::integrity::Integrity;
use admin::messages::{Failure, Successor, WriterPresence};
use admin::snapshots::{CloneStatus, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots};
use admin::volume_status::{ReplicationStatus, StatusSource};
use admin::writer::Process;
use block_io::pass::JobStatus;
use block_io::pause::Pauses;
use block_io::statistics::{DeviceStatus, PvcRef};
use block_io::throttle::IoLimits;
use model::{Incarnation, SnapshotName};
use process::locks::lock;

/// The admin socket's handle of the process. It is weak, so that clients do not keep an ending process alive.
pub struct Answers(pub Weak<Inner>);

impl Snapshots for Answers {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        self.0.upgrade().ok_or_else(|| SnapshotFailure::other("this process is stopping"))?.snapshots()
    }

    fn clones(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        self.0.upgrade()?.plan.clones.list()
    }

    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        let inner = self.0.upgrade().ok_or_else(|| SnapshotFailure::other("this process is stopping"))?;
        if let Some(edited) = inner.edit_if_claimed(edit) {
            // The guest needs a new claim to go on, and the store may be away by then.
            if inner.is_mark_of_snapshot()
                && let Err(error) = inner.changes.ask(Change::ClaimBack)
            {
                log::warn!("the volume is claimed anew only when its virtual machine goes on: {error}");
            }
            return edited;
        }
        // Only the thread that serves the VMM may claim the volume.
        inner.changes.ask(Change::Snapshots(edit.clone()))?;
        Ok(Duration::ZERO)
    }
}

impl Process for Answers {
    fn device(&self) -> Option<DeviceStatus> {
        Some(self.0.upgrade()?.plan.volume.device_status())
    }

    fn set_limits(&self, change: IoLimits) -> Result<(), Failure> {
        let inner = self.0.upgrade().ok_or("this process is stopping")?;
        Ok(inner.plan.volume.throttle().change(change)?)
    }

    fn pauses(&self) -> Option<Arc<Pauses>> {
        Some(self.0.upgrade()?.plan.volume.pauses().clone())
    }

    fn set_pvc(&self, pvc: PvcRef) {
        self.0.upgrade().inspect(|inner| inner.plan.volume.set_pvc(Some(pvc)));
    }

    fn status(&self) -> Result<Option<ReplicationStatus>, Failure> {
        let inner = self.0.upgrade().ok_or("this process is stopping")?;
        let (_, view) = inner.load()?;
        if view.origin.is_none() {
            // Another host may have filled the clone.
            inner.plan.volume.follow_origin(None)?;
        }
        let writes = inner.check_fence(&view).err().map(|fence| format!("fail, as {fence}"));
        Ok(Some(ReplicationStatus { source: StatusSource::Standby, writes, ..ReplicationStatus::of_store(&view) }))
    }

    fn integrity(&self) -> Option<Integrity> {
        let (_, view) = self.0.upgrade()?.load().ok()?;
        Some(Integrity::of_view(&view))
    }

    fn claim_back(&self) -> Result<(), Failure> {
        let inner = self.0.upgrade().ok_or("this process is stopping")?;
        let (_, view) = inner.load()?;
        if inner.is_displaced_by_command(&view) {
            // Only the thread that serves the VMM may claim the volume.
            inner.changes.ask(Change::ClaimBack)?;
        }
        Ok(())
    }

    fn presence(&self) -> WriterPresence {
        let Some(inner) = self.0.upgrade() else { return WriterPresence { attachment: None, guest_is_running: false } };
        let state = lock(&inner.state);
        let attachment = state.claimed.as_ref().map(|claimed| claimed.claim());
        WriterPresence { attachment, guest_is_running: state.in_use }
    }

    fn resize(&self, size_bytes: u64) -> Result<(), Failure> {
        let inner = self.0.upgrade().ok_or("this process is stopping")?;
        inner.changes.ask(Change::Resize(size_bytes))?;
        Ok(())
    }

    fn jobs(&self) -> Vec<JobStatus> {
        self.0.upgrade().map(|inner| inner.plan.volume.jobs()).unwrap_or_default()
    }

    fn fill(&self) -> Result<(), Failure> {
        let inner = self.0.upgrade().ok_or("this process is stopping")?;
        let claim = lock(&inner.state).claimed.as_ref().map(|claimed| claimed.claim());
        let stored_origin = || {
            let (_, view) = inner.load().ok()?;
            // A writer goes by its own view, which may be ahead of the stored one or behind it. Only the store tells
            // whether this process is still the writer: at rest, it may not have heard of its successor.
            let is_writer = view.writer.as_ref().is_some_and(|writer| Some(writer.attachment) == claim);
            if is_writer {
                return None;
            }
            Some(view.origin.map(|origin| *origin))
        };
        Ok(inner.plan.volume.fill_now(stored_origin)?)
    }

    fn release(&self, successor: Option<Successor>) -> Result<Option<Incarnation>, Failure> {
        let Some(inner) = self.0.upgrade() else { return Ok(None) };
        let releasing = lock(&inner.changing_hands);
        let state = lock(&inner.state);
        let Some(copies) = state.claimed.as_ref().and_then(|claimed| claimed.copies()) else { return Ok(None) };
        let is_replaced = successor.as_ref().is_some_and(|successor| successor.view > copies.view_number());
        if !is_replaced && state.in_use {
            return Err("a virtual machine uses the volume".into());
        }
        let is_about_to_serve = matches!(copies.wait_until_served(Duration::ZERO), Ok(false));
        if !is_replaced && (successor.is_some() || is_about_to_serve) {
            return Err("this process is about to serve the volume".into());
        }
        let claim = copies.claim();
        drop(state);
        let node = match successor {
            Some(successor) => format!(" on node {}", successor.node),
            None => String::new(),
        };
        log::info!("another process has taken over the volume{node}: this process is on standby");
        Ok(inner.let_go(&releasing, claim).and_then(|given_up| given_up.incarnation))
    }
}
