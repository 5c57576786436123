//! Keeps the replica of a node that shuts down, while pods on other nodes end and still write to its copies.
//!
//! When all nodes power off together, those without pods are ready first. A writer cannot go on without a copy then, because
//! the API server that stores its view may be off, too. So every copy stays for a node that shuts down.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use admin::client;
use admin::replica_status::LocalCopyState;
use disk_format::node_root::copy_dir;
use manager::orders::site::{AskedHost, Inquiry};
use replication_io::copy::recorded_view;
use tls::Configs;

/// The answer of a node's driver to [`Inquiry::Guests`].
#[derive(Serialize, Deserialize)]
pub(super) struct Plans {
    pub is_shutting_down: bool,
}

/// Waits until no pod of another node needs the replica in `root`. The drivers of other nodes listen on `port`.
pub fn linger(root: &Path, configs: &Configs, port: u16) {
    let begun = Instant::now();
    let mut said = String::new();
    while let Ok(Some(lingering)) = client::linger(root) {
        let patience = if is_needed_for_writes(root) { PATIENCE_IF_NEEDED } else { PATIENCE_FOR_STAYING };
        let writers = lingering.writers.into_iter();
        let awaited = if begun.elapsed() < patience {
            writers.map(|(node, _)| node).collect()
        } else {
            leaving(writers, configs, port)
        };
        if awaited.is_empty() {
            return;
        }
        if begun.elapsed() >= PATIENCE {
            return log::warn!("this node shuts down, although pods on {said} still use its copies");
        }
        if said != awaited.join(", ") {
            said = awaited.join(", ");
            log::info!("keeping the copies for the pods on {said}");
        }
        thread::sleep(LOOK);
    }
}

/// Whether some writer cannot write without its copy on this node.
fn is_needed_for_writes(root: &Path) -> bool {
    let Ok(Some(status)) = client::replica_status(root) else { return false };
    let used = status.copies.iter().filter(|copy| copy.connections > 0 && copy.state == LocalCopyState::InSync);
    let mut views = used.filter_map(|copy| recorded_view(&copy_dir(root, copy.volume), copy.volume).ok()?);
    views.any(|view| view.in_sync().count() <= view.in_sync_min())
}

/// The nodes that shut down. A node's driver is among the first services to stop, so silence counts, too.
fn leaving(nodes: impl Iterator<Item = (String, IpAddr)>, configs: &Configs, port: u16) -> Vec<String> {
    let host_of =
        |(node, ip): (String, IpAddr)| Some(AskedHost::at(node.parse().ok()?, SocketAddr::new(ip, port).to_string()));
    let hosts = nodes.filter_map(host_of).collect();
    let mut leaving = Vec::new();
    for answer in AskedHost::ask_all(hosts, Inquiry::Guests, configs, Instant::now() + ANSWER_TIME) {
        let plans = answer.report.ok().and_then(|report| serde_json::from_value::<Plans>(report).ok());
        if plans.is_none_or(|plans| plans.is_shutting_down) {
            leaving.push(answer.node.to_string());
        }
    }
    leaving
}

/// The longest wait. A pod gets 90 seconds for its end, and its file system is unmounted after that.
const PATIENCE: Duration = Duration::from_secs(120);
/// The wait for a node that does not shut down, and cannot write without this one. A UPS may tell that node last.
const PATIENCE_IF_NEEDED: Duration = Duration::from_secs(60);
/// The wait for any other node that does not shut down.
const PATIENCE_FOR_STAYING: Duration = Duration::from_secs(10);
/// With a pause, this is less than the time for which the replica stays after each request.
const ANSWER_TIME: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(500);
