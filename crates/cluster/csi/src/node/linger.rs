//! Keeps the replica of a node that shuts down, while pods on other nodes end and still write to its copies.
//!
//! When all nodes power off together, those without pods are ready first. A writer cannot go on without a copy then, because
//! the API server that stores its view may be off, too. So every copy stays for a node that shuts down.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use admin::client;
use admin::replica_status::LocalCopyState;
use disk_format::node_root::copy_dir;
use manager::orders::site::{AskedHost, Inquiry};
use model::{Member, View};
use process::wait;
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
        let waited = begun.elapsed();
        // The nodes are asked once in each round, so that the next request reaches the replica in time.
        let awaited = if waited < PATIENCE_FOR_STAYING {
            lingering.writers.into_keys().collect()
        } else {
            let views = if waited < PATIENCE_IF_NEEDED { views_in_use(root) } else { Vec::new() };
            let mut desks = desks_of_members(&views, port);
            for (node, ip) in &lingering.writers {
                desks.entry(node.clone()).or_insert_with(|| SocketAddr::new(*ip, port).to_string());
            }
            let leaving = leaving(desks, configs);
            let is_needed = views.iter().any(|view| lacks_copies_without(view, &leaving));
            lingering.writers.into_keys().filter(|node| is_needed || leaving.contains(node)).collect::<Vec<_>>()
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
        wait::pause(LOOK);
    }
}

/// The views of this node's copies that are in sync and in use.
fn views_in_use(root: &Path) -> Vec<View> {
    let Ok(Some(status)) = client::replica_status(root) else { return Vec::new() };
    let used = status.copies.iter().filter(|copy| copy.connections > 0 && copy.state == LocalCopyState::InSync);
    used.filter_map(|copy| recorded_view(&copy_dir(root, copy.volume), copy.volume).ok()?).collect()
}

/// The addresses of the drivers on the nodes of all members, this one too.
fn desks_of_members(views: &[View], port: u16) -> BTreeMap<String, String> {
    let desk_of = |member: &Member| {
        let (host, _) = member.address.rsplit_once(':')?;
        Some((member.node.to_string(), format!("{host}:{port}")))
    };
    views.iter().flat_map(View::present).filter_map(desk_of).collect()
}

/// Whether a volume's writes would wait once the `leaving` nodes are off.
fn lacks_copies_without(view: &View, leaving: &[String]) -> bool {
    let in_sync = view.present().filter(|member| view.is_in_sync(&member.node));
    let staying = in_sync.filter(|member| leaving.iter().all(|node| node != member.node.as_str()));
    staying.count() < view.in_sync_min()
}

/// The nodes that shut down. A node's driver is among the first services to stop, so silence counts, too.
fn leaving(desks: BTreeMap<String, String>, configs: &Configs) -> Vec<String> {
    let host_of = |(node, address): (String, String)| Some(AskedHost::at(node.parse().ok()?, address));
    let hosts = desks.into_iter().filter_map(host_of).collect();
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
/// The wait for a node that does not shut down, and cannot write without those that do. A UPS may tell that node last.
const PATIENCE_IF_NEEDED: Duration = Duration::from_secs(60);
/// The wait for any other node that does not shut down.
const PATIENCE_FOR_STAYING: Duration = Duration::from_secs(10);
/// With a pause, this is less than the time for which the replica stays after each request.
const ANSWER_TIME: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(500);
