//! The findings of the site's other hosts: their own disks, backups, drives and certificates.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::{Findings, on_host};
use super::report::{Kind, Report};
use super::site::SiteState;
use manager::orders::site::HostAnswer;
use manager::site::{Site, Standing};
use model::NodeName;
use tls::PeerNames;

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

/// Reads the findings in the answers, and reports the hosts that have sent none.
pub fn findings(answers: Vec<HostAnswer>, site: &SiteState, report: &mut Report) -> BTreeMap<NodeName, Findings> {
    let mut all = BTreeMap::new();
    for HostAnswer { node, report: answer } in answers {
        let trouble = match answer.map(serde_json::from_value::<Findings>) {
            Ok(Ok(findings)) => {
                all.insert(node, findings);
                continue;
            }
            // Such a host is a problem already, or may be switched off.
            _ if site.is_silent(&node) => continue,
            Ok(Err(_)) => "answers in another form than this sealblk knows".to_owned(),
            Err(error) => error.to_string(),
        };
        let description = format!("{trouble}, so the host's own disks, backups and certificate are not seen");
        let remedy = on_host("systemctl restart sealblk-upkeep    # it needs this release, and its port", &node);
        report.add(Kind::Unseen, format!("upkeep on {node}"), description, remedy);
    }
    all
}
