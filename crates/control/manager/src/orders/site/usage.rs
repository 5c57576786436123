//! What a host says of the virtual machine that uses a volume there.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AskedHost, HostAnswer, Inquiry};
use crate::Views;
use model::NodeName;
use ownership::copies::Machines;
use tls::{Configs, Reloading};
use view_store::ViewStoreError;
use view_store::site::{RecordKind, SiteStore};

/// A host's answer to [`Inquiry::Machine`]. Release 0.9.0 takes all but a name for "unused".
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Usage {
    /// The name of the machine that has the disk, also while it is paused.
    Machine(String),
    /// The disk's service does not run yet, or its machine may still be about to connect.
    Starting { has_client: bool },
}

/// The use of a volume on another host.
pub struct RemoteUsage {
    pub node: NodeName,
    pub usage: Usage,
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
        let usages = RemoteUsage::ask(&mut *store, node, inquiry, &self.tls.current()).ok()?;
        usages.into_iter().find(RemoteUsage::has_machine).map(|remote| remote.node)
    }
}

impl RemoteUsage {
    /// Asks the host of one node, or else all other hosts. Those that do not answer are left out.
    pub fn ask(
        store: &mut dyn SiteStore,
        node: Option<&NodeName>,
        inquiry: Inquiry,
        configs: &Configs,
    ) -> Result<Vec<RemoteUsage>, ViewStoreError> {
        let nodes = match node {
            Some(node) => vec![node.clone()],
            None => {
                let names = store.list(RecordKind::Host)?.into_iter().map(|record| record.name);
                names.filter(|name| !configs.names.has(name)).filter_map(|name| name.parse().ok()).collect()
            }
        };
        let hosts = AskedHost::look_up(store, nodes)?;
        let answers = AskedHost::ask_all(hosts, inquiry, configs, Instant::now() + ANSWER_TIME);
        Ok(answers.into_iter().filter_map(RemoteUsage::of).collect())
    }

    /// Whether a machine has the disk, or waits for its service.
    pub fn has_machine(&self) -> bool {
        matches!(self.usage, Usage::Machine(_) | Usage::Starting { has_client: true })
    }

    fn of(answer: HostAnswer) -> Option<RemoteUsage> {
        let usage = serde_json::from_value(answer.report.ok()?).ok()?;
        Some(RemoteUsage { node: answer.node, usage })
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
