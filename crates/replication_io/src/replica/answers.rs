//! The replica's answers to requests on its admin socket.

use std::time::{Instant, SystemTime};

use uuid::Uuid;

use super::{ServerState, status};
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
        self.copies.delete(volume, deadline)?;
        log::info!("deleted the copy of volume {volume}");
        Ok(())
    }
}
