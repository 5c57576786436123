//! Asks the other hosts of a site what they see of themselves, for `sealblk status`.
//!
//! Any node's certificate may ask. The answer has names and problems of disks, and nothing that opens one
//! without a wrapping key.

use std::io;
use std::time::Instant;

use super::address;
use super::courier::{await_ready, open};
use super::wire::{Inquiry, Line, Reply};
use model::NodeName;
use replication_io::each;
use tls::{Configs, TlsError};
use view_store::ViewStoreError;
use view_store::site::SiteStore;

/// A host that is to be asked.
pub struct AskedHost {
    pub node: NodeName,
    /// `None` if the host has stored no address.
    address: Option<String>,
}

/// The answer of one host. The command line gives the report its form.
pub struct HostAnswer {
    pub node: NodeName,
    pub report: Result<serde_json::Value, InquiryError>,
}

/// Why a host has sent no report. Each text completes a sentence about the host's `sealblk upkeep`.
#[derive(Debug, thiserror::Error)]
pub enum InquiryError {
    #[error("has never listened for other hosts")]
    NoAddress,
    #[error("does not answer at {address}: {source}")]
    Unreachable { address: String, source: io::Error },
    #[error("cannot be trusted: {0}")]
    Tls(#[from] TlsError),
    #[error("does not understand the question")]
    NotUnderstood,
}

impl AskedHost {
    /// A host whose address is known.
    pub fn at(node: NodeName, address: String) -> AskedHost {
        AskedHost { node, address: Some(address) }
    }

    /// Reads the addresses of these nodes' hosts.
    pub fn look_up(store: &mut dyn SiteStore, nodes: Vec<NodeName>) -> Result<Vec<AskedHost>, ViewStoreError> {
        let mut addresses = address::read_all(store)?;
        Ok(nodes.into_iter().map(|node| AskedHost { address: addresses.remove(node.as_str()), node }).collect())
    }

    /// Asks all hosts at once.
    pub fn ask_all(hosts: Vec<AskedHost>, inquiry: Inquiry, configs: &Configs, deadline: Instant) -> Vec<HostAnswer> {
        each(hosts, move |host: AskedHost| HostAnswer {
            report: host.ask(&inquiry, configs, deadline),
            node: host.node,
        })
    }

    fn ask(&self, inquiry: &Inquiry, configs: &Configs, deadline: Instant) -> Result<serde_json::Value, InquiryError> {
        let address = self.address.as_ref().ok_or(InquiryError::NoAddress)?;
        let unreachable = |source| InquiryError::Unreachable { address: address.clone(), source };
        let stream = open(address).map_err(unreachable)?;
        let mut line = Line::new(tls::connect(stream, configs.client.clone(), self.node.as_str(), deadline)?);
        match converse(&mut line, inquiry, deadline).map_err(unreachable)? {
            Reply::Report(report) => Ok(report),
            _ => Err(InquiryError::NotUnderstood),
        }
    }
}

fn converse(line: &mut Line, inquiry: &Inquiry, deadline: Instant) -> io::Result<Reply> {
    let time_left = || deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut);
    await_ready(line, time_left()?)?;
    line.send(inquiry)?;
    line.tls().stream.set_read_timeout(Some(time_left()?))?;
    line.receive()
}
