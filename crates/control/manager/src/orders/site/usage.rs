//! What a host says of the virtual machine that uses a volume there.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AskedHost, Inquiry};
use model::NodeName;
use tls::Configs;
use view_store::site::SiteStore;

/// A host's answer to [`Inquiry::Machine`]. Release 0.9.0 takes all but a name for "unused".
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Usage {
    /// The name of the machine that has the disk, also while it is paused.
    Machine(String),
    /// The disk's service does not run yet, or its machine may still be about to connect.
    Starting { has_client: bool },
}

/// Whether the host of a node says that a machine has a volume there, or waits for it. False without an answer.
pub fn has_machine(store: &mut dyn SiteStore, node: &NodeName, volume: Uuid, configs: &Configs) -> bool {
    let Ok(hosts) = AskedHost::look_up(store, vec![node.clone()]) else { return false };
    let answers = AskedHost::ask_all(hosts, Inquiry::Machine(volume), configs, Instant::now() + ANSWER_TIME);
    let usage = answers.into_iter().find_map(|answer| serde_json::from_value(answer.report.ok()?).ok());
    matches!(usage, Some(Usage::Machine(_) | Usage::Starting { has_client: true }))
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
