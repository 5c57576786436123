//! The reports of the site's other hosts: their own disks, backups, drives and certificates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::SiteState;
use crate::problem::{Finding, Problem};
use crate::status::hosts::SeenHost;
use crate::status::in_thread;
use manager::orders::site::{AskedHost, HostAnswer, Inquiry, InquiryError};
use manager::site::{Node, Site, Standing};
use model::NodeName;
use tls::{Configs, PeerNames};

/// The registered nodes, and the hosts without a replica that serve a disk. This host has the `own` names.
pub fn to_ask(site: &Site, own: &PeerNames) -> Vec<NodeName> {
    let is_registered = |standing| matches!(standing, Standing::Open | Standing::Leaving);
    let registered = site.nodes.iter().filter(|(_, node)| is_registered(node.standing)).map(|(name, _)| name);
    let is_removed = |name: &NodeName| site.nodes.get(name).is_some_and(|node| node.standing == Standing::Gone);
    let volumes = site.volumes.iter().filter(|volume| !volume.view.is_deleted());
    let servers = volumes.filter_map(|volume| volume.view.last_serving_node()).filter(|name| !is_removed(name));
    let all: BTreeSet<&NodeName> = registered.chain(servers).collect();
    all.into_iter().filter(|name| !own.has(name.as_str())).cloned().collect()
}

/// Asks the `others` for their reports. The upkeep of the `own` host has only to answer, and is listed if it fails to.
pub fn ask(others: Vec<AskedHost>, own: Vec<AskedHost>, configs: Arc<Configs>, deadline: Instant) -> Vec<HostAnswer> {
    let for_own = configs.clone();
    let of_own = in_thread(move || AskedHost::ask_all(own, Inquiry::News, &for_own, deadline));
    let mut answers = AskedHost::ask_all(others, Inquiry::Report, &configs, deadline);
    // With the setting `port: 0`, upkeep has no address.
    let has_failed = |answer: &HostAnswer| !matches!(answer.report, Ok(_) | Err(InquiryError::NoAddress));
    answers.extend(of_own.recv().unwrap_or_default().into_iter().filter(has_failed));
    answers
}

/// Adds the reports in the answers to `hosts`. Returns a finding for each host that should have sent one, and has not.
pub fn read(answers: Vec<HostAnswer>, site: &SiteState, hosts: &mut Vec<SeenHost>) -> Vec<Finding> {
    let mut unseen = Vec::new();
    for HostAnswer { node, report } in answers {
        let reason = match report.map(serde_json::from_value) {
            Ok(Ok(report)) => {
                hosts.push(SeenHost::other(report, node, site));
                continue;
            }
            // Such a host is a problem already, or may be switched off.
            _ if site.reading.site.nodes.get(&node).is_some_and(Node::is_silent) => continue,
            Ok(Err(_)) => "answers in another form than this sealblk knows".to_owned(),
            Err(error) => error.to_string(),
        };
        let subject = format!("upkeep on {node}");
        unseen.push(Problem::HostUnseen { node, reason }.of(subject));
    }
    unseen
}
