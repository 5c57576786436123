//! Gets the snapshots of a backup taken and deleted, by orders to the node that serves the volume.

use std::thread;
use std::time::{Duration, Instant};

use tonic::{Code, Status};

use crate::controller::ControllerService;
use crate::controller::snapshots::SnapshotId;
use manager::operations::backup::SnapshotEditor;
use manager::{Handle, ManagerError};
use model::SnapshotName;
use view_store::kubernetes::VolumeName;

/// The [`SnapshotEditor`] for one volume of a cluster. A mounted file system is frozen for each snapshot.
pub(super) struct ByOrders<'a> {
    pub service: &'a ControllerService,
    pub volume: &'a VolumeName,
}

impl SnapshotEditor for ByOrders<'_> {
    fn take(&self, _: &Handle, name: &SnapshotName) -> Result<(), ManagerError> {
        let id = SnapshotId { volume: self.volume.clone(), name: name.clone() };
        repeat(|| self.service.take_snapshot(&id, Instant::now()).map(drop))
    }

    fn delete(&self, _: &Handle, name: &SnapshotName) -> Result<(), ManagerError> {
        let id = SnapshotId { volume: self.volume.clone(), name: name.clone() };
        repeat(|| self.service.remove_snapshot(&id, Instant::now()))
    }

    fn names(&self, _: &Handle) -> Result<Vec<SnapshotName>, ManagerError> {
        let found = self.service.with_copies(self.volume).map_err(failure)?;
        let Some((_, view)) = found else { return Ok(Vec::new()) };
        Ok(view.committed_snapshots().map(|snapshot| snapshot.name.clone()).collect())
    }
}

/// Repeats an edit after a failure that may pass, as the sidecars repeat their calls.
fn repeat(edit: impl Fn() -> Result<(), Status>) -> Result<(), ManagerError> {
    for _ in 1..ATTEMPTS {
        match edit() {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Aborted) => {
                log::warn!("{}. Trying again", status.message());
                thread::sleep(PAUSE);
            }
            result => return result.map_err(failure),
        }
    }
    edit().map_err(failure)
}

fn failure(status: Status) -> ManagerError {
    ManagerError::Order(status.message().into())
}

const ATTEMPTS: usize = 3;
const PAUSE: Duration = Duration::from_secs(2);
