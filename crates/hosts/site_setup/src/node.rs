//! The name of a node, and the addresses of its services.

use std::collections::BTreeSet;
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::roster::Roster;
use model::NodeName;
use view_store::dump::Dump;

/// A host of a site. Its services listen on the usual ports of one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteNode {
    pub name: NodeName,
    pub address: HostAddress,
}

/// The address at which other hosts reach a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HostAddress {
    Ip(IpAddr),
    /// A host name. The services of such a host listen on all its addresses, so these may change.
    Name(String),
}

impl SiteNode {
    /// The address of the node's replica, as HOST:PORT.
    pub fn replica(&self) -> String {
        self.address.with_port(REPLICA_PORT)
    }

    pub(crate) fn client_url(&self) -> String {
        self.address.url(CLIENT_PORT)
    }

    pub(crate) fn peer_url(&self) -> String {
        self.address.url(PEER_PORT)
    }

    /// The names that the node's certificate needs.
    pub(crate) fn certified_names(&self) -> Vec<String> {
        let mut names = vec![self.name.to_string(), self.address.to_string()];
        names.dedup();
        names
    }
}

impl HostAddress {
    /// The address in a text such as `10.0.0.1:7420` or `https://node-a:2380`.
    pub fn of_endpoint(text: &str) -> Option<HostAddress> {
        let (host, _port) = text.trim_start_matches("https://").rsplit_once(':')?;
        host.trim_matches(['[', ']']).parse().ok()
    }

    /// Whether this host has the address.
    pub fn is_local(&self) -> bool {
        let is_missing =
            |ip| TcpListener::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
        self.resolve().into_iter().any(|ip| !is_missing(ip))
    }

    /// The address from which this host would reach this one, which may be its successor. No packet is sent.
    pub fn local_neighbor(&self) -> Option<IpAddr> {
        let peer = *self.resolve().first()?;
        let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((peer, REPLICA_PORT)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }

    pub(crate) fn resolve(&self) -> Vec<IpAddr> {
        let resolved = self.with_port(0).to_socket_addrs();
        resolved.into_iter().flatten().map(|address| address.ip()).collect()
    }

    /// The address on which a service of this host listens.
    pub(crate) fn listener(&self, port: u16) -> SocketAddr {
        let ip = match self {
            HostAddress::Ip(ip) => *ip,
            // Such a socket takes IPv4, too.
            HostAddress::Name(_) if TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() => {
                Ipv6Addr::UNSPECIFIED.into()
            }
            HostAddress::Name(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, port)
    }

    pub(crate) fn url(&self, port: u16) -> String {
        format!("https://{}", self.with_port(port))
    }

    fn with_port(&self, port: u16) -> String {
        match self {
            HostAddress::Ip(ip) => SocketAddr::new(*ip, port).to_string(),
            HostAddress::Name(name) => format!("{name}:{port}"),
        }
    }
}

impl FromStr for HostAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<HostAddress, &'static str> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(HostAddress::Ip(ip.to_canonical()));
        }
        let name = text.trim_end_matches('.').to_ascii_lowercase();
        if !tls::is_node_name(&name) {
            return Err("write an IP address or a host name without a port, such as 10.0.0.1");
        }
        Ok(HostAddress::Name(name))
    }
}

impl TryFrom<String> for HostAddress {
    type Error = &'static str;

    fn try_from(text: String) -> Result<HostAddress, &'static str> {
        text.parse()
    }
}

impl From<HostAddress> for String {
    fn from(address: HostAddress) -> String {
        address.to_string()
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostAddress::Ip(ip) => ip.fmt(f),
            HostAddress::Name(name) => name.fmt(f),
        }
    }
}

impl fmt::Display for SiteNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.name, self.address)
    }
}

/// Whether a host of the site has a host name as its address.
pub fn has_host_names(dump: &Dump) -> bool {
    let Ok(roster) = Roster::of(dump.clone()) else { return false };
    roster
        .states()
        .any(|(_, state)| state.is_some_and(|state| matches!(state.address.parse(), Ok(HostAddress::Name(_)))))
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

/// The port on which a replica usually listens.
pub const REPLICA_PORT: u16 = 7420;
pub(crate) const CLIENT_PORT: u16 = 2379;
pub(crate) const PEER_PORT: u16 = 2380;
