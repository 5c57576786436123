//! Sends an order to the host that the view names as the volume's writer.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use super::address;
use super::wire::{Letter, Line, Reply, signed_message};
use crate::orders::{Courier, Delivery, Errand, Missed, Order, Refusal, Route};
use crate::{Handle, Kind, ManagerError, Replicated};
use crypto::derive::WriterKey;
use model::{NodeName, View};
use tls::Configs;
use view_store::ViewStoreError;

/// The courier to another host of a site, or to the driver of a cluster's node. It carries nothing for a volume in one folder.
pub struct SiteCourier;

impl Courier for SiteCourier {
    fn carry(&self, errand: &Errand<'_>) -> Result<Delivery, ManagerError> {
        // A process on standby may carry the order out without the view. Otherwise the executor meets the same errors.
        let Ok(Kind::Copies(replicated)) = errand.volume.kind() else { return Ok(Delivery::NoWriter) };
        if replicated.place.site(&replicated.options().etcd).is_none() {
            return carry_in_cluster(errand, replicated);
        }
        let view = match replicated.view() {
            Ok(view) => view,
            // The executor would wait for the store once more.
            Err(error @ ManagerError::Views(ViewStoreError::Unavailable { .. }))
                if errand.volume.process()?.is_none() =>
            {
                return Err(error);
            }
            Err(_) => return Ok(Delivery::NoWriter),
        };
        let Some(trip) = Trip::to_writer(errand.volume, replicated, &view) else { return Ok(Delivery::NoWriter) };
        match trip.reach() {
            Ok(line) => trip.deliver(errand, line),
            Err(missed) => Ok(Delivery::Missed(missed)),
        }
    }
}

/// Takes an order to the driver of the node that serves a volume. The driver's own controller has another courier.
fn carry_in_cluster(errand: &Errand<'_>, replicated: &Replicated) -> Result<Delivery, ManagerError> {
    if replicated.is_for_driver() {
        return Ok(Delivery::NoWriter);
    }
    let Ok(view) = replicated.view() else { return Ok(Delivery::NoWriter) };
    let Some(trip) = Trip::to_writer(errand.volume, replicated, &view) else { return Ok(Delivery::NoWriter) };
    // The writer may be a host outside the cluster, or have an earlier release.
    let Ok(address) = trip.look_up() else { return Ok(Delivery::NoWriter) };
    match trip.connect(&address) {
        Ok(line) => trip.deliver(errand, line),
        Err(missed) => Ok(Delivery::Missed(missed)),
    }
}

/// The way to the node that serves a volume.
pub(super) struct Trip<'a> {
    volume: &'a Handle,
    pub replicated: &'a Replicated,
    pub node: NodeName,
}

impl<'a> Trip<'a> {
    /// The way to the node whose `sealblk serve` has claimed the volume last, unless that is this host.
    pub fn to_writer(volume: &'a Handle, replicated: &'a Replicated, view: &View) -> Option<Trip<'a>> {
        let node = view.serving_node()?;
        let is_own = replicated.host().is_ok_and(|host| host.tls.current().names.has(node.as_str()));
        (!is_own).then(|| Trip { volume, replicated, node: node.clone() })
    }

    /// Finds the address of the node, and connects to it.
    pub fn reach(&self) -> Result<Line, Missed> {
        self.connect(&self.look_up()?)
    }

    /// The address at which the node takes orders.
    fn look_up(&self) -> Result<String, Missed> {
        let address = match self.replicated.place.site(&self.replicated.options().etcd) {
            Some(mut store) => address::look_up(&mut *store, &self.node),
            None => self.replicated.object().map_or(Ok(None), |object| object.order_address(&self.node)),
        };
        let address = address.map_err(|error| self.unprepared(error.into()))?;
        address.ok_or_else(|| Missed::NoService { node: self.node.clone() })
    }

    /// Returns a connection on which the node waits for the order.
    fn connect(&self, address: &str) -> Result<Line, Missed> {
        let configs = self.replicated.host().map_err(|error| self.unprepared(error))?.tls.current();
        let unreachable = |source| {
            let node = self.node.clone();
            let address = address.to_owned();
            match self.replicated.place.object() {
                Some(_) => Missed::DriverUnreachable { node, address, source },
                None => Missed::Unreachable { node, address, source },
            }
        };
        let stream = open(address).map_err(unreachable)?;
        let mut line = self.shake_hands(stream, &configs)?;
        await_ready(&mut line, HANDSHAKE_TIME).map_err(unreachable)?;
        Ok(line)
    }

    fn shake_hands(&self, stream: TcpStream, configs: &Configs) -> Result<Line, Missed> {
        let deadline = Instant::now() + HANDSHAKE_TIME;
        match tls::connect(stream, configs.client.clone(), self.node.as_str(), deadline) {
            Ok(established) => Ok(Line::new(established)),
            Err(source) => Err(Missed::Tls { node: self.node.clone(), source }),
        }
    }

    pub fn deliver(&self, errand: &Errand<'_>, mut line: Line) -> Result<Delivery, ManagerError> {
        let Errand { volume, order, .. } = errand;
        // A volume without encryption needs no key, and only the serving host may know which kind this one is.
        let (proof, key_error) = match self.prove(&line) {
            Ok(proof) => (proof, None),
            Err(error) => (None, Some(error)),
        };
        let letter = Letter { volume: self.replicated.id, proof, order: Order::clone(order) };
        let refusal = match converse(errand, &mut line, &letter) {
            Ok(Reply::Done(outcome)) => return Ok(Delivery::Done(outcome)),
            Ok(Reply::Refused(refusal)) => refusal,
            Ok(Reply::Ready | Reply::Scrub(_) | Reply::Report(_) | Reply::Taken(_)) => Refusal::WrongAnswer,
            Err(error) => Refusal::Silent(format!("the order may or may not have been carried out: {error}")),
        };
        let node = self.node.clone();
        match (refusal, key_error) {
            (Refusal::NotServed, _) => Ok(Delivery::NoWriter),
            (Refusal::NoKey, None | Some(ManagerError::Usage(_))) => Ok(Delivery::Missed(Missed::NoKey { node })),
            (Refusal::NoKey, Some(error)) => Ok(Delivery::Missed(self.unprepared(error))),
            (refusal @ Refusal::Denied(_), _) => Ok(Delivery::Missed(Missed::Declined { node, refusal })),
            (refusal, _) => Err(refusal.by_route(order, volume, Route::To(node))),
        }
    }

    /// Signs the connection with the volume's key. `None` for a volume without encryption.
    pub fn prove(&self, line: &Line) -> Result<Option<Vec<u8>>, ManagerError> {
        let Some(key) = self.volume.key()? else { return Ok(None) };
        let volume = self.replicated.id;
        let signature = WriterKey::derive(key, volume)?.sign(&signed_message(&line.tls().exporter, volume));
        Ok(Some(signature.to_vec()))
    }

    pub fn unprepared(&self, error: ManagerError) -> Missed {
        Missed::Unprepared { node: self.node.clone(), source: Box::new(error) }
    }
}

/// Sends the order, and returns the reply that ends the conversation.
fn converse(errand: &Errand<'_>, line: &mut Line, letter: &Letter) -> io::Result<Reply> {
    let time = if letter.order == Order::Status { STATUS_TIME } else { ORDER_TIME };
    line.tls().stream.set_read_timeout(Some(time))?;
    line.send(letter)?;
    loop {
        match line.receive()? {
            Reply::Scrub(finding) => {
                // The serving host ends the scrub when the connection closes.
                if !(errand.watcher)(finding) {
                    return Err(io::ErrorKind::BrokenPipe.into());
                }
            }
            last => return Ok(last),
        }
    }
}

pub(super) fn open(address: &str) -> io::Result<TcpStream> {
    let mut failure = io::Error::from(io::ErrorKind::NotFound);
    for resolved in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&resolved, CONNECTION_TIME) {
            Ok(stream) => {
                tls::tune(&stream, SILENCE_MAX)?;
                return Ok(stream);
            }
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

pub(super) fn await_ready(line: &mut Line, time: Duration) -> io::Result<()> {
    line.tls().stream.set_read_timeout(Some(time))?;
    match line.receive()? {
        Reply::Ready => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// A command waits this long for a dead host, before it borrows the volume.
const CONNECTION_TIME: Duration = Duration::from_secs(2);
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// How long the kernel of the serving host may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const STATUS_TIME: Duration = Duration::from_secs(20);
/// Longer than the turn, the freeze and the change together, so that the serving host's reason arrives first.
pub(super) const ORDER_TIME: Duration = Duration::from_secs(900);
