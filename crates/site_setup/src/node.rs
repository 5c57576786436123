//! The name of a node, and the addresses of its services.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use model::NodeName;

/// A host of a site. Its services listen on the usual ports of one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteNode {
    pub name: NodeName,
    pub address: IpAddr,
}

impl SiteNode {
    /// The address of the node's replica.
    pub fn replica(&self) -> SocketAddr {
        SocketAddr::new(self.address, REPLICA_PORT)
    }

    /// The addresses on which the node's etcd listens.
    pub(crate) fn etcd_addresses(&self) -> [SocketAddr; 2] {
        [CLIENT_PORT, PEER_PORT].map(|port| SocketAddr::new(self.address, port))
    }

    pub(crate) fn client_url(&self) -> String {
        client_url(self.address)
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.address, PEER_PORT))
    }
}

impl fmt::Display for SiteNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.name, self.address)
    }
}

/// The URL at which clients reach the etcd of a host.
pub(crate) fn client_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, CLIENT_PORT))
}

/// The URLs of etcd's members in the setting `view`. Empty for another store of views.
pub(crate) fn client_urls_in(view: &str) -> BTreeSet<String> {
    let Some(urls) = view.strip_prefix("etcd:") else { return BTreeSet::new() };
    urls.split(',').map(str::to_owned).collect()
}

/// The setting `view` for an etcd with these members.
pub(crate) fn view_of(client_urls: BTreeSet<String>) -> String {
    format!("etcd:{}", Vec::from_iter(client_urls).join(","))
}

/// The IP address in a text such as `10.0.0.1:7420` or `https://10.0.0.1:2380`. `None` for the name of a host.
pub(crate) fn address_in(text: &str) -> Option<IpAddr> {
    let address: SocketAddr = text.trim_start_matches("https://").parse().ok()?;
    Some(address.ip())
}

/// The port on which a replica usually listens.
pub const REPLICA_PORT: u16 = 7420;
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
