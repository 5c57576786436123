//! Ends connections whose certificates or permits are no longer valid.
//!
//! A connection may last longer than its certificate, which expires, is revoked, or loses its authority. So the replica
//! checks all connections again every second, and ends those that it would refuse now. They finish what is in flight
//! and take no more. The copies and the connections of other nodes are not affected.
//!
//! Invariant: after the certificate files of this node were replaced, no connection stays that the new files would
//! refuse, also if they were replaced during its handshake.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use crate::copy::shared_replica::SessionEvent;
use crate::permit::Permit;
use block_io::event_queue::EventQueue;
use replication::replica::ConnectionId;
use tls::{CheckedCredential, Configs, Credential, PeerNames, Reason};

/// The list of all admitted connections.
#[derive(Default)]
pub struct Connections(Mutex<BTreeMap<ConnectionId, ConnectionEntry>>);

/// One connection.
pub struct ConnectionEntry {
    /// The peer's certificate, and when it was last checked.
    pub checked: CheckedCredential,
    /// The names in the certificate.
    pub names: PeerNames,
    /// The peer's address.
    pub address: SocketAddr,
    /// The queue by which the connection's thread is asked to end it.
    pub events: Arc<EventQueue<SessionEvent>>,
    /// The permit by which the peer was admitted, if it lacks the key.
    pub permit: Option<Permit>,
}

/// A count of the connections that were ended because of one certificate, for the log.
struct EndedConnections {
    reason: Reason,
    names: PeerNames,
    address: SocketAddr,
    count: usize,
}

impl Connections {
    /// Adds a connection.
    pub fn enter(&self, id: ConnectionId, connection: ConnectionEntry) {
        self.lock().insert(id, connection);
    }

    /// Removes a connection that has ended.
    pub fn leave(&self, id: ConnectionId) {
        self.lock().remove(&id);
    }

    /// The nodes whose writers are connected, each with its address. A repair does not count.
    pub fn writers(&self) -> BTreeMap<String, IpAddr> {
        let mut writers = BTreeMap::new();
        for connection in self.lock().values().filter(|connection| connection.permit.is_none()) {
            writers.extend(connection.names.iter().next().map(|name| (name.to_owned(), connection.address.ip())));
        }
        writers
    }

    /// Ends the connections that would be refused now.
    pub fn review(&self, current: &Arc<Configs>, now: SystemTime) {
        // A node has many connections and one certificate, so signatures are checked once for each.
        let mut verdicts: HashMap<Arc<Credential>, Option<EndedConnections>> = HashMap::new();
        self.lock().retain(|_, connection| {
            let ConnectionEntry { checked, names, address, events, permit } = connection;
            if let Some(permit) = permit
                && permit.has_expired(now)
            {
                log::info!("volume {}: the permit of node {} has expired", permit.volume, permit.node);
                events.push(SessionEvent::Close);
                return false;
            }
            if !checked.is_due(current, now) {
                return true;
            }
            let verdict = verdicts.entry(checked.credential().clone()).or_insert_with_key(|credential| {
                let reason = credential.check(current, now).err()?;
                Some(EndedConnections { reason, names: names.clone(), address: *address, count: 0 })
            });
            match verdict {
                None => checked.passed(current),
                Some(ended) => {
                    ended.count += 1;
                    events.push(SessionEvent::Close);
                }
            }
            verdict.is_none()
        });
        for EndedConnections { reason, names, address, count } in verdicts.into_values().flatten() {
            let names = names.iter().take(NAMES_SHOWN).collect::<Vec<_>>().join(", ");
            log::warn!("closed {count} connections with {} ({names}): {reason}", address.ip());
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ConnectionId, ConnectionEntry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const NAMES_SHOWN: usize = 4;
