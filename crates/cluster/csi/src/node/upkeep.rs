//! Carries out the work of upkeep that the controller [offers](crate::offers) to this node.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use uuid::Uuid;

use super::NodeService;
use crate::notices::Notice;
use crate::offers::{LeftoverOffer, OfferedPermit, TaskOffer, UpkeepOffers};
use manager::repair::Repair;
use manager::{ManagerError, Views, in_cluster};
use process::locks::lock;
use replication_io::permit::{Permit, WriteRight};
use replication_io::transport::{Moves, follow_moves};
use upkeep::{Jobs, Runner, order_writer, run_repair};

/// Follows the offers in the notices, until their sender is dropped.
pub fn follow(node: &Arc<NodeService>, notices: &Receiver<Notice>) {
    let moves = Arc::new(Mutex::new(Moves::default()));
    let for_connections = moves.clone();
    follow_moves(move || lock(&for_connections).clone());
    let mut offers = UpkeepOffers::default();
    let mut tasks = Jobs::default();
    let mut leftovers = Jobs::default();
    loop {
        match notices.recv_timeout(LOOK) {
            Ok(notice) => {
                *lock(&moves) = notice.moves.of_moved();
                offers = notice.upkeep;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let own = offers.tasks.iter().filter(|offer| *offer.task.runner.node() == node.name);
        let own: Vec<_> = own.map(|offer| (offer.task.volume, offer.clone())).collect();
        let theirs = node.clone();
        tasks.follow(&own, move |offer| carry_out(&theirs, offer));

        let own = offers.leftovers.iter().filter(|offer| offer.leftover.node == node.name);
        let own: Vec<_> = own.map(|offer| (offer.leftover.volume, offer.clone())).collect();
        let theirs = node.clone();
        leftovers.follow(&own, move |offer| delete(&theirs, &offer));
    }
}

fn carry_out(node: &NodeService, offer: TaskOffer) -> Result<(), ManagerError> {
    let TaskOffer { task, object, permit } = offer;
    let Runner::Repair { is_writer_lost, .. } = task.runner else {
        return order_writer(&node.disks.disk(&object).admin_socket(), &task.step);
    };
    let invalid = || ManagerError::Upkeep("the controller has sent no valid permit".to_owned());
    let OfferedPermit { expires_s, signature } = permit.ok_or_else(invalid)?;
    let signature = signature.0.try_into().map_err(|_| invalid())?;
    let permit = Permit { volume: task.volume, node: node.name.clone(), expires_s, signature };
    if permit.has_expired(std::time::SystemTime::now()) {
        return Err(ManagerError::Upkeep(
            "the permit has expired: if this repeats, check this node's clock".to_owned(),
        ));
    }
    let repair = Repair {
        views: views(node, &object, task.volume)?,
        node: node.name.clone(),
        tls: node.tls.clone(),
        root: node.root.clone(),
        right: WriteRight::Permit(permit),
        is_writer_lost,
    };
    run_repair(repair, &task.step)
}

fn delete(node: &NodeService, offer: &LeftoverOffer) -> Result<(), ManagerError> {
    let views = match &offer.object {
        Some(object) => Some(views(node, object, offer.leftover.volume)?),
        None => None,
    };
    offer.leftover.delete(&node.root, views, &node.tls.current())
}

/// The way to the view of `volume`, in the `Volume` with this name.
fn views(node: &NodeService, object: &str, volume: Uuid) -> Result<Views, ManagerError> {
    let name = object.parse().map_err(|error| ManagerError::Upkeep(format!("{object:?}: {error}")))?;
    let object = in_cluster(&name, &node.cluster);
    Ok(Arc::new(move || object.views(volume)))
}

/// How often the node looks whether a failed job is due again.
const LOOK: Duration = Duration::from_secs(1);
