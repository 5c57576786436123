//! Sends orders to replicas. Each order has a connection of its own, which ends with the answer.
//!
//! [`order`] sends any order. The other functions wrap the orders that several callers need.

use std::time::Instant;

use uuid::Uuid;

use super::session::Attempt;
use super::{Connection, OpenError};
use crate::permit::Authority;
use crate::proof;
use crate::wire::{
    FreeSpace, InventoryPage, NewLength, Opening, Order, OrderFrame, ProtocolVersion, Report, WireError,
};
use disk_format::RecoveryRecord;
use disk_format::layers::Verified;
use model::{NodeName, View, ViewNumber};
use replication::message::{Examination, Welcome};
use replication::presence::Presence;
use tls::Configs;

/// The volume that an order concerns, and the view in which it is given.
#[derive(Clone, Copy, Debug)]
pub struct OrderScope {
    pub volume: Uuid,
    pub view: ViewNumber,
}

impl OrderScope {
    /// The scope of an order that is given in `view`.
    pub fn of(view: &View) -> OrderScope {
        OrderScope { volume: view.volume, view: view.number }
    }

    /// The scope of an order that needs no view.
    pub fn without_view(volume: Uuid) -> OrderScope {
        OrderScope { volume, view: ViewNumber::NONE }
    }
}

/// Sends an order to the replica on `node`, and returns its report.
///
/// If the order needs a proof that this process has the volume's key, the `authority` makes one for `scope`: see
/// [`OrderFrame`]. If the replica is too old for the order, the error
/// [`is_not_understood`](OpenError::is_not_understood).
pub fn order(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    scope: OrderScope,
    order: Order,
    authority: impl Authority,
    deadline: Instant,
) -> Result<Report, OpenError> {
    let (connection, report) = order_and_stay(address, node, configs, scope, order, authority, deadline)?;
    connection.close();
    Ok(report)
}

/// Sends an order as [`order`] does, and keeps the connection open after the report.
pub(crate) fn order_and_stay(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    scope: OrderScope,
    order: Order,
    authority: impl Authority,
    deadline: Instant,
) -> Result<(Connection, Report), OpenError> {
    let OrderScope { volume, view } = scope;
    let attempt = Attempt::new(address, node, deadline);
    let mut connection = attempt.connect(configs)?;
    attempt.present(&mut connection, authority.permit())?;
    let proof = authority.key().map(|key| key.sign(&proof::message(connection.exporter(), volume, view, 0, 0)));
    let answer = attempt.ask(&mut connection, &Opening::Order(OrderFrame { volume, view, proof, order }))?;
    Ok((connection, answer.into_report().ok_or_else(|| attempt.protocol(WireError::WrongAnswer))?))
}

/// Orders the replica on `node` to create a copy, from the content of a `volume.json` and a view. The answer contains
/// the new copy's incarnation.
pub fn create(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    superblock: Vec<u8>,
    view: &View,
    authority: impl Authority,
    deadline: Instant,
) -> Result<Welcome, OpenError> {
    let create = Order::Create { superblock, view: Box::new(view.clone()) };
    match order(address, node, configs, OrderScope::of(view), create, authority, deadline)? {
        Report::Created(welcome) => Ok(welcome),
        _ => Err(wrong_answer(node)),
    }
}

/// Orders the replica on `node` to delete its copy of the volume that the view `deleted` has deleted. Only that view's
/// number is sent.
///
/// If the node has no copy, the error [`is_absent`](OpenError::is_absent).
pub fn delete(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    deleted: &View,
    authority: impl Authority,
    deadline: Instant,
) -> Result<(), OpenError> {
    match order(address, node, configs, OrderScope::of(deleted), Order::Delete, authority, deadline)? {
        Report::Done => Ok(()),
        _ => Err(wrong_answer(node)),
    }
}

/// Orders the replica on `node` to extend its copy to at least this length.
pub fn lengthen(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    scope: OrderScope,
    length: NewLength,
    authority: impl Authority,
    deadline: Instant,
) -> Result<(), OpenError> {
    match order(address, node, configs, scope, Order::Lengthen(length), authority, deadline)? {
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
    match order(address, node, configs, OrderScope::without_view(volume), Order::Describe, None, deadline)? {
        Report::Described { superblock } => Ok(superblock),
        _ => Err(wrong_answer(node)),
    }
}

/// Orders the replica on `node` to store the recovery record of a volume.
///
/// If the replica is of 0.9.0 or older, the error [`is_not_understood`](OpenError::is_not_understood).
pub fn keep_record(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    volume: Uuid,
    record: RecoveryRecord,
    authority: impl Authority,
    deadline: Instant,
) -> Result<(), OpenError> {
    let scope = OrderScope::without_view(volume);
    match order(address, node, configs, scope, Order::KeepRecord(record), authority, deadline)? {
        Report::Done => Ok(()),
        _ => Err(wrong_answer(node)),
    }
}

/// Asks the replica on `node` for the recovery record of its copy of a volume.
pub fn read_record(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    volume: Uuid,
    deadline: Instant,
) -> Result<Option<RecoveryRecord>, OpenError> {
    match order(address, node, configs, OrderScope::without_view(volume), Order::ReadRecord, None, deadline)? {
        Report::Record { record } => Ok(record),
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
    match order(address, node, configs, OrderScope::without_view(volume), Order::Examine, None, deadline)? {
        Report::Examined { examination, presence } if examination.view.volume == volume => Ok((examination, presence)),
        _ => Err(wrong_answer(node)),
    }
}

/// Has the replica on `node` read its copy of `volume` for a moment, from the byte `offset` on.
///
/// If the replica is of 0.9.0 or older, the error [`is_not_understood`](OpenError::is_not_understood).
pub fn verify(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    volume: Uuid,
    offset: u64,
    deadline: Instant,
) -> Result<Verified, OpenError> {
    match order(address, node, configs, OrderScope::without_view(volume), Order::Verify { offset }, None, deadline)? {
        Report::Verified(verified) => Ok(verified),
        _ => Err(wrong_answer(node)),
    }
}

/// Asks the replica on `node` how much free space it has, and how much the copy of `volume` takes.
///
/// If the replica is older than protocol version 4, the error [`is_not_understood`](OpenError::is_not_understood).
pub fn measure(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    volume: Option<Uuid>,
    deadline: Instant,
) -> Result<FreeSpace, OpenError> {
    let scope = OrderScope::without_view(volume.unwrap_or_default());
    match order(address, node, configs, scope, Order::Measure, None, deadline)? {
        Report::Measured(room) => Ok(room),
        _ => Err(wrong_answer(node)),
    }
}

/// Asks the replica on `node` for all its copies. The result has the copies of all pages, and then the former copies.
///
/// If the replica is of version 0.6 or older, the error [`is_not_understood`](OpenError::is_not_understood).
pub fn inventory(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    deadline: Instant,
) -> Result<InventoryPage, OpenError> {
    let scope = OrderScope::without_view(Uuid::nil());
    let list = |page_after: fn(Option<Uuid>) -> Order| {
        let mut all = InventoryPage { more: true, ..InventoryPage::default() };
        while all.more {
            let next = page_after(all.copies.last().map(|copy| copy.volume));
            let Report::Inventory(page) = order(address, node, configs, scope, next, None, deadline)? else {
                return Err(wrong_answer(node));
            };
            all = all.followed_by(page);
        }
        Ok(all)
    };
    let present = list(|after| Order::Inventory { after })?;
    if present.drives.iter().all(|drive| drive.former_copies == 0) {
        return Ok(present);
    }
    Ok(present.followed_by(list(|after| Order::FormerCopies { after })?))
}

/// Finds the newest protocol version that both this process and the replica on `node` speak.
pub fn newest_version(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    deadline: Instant,
) -> Result<ProtocolVersion, OpenError> {
    let attempt = Attempt::new(address, node, deadline);
    let mut connection = attempt.connect(configs)?;
    // Without an order the replica would log a broken connection, and this side would not learn of a refused
    // certificate.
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
