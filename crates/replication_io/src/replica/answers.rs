//! The replica's answers to requests on its admin socket.

use std::time::{Instant, SystemTime};

use uuid::Uuid;

use super::refusal_log::Denied;
use super::{ServerState, status};
use crate::copy::recorded_view;
use admin::messages::Failure;
use admin::replica::Replica;
use admin::replica_status::ReplicaStatus;
use model::Incarnation;

impl Replica for ServerState {
    fn status(&self) -> ReplicaStatus {
        status::of(self, SystemTime::now())
    }

    fn release(&self, volume: Uuid, deadline: Instant) -> Result<Option<Incarnation>, Failure> {
        let released = self.copies.release(volume, deadline);
        let incarnation = released.map_err(|_| "the copy is still in use: try again")?;
        log::info!("volume {volume}: closed the copy for another process of this node");
        Ok(incarnation)
    }

    fn delete(&self, volume: Uuid, deadline: Instant) -> Result<(), Failure> {
        self.delete_copy(volume, deadline)?;
        log::info!("deleted the copy of volume {volume}");
        Ok(())
    }
}

impl ServerState {
    /// Deletes a copy, and keeps what its records say of the drive.
    pub(super) fn delete_copy(&self, volume: Uuid, deadline: Instant) -> Result<(), Denied> {
        let dir = self.copies.dir(volume);
        if let Ok(Some(view)) = recorded_view(&dir, volume) {
            self.drive.rot.learn_from(&dir, &view, &self.tls.current().names);
        }
        self.copies.delete(volume, deadline)
    }
}
