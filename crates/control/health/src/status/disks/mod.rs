//! Gives each disk that any host, drive or store knows its five proofs.
//!
//! A disk in one directory has the proofs of its host. For a volume of the site, each of the other modules joins what the
//! store, the nodes and the hosts say of one guarantee.

pub mod copies;
pub mod data;
pub mod key;
mod served;

use std::collections::HashMap;

use uuid::Uuid;

use super::host_report::{DiskReport, Role};
use super::hosts::SeenHost;
use super::report::Report;
use super::site::{SiteRecords, SiteState, Source, cluster};
use crate::problem::Problem;
use crate::problem::remedies::{AtReplica, clean_up};
use crate::proof::{DiskProofs, Proof, State};
use data::Scrubs;
use key::SavedKeys;
use manager::recovery::has_given_name_up;
use manager::site::Site;
use manager::words::shell_word;
use model::{NodeName, View};
use upkeep::{Health, Outlook};

/// A volume of a site or a cluster, as its store and its nodes show it.
#[derive(Clone, Copy)]
pub struct SiteDisk<'a> {
    pub site: &'a Site,
    pub view: &'a View,
    pub health: &'a Health,
    /// What people call the volume.
    pub label: &'a str,
    /// The word by which a command names the volume, if that is not its label.
    pub other_name: Option<&'a str>,
    /// `NAMESPACE/NAME` of the volume's object, in a cluster.
    pub object: Option<&'a str>,
}

/// A disk, as one of its hosts sees it.
#[derive(Clone, Copy)]
struct Attachment<'a> {
    host: &'a SeenHost,
    disk: &'a DiskReport,
}

/// A volume of a site of hosts, with all that is known of it.
struct HostedDisk<'a> {
    disk: SiteDisk<'a>,
    state: &'a SiteState,
    records: &'a SiteRecords,
    hosts: &'a [SeenHost],
    /// The hosts that have the volume as a disk, the writer first.
    attachments: Vec<Attachment<'a>>,
}

/// Adds the proofs of all disks to a report.
pub fn prove_all(state: Option<&SiteState>, hosts: &[SeenHost], report: &mut Report) {
    let saved = SavedKeys::of(hosts);
    saved.findings().for_each(|finding| report.add(finding.clone()));
    served::judge_twins(hosts, report);
    let mut attached: HashMap<Uuid, Vec<Attachment<'_>>> = HashMap::new();
    for host in hosts {
        for disk in &host.proofs.disks {
            let attachment = Attachment { host, disk };
            match disk.volume.filter(|_| disk.is_replicated).and_then(|volume| state?.reading.view_of(volume)) {
                // The site has a finding for that deletion, with the way back.
                Some(view) if state.is_some_and(|state| state.is_deletion_denied(view)) => attachment
                    .add_to(report, DiskProofs::all(Proof::unknown("it is listed as deleted without its key"))),
                Some(view) if view.is_kept || view.is_deleted() => {
                    attachment.add_to(report, attachment.of_deleted(view))
                }
                Some(view) => attached.entry(view.volume).or_default().push(attachment),
                None if disk.is_replicated && report.is_site_unseen => {
                    attachment.add_to(report, without_site(saved.complete(attachment)))
                }
                None => attachment.add_to(report, saved.complete(attachment)),
            }
        }
    }
    let Some(state) = state else { return };
    let site = &state.reading.site;
    for view in site.volumes.iter().map(|volume| &*volume.view) {
        let Some(health) = state.plan.health.get(&view.volume) else { continue };
        let label = &state.labels[&view.volume];
        let object = object_of(view, &state.source);
        let other_name = other_name(view, label, &state.source);
        let disk = SiteDisk { site, view, health, label, other_name: other_name.as_deref(), object: object.as_deref() };
        let subject = format!("disk {}", disk.label);
        if disk.has_no_copy() && has_given_name_up(view) {
            let proofs = DiskProofs::all(Problem::ReplacedVolume { volume: view.volume }.into());
            report.add_disk(subject, Some(view.volume), proofs);
            continue;
        }
        let mut attachments = attached.remove(&view.volume).unwrap_or_default();
        attachments.sort_by_key(|attachment| attachment.disk.role);
        report.disks.in_site += 1;
        report.disks.complete += usize::from(health.count().is_complete());
        let proofs = match &state.source {
            Source::Cluster(facts) => {
                let proofs = cluster::prove_disk(disk, facts);
                let running = attachments.iter().filter(|one| !one.disk.is_dormant() || !site.is_in_use(view));
                DiskProofs { served: proofs.served.and(running.map(|one| one.disk.proofs.served.clone())), ..proofs }
            }
            Source::Hosts(records) => {
                report.disks.on_no_host +=
                    usize::from(attachments.is_empty() && !view.is_kept && !site.is_in_use(view));
                HostedDisk { disk, state, records, hosts, attachments }.prove(&saved)
            }
        };
        report.add_disk(subject, Some(view.volume), proofs);
    }
    find_copies_after_deletions(state, report);
    prove_unlisted(state, report);
}

/// Names the deleted volumes that have a copy of which the deletion has not known.
fn find_copies_after_deletions(state: &SiteState, report: &mut Report) {
    let site = &state.reading.site;
    for view in site.volumes.iter().map(|volume| &*volume.view) {
        if !view.is_deleted() || state.is_deletion_denied(view) {
            continue;
        }
        let Some(node) = site.nodes_contradicting(view).next().cloned() else { continue };
        let disk = match object_of(view, &state.source) {
            Some(object) => format!("kubernetes:{object}"),
            None => view.volume.to_string(),
        };
        report.add(Problem::CopyAfterDeletion { disk, node }.of(format!("volume {}", view.volume)));
    }
}

/// What is left of a host's proofs when nothing is known of the disk's other hosts, drives and ancestors.
fn without_site(mut proofs: DiskProofs) -> DiskProofs {
    for proof in [&mut proofs.served, &mut proofs.copies, &mut proofs.data] {
        proof.add(Proof::unknown("its site was not seen"));
    }
    proofs
}

/// `NAMESPACE/NAME` of a volume's object, in a cluster.
fn object_of(view: &View, source: &Source) -> Option<String> {
    let Source::Cluster(facts) = source else { return None };
    let volume = facts.disks.volumes.get(&view.volume)?;
    Some(format!("{}/{}", volume.namespace, volume.name))
}

/// The word for a volume whose label no command takes. The name of a deleted volume may be that of another one.
fn other_name(view: &View, label: &str, source: &Source) -> Option<String> {
    let Source::Cluster(facts) = source else { return view.is_kept.then(|| view.volume.to_string()) };
    let volume = facts.disks.volumes.get(&view.volume)?;
    let object = object_of(view, source)?;
    (label == object || volume.is_retired || !volume.is_bound).then(|| format!("kubernetes:{object}"))
}

/// Adds the volumes that only a drive knows, or whose view cannot be read.
fn prove_unlisted(state: &SiteState, report: &mut Report) {
    for error in &state.reading.unreadable {
        let finding = Problem::unseen(error, "sealblk disk list --all").of("a list of copies");
        report.add_disk("a list of copies".to_owned(), None, DiskProofs::all(finding.into()));
    }
    if !state.reading.unreadable.is_empty() {
        return;
    }
    let site = &state.reading.site;
    let without_view = site.without_view();
    for (&volume, nodes) in &without_view {
        let node = &nodes[0];
        let remedy = if state.is_cluster() {
            "sealblk site recover".to_owned()
        } else {
            format!("sealblk disk recover --id {volume} --member {node}")
        };
        let copies = Problem::ViewLost { remedy }.into();
        let proofs = DiskProofs { copies, ..DiskProofs::all(Proof::unknown("it has no list of copies")) };
        report.add_disk(format!("volume {volume}"), Some(volume), proofs);
    }
    for (name, node) in &site.nodes {
        let Some(inventory) = node.inventory() else { continue };
        for copy in inventory.damaged_copies() {
            if state.plan.health.contains_key(&copy.volume) || without_view.contains_key(&copy.volume) {
                continue;
            }
            let node = name.clone();
            let inspection = AtReplica { node: name, is_cluster: state.is_cluster() }.run("replica status");
            let problem = match state.reading.view_of(copy.volume) {
                None => Problem::UnknownCopy { node, remedy: inspection },
                Some(_) if state.is_cluster() => Problem::OldCopy { node, remedy: inspection },
                Some(_) => Problem::OldCopy { node, remedy: clean_up(name, None) },
            };
            report.add(problem.of(format!("volume {}", copy.volume)));
        }
    }
}

impl SiteDisk<'_> {
    /// The word by which a command names the volume.
    pub fn argument(&self) -> String {
        shell_word(self.other_name.unwrap_or(self.label))
    }

    pub fn is_cluster(&self) -> bool {
        self.object.is_some()
    }

    pub fn has_no_copy(&self) -> bool {
        self.health.outlook == Some(Outlook::NoSource)
    }

    /// Whether a copy says that the volume has no encryption.
    pub fn is_unencrypted(&self) -> bool {
        self.view
            .present()
            .filter_map(|member| self.site.listed(&member.node, self.view.volume))
            .any(|copy| copy.is_unencrypted)
    }
}

impl Attachment<'_> {
    fn add_to(self, report: &mut Report, proofs: DiskProofs) {
        let place = self.host.remote_node().map(|node| format!(" on {node}")).unwrap_or_default();
        report.add_disk(format!("disk {}{place}", self.disk.name), self.disk.volume, proofs);
    }

    /// The proofs of a disk whose settings name a volume that another host has deleted.
    fn of_deleted(self, view: &View) -> DiskProofs {
        let name = view.name.as_ref().map_or(self.disk.name.clone(), ToString::to_string);
        let mut finding = Problem::VolumeDeleted { disk: shell_word(&name) }.of(format!("disk {name}"));
        if let Some(node) = self.host.remote_node() {
            finding.place_on(node);
        }
        DiskProofs { served: finding.into(), ..DiskProofs::all(Proof::unknown("its volume is deleted")) }
    }
}

impl HostedDisk<'_> {
    fn prove(&self, saved: &SavedKeys) -> DiskProofs {
        let volume = self.disk.view.volume;
        let mut wish = self.records.wishes.get(&volume).copied();
        // The upkeep of release 0.9.0 adds no copies, so a person has to.
        if self.hosts.iter().any(|host| host.earlier_release.is_some()) {
            wish.take_if(|wish| wish.owed().is_some());
        }
        let mut copies = copies::prove(self.disk);
        if self.state.is_tended && copies.state().is_well() {
            copies = copies.and(copies::judge_number(self.disk, wish));
        }
        let data = data::prove(self.disk, self.scrubs(), &|reader, node| self.prove_image(reader, node));
        let lacks_checksums = self.attachments.iter().any(|one| one.disk.lacks_checksums);
        let data = data.and(lacks_checksums.then(|| Problem::ChecksumsMissing { disk: self.disk.argument() }));
        DiskProofs {
            served: served::prove(self),
            copies: self.with_writer(copies, |proofs| &proofs.copies),
            data: self.with_writer(data, |proofs| &proofs.data),
            key: key::prove(self, saved),
            backup: self.prove_backup(saved),
        }
    }

    /// What the host of a node has said of the image that a volume reads there.
    fn prove_image(&self, reader: Uuid, node: &NodeName) -> Proof {
        let proof = self.hosts.iter().find_map(|host| host.proofs.images.get(&reader));
        proof.cloned().unwrap_or_else(|| self.unproven_on(node))
    }

    /// Adds a failure that the writer knows, and has not stored yet.
    fn with_writer(&self, of_site: Proof, part: fn(&DiskProofs) -> &Proof) -> Proof {
        let writers = self.attachments.iter().filter(|one| one.disk.role == Role::Writer);
        let failures = writers.map(|one| part(&one.disk.proofs)).filter(|proof| proof.state() == State::Failed);
        if of_site.state() == State::Failed { of_site } else { of_site.and(failures.cloned()) }
    }

    fn prove_backup(&self, saved: &SavedKeys) -> Proof {
        let of_hosts = Proof::join(self.attachments.iter().map(|one| saved.complete(*one).backup));
        of_hosts.unwrap_or_else(|| match self.unseen_home() {
            Some(node) => self.unproven_on(node),
            None => Proof::unneeded("no host has a schedule for it"),
        })
    }

    /// The writer scrubs a volume, and upkeep does so without a writer.
    fn scrubs(&self) -> Scrubs {
        let idle = self.hosts.iter().map(|host| host.proofs.idle_scrubs).min().unwrap_or_default();
        match self.attachments.first() {
            Some(one) if one.disk.role == Role::Writer => one.disk.scrubs,
            Some(one) => one.disk.scrubs.max(idle),
            None if self.disk.site.is_in_use(self.disk.view) && self.disk.view.serving_node().is_some() => {
                Scrubs::Unscheduled
            }
            None => idle,
        }
    }

    /// The node that has served the volume last, if its host has not reported.
    fn unseen_home(&self) -> Option<&NodeName> {
        if self.disk.view.is_kept || self.is_detached() {
            return None;
        }
        let node = self.disk.view.last_serving_node()?;
        (!self.state.has_reported(node, self.hosts)).then_some(node)
    }

    /// Whether a person has taken the volume off its last host.
    fn is_detached(&self) -> bool {
        self.records.detached.has(self.disk.view)
    }

    /// The proof of something that only the host of a node can know, and has not said.
    fn unproven_on(&self, node: &NodeName) -> Proof {
        match self.hosts.iter().find(|host| host.is(node)).and_then(|host| host.earlier_release.clone()) {
            Some(warning) => warning.into(),
            None => Proof::unknown(format!("{node} has not reported on it")),
        }
    }
}
