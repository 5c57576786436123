//! Asks every node of a site which copies it has: one request for each node, however many volumes there are.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::{Answer, Inventory, Node, Site, Standing};
use model::{NewMember, NodeName};
use process::locks::lock;
use replication_io::{each, transport};
use tls::Configs;

impl Site {
    /// Adds those of these nodes that the site lacks, and asks them for their copies.
    pub fn survey_more(&mut self, nodes: impl IntoIterator<Item = NewMember>, configs: &Configs) {
        let mut more = Site::default();
        for NewMember { node, address, zone } in nodes.into_iter().filter(|new| !self.nodes.contains_key(&new.node)) {
            more.nodes.insert(node, Node::new(address, zone, Standing::Unlisted));
        }
        more.survey(configs);
        self.nodes.append(&mut more.nodes);
    }

    /// Asks all nodes for their copies, and stores the answers. A node that does not answer takes some seconds.
    pub fn survey(&mut self, configs: &Configs) {
        let threads = self.nodes.len().min(ASKED_AT_ONCE);
        let unasked = Mutex::new(self.nodes.iter_mut());
        each(vec![(); threads], |()| {
            loop {
                let Some((name, node)) = lock(&unasked).next() else { return };
                node.answer = ask(name, node, configs);
            }
        });
        self.mark_rotting_drives(admin::snapshots::now_s());
    }
}

fn ask(name: &NodeName, node: &Node, configs: &Configs) -> Answer {
    match transport::inventory(&node.address, name, configs, Instant::now() + ANSWER_TIME) {
        Ok(listed) => Answer::Inventory(Inventory::of(listed)),
        Err(error) if error.is_not_understood() => Answer::Outdated,
        Err(error) => {
            log::debug!("{error}");
            match error.drive_fault() {
                Some(fault) => Answer::DriveFault(fault.to_owned()),
                None => Answer::Silent,
            }
        }
    }
}

const ASKED_AT_ONCE: usize = 128;
const ANSWER_TIME: Duration = Duration::from_secs(3);
