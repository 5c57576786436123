//! Gives orders to replicas. Each has a connection of its own, which ends with the answer.
//!
//! [`order`] gives any. The other functions are for orders that several callers give.

use std::time::Instant;

use uuid::Uuid;

use super::session::Attempt;
use super::{Connection, OpenError};
use crate::proof;
use crate::wire::{FreeSpace, Opening, Order, OrderFrame, ProtocolVersion, Report, WireError};
use crypto::derive::WriterKey;
use model::{NodeName, View, ViewNumber};
use replication::message::{Examination, Welcome};
use replication::presence::Presence;
use tls::Configs;

/// Has the replica on a node carry out an order about a volume.
///
/// If the order needs a proof that this process has the volume's key, `signer` makes it for this view: see
/// [`OrderFrame`].
///
/// # Errors
///
/// [`OpenError`]. If the replica is too old for the order, [`OpenError::is_not_understood`] says so.
pub fn order(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    place: (Uuid, ViewNumber),
    order: Order,
    signer: Option<&WriterKey>,
    deadline: Instant,
) -> Result<Report, OpenError> {
    let (connection, report) = order_and_stay(address, node, configs, place, order, signer, deadline)?;
    connection.close();
    Ok(report)
}

/// As [`order`], for one after whose report the connection goes on.
pub(crate) fn order_and_stay(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    (volume, view): (Uuid, ViewNumber),
    order: Order,
    signer: Option<&WriterKey>,
    deadline: Instant,
) -> Result<(Connection, Report), OpenError> {
    let attempt = Attempt::new(address, node, deadline);
    let mut connection = attempt.connect(configs)?;
    let proof = signer.map(|key| key.sign(&proof::message(connection.exporter(), volume, view, 0, 0)));
    let answer = attempt.ask(&mut connection, &Opening::Order(OrderFrame { volume, view, proof, order }))?;
    Ok((connection, answer.into_report().ok_or_else(|| attempt.protocol(WireError::WrongAnswer))?))
}

/// Makes a copy of a volume on another node, from the content of its `volume.json` and a view. The
/// answer has the incarnation of the new copy.
pub fn create(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    superblock: Vec<u8>,
    view: &View,
    signer: Option<&WriterKey>,
    deadline: Instant,
) -> Result<Welcome, OpenError> {
    let create = Order::Create { superblock, view: Box::new(view.clone()) };
    match order(address, node, configs, (view.volume, view.number), create, signer, deadline)? {
        Report::Created(welcome) => Ok(welcome),
        _ => Err(wrong_answer(node)),
    }
}

/// Has the replica on a node delete its copy of a volume, which the view `deleted` says is deleted. Nothing else of the view is
/// sent.
///
/// # Errors
///
/// [`OpenError`]. If the node has no copy, [`OpenError::is_absent`] says so.
pub fn delete(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    deleted: &View,
    signer: Option<&WriterKey>,
    deadline: Instant,
) -> Result<(), OpenError> {
    let place = (deleted.volume, deleted.number);
    match order(address, node, configs, place, Order::Delete, signer, deadline)? {
        Report::Done => Ok(()),
        _ => Err(wrong_answer(node)),
    }
}

/// Has the replica on a node make its copy of a volume at least `size_bytes` long.
pub fn lengthen(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    place: (Uuid, ViewNumber),
    size_bytes: u64,
    signer: Option<&WriterKey>,
    deadline: Instant,
) -> Result<(), OpenError> {
    match order(address, node, configs, place, Order::Lengthen { size_bytes }, signer, deadline)? {
        Report::Done => Ok(()),
        _ => Err(wrong_answer(node)),
    }
}

/// Asks the replica on a node for the content of a volume's `volume.json`, which is not parsed here.
pub fn describe(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    volume: Uuid,
    deadline: Instant,
) -> Result<Vec<u8>, OpenError> {
    match order(address, node, configs, (volume, ViewNumber::NONE), Order::Describe, None, deadline)? {
        Report::Described { superblock } => Ok(superblock),
        _ => Err(wrong_answer(node)),
    }
}

/// Asks the replica on a node for the records of its copy of a volume, and what the copy knows of its writer.
pub fn examine(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    volume: Uuid,
    deadline: Instant,
) -> Result<(Examination, Presence), OpenError> {
    match order(address, node, configs, (volume, ViewNumber::NONE), Order::Examine, None, deadline)? {
        Report::Examined { examination, presence } if examination.view.volume == volume => Ok((examination, presence)),
        _ => Err(wrong_answer(node)),
    }
}

/// Asks the replica on a node how much room it has, and how much the copy of `volume` takes.
///
/// # Errors
///
/// [`OpenError`]. If the replica is older than version 4 of the protocol, [`OpenError::is_not_understood`] says so.
pub fn measure(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    volume: Option<Uuid>,
    deadline: Instant,
) -> Result<FreeSpace, OpenError> {
    let place = (volume.unwrap_or_default(), ViewNumber::NONE);
    match order(address, node, configs, place, Order::Measure, None, deadline)? {
        Report::Measured(room) => Ok(room),
        _ => Err(wrong_answer(node)),
    }
}

/// The newest version of the protocol that the replica on a node and this process speak.
pub fn newest_version(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    deadline: Instant,
) -> Result<ProtocolVersion, OpenError> {
    let attempt = Attempt::new(address, node, deadline);
    let mut connection = attempt.connect(configs)?;
    // Without an order the replica would log a broken connection, and this side would not learn of a refused certificate.
    let frame = OrderFrame { volume: Uuid::nil(), view: ViewNumber::NONE, proof: None, order: Order::Measure };
    match attempt.ask(&mut connection, &Opening::Order(frame)) {
        Err(error) if !error.is_not_understood() => return Err(error),
        _ => {}
    }
    let version = connection.newest_version();
    connection.close();
    Ok(version)
}

fn wrong_answer(node: &NodeName) -> OpenError {
    OpenError::Protocol { node: node.clone(), source: WireError::WrongAnswer }
}
