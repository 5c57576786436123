//! Proves that some host of the site serves a volume, and that its VM runs once.

use std::collections::HashMap;

use super::{Attachment, HostedDisk};
use super::{Report, SeenHost};
use crate::problem::Problem;
use crate::proof::Proof;
use crate::status::host_report::{Guest, Role};
use manager::site::Standing;
use manager::words::shell_word;
use model::NodeName;

pub(super) fn prove(hosted: &HostedDisk<'_>) -> Proof {
    let HostedDisk { disk, attachments, .. } = hosted;
    if disk.view.is_kept {
        return Proof::unneeded("it is deleted, and stays for its clones");
    }
    let has_process = attachments.iter().any(|one| one.disk.role <= Role::Standby);
    // A repair or a command uses the copies, too.
    let is_in_use = disk.site.is_in_use(disk.view);
    let server = disk.view.serving_node().filter(|_| is_in_use);
    let is_served = is_in_use && (has_process || server.is_some());
    let needed = attachments.iter().filter(|one| !(is_served && one.disk.is_dormant()));
    let of_hosts = Proof::join(needed.map(|one| one.disk.proofs.served.clone()));
    let lost_home = lost_home(hosted).filter(|_| !has_process && !is_served);

    let mut proof = match (of_hosts, server) {
        (of_hosts, _) if disk.has_no_copy() => Proof::failed("no copy in sync answers").and(of_hosts),
        (Some(proof), _) => proof.and(lost_home),
        (None, Some(node)) => Proof::proven(format!("its copies have {node} as their writer")),
        (None, None) => lost_home.map_or_else(|| prove_unattached(hosted), Proof::from),
    };
    if let Some(node) = server.filter(|node| !hosted.state.has_reported(node, hosted.hosts)) {
        proof.add(hosted.unproven_on(node));
    }
    proof.and(second_vm(attachments))
}

fn prove_unattached(hosted: &HostedDisk<'_>) -> Proof {
    if hosted.disk.view.is_draft() {
        let remedy = "sealblk status    # names the disk, on whose host `sealblk disk rekey` goes on".to_owned();
        return Problem::Unfinished { work: "making by `disk rekey` has not ended", remedy }.into();
    }
    let disk = hosted.disk.argument();
    match hosted.unseen_home() {
        Some(node) => hosted.unproven_on(node),
        None if hosted.records.orphans.contains(&hosted.disk.view.volume) && !hosted.is_detached() => {
            Problem::HostReinstalled { disk }.into()
        }
        None => Problem::NoHost { disk }.into(),
    }
}

fn lost_home(hosted: &HostedDisk<'_>) -> Option<Problem> {
    if hosted.is_detached() {
        return None;
    }
    let home = hosted.disk.view.home_node()?;
    let is_removed = hosted.records.removed.contains(home);
    // A host that is drained may still have served disks.
    let node = hosted.disk.site.nodes.get(home);
    let is_down = node.is_some_and(|node| {
        node.standing == Standing::Gone || (node.is_silent() && !hosted.state.is_up(home, hosted.hosts))
    });
    (is_removed || is_down).then(|| Problem::HostLost { node: home.clone() })
}

/// Reports the VMs that run on two hosts, where each may have disks of its own.
pub(super) fn judge_twins(hosts: &[SeenHost], report: &mut Report) {
    let mut homes = HashMap::new();
    for host in hosts {
        let Some(node) = &host.node else { continue };
        for (id, name) in &host.proofs.running_vms {
            if let Some(first) = homes.insert(id, node) {
                let twin = Problem::VmHasTwin { vm: shell_word(name), first: first.clone(), other: node.clone() };
                report.add(twin.of(format!("the VM {name}")));
            }
        }
    }
}

/// Finds VMs on several hosts, unless one of them migrates.
fn second_vm(attachments: &[Attachment<'_>]) -> Option<Problem> {
    let with_vm: Vec<_> = attachments.iter().filter(|one| one.disk.guest != Guest::None).collect();
    let is_migrating = with_vm.iter().any(|one| one.disk.guest == Guest::Migrating);
    if with_vm.len() <= 1 + usize::from(is_migrating) {
        return None;
    }
    let names: Vec<&str> = with_vm.iter().filter_map(|one| one.host.node.as_ref()).map(NodeName::as_str).collect();
    let nodes = names.join(" and ");
    for spare in &with_vm[1..] {
        if let (Guest::Active(vm), Some(other)) = (&spare.disk.guest, &spare.host.node) {
            return Some(Problem::VmRunsTwice { nodes, vm: shell_word(vm), other: other.clone() });
        }
    }
    Some(Problem::VmWaits { nodes })
}
