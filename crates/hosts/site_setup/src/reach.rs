//! Asks the other hosts whether an address leads them to this host, before this host takes that address.
//!
//! This host cannot tell by itself. Debian resolves a host's own name to 127.0.1.1, whether other hosts know the name or not.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::node::{HostAddress, REPLICA_PORT};
use crate::roster::Roster;
use crate::{SiteError, SiteNode, install};
use host_disks::Host;
use manager::orders::site::{AskedHost, Inquiry};
use model::NodeName;
use replication_io::{each, transport};
use tls::Configs;

/// Which of the other hosts are known to reach an address.
#[derive(Default)]
pub(crate) struct Reach {
    pub confirmed: Vec<NodeName>,
    /// The nodes that do not answer, run an earlier release, or are about to move themselves.
    pub unchecked: Vec<NodeName>,
}

/// Why an address does not lead another host to this one. Each text completes a sentence about the other host.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("cannot resolve that name: add it to the DNS or to /etc/hosts there, or use an IP address")]
    Unresolved,
    #[error("resolves that name to {0}: correct the DNS or /etc/hosts there, or use an IP address")]
    Elsewhere(IpAddr),
    #[error("cannot connect to its port {REPLICA_PORT}: check the routes and the firewall")]
    NoConnection,
}

/// A host's answer to [`Inquiry::Reach`].
#[derive(Serialize, Deserialize)]
struct Trial {
    resolved: Vec<IpAddr>,
    /// Those addresses at which the port of a replica is open.
    connected: Vec<IpAddr>,
    /// True if the node's replica answers there already, as through a NAT.
    has_found_node: bool,
}

/// Fails if another host says that the address of `node` does not lead here. A host among `moved` may lack its route yet.
pub(crate) fn check(
    node: &SiteNode,
    roster: &Roster,
    moved: &[SiteNode],
    configs: &Configs,
) -> Result<Reach, SiteError> {
    let mut asked: Vec<NodeName> = roster.present().filter(|name| **name != node.name).cloned().collect();
    let mut reach = Reach::default();
    let mut listeners = Vec::new();
    // The nodes that have found the port closed at an address that this host does not have.
    let mut closed = Vec::new();
    // The first answers tell on which addresses this host has to listen.
    for is_last in [false, true] {
        let hosts = AskedHost::look_up(&mut roster.dump.clone(), std::mem::take(&mut asked))?;
        let inquiry = Inquiry::Reach { node: node.name.clone(), address: node.address.to_string() };
        for answer in AskedHost::ask_all(hosts, inquiry, configs, Instant::now() + ANSWER_TIME) {
            let other = answer.node;
            let Some(trial) = answer.report.ok().and_then(|report| serde_json::from_value::<Trial>(report).ok()) else {
                reach.unchecked.push(other);
                continue;
            };
            match trial.obstacle() {
                None => reach.confirmed.push(other),
                Some(Obstacle::NoConnection) if !is_last => {
                    listeners.extend(trial.resolved.iter().flat_map(|ip| TcpListener::bind((*ip, REPLICA_PORT))));
                    asked.push(other);
                }
                Some(Obstacle::NoConnection) if moved.iter().any(|node| node.name == other) => {
                    reach.unchecked.push(other);
                }
                Some(Obstacle::Elsewhere(ip)) if trial.connected.is_empty() && !is_last && !ip.is_loopback() => {
                    // A NAT may forward that address to this host.
                    listeners.extend(TcpListener::bind(node.address.listener(REPLICA_PORT)));
                    closed.push(other.clone());
                    asked.push(other);
                }
                Some(Obstacle::Elsewhere(_)) if closed.contains(&other) && !trial.connected.is_empty() => {
                    reach.confirmed.push(other);
                }
                Some(obstacle) => return Err(SiteError::NotReached { address: node.address.clone(), other, obstacle }),
            }
        }
    }
    drop(listeners);
    Ok(reach)
}

impl Reach {
    /// Logs what is not known about an address.
    pub fn warn(&self, address: &HostAddress) {
        if !self.unchecked.is_empty() {
            let nodes = self.unchecked.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
            log::warn!(
                "it is NOT CHECKED whether {nodes} can reach this host at {address}: run `sealblk status` there"
            );
        } else if self.confirmed.is_empty() && matches!(address, HostAddress::Name(_)) {
            log::warn!(
                "it is NOT CHECKED whether other hosts can resolve {address}: a host that cannot will fail to join"
            );
        }
    }
}

impl Trial {
    fn obstacle(&self) -> Option<Obstacle> {
        let is_own = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified() && HostAddress::Ip(*ip).is_local();
        if self.has_found_node || self.connected.iter().any(is_own) {
            return None;
        }
        Some(match self.resolved.first() {
            None => Obstacle::Unresolved,
            Some(_) if self.resolved.iter().any(is_own) => Obstacle::NoConnection,
            Some(ip) => Obstacle::Elsewhere(*ip),
        })
    }
}

/// The answer of this host to the question whether it reaches a node at an address.
pub fn answer(host: &Host, node: NodeName, address: &str) -> serde_json::Value {
    let Ok(address) = address.parse() else { return serde_json::Value::Null };
    let node = SiteNode { name: node, address };
    let mut resolved = node.address.resolve();
    resolved.truncate(ADDRESSES_MAX);
    let connect = |ip| TcpStream::connect_timeout(&SocketAddr::new(ip, REPLICA_PORT), CONNECT_TIME).ok().map(|_| ip);
    let connected: Vec<IpAddr> = each(resolved.clone(), connect).into_iter().flatten().collect();
    let is_name = matches!(node.address, HostAddress::Name(_));
    let has_found_node = is_name && !connected.is_empty() && replica_answers(host, &node);
    serde_json::json!(Trial { resolved, connected, has_found_node })
}

fn replica_answers(host: &Host, node: &SiteNode) -> bool {
    let Ok(Ok(tls)) = install::options_of_services(host).map(|options| options.certificate()) else { return false };
    transport::newest_version(&node.replica(), &node.name, &tls.current(), Instant::now() + CONNECT_TIME).is_ok()
}

const ADDRESSES_MAX: usize = 8;
const CONNECT_TIME: Duration = Duration::from_secs(2);
/// Long enough for a resolver whose name server is silent to give up.
const ANSWER_TIME: Duration = Duration::from_secs(15);
