//! The figures and the problems of a site or a cluster: its nodes, and the copies of its volumes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::mpsc::Receiver;
use std::time::{Duration, SystemTime};

use uuid::Uuid;

use super::findings::Findings;
use super::report::{Kind, NodeRow, Remark, Report};
use super::{ReadError, backups, drives, keys, workloads};
use block_io::size;
use host_disks::Root;
use manager::operations::backup::NightlyJob;
use manager::orders::site::HostAnswer;
use manager::site::hosts::Reading;
use manager::site::placement::USUAL_COPIES;
use manager::site::{Node, Standing};
use manager::{ManagerError, VolumeOptions, times};
use model::{NodeName, View, Zone};
use site_setup::record::{HostRecord, Stage};
use site_setup::seating::VOTERS;
use site_setup::{SiteFiles, SiteNode};
use tls::PeerNames;
use tls::certificate::Certificate;
use upkeep::{CopyCount, Health, Outlook, Plan, Waiting, disputed_leftovers, unproven_leftovers};
use view_store::membership::EtcdSurvey;

/// What the store and the nodes have answered.
pub struct SiteState {
    pub reading: Reading,
    pub plan: Plan,
    /// What people call each volume.
    pub labels: HashMap<Uuid, String>,
    pub is_cluster: bool,
    /// The names in the certificate of this host.
    pub own_names: PeerNames,
    pub nightly_job: Result<Option<NightlyJob>, ReadError>,
    pub waiting: Result<Waiting, ReadError>,
    /// The volumes that are meant to have one copy.
    pub singles: HashSet<Uuid>,
    /// The volumes whose host was installed anew.
    pub orphans: HashSet<Uuid>,
    pub is_replacing_authority: bool,
    /// The answers of the other hosts, which may still be on their way.
    pub host_answers: Receiver<Vec<HostAnswer>>,
}

/// The findings of the hosts that have reported on themselves.
pub struct Hosts<'a> {
    pub own: Option<&'a Findings>,
    pub others: &'a BTreeMap<NodeName, Findings>,
}

impl Hosts<'_> {
    fn all(&self) -> impl Iterator<Item = &Findings> {
        self.own.into_iter().chain(self.others.values())
    }

    /// Whether the host of a node runs, whatever its replica does.
    fn is_up(&self, node: &NodeName, state: &SiteState) -> bool {
        self.others.contains_key(node) || (!state.is_cluster && state.own_names.has(node.as_str()))
    }
}

impl SiteState {
    pub fn is_cluster(&self) -> bool {
        self.is_cluster
    }

    pub fn active_nodes(&self) -> usize {
        self.reading.site.nodes.values().filter(|node| node.standing == Standing::Open).count()
    }

    /// The zone that has a majority of etcd's voters, although the active nodes have a zone for each voter.
    pub fn zone_with_majority(&self, etcd: &EtcdSurvey) -> Option<&Zone> {
        let active = self.reading.site.nodes.iter().filter(|(_, node)| node.standing == Standing::Open);
        let zones: HashSet<&Zone> = active.clone().filter_map(|(_, node)| node.zone.as_ref()).collect();
        let votes = |name: &NodeName| etcd.voters().any(|voter| voter.name.as_deref() == Some(name.as_str()));
        let voters_in =
            |zone: &Zone| active.clone().filter(|(name, node)| node.zone.as_ref() == Some(zone) && votes(name)).count();
        let has_enough = zones.len() >= VOTERS;
        zones.into_iter().find(|zone| has_enough && 2 * voters_in(zone) > etcd.voters().count())
    }

    /// Whether a node of this name is silent, and has not been given up.
    pub fn is_awaited(&self, name: &str) -> bool {
        let mut nodes = self.reading.site.nodes.iter();
        nodes.any(|(known, node)| known.as_str() == name && self.is_missed(known, node))
    }

    /// Whether a node has a replica, which does not answer.
    pub fn is_silent(&self, name: &NodeName) -> bool {
        self.reading.site.nodes.get(name).is_some_and(Node::is_silent)
    }

    fn is_missed(&self, name: &NodeName, node: &Node) -> bool {
        node.is_silent() && node.is_expected(self.reading.volumes_on(name).count())
    }

    /// The view of a volume of this site, by the text of its id.
    pub fn view_of(&self, volume: &str) -> Option<&View> {
        self.reading.view_of(volume.parse().ok()?)
    }

    /// Whether a writer is connected to a copy of a volume.
    pub fn is_in_use(&self, view: &View) -> bool {
        let mut copies = view.present().filter_map(|member| self.reading.site.listed(&member.node, view.volume));
        copies.any(|copy| copy.is_in_use)
    }
}

/// Adds the nodes, the volumes and their problems to a report.
pub fn judge(state: &SiteState, hosts: &Hosts<'_>, report: &mut Report) {
    let served: HashSet<&String> = hosts.all().flat_map(|host| &host.served).collect();
    let installed: HashSet<&String> = hosts.all().flat_map(|host| &host.disks).collect();
    let unopened: HashSet<&String> = hosts.all().flat_map(|host| &host.unopened).collect();
    let is_tended = own_node().is_some();
    for (name, node) in &state.reading.site.nodes {
        judge_node(state, hosts, name, node, report);
    }
    for volume in &state.reading.site.volumes {
        let Some(health) = state.plan.health.get(&volume.view.volume) else { continue };
        let has_no_copy = health.outlook == Some(Outlook::NoSource);
        if has_no_copy && manager::recovery::has_given_name_up(&volume.view) {
            report.remarks.push(Remark {
                subject: format!("disk {}", state.labels[&volume.view.volume]),
                description: "has lost its copies, and a restore has taken its name".to_owned(),
                remedy: format!(
                    "sealblk volume delete {}    # unless a node may return with later writes",
                    volume.view.volume
                ),
            });
            continue;
        }
        if manager::recovery::has_given_name_up(&volume.view) {
            report.remarks.push(Remark {
                subject: format!("disk {}", state.labels[&volume.view.volume]),
                description: "has a copy in sync, which may be newer than the restore that has taken its name"
                    .to_owned(),
                remedy: format!("sealblk disk attach {}    # to look at it", volume.view.volume),
            });
        }
        report.disks.in_site += 1;
        report.disks.complete += usize::from(health.count().is_complete());
        judge_copies(state, &volume.view, health, report);
        let id = volume.view.volume.to_string();
        if !served.contains(&id) && !has_no_copy {
            judge_home(state, hosts, &volume.view, report);
        }
        let is_idle = !state.is_cluster && !volume.view.is_kept && !state.is_in_use(&volume.view);
        let has_no_host = is_idle && !installed.contains(&id);
        report.disks.on_no_host += usize::from(has_no_host);
        let label = &state.labels[&volume.view.volume];
        if has_no_host && state.orphans.contains(&volume.view.volume) {
            let description = "its host was installed anew, so no host serves it or backs it up";
            let remedy = format!("sealblk disk attach {label}    # on the host that takes over");
            report.add(Kind::NotServed, format!("disk {label}"), description, remedy);
        }
        if has_no_host && unopened.contains(&id) && volume.view.name.is_some() {
            report.remarks.push(Remark {
                subject: format!("disk {label}"),
                description: keys::NOT_OPENED.to_owned(),
                remedy: format!("sealblk disk attach {label} --key file:PATH    # with the disk's own key file"),
            });
        }
        let possible = state.active_nodes().min(USUAL_COPIES);
        let is_single = volume.view.wanted_copies() == 1 && !volume.view.is_kept && !has_no_copy;
        if is_single && is_tended && !state.singles.contains(&volume.view.volume) {
            note_single_copy(label, possible, report);
        }
    }
    for error in &state.reading.unreadable {
        report.add(Kind::Unseen, "a list of copies", error, "sealblk disk list --all");
    }
    if state.reading.unreadable.is_empty() {
        for (volume, nodes) in state.reading.site.without_view() {
            let remedy = format!("sealblk disk recover --id {volume} --member {}", nodes[0]);
            report.add(Kind::Copies, format!("volume {volume}"), "has copies, and no list of copies", remedy);
        }
    }
    if state.is_replacing_authority {
        let description = "its replacement has not ended, so some hosts still trust the earlier one";
        let remedy = "sealblk site replace-ca    # on a host with the keys; names the hosts that it waits for";
        report.add(Kind::Certificate, "the CA", description, remedy);
    }
    report.disks.copies_to_move = state.reading.site.moves.len().saturating_sub(state.plan.ended_moves.len());
    workloads::judge(state.waiting.as_ref(), report);
    match &state.nightly_job {
        Ok(Some(job)) => backups::judge_job(job, report),
        Ok(None) => {}
        Err(error) => backups::judge_unread_job(error, report),
    }
}

fn judge_node(state: &SiteState, hosts: &Hosts<'_>, name: &NodeName, node: &Node, report: &mut Report) {
    let subject = format!("node {name}");
    let inventory = node.inventory();
    report.nodes.push(NodeRow {
        node: name.to_string(),
        state: state_of(node.standing),
        answers: !node.is_silent(),
        used_bytes: inventory.map(|known| known.copies.values().map(|copy| copy.bytes).fold(0, u64::saturating_add)),
        free_bytes: inventory.map(|known| known.free_bytes()),
        promised_bytes: state.reading.volumes_on(name).map(|view| view.size_bytes).fold(0, u64::saturating_add),
    });
    if state.is_missed(name, node) && hosts.is_up(name, state) {
        let remedy = format!("systemctl start sealblk-replica    # on {name}; if it runs, check the network");
        report.add(Kind::Node, &subject, "its host runs, and its replica does not answer", remedy);
    } else if state.is_missed(name, node) {
        let command = if state.is_cluster { "kubectl delete node" } else { "sealblk node remove" };
        let remedy = format!("{command} {name}    # only if it is gone for good; otherwise check it and the network");
        report.add(Kind::Node, &subject, "does not answer", remedy);
    }
    if let Some(fault) = node.drive_fault()
        && node.standing != Standing::Gone
    {
        report.add(Kind::Node, &subject, fault, format!("sealblk replica status    # on {name}"));
    }
    if node.standing != Standing::Gone {
        let drain = if state.is_cluster {
            format!("kubectl annotate node {name} sealblk.io/evacuate=true")
        } else {
            format!("sealblk node drain {name}")
        };
        drives::judge(name, node.drives(), &drain, report);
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

/// Names a disk that has one copy by accident, as after a recovery. That is a problem once the site has nodes for more.
fn note_single_copy(label: &str, possible: usize, report: &mut Report) {
    let subject = format!("disk {label}");
    let description = "has a single copy, and is lost with its node".to_owned();
    if possible > 1 {
        let remedy = format!("sealblk disk set {label} --copies {possible}    # or --copies 1, if one is enough");
        report.add(Kind::Copies, subject, description, remedy);
    } else {
        report.remarks.push(Remark { subject, description, remedy: "add hosts with `sealblk site invite`".to_owned() });
    }
}

fn judge_copies(state: &SiteState, view: &View, health: &Health, report: &mut Report) {
    let label = &state.labels[&view.volume];
    let subject = format!("disk {label}");
    // The name of a deleted volume may be that of another one.
    let disk = if view.is_kept { view.volume.to_string() } else { label.clone() };
    if health.wrong_bytes > 0 {
        let description = format!("{} cannot be read, or differ between the copies", size::rounded(health.wrong_bytes));
        report.add(Kind::Damage, &subject, description, format!("sealblk disk status {disk}"));
    }
    for node in disputed_leftovers(&state.reading.site, view) {
        let description = format!("{node} keeps a former copy, which may have the last writes before a crash");
        let remedy = format!("sealblk replica clean --given-up    # on {node}, unless the guest misses data");
        report.add(Kind::Space, &subject, description, remedy);
    }
    for node in unproven_leftovers(&state.reading.site, view, health) {
        if disputed_leftovers(&state.reading.site, view).all(|disputed| disputed != node) {
            let description =
                format!("{node} keeps an old copy that is damaged, or may have data that the others lack");
            let remedy = format!("sealblk replica clean --given-up    # on {node}, unless the guest misses data");
            report.remarks.push(Remark { subject: subject.clone(), description, remedy });
        }
    }
    for node in view.history.evidence.disputed().iter().filter(|node| view.member_on(node).is_some()) {
        let description = format!("the copy on {node} may have writes that the others lack");
        let remedy = format!("keep the drive of {node} until that copy is in sync again");
        report.remarks.push(Remark { subject: subject.clone(), description, remedy });
    }
    let remarks = Health { wrong_bytes: 0, ..health.clone() }.remarks();
    if remarks.is_empty() || is_only_moving(state, view, health) {
        return;
    }
    let remedy = match &health.outlook {
        Some(Outlook::Diverged(_) | Outlook::StaleView) => format!("sealblk disk recover {disk}"),
        Some(Outlook::FormerAhead(node)) => {
            format!("sealblk disk recover {}    # on {node}; stop the disk first", view.volume)
        }
        Some(Outlook::DriveWaits(..)) => "sealblk drive list".to_owned(),
        Some(Outlook::NoSource) => format!("sealblk disk recover {disk}    # shows what is left, and asks"),
        Some(Outlook::NoNode) if state.is_cluster => asking(
            "Name of a further node",
            "name",
            "kubectl label node $name node-restriction.kubernetes.io/sealblk-replica=true",
        ),
        Some(Outlook::NoNode) if health.count().is_complete() => {
            "sealblk node list    # a node that is to go needs a successor; or lower `disk set --copies`".to_owned()
        }
        Some(Outlook::NoNode) if has_authority() => {
            asking(NEW_NODE, "name address", "sealblk site invite $name $address | ssh root@$address sealblk site join")
        }
        Some(Outlook::NoNode) if own_node().is_some() => {
            "sealblk status    # on a host with the keys, which can add a node".to_owned()
        }
        Some(Outlook::NoNode) => asking(NEW_NODE, "name address", "sealblk node add $name $address"),
        _ => "sealblk disk list --all    # shows how far the repair is".to_owned(),
    };
    let degraded = if health.count().is_complete() { "" } else { "degraded, with " };
    report.add(Kind::Copies, &subject, format!("{degraded}{} copies in sync: {remarks}", health.count()), remedy);
}

/// Whether a volume has all its copies, and a rebalance or a drain is moving one without any trouble.
fn is_only_moving(state: &SiteState, view: &View, health: &Health) -> bool {
    let site = &state.reading.site;
    let is_drained = view.present().any(|member| site.nodes[&member.node].standing == Standing::Leaving);
    let mut drives = view.present().filter_map(|member| site.drive_of(&member.node, view.volume));
    let leaves_drive = drives.any(|drive| drive.state.is_leaving() || drive.name.class() != view.class());
    let is_moved = is_drained || leaves_drive || site.moves.iter().any(|wish| wish.volume == view.volume);
    let is_under_way = matches!(health.outlook, None | Some(Outlook::Due | Outlook::Repairing | Outlook::Queued));
    let has_trouble = !health.causes.is_empty() || !health.rotting.is_empty();
    let has_origin = health.origin.is_none_or(CopyCount::is_complete);
    is_moved && is_under_way && !has_trouble && has_origin && health.count().is_complete()
}

/// Reports a disk whose host is lost. In a cluster, Kubernetes decides where a volume is served.
fn judge_home(state: &SiteState, hosts: &Hosts<'_>, view: &View, report: &mut Report) {
    let Some(server) = view.home_node() else { return };
    let is_removed = state.reading.site.nodes.get(server).is_some_and(|node| node.standing == Standing::Gone);
    // A host that is drained may still have served disks.
    let is_lost = is_removed || (state.is_silent(server) && !hosts.is_up(server, state));
    if is_lost && !state.is_cluster && !view.is_kept && !state.is_in_use(view) {
        let subject = format!("disk {}", state.labels[&view.volume]);
        let remedy = format!("sealblk disk attach --from {server}    # on the host that takes over");
        report.add(Kind::NotServed, subject, format!("was served by {server}, and no host serves it now"), remedy);
    }
}

/// Judges the certificate of a host that has a store of views. That of a pod is renewed by itself.
pub fn judge_certificate(options: &VolumeOptions, findings: &mut Findings) {
    let Ok(options) = options.clone().with_defaults() else { return };
    if options.view.is_none() {
        return;
    }
    let Ok(certificate) = options.certificate() else { return };
    let life = certificate.current().not_after.duration_since(SystemTime::now()).unwrap_or_default();
    findings.certificate_seconds = Some(life.as_secs());
    if life < warning_time(&options) {
        findings.add(Kind::Certificate, CERTIFICATE, format!("ends in {}", times::rounded(life.as_secs())), renewal());
    }
}

/// How long before its end a certificate is a problem. A short-lived certificate of another program gets less time.
fn warning_time(options: &VolumeOptions) -> Duration {
    let text = options.tls.as_ref().and_then(|tls| std::fs::read_to_string(&tls.cert).ok()).unwrap_or_default();
    let length = Certificate::parse(&text).and_then(|own| own.life.end.duration_since(own.life.begin).ok());
    let is_long = own_node().is_some() || length.is_some_and(|length| length > 4 * WARNING_TIME);
    if is_long { WARNING_TIME } else { CERTIFICATE_LIFE_MIN }
}

/// Reports that this node's certificate cannot be used, so that nothing can be asked.
pub fn judge_unusable_certificate(error: &ManagerError, report: &mut Report) {
    let remedy = if rustix::process::geteuid().is_root() { renewal() } else { "sudo sealblk status".to_owned() };
    report.add(Kind::Certificate, CERTIFICATE, error, remedy);
}

/// Reports such a certificate to another host. This host's services go on with the earlier one only until they restart.
pub fn judge_certificate_files(options: &VolumeOptions, findings: &mut Findings) {
    let Ok(options) = options.clone().with_defaults() else { return };
    if options.tls.is_some()
        && let Err(error) = options.certificate()
    {
        findings.add(Kind::Certificate, CERTIFICATE, error, renewal());
    }
}

/// Reports a host that has joined a site, and whose defaults no longer name the site's store.
pub fn judge_missing_store(report: &mut Report) {
    if let Some(node) = own_node() {
        report.add(Kind::Unseen, "the site", "this host's defaults have no `view`", invitation(&node, own_role()));
    }
}

/// Reports a host that cannot ask its site, because it is removed or has lost its address. Returns whether it is such a host.
pub fn judge_exclusion(report: &mut Report) -> bool {
    let Ok(HostRecord { node, is_removed, .. }) = HostRecord::member(&SiteFiles::new(&Root::new("/"))) else {
        return false;
    };
    if is_removed {
        let remedy = format!("{}; or run `sealblk site leave` here", invitation(&node, own_role()));
        report.add(Kind::Node, "this host", "is not among the nodes of its site", remedy);
        return true;
    }
    if node.address.is_local() {
        return false;
    }
    let new =
        node.address.local_neighbor().map_or("\"$(hostname -I | cut -d ' ' -f 1)\"".to_owned(), |ip| ip.to_string());
    let description = format!("does not have its address {} any more", node.address);
    report.add(
        Kind::Node,
        "this host",
        description,
        format!("sealblk site move {new}    # if that is its new address"),
    );
    true
}

/// The node that `sealblk site` has made of this host.
pub fn own_node() -> Option<SiteNode> {
    HostRecord::member(&SiteFiles::new(&Root::new("/"))).ok().map(|record| record.node)
}

/// The remedy that invites a node again. `role` is an option with a space before it, or empty.
pub fn invitation(node: &SiteNode, role: &str) -> String {
    let SiteNode { name, address } = node;
    format!(
        "sealblk site invite {name} {address}{role} | ssh root@{address} sealblk site join    # on another host with the keys"
    )
}

fn own_role() -> &'static str {
    if has_authority() { "" } else { " --storage-only" }
}

/// Reports a command for this host's place in its site that has not ended, and a host that the site has given up.
pub fn judge_membership(state: Option<&SiteState>, report: &mut Report) {
    let record = match HostRecord::read(&SiteFiles::new(&Root::new("/"))) {
        Ok(Some(record)) => record,
        Ok(None) => return,
        Err(error) => return report.add(Kind::Unseen, "this host", error, "sudo sealblk status"),
    };
    if let Some(command) = record.stage.unfinished_command() {
        let remedy = match record.stage {
            Stage::Founding => format!("sealblk site init {} {}    # as before", record.node.name, record.node.address),
            Stage::Joining => format!("{}; add --storage-only if you did before", invitation(&record.node, "")),
            _ => format!("sealblk site {command}    # as before"),
        };
        return report.add(Kind::Node, "this host", "its setup was interrupted", remedy);
    }
    let Some(state) = state else { return };
    let own = state.reading.site.nodes.get(&record.node.name);
    if own.is_none_or(|node| matches!(node.standing, Standing::Gone | Standing::Unlisted)) {
        let remedy = format!("{}; or run `sealblk site leave` here", invitation(&record.node, own_role()));
        report.add(Kind::Node, "this host", "is not among the nodes of its site", remedy);
    }
}

/// The command that renews this node's certificate.
fn renewal() -> String {
    match own_node() {
        _ if has_authority() => "sealblk site renew".to_owned(),
        Some(node) => invitation(&node, own_role()),
        None => asking(
            "Directory of the CA, and name of the node",
            "dir name",
            "sealblk tls bootstrap $dir --node $name --renew    # then install the files",
        ),
    }
}

/// A remedy that asks for the `variables` of a command, which only a person knows.
pub fn asking(question: &str, variables: &str, command: &str) -> String {
    format!("read -rp '{question}: ' {variables} && {command}")
}

fn has_authority() -> bool {
    SiteFiles::new(&Root::new("/")).authority().exists()
}

const NEW_NODE: &str = "Name and address of a further host";
const CERTIFICATE: &str = "the certificate";
const WARNING_TIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// The limit of the alert `SealblkCertificateEndsSoon`.
const CERTIFICATE_LIFE_MIN: Duration = Duration::from_secs(7 * 24 * 3600);
