//! Where a host listens for orders, and the record by which other hosts learn that address.
//!
//! A host listens only on the address by which the nodes of its site reach it. A false record misleads no command,
//! because the certificate of the listener must name the node.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use serde::{Deserialize, Serialize};

use crate::site::{Site, Standing};
use model::NodeName;
use view_store::ViewStoreError;
use view_store::site::{RecordKind, SiteStore};

/// The address of this host in its site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OwnAddress {
    /// The address of the interface.
    pub ip: IpAddr,
    /// The name or address that other hosts use. It differs from `ip` behind a NAT.
    pub host: String,
}

/// The record of a host that takes orders. It is stored as JSON under each of the host's names.
#[derive(Serialize, Deserialize)]
struct HostRecord {
    /// HOST:PORT.
    orders: String,
}

impl OwnAddress {
    /// Takes the address of this host's replica. A host without a replica takes the address from which it reaches the
    /// other nodes. Returns `None` if no node's address can be resolved.
    pub fn find(site: &Site, names: &[NodeName]) -> Option<OwnAddress> {
        let mut nodes: Vec<_> = site.nodes.iter().filter(|(_, node)| node.standing != Standing::Gone).collect();
        nodes.sort_by_key(|(name, _)| !names.contains(name));
        for (name, node) in nodes {
            let Some(replica) = node.address.to_socket_addrs().ok().and_then(|mut all| all.next()) else { continue };
            let Some(source) = source_towards(replica) else { continue };
            if !names.contains(name) {
                return Some(OwnAddress::of(source));
            }
            if UdpSocket::bind((replica.ip(), 0)).is_err() {
                let (host, _port) = node.address.rsplit_once(':')?;
                return Some(OwnAddress { ip: source, host: host.to_owned() });
            }
            // Debian gives a host's own name the address 127.0.1.1, which other hosts cannot reach.
            if !replica.ip().is_loopback() || node.address.parse::<SocketAddr>().is_ok() {
                return Some(OwnAddress::of(replica.ip()));
            }
        }
        None
    }

    fn of(ip: IpAddr) -> OwnAddress {
        let host = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
        OwnAddress { ip, host }
    }
}

/// The local address from which the kernel would reach a peer. No packet is sent.
fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Reads the address at which a node takes orders. `None` if the node has stored none that can be read.
pub(super) fn look_up(store: &mut dyn SiteStore, node: &NodeName) -> Result<Option<String>, ViewStoreError> {
    let Some(content) = store.get(RecordKind::Host, node.as_str())? else { return Ok(None) };
    Ok(serde_json::from_slice(&content).ok().map(|record: HostRecord| record.orders))
}

/// Reads the addresses of all hosts, by the names of their nodes.
pub(super) fn read_all(store: &mut dyn SiteStore) -> Result<HashMap<String, String>, ViewStoreError> {
    let mut addresses = HashMap::new();
    for record in store.list(RecordKind::Host)? {
        if let Ok(HostRecord { orders }) = serde_json::from_slice(&record.content) {
            addresses.insert(record.name, orders);
        }
    }
    Ok(addresses)
}

/// Stores the address at which a node takes orders, unless it is stored.
pub(super) fn publish(store: &mut dyn SiteStore, node: &NodeName, address: &str) -> Result<(), ViewStoreError> {
    if look_up(store, node)?.as_deref() == Some(address) {
        return Ok(());
    }
    let content = serde_json::to_vec(&HostRecord { orders: address.to_owned() }).expect("a record of strings");
    store.put(RecordKind::Host, node.as_str(), &content)
}
