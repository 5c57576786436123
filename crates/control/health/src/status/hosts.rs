//! The reports of all hosts that have answered, in the words of the host that has asked.

use super::acceptance::owner_on;
use super::disks::data::Scrubs;
use super::host_report::{DiskReport, Excuse, Guest, HostProblem, HostProofs, HostReport, KeyTrial, Role, WrappingKey};
use super::report::Report;
use super::site::SiteState;
use crate::problem::remedies::on_host;
use crate::problem::{Finding, Problem};
use crate::proof::{DiskProofs, Proof};
use model::NodeName;

/// A host that has reported on itself.
pub struct SeenHost {
    /// `None` for this host, unless it has read a site of hosts.
    pub node: Option<NodeName>,
    pub is_own: bool,
    /// The warning for a host whose release sends no proofs.
    pub earlier_release: Option<Finding>,
    pub report: HostReport,
    pub proofs: HostProofs,
}

impl SeenHost {
    pub fn own(report: HostReport, site: Option<&SiteState>) -> SeenHost {
        SeenHost::new(report, site.and_then(SiteState::own_node), true)
    }

    pub fn other(report: HostReport, node: NodeName, site: &SiteState) -> SeenHost {
        let warning = report.proofs.is_none().then(|| Problem::EarlierRelease.of(format!("node {node}")));
        let mut host = SeenHost::new(report, Some(node), false);
        if let Some(warning) = warning {
            host.proofs.disks = unproven_disks(&host.report, &warning, site);
            // These warnings have no names, and so could not be accepted.
            host.report.remarks.iter_mut().for_each(|remark| remark.code.clone_from(&warning.code));
            host.earlier_release = Some(warning);
        }
        host
    }

    fn new(mut report: HostReport, node: Option<NodeName>, is_own: bool) -> SeenHost {
        let mut proofs = report.proofs.take().unwrap_or_default();
        let adopt = |finding: &mut Finding, volume: Option<String>| {
            finding.owner = Some(volume.unwrap_or_else(|| owner_on(&finding.subject, node.as_ref())));
            if !is_own && let Some(node) = &node {
                finding.place_on(node);
            }
        };
        report.problems.retain(|problem| !problem.is_repeated);
        report.problems.iter_mut().for_each(|problem| adopt(&mut problem.finding, None));
        report.remarks.iter_mut().for_each(|warning| adopt(warning, None));
        for disk in &mut proofs.disks {
            disk.proofs.findings_mut().for_each(|finding| adopt(finding, disk.volume.map(|id| id.to_string())));
        }
        SeenHost { node, is_own, earlier_release: None, report, proofs }
    }

    pub fn is(&self, node: &NodeName) -> bool {
        self.node.as_ref() == Some(node)
    }

    /// The node, unless this is the host that has asked.
    pub fn remote_node(&self) -> Option<&NodeName> {
        self.node.as_ref().filter(|_| !self.is_own)
    }

    /// Whether the host has said that it cannot read its keys, as while its seal does not open.
    pub fn are_keys_unreadable(&self) -> bool {
        self.earlier_release.is_none() && matches!(self.proofs.wrapping_key, WrappingKey::Unreadable)
    }

    pub fn key_trial(&self) -> Option<&KeyTrial> {
        if let WrappingKey::Tried(trial) = &self.proofs.wrapping_key { Some(trial) } else { None }
    }

    /// Adds the host's figures to a report, and the findings that belong to no proof of a disk.
    pub fn add_to(&self, report: &mut Report, site: Option<&SiteState>) {
        let own = &self.report;
        report.backups.add(&own.backups);
        report.certificate_seconds = report.certificate_seconds.into_iter().chain(own.certificate_seconds).min();
        let problems = own.problems.iter().filter(|problem| !is_excused(problem.unless.as_ref(), site));
        for finding in problems.map(|problem| &problem.finding).chain(&own.remarks).chain(&self.earlier_release) {
            report.add(finding.clone());
        }
        let Some(node) = self.remote_node() else {
            report.disks.on_this_host = own.disks.len();
            report.drives.clone_from(&own.drives);
            return;
        };
        report.other_hosts += 1;
        report.disks.on_other_hosts += own.disks.len();
        if own.untold > 0 {
            let reason = format!("has {} more findings or disks than one message can carry", own.untold);
            report.add(Problem::unseen(reason, on_host("sealblk status", node)).of(format!("node {node}")));
        }
    }
}

/// The disks of a host that sends only their ids.
fn unproven_disks(report: &HostReport, warning: &Finding, site: &SiteState) -> Vec<DiskReport> {
    let unproven = Proof::from(warning.clone());
    let stop_of = |id: &String| {
        let is_its_stop =
            |problem: &HostProblem| matches!(&problem.unless, Some(Excuse::InUse(volume)) if volume == id);
        report.problems.iter().any(is_its_stop).then(|| Proof::failed("no process serves it"))
    };
    let disk = |id: &String| DiskReport {
        name: id.clone(),
        volume: id.parse().ok(),
        is_replicated: site.view_of(id).is_some(),
        role: if report.served.contains(id) { Role::Standby } else { Role::Stopped },
        guest: Guest::None,
        machine: None,
        scrubs: Scrubs::Unscheduled,
        lacks_checksums: false,
        proofs: DiskProofs { served: unproven.clone().and(stop_of(id)), ..DiskProofs::all(unproven.clone()) },
    };
    report.disks.iter().map(disk).collect()
}

fn is_excused(excuse: Option<&Excuse>, site: Option<&SiteState>) -> bool {
    match (excuse, site) {
        (None, _) => false,
        (Some(Excuse::NoSiteOfHosts), _) => site.is_none_or(SiteState::is_cluster),
        (Some(_), None) => false,
        (Some(Excuse::InSite(volume)), Some(site)) => site.view_of(volume).is_some(),
        (Some(Excuse::InUse(volume)), Some(site)) => {
            site.view_of(volume).is_some_and(|view| site.reading.site.is_in_use(view))
        }
    }
}
