//! Finds the size and the modification time of a replicated volume without claiming it.
//!
//! Any node may have written or grown the volume, even while this process still believes itself to be the writer. The
//! copy on this node may be missing, new or behind. So the size comes from the stored view, and the time from the
//! copies that the view calls in sync.

use std::time::{Duration, SystemTime};

use super::Inner;
use crate::contract::{ClaimError, Description};
use model::View;
use process::locks::lock;
use replication_io::measure::Measuring;
use replication_io::writer::ReplicatedVolume;

impl Inner {
    /// Describes the volume as it is now: see [`Ownership::describe`](crate::contract::Ownership::describe).
    pub(super) fn describe(&self) -> Result<Description, ClaimError> {
        let volume = &self.plan.volume;
        let state = lock(&self.state);
        let claimed = state.claimed.clone();
        let guest_runs = state.in_use && volume.statistics().machine().is_some();
        drop(state);
        if guest_runs {
            return Ok(Description { modified: None, allocated_bytes: volume.allocated_bytes() });
        }
        let view = match self.load() {
            Ok((_, view)) => view,
            // A claim at rest works without the store.
            Err(_) if claimed.is_some() => return Ok(Description::default()),
            Err(error) => return Err(ClaimError::Failed(error.into())),
        };
        if view.size_bytes > volume.size_bytes() {
            volume.set_size(view.size_bytes);
        }
        let mut description = self.ask_copies(&view);
        if let Some(claimed) = &claimed
            && let Some(copies) = claimed.copies()
            && is_new(copies, &view)
        {
            description.modified = Some(SystemTime::UNIX_EPOCH);
        }
        Ok(description)
    }

    /// Measures the copies in sync. It takes the latest time and the largest space, because a copy may have been
    /// restored from a backup unnoticed.
    fn ask_copies(&self, view: &View) -> Description {
        let measuring = Measuring {
            open: std::sync::Weak::new(),
            volume: view.volume,
            node: &self.plan.setup.node,
            dir: Some(self.plan.copy.dir()),
            configs: &self.plan.setup.tls.current(),
            timeout: ANSWER_TIME,
        };
        let in_sync = view.in_sync().map(|member| view.members[usize::from(member.0)].clone());
        let copies = measuring.copies(in_sync.collect());
        Description {
            modified: copies.iter().filter_map(|copy| copy.modified).max(),
            allocated_bytes: copies.iter().map(|copy| copy.space.copy_bytes).max(),
        }
    }
}

/// Returns true if this process is still the writer, and knows that nothing was ever written. The files of a copy that
/// has grown cannot show that.
fn is_new(copies: &ReplicatedVolume, stored: &View) -> bool {
    let is_writer = stored.writer.as_ref().is_some_and(|writer| writer.attachment == copies.claim());
    is_writer && stored.origin.is_none() && copies.is_unwritten()
}

/// The timeout for a node's answer, and so the delay of a `stat` when a node is down.
const ANSWER_TIME: Duration = Duration::from_secs(1);
