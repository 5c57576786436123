//! The ownership of a served snapshot. No guest can change a snapshot, so any number of processes may serve it, and a
//! claim takes nothing from others.

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use super::contract::{ChangeError, ClaimError, Description, Guest, Ownership};
use volume::attachment::Attachment;
use volume::snapshot::SnapshotContent;

/// A snapshot that this process serves read-only.
///
/// It has no admin socket, because commands that look for the process of a volume must not find this one.
pub struct ServedSnapshot {
    attachment: Arc<Attachment>,
    modified: Option<SystemTime>,
}

impl ServedSnapshot {
    /// Puts a snapshot in service. Fails if its threads cannot be started.
    pub fn new(snapshot: &SnapshotContent) -> io::Result<ServedSnapshot> {
        Ok(ServedSnapshot { attachment: Arc::new(Attachment::of_snapshot(snapshot)?), modified: snapshot.modified() })
    }
}

impl Ownership for ServedSnapshot {
    fn claim(&self, _: Guest, _: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError> {
        Ok(self.attachment.clone())
    }

    fn rest(&self, _: Arc<Attachment>) -> io::Result<()> {
        Ok(())
    }

    fn resize(&self, _: u64) -> Result<(), ChangeError> {
        Err(ChangeError::ReadOnly)
    }

    fn describe(&self) -> Result<Description, ClaimError> {
        // The files on this node say nothing about the snapshot: they may be behind, and have later layers.
        Ok(Description { modified: self.modified, allocated_bytes: None })
    }

    fn close(&self) -> io::Result<()> {
        Ok(())
    }
}
