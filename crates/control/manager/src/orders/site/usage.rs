//! What a host says of the virtual machine that uses a volume there.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AskedHost, Inquiry};
use crate::Views;
use model::NodeName;
use ownership::copies::Machines;
use tls::Reloading;
use view_store::site::RecordKind;

/// A host's answer to [`Inquiry::Machine`]. Release 0.9.0 takes all but a name for "unused".
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Usage {
    /// The name of the machine that has the disk, also while it is paused.
    Machine(String),
    /// The disk's service does not run yet, or its machine may still be about to connect.
    Starting { has_client: bool },
}

/// The virtual machines that other hosts of a site have on one volume. A host that does not answer has none.
pub(crate) struct SiteMachines {
    pub views: Views,
    pub tls: Arc<Reloading>,
    pub volume: Uuid,
}

impl Machines for SiteMachines {
    fn is_on(&self, node: &NodeName) -> bool {
        self.find(Some(node), Inquiry::Machine(self.volume)).is_some()
    }

    fn has_arrived_on(&self, node: &NodeName) -> bool {
        self.find(Some(node), Inquiry::ArrivedMachine(self.volume)).is_some()
    }

    fn find_elsewhere(&self) -> Option<NodeName> {
        self.find(None, Inquiry::Machine(self.volume))
    }
}

impl SiteMachines {
    /// Asks the host of one node, or else all other hosts, and returns a node that has a machine.
    fn find(&self, node: Option<&NodeName>, inquiry: Inquiry) -> Option<NodeName> {
        let mut store = (self.views)().site()?;
        let configs = self.tls.current();
        let nodes = match node {
            Some(node) => vec![node.clone()],
            None => {
                let names = store.list(RecordKind::Host).ok()?.into_iter().map(|record| record.name);
                names.filter(|name| !configs.names.has(name)).filter_map(|name| name.parse().ok()).collect()
            }
        };
        let hosts = AskedHost::look_up(&mut *store, nodes).ok()?;
        let answers = AskedHost::ask_all(hosts, inquiry, &configs, Instant::now() + ANSWER_TIME);
        answers.into_iter().find_map(|answer| {
            let usage = serde_json::from_value(answer.report.ok()?).ok()?;
            matches!(usage, Usage::Machine(_) | Usage::Starting { has_client: true }).then_some(answer.node)
        })
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
