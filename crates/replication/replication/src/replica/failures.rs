//! What a replica does when its copy could not make a batch durable.

use super::Replica;
use crate::message::{Reply, UNLINKED};

/// Why the batch of a [`Persist`](super::ReplicaAction::Persist) is not durable, with the error number that the writer
/// is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PersistFailure {
    /// The copy could not record the view, and has the rows and the view that it had before. It goes on in its
    /// incarnation and with its session, and can be asked again.
    Refused(i32),
    /// The disk may have any part of the batch. The copy has to be opened again.
    Final(i32),
    /// The batch is written, but a file of the copy is deleted. The copy goes on, as closing it would free that file's data.
    Unlinked,
}

impl Replica {
    /// Reports that the batch of the last [`Persist`](super::ReplicaAction::Persist) could not be written.
    pub fn not_persisted(&mut self, failure: PersistFailure) {
        match failure {
            PersistFailure::Refused(errno) => {
                let Some(batch) = self.table.take_persisting() else { return };
                // The next batch was planned on top of this one.
                let next = self.table.take_next();
                self.table.restore_intents();
                self.abandon(batch, errno);
                self.abandon(next, errno);
            }
            PersistFailure::Final(errno) => {
                let Some(batch) = self.table.take_persisting() else { return };
                self.fail(errno);
                self.abandon(batch, errno);
            }
            PersistFailure::Unlinked => self.end_batch(&Reply::Failed(UNLINKED)),
        }
    }

    /// The error number with which the copy has failed, if it has.
    pub fn failure(&self) -> Option<i32> {
        self.failed
    }
}
