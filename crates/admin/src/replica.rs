//! What a replica answers on its admin socket: its status, and requests to give a copy up.
//!
//! The thread that accepts writers accepts these clients too. So an answer shows that it is alive, which is what probes
//! ask for.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::messages::{AdminRequest, ChangeResult, Failure, Released};
use super::replica_status::ReplicaStatus;
use super::server::{AdminListener, Client};
use super::socket::SocketPlace;
use model::Incarnation;

/// The replica of a node.
pub trait Replica: Send + Sync + 'static {
    /// The state of its copies.
    fn status(&self) -> ReplicaStatus;

    /// Closes the copy of a volume, so that another process of the node can open it. Returns the copy's incarnation, if
    /// everything is on the disk.
    ///
    /// # Errors
    ///
    /// The reason if it is still open at the deadline.
    fn release(&self, volume: Uuid, deadline: Instant) -> Result<Option<Incarnation>, Failure>;

    /// Deletes the copy of a volume that does not need it.
    ///
    /// # Errors
    ///
    /// The reason for keeping it.
    fn delete(&self, volume: Uuid, deadline: Instant) -> Result<(), Failure>;
}

/// Listens in the folder of the copies, of which the caller holds the lock.
pub fn listen(root: &Path) -> io::Result<AdminListener> {
    AdminListener::listen(SocketPlace::of_replica(root), true)
}

/// Starts a thread for each client that waits.
pub fn serve(listener: &AdminListener, replica: &Arc<impl Replica>) {
    while let Some(client) = listener.accept() {
        let replica = replica.clone();
        let serve = move || client.serve(|client, request| answer(client, request, &*replica));
        if let Err(error) = thread::Builder::new().name("admin".to_owned()).spawn(serve) {
            log::warn!("cannot start a thread for a client of the admin socket: {error}");
        }
    }
}

fn answer(client: &Client, request: AdminRequest, replica: &impl Replica) -> io::Result<()> {
    let deadline = Instant::now() + RELEASE_TIME;
    match request {
        AdminRequest::Status => client.send(&replica.status()),
        AdminRequest::Release { volume, .. } => match replica.release(volume, deadline) {
            Ok(incarnation) => client.send(&Released { outcome: ChangeResult::Done, incarnation }),
            Err(error) => client.send(&ChangeResult::from(Err(error))),
        },
        AdminRequest::Delete { volume } => client.send(&ChangeResult::from(replica.delete(volume, deadline))),
        AdminRequest::Presence
        | AdminRequest::Resize { .. }
        | AdminRequest::AddMember(_)
        | AdminRequest::RemoveMember { .. }
        | AdminRequest::SetLimits(_)
        | AdminRequest::Fill
        | AdminRequest::Snapshots
        | AdminRequest::EditSnapshots { .. }
        | AdminRequest::SetPvc(_)
        | AdminRequest::SetView(_)
        | AdminRequest::Scrub(_) => client.refuse("a replica cannot do that: ask the process that serves the volume"),
    }
}

/// How long the connections of a copy have to finish what is in flight.
pub const RELEASE_TIME: Duration = Duration::from_secs(15);
