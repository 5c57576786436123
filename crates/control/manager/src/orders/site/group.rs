//! Sends the orders for the snapshots of several volumes to the host that serves them all, which takes them at one instant.

use super::courier::{ORDER_TIME, Trip};
use super::wire::{GroupLetter, Letter, Reply};
use crate::orders::instant::{Taken, WantedSnapshot};
use crate::orders::{Delivery, Errand, Missed, Order, Outcome, Refusal};
use crate::{Handle, Kind};
use admin::snapshots::SnapshotEdit;
use model::NodeName;

/// Why a host has not answered with snapshots.
#[derive(Debug, thiserror::Error)]
pub enum GroupMiss {
    #[error("the volumes are not served on one node")]
    NoCommonNode,
    #[error(
        "node {0} takes no order for several disks: that needs sealblk-upkeep or sealblk-csi of 0.10 or later there"
    )]
    EarlierRelease(NodeName),
    #[error("their order has not arrived. {0}")]
    Missed(Box<Missed>),
    #[error("node {node} has not carried their order out: {refusal}")]
    Refused { node: NodeName, refusal: Refusal },
}

/// Has the other host that serves these volumes take their snapshots. Returns one answer for each.
pub(in crate::orders) fn order_together(wanted: &[WantedSnapshot<'_>]) -> Result<Vec<Taken>, GroupMiss> {
    let trips: Option<Vec<Trip<'_>>> = wanted.iter().map(|snapshot| trip_of(snapshot.volume)).collect();
    let trips = trips.unwrap_or_default();
    let first = trips.first().filter(|first| trips.iter().all(|trip| trip.node == first.node));
    let first = first.ok_or(GroupMiss::NoCommonNode)?;
    let node = first.node.clone();
    let missed = |missed| match missed {
        Missed::NoService { node } => GroupMiss::EarlierRelease(node),
        missed => GroupMiss::Missed(Box::new(missed)),
    };
    let mut line = first.reach().map_err(missed)?;
    let mut group = Vec::new();
    for (trip, snapshot) in trips.iter().zip(wanted) {
        let proof = trip.prove(&line).map_err(|error| missed(trip.unprepared(error)))?;
        let order = Order::EditSnapshots(SnapshotEdit::Take(snapshot.name.clone()));
        group.push(Letter { volume: trip.replicated.id, proof, order });
    }
    let sent = line.tls().stream.set_read_timeout(Some(ORDER_TIME)).and_then(|()| line.send(&GroupLetter { group }));
    let refusal = match sent.and_then(|()| line.receive()) {
        Ok(Reply::Taken(taken)) if taken.len() == wanted.len() => return Ok(taken),
        Ok(Reply::Refused(Refusal::UnknownOrder)) => return Err(GroupMiss::EarlierRelease(node)),
        Ok(Reply::Refused(refusal)) => refusal,
        Ok(_) => Refusal::WrongAnswer,
        Err(error) => Refusal::Silent(error.to_string()),
    };
    Err(GroupMiss::Refused { node, refusal })
}

/// Whether another host says that a guest is using a volume there. Fails if the host that the view names cannot be asked.
pub(in crate::orders) fn is_used_elsewhere(volume: &Handle) -> Result<bool, Missed> {
    let Some(trip) = trip_of(volume) else { return Ok(false) };
    let delivered = trip.deliver(&Errand::new(volume, &Order::Status, &|_| true), trip.reach()?);
    Ok(matches!(delivered, Ok(Delivery::Done(Outcome::Status(status))) if status.device.machine.is_some()))
}

/// `None` unless the view of a volume names another host as its server.
fn trip_of(volume: &Handle) -> Option<Trip<'_>> {
    let Ok(Kind::Copies(replicated)) = volume.kind() else { return None };
    Trip::to_writer(volume, replicated, &replicated.view().ok()?)
}
