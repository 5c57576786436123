//! What a replica does when its copy could not make a batch durable.

use super::Replica;

/// Why the batch of a [`Persist`](super::ReplicaAction::Persist) is not durable, with the error number that the writer
/// is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PersistFailure {
    /// The copy could not record the view, and has the rows and the view that it had before. It goes on in its
    /// incarnation and with its session, and can be asked again.
    Refused(i32),
    /// The disk may have any part of the batch. The copy has to be opened again.
    Final(i32),
}

impl Replica {
    /// Reports that the batch of the last [`Persist`](super::ReplicaAction::Persist) could not be written.
    pub fn not_persisted(&mut self, failure: PersistFailure) {
        let Some(batch) = self.table.take_persisting() else { return };
        match failure {
            PersistFailure::Refused(errno) => {
                // The next batch was planned on top of this one.
                let next = self.table.take_next();
                self.table.restore_intents();
                self.abandon(batch, errno);
                self.abandon(next, errno);
            }
            PersistFailure::Final(errno) => {
                self.fail(errno);
                self.abandon(batch, errno);
            }
        }
    }

    /// The error number with which the copy has failed, if it has.
    pub fn failure(&self) -> Option<i32> {
        self.failed
    }
}
