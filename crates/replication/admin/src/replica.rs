//! The admin socket of a replica: it reports the replica's status, and releases or deletes copies on request.
//!
//! The thread that accepts writers also accepts these clients. So an answer proves that this thread is alive, which is
//! what a liveness probe wants to know.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::messages::{AdminRequest, ChangeResult, DriveChange, Failure, Lingering, Released};
use super::replica_status::ReplicaStatus;
use super::server::{AdminListener, Client};
use super::socket::SocketPlace;
use model::Incarnation;

/// The operations that a replica offers on its admin socket.
pub trait Replica: Send + Sync + 'static {
    /// Returns the state of the replica and its open copies.
    fn status(&self) -> ReplicaStatus;

    /// Closes the copy of `volume`, so that another process of the node can open it.
    ///
    /// Returns the copy's incarnation if all its data is durable. Fails if the copy is still open at `deadline`.
    fn release(&self, volume: Uuid, deadline: Instant) -> Result<Option<Incarnation>, Failure>;

    /// Deletes the copy of a volume that no longer needs it. The error is the reason for keeping the copy.
    fn delete(&self, volume: Uuid, deadline: Instant) -> Result<(), Failure>;

    fn change_drive(&self, change: DriveChange) -> Result<(), Failure>;

    /// Puts a stop off for some seconds.
    fn linger(&self) -> Lingering;
}

/// Creates the admin socket in `root`, the folder of the copies. The caller must hold that folder's lock.
pub fn listen(root: &Path) -> io::Result<AdminListener> {
    AdminListener::listen(SocketPlace::of_replica(root), true)
}

/// Accepts all waiting clients, and answers each on a thread of its own.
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
        AdminRequest::Drive(change) => client.send(&ChangeResult::from(replica.change_drive(change))),
        AdminRequest::Linger => client.send(&replica.linger()),
        AdminRequest::Presence
        | AdminRequest::Resize { .. }
        | AdminRequest::AddMember(_)
        | AdminRequest::RemoveMember { .. }
        | AdminRequest::SetLimits(_)
        | AdminRequest::Fill
        | AdminRequest::Pause
        | AdminRequest::ClaimBack
        | AdminRequest::Snapshots
        | AdminRequest::EditSnapshots { .. }
        | AdminRequest::SetPvc(_)
        | AdminRequest::SetView(_)
        | AdminRequest::Repair(_)
        | AdminRequest::SetSums { .. }
        | AdminRequest::Scrub(_) => client.refuse("a replica cannot do that: ask the process that serves the volume"),
    }
}

/// How long the connections of a copy get to finish their requests when the copy is released.
pub const RELEASE_TIME: Duration = Duration::from_secs(15);
