//! Proves that all nodes answer, that their hosts reach each other, and that they have one wrapping key.

use std::collections::BTreeSet;

use super::cluster::Readiness;
use super::{SiteState, Source, drives};
use crate::problem::Problem;
use crate::problem::remedies::AtReplica;
use crate::proof::Proof;
use crate::status::hosts::SeenHost;
use crate::status::report::{NodeRow, Report};
use manager::site::{Node, Standing};
use manager::words::{counted, shell_word};
use model::NodeName;

/// Proves the hosts, and adds the nodes and the findings of their drives to a report.
pub fn prove(state: &SiteState, hosts: &[SeenHost], report: &mut Report) -> Proof {
    let nodes = &state.reading.site.nodes;
    let answering = nodes.values().filter(|node| !node.is_silent()).count();
    let mut proof = Proof::proven(format!("{} answering", counted(answering, "node")));
    for (name, node) in nodes {
        report.nodes.push(row_of(state, name, node));
        if node.standing == Standing::Gone {
            continue;
        }
        for problem in problems_of(state, hosts, name, node) {
            proof.add(problem.of(format!("node {name}")));
        }
        let replica = AtReplica { node: name, is_cluster: state.is_cluster() };
        drives::judge(replica, node.drives()).into_iter().for_each(|finding| report.add(finding));
    }
    let keys: BTreeSet<_> = hosts.iter().filter_map(SeenHost::key_trial).map(|trial| trial.present).collect();
    if state.is_tended && keys.len() > 1 {
        proof.add(Proof::failed("the hosts have different wrapping keys"));
    }
    proof.and(hosts.iter().filter_map(|host| host.earlier_release.clone()))
}

fn problems_of(state: &SiteState, hosts: &[SeenHost], name: &NodeName, node: &Node) -> Vec<Problem> {
    if state.is_missed(name, node) && state.is_up(name, hosts) {
        return vec![Problem::ReplicaSilent { node: name.clone() }];
    }
    if state.is_missed(name, node) {
        return vec![Problem::NodeSilent { remedy: remedy_for_silence(state, name) }];
    }
    if let Some(fault) = node.drive_fault() {
        return vec![Problem::DriveFails {
            reason: fault.to_owned(),
            remedy: AtReplica { node: name, is_cluster: state.is_cluster() }.run("replica status"),
        }];
    }
    let host = node.address.rsplit_once(':').map_or(&*node.address, |(host, _)| host.trim_matches(['[', ']']));
    let cut_off = hosts.iter().filter(|other| !node.is_silent() && other.proofs.unreached.contains(name));
    let unreached = |from| Problem::NodeUnreached { from, address: node.address.clone(), host: shell_word(host) };
    cut_off.filter_map(|other| other.node.clone()).map(unreached).collect()
}

fn remedy_for_silence(state: &SiteState, name: &NodeName) -> String {
    let removal = match &state.source {
        Source::Cluster(facts)
            if facts.disks.nodes.get(name.as_str()).is_some_and(|node| node.readiness == Readiness::Ready) =>
        {
            return format!(
                "kubectl -n sealblk-replicas get pods --field-selector spec.nodeName={name}    # if its replica runs, check the network"
            );
        }
        Source::Cluster(_) => "kubectl delete node",
        _ => "sealblk node remove",
    };
    format!("{removal} {name}    # only if it is gone for good; otherwise check it and the network")
}

fn row_of(state: &SiteState, name: &NodeName, node: &Node) -> NodeRow {
    let inventory = node.inventory();
    NodeRow {
        node: name.to_string(),
        state: state_of(node.standing),
        is_cordoned: node.is_cordoned(),
        answers: !node.is_silent(),
        used_bytes: inventory.map(|known| known.copies.values().map(|copy| copy.bytes).fold(0, u64::saturating_add)),
        free_bytes: inventory.map(|known| known.free_bytes()),
        promised_bytes: state.reading.volumes_on(name).map(|view| view.size_bytes).fold(0, u64::saturating_add),
    }
}

/// The word for a node's standing in the list.
pub fn state_of(standing: Standing) -> &'static str {
    match standing {
        Standing::Open | Standing::Closed => "active",
        Standing::Leaving => "draining",
        Standing::Gone => "removed",
        Standing::Unlisted => "unlisted",
    }
}
