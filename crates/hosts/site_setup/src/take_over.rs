//! Keeps the definitions of each host's VMs in the site, and gives those of a dead host to this one.

use std::time::{Duration, Instant};

use crate::memory::Memory;
use crate::record::HostRecord;
use crate::roster::Roster;
use crate::{SiteError, SiteFiles, SiteNode, install};
use host_disks::holdings::{self, HeldVm, Holdings, Run};
use host_disks::libvirt::virsh::{self, VirshError};
use host_disks::libvirt::{Domain, definitions};
use host_disks::{DiskError, Host, wrapping};
use manager::operations::backup::VmDefinition;
use manager::orders::site::{AskedHost, Inquiry};
use manager::site::hosts::HostSite;
use model::NodeName;
use view_store::site::SiteStore;

/// The VMs of a dead host that are to come to this one.
pub struct TakeOver {
    node: NodeName,
    pub vms: Vec<TakenVm>,
    pub moved: Vec<MovedVm>,
}

/// A VM that the dead host defines, and that has run on another host since.
pub struct MovedVm {
    pub name: String,
    pub home: NodeName,
}

/// One VM of a dead host.
pub struct TakenVm {
    pub vm: HeldVm,
    pub own_definition: OwnDefinition,
    /// The VM on this host, if that was saved before its run on the dead host. The disks would refuse its state.
    pub saved_earlier: Option<Domain>,
}

/// The definition that this host has of a dead host's VM.
pub enum OwnDefinition {
    Missing,
    Stays,
    /// The VM has a QEMU here that is left from a partition, or from a migration that was cut short.
    OfTwin,
    /// The VM has got other disks since. The definition is saved, and replaced.
    Outdated(VmDefinition),
}

/// Why one VM was not taken over.
#[derive(Debug, thiserror::Error)]
pub enum VmFailure {
    #[error(transparent)]
    Virsh(#[from] VirshError),
    #[error(transparent)]
    NotSaved(#[from] DiskError),
    #[error(
        "it has a QEMU here that is left from an earlier run, or from a migration that has not ended: first end that with `virsh destroy`"
    )]
    Twin,
}

/// Why the VMs of a node are not taken over.
#[derive(Debug, thiserror::Error)]
pub enum TakeOverRefusal {
    #[error("its host answers: migrate its VMs, or switch it off")]
    HostAnswers,
    #[error("the site knows no VM that is at home there")]
    NoVm,
    #[error("the site knows no VM {0} that is at home there")]
    UnknownVm(String),
    #[error("the VM {name} has last run on node {home}")]
    Moved { name: String, home: NodeName },
    #[error(
        "this host's wrapping key does not open their definitions, or a thief has their key. A backup of a VM's disk has them, too"
    )]
    Unreadable,
}

/// Does this host's part in a round of its service. The caller has the lock of the site's files.
pub(crate) fn keep_holdings(
    host: &Host,
    node: &SiteNode,
    roster: &Roster,
    store: &mut dyn SiteStore,
) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let all = Holdings::read_all(&mut roster.dump.clone())?;
    let stored = all.get(&node.name).cloned().unwrap_or_default();
    let vms = holdings::publish(host, &node.name, &stored, &Memory::read(&files)?.vms, store)?;
    Memory::change(&files, |memory| memory.vms = vms)?;
    Ok(holdings::reseal(host, &node.name, &all, store)?)
}

/// Finds the VMs that are at home on a node: the `wanted` ones, or else all.
pub fn plan(host: &Host, node: &NodeName, wanted: &[String]) -> Result<TakeOver, SiteError> {
    let refused = |reason| SiteError::VmsNotTaken { node: node.clone(), reason };
    let own = HostRecord::member(&SiteFiles::new(&host.root))?.node.name;
    let mut roster = install::read_roster_patiently(host)?;
    if !roster.nodes.contains_key(node) {
        return Err(SiteError::UnknownNode { node: node.clone() });
    }
    let all = Holdings::read_all(&mut roster.dump)?;
    let ring = wrapping::required_ring(host)?.with_loaded()?;
    let holdings = all.get(node).cloned().unwrap_or_default();
    if holdings.has_stolen_key(host)? {
        return Err(refused(TakeOverRefusal::Unreadable));
    }
    let mut vms = holdings.vms(node, &ring).ok_or_else(|| refused(TakeOverRefusal::Unreadable))?;
    let mut moved = Vec::new();
    vms.retain(|vm| match holdings::last_run(&all, &ring, vm.id) {
        Some((home, _)) if home != *node => {
            moved.push(MovedVm { name: vm.definition.name.clone(), home });
            false
        }
        _ => true,
    });
    moved.retain(|vm| wanted.is_empty() || wanted.contains(&vm.name));
    let goes_on_without_moved = wanted.is_empty() && !vms.is_empty();
    if !goes_on_without_moved && let Some(MovedVm { name, home }) = moved.first() {
        return Err(refused(TakeOverRefusal::Moved { name: name.clone(), home: home.clone() }));
    }
    if let Some(name) = wanted.iter().find(|name| vms.iter().all(|vm| vm.definition.name != **name)) {
        return Err(refused(TakeOverRefusal::UnknownVm(name.clone())));
    }
    vms.retain(|vm| wanted.is_empty() || wanted.contains(&vm.definition.name));
    if vms.is_empty() {
        return Err(refused(TakeOverRefusal::NoVm));
    }
    if *node != own && answers(host, node, &mut roster.dump)? {
        return Err(refused(TakeOverRefusal::HostAnswers));
    }
    let here = Domain::all(&host.root);
    let taken = |vm: HeldVm| {
        let own = here.iter().find(|domain| domain.id == vm.id);
        let started = vm.last_run.as_ref().map(Run::since);
        let is_saved_earlier = |own: &&Domain| own.saved_at(&host.root).is_some_and(|saved| Some(saved) < started);
        let saved_earlier = own.filter(is_saved_earlier).cloned();
        TakenVm { own_definition: OwnDefinition::of(host, own, &vm), saved_earlier, vm }
    };
    Ok(TakeOver { node: node.clone(), vms: vms.into_iter().map(taken).collect(), moved })
}

impl OwnDefinition {
    fn of(host: &Host, own: Option<&Domain>, vm: &HeldVm) -> OwnDefinition {
        let Some(own) = own else { return OwnDefinition::Missing };
        let started = own.started_at(&host.root);
        if own.is_in_transit || started.is_some() && started < vm.last_run.as_ref().map(Run::since) {
            return OwnDefinition::OfTwin;
        }
        let has_other_disks =
            !own.is_active && vm.definition.xml.parse().is_ok_and(|last: Domain| last.disks != own.disks);
        match own.definition(&host.root) {
            Some(xml) if has_other_disks => OwnDefinition::Outdated(VmDefinition { name: own.name.clone(), xml }),
            Some(_) => OwnDefinition::Stays,
            None => OwnDefinition::Missing,
        }
    }
}

fn answers(host: &Host, node: &NodeName, store: &mut dyn SiteStore) -> Result<bool, SiteError> {
    let configs = install::options_of_services(host)?.certificate()?.current();
    let hosts = AskedHost::look_up(store, vec![node.clone()])?;
    let answers = AskedHost::ask_all(hosts, Inquiry::News, &configs, Instant::now() + ANSWER_TIME);
    Ok(answers.iter().any(|answer| answer.report.is_ok()))
}

impl TakenVm {
    /// Whether the VM is to run.
    pub fn starts(&self) -> bool {
        self.vm.is_running || self.vm.has_autostart
    }

    /// Defines the VM on this host, and starts it if it is to run. The hook brings its disks.
    pub fn carry_out(&self, host: &Host) -> Result<(), VmFailure> {
        let id = self.vm.id;
        if matches!(self.own_definition, OwnDefinition::OfTwin) {
            return Err(VmFailure::Twin);
        }
        if let OwnDefinition::Outdated(own) = &self.own_definition {
            let file = definitions::give_back(&host.root, own)?;
            log::info!("saved this host's earlier definition of {} as {}", own.name, file.display());
        }
        if !matches!(self.own_definition, OwnDefinition::Stays) {
            virsh::define(&self.vm.definition.xml)?;
        }
        if let Some(own) = &self.saved_earlier {
            // Only the clocks of two hosts say that the state is outdated.
            let file = own.keep_saved_state(&host.root)?;
            virsh::remove_saved_state(id)?;
            log::info!("moved the saved state of {} to {}: delete that file if the VM works", own.name, file.display());
        }
        if self.vm.has_autostart {
            virsh::autostart(id)?;
        }
        let runs = Domain::all(&host.root).iter().any(|domain| domain.id == id && domain.is_active);
        if self.starts() && !runs {
            virsh::start(id)?;
        }
        Ok(())
    }
}

impl TakeOver {
    /// Takes the VMs that this host has got out of the dead host's record, so that no other host takes them, too.
    pub fn note_taken(&self, host: &Host, taken: &[&TakenVm]) -> Result<(), SiteError> {
        let mut site = HostSite::open(&install::options_of_services(host)?)?;
        let ring = wrapping::required_ring(host)?.with_loaded()?;
        let Some(mut holdings) = Holdings::read_all(site.store())?.remove(&self.node) else { return Ok(()) };
        let Some(mut vms) = holdings.vms(&self.node, &ring) else { return Ok(()) };
        if holdings.has_stolen_key(host)? {
            return Ok(());
        }
        vms.retain(|vm| taken.iter().all(|taken| taken.vm.id != vm.id));
        holdings.set_vms(&self.node, &ring, &vms);
        Ok(holdings.store(site.store(), &self.node)?)
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(3);
