//! Builds a new etcd on this host, after the site has lost its majority or all of etcd.
//!
//! The content comes from the newest [dump](crate::dump_file), and each view is checked against the copies that answer.
//! Nodes that do not answer are removed. The other hosts follow by themselves, when they hear the [news](crate::news).
//!
//! Invariant: no other host sees the new etcd before it is complete, and no copy is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::disks::{self, Refresh};
use crate::dump_file::DumpFile;
use crate::error::of_file;
use crate::files::SiteLock;
use crate::guard::LocalCopies;
use crate::local_etcd::LocalEtcd;
use crate::memory::Memory;
use crate::news::{Generation, News};
use crate::record::{HostRecord, Stage};
use crate::roster::Roster;
use crate::site_key::{self, MissingKey};
use crate::{SiteError, SiteFiles, SiteNode, install, relocate, renew, secrets, stand_in, theft};
use crypto::derive::WriterKey;
use host_disks::{Host, wrapping};
use keys::ring::KeyRing;
use manager::deeds::{self, Deed, PublicKey, Witnesses};
use manager::recovery::{Action, Findings, FoundCopy, Plan};
use manager::site::detached::Detached;
use manager::site::hosts::{HostSite, label};
use manager::site::{Node, Site, Standing};
use model::{DiskName, NodeName, Parent, View};
use process::durable::remove_durably;
use replication_io::recovery::{self, Freshness, NodeAnswer, RecoveryError};
use replication_io::{each, transport, view_signature};
use tls::Configs;
use view_store::dump::Dump;
use view_store::site::{NodeRecord, NodeState, RecordKind};

/// A recovery that has not changed the site yet.
pub struct Recovery {
    record: HostRecord,
    /// The content of the new etcd.
    dump: Dump,
    /// The content of the old one.
    found: DumpFile,
    pub survivors: Vec<NodeName>,
    /// The nodes that do not answer, and are given up.
    pub lost: Vec<NodeName>,
    pub disks: Vec<RecoveredDisk>,
    /// The wrapping keys of the site that this host lacks.
    pub missing_keys: Vec<MissingKey>,
    /// True if this host has the drive of its node, and none of the node's settings.
    pub is_new_host: bool,
    _lock: SiteLock,
}

/// A volume, and what becomes of it.
pub struct RecoveredDisk {
    pub volume: Uuid,
    pub label: String,
    pub fate: Fate,
    /// True if the node that has served the disk is given up.
    pub has_lost_host: bool,
    /// True if the volume's key has not signed the name that the dump has, as under release 0.9.0.
    pub has_unsigned_name: bool,
    /// The copies that answer, and that no plan names.
    pub other_copies: Vec<FoundCopy>,
    /// The snapshot that the volume reads as a clone.
    pub parent: Option<Parent>,
}

/// What becomes of a volume.
pub enum Fate {
    /// The volume goes on by this plan.
    GoesOn(Box<Plan>),
    /// No copy answers. The view stays as it was.
    NoCopy,
    /// The copies disagree. The view stays as it was, and a person has to choose.
    Undecided(RecoveryError),
}

impl Fate {
    /// Whether the volume goes on, and this node has served it last.
    fn was_served_by(&self, node: &NodeName) -> bool {
        matches!(self, Fate::GoesOn(plan) if plan.before.home_node() == Some(node) && !plan.next.is_kept)
    }

    /// Whether the volume goes on without some of its copies, or from an outdated one.
    pub fn has_losses(&self) -> bool {
        let Fate::GoesOn(plan) = self else { return false };
        matches!(plan.action, Action::Salvage(_)) || plan.next.present().count() != plan.before.present().count()
    }
}

/// Asks the nodes and their copies, and plans the recovery. `moved` are the nodes that have a new address.
///
/// A host that has only a node's drive is set up as that node first.
pub fn prepare(host: &Host, moved: &[SiteNode]) -> Result<Recovery, SiteError> {
    host.systemd.check_running()?;
    let files = SiteFiles::new(&host.root);
    let lock = files.lock()?;
    // The other nodes may have come back since an earlier plan.
    stand_in::withdraw(host)?;
    let record = match HostRecord::read(&files)? {
        Some(record) => record,
        None => stand_in::set_up(host, moved)?,
    };
    record.stage.check_allows(Some("recover"))?;
    if record.stage == Stage::Member && has_majority(host) {
        return Err(SiteError::HasMajority);
    }
    let record = relocate::move_own_services(host, record, moved)?;
    let recovery = plan(host, record, moved, lock)?;
    let found = &recovery.found.dump;
    if let Err(refusal) = theft::check_own_key(host, found).and_then(|()| site_key::check_order(host, found)) {
        recovery.decline(host)?;
        return Err(refusal);
    }
    Ok(recovery)
}

pub(crate) fn has_majority(host: &Host) -> bool {
    let survey = || Ok::<_, SiteError>(install::membership(&install::options_of_services(host)?)?.survey()?);
    // One look may fall into an election.
    (0..2).any(|_| survey().is_ok_and(|survey| survey.has_majority))
}

pub(crate) fn plan(host: &Host, record: HostRecord, moved: &[SiteNode], lock: SiteLock) -> Result<Recovery, SiteError> {
    start_own_replica(host, &record)?;
    let (found, freshness) = newest_dump(host)?;
    let mut dump = found.clone();
    // Nothing on a new host vouches for that list.
    if deeds::has_begun(&dump) && Memory::read(&SiteFiles::new(&host.root))?.signing.is_none() {
        deeds::allow_no_earlier_deletion(&mut dump);
    }
    for node in moved.iter().chain([&record.node]) {
        let earlier = HostSite::of_dump(dump.clone()).nodes()?.remove(&node.name);
        if earlier.is_none() && *node != record.node {
            return Err(SiteError::UnknownNode { node: node.name.clone() });
        }
        set_node(&mut dump, &node.name, &install::node_record(node, None, earlier));
    }
    check_no_later_generation(host, &record, &dump)?;
    let configs = install::options_of_services(host)?.certificate()?.current();
    let Inquest { site, mut answers } = Inquest::hold(&mut dump, &configs)?;
    let site = Arc::new(site);
    let silent: BTreeSet<&NodeName> =
        site.nodes.iter().filter(|(_, node)| node.is_silent()).map(|(name, _)| name).collect();

    let volumes: BTreeSet<Uuid> = dump.volumes().chain(answers.keys().copied()).collect();
    // Without the wrapping key, the copies confirm the new views.
    let ring = wrapping::required_ring(host).ok().and_then(|ring| ring.with_loaded().ok());
    let mut disks = Vec::new();
    for volume in volumes {
        let answers = answers.remove(&volume).unwrap_or_default();
        let signer = ring.as_ref().and_then(|ring| signer_of(&dump, volume, ring));
        let public = signer.as_ref().map(WriterKey::public);
        let name = public.map(|public| find_name(&dump, volume, &answers, public));
        let Some(mut disk) = recover_volume(&mut dump, freshness, volume, public, answers, &site, &silent) else {
            continue;
        };
        if let (Fate::GoesOn(plan), Some(signer)) = (&mut disk.fate, &signer) {
            match name {
                Some(SignedName::InView(name)) if name != plan.next.name => {
                    plan.next.name = name;
                    disk.label = label(&plan.next);
                    disk.has_unsigned_name = true;
                }
                Some(SignedName::Nowhere) => disk.has_unsigned_name = plan.next.name.is_some(),
                _ => {}
            }
            let mut view = plan.next.clone();
            view_signature::sign(&mut view, signer);
            dump.set_view(&view);
        }
        disks.push(disk);
    }
    let detached = Detached::read(&mut dump)?;
    let is_new_host = record.stage == Stage::Recovering && disks::replicated(host)?.is_empty();
    for disk in &mut disks {
        let is_detached = dump.view(disk.volume).is_some_and(|view| detached.has(&view));
        let has_lost_settings = is_new_host && disk.fate.was_served_by(&record.node.name);
        disk.has_lost_host = (disk.has_lost_host || has_lost_settings) && !is_detached;
        note_losses(&mut dump, disk, has_lost_settings)?;
    }
    disks.sort_by(|one, other| one.label.cmp(&other.label));
    let mut survivors = Vec::new();
    let mut lost = Vec::new();
    for (name, node) in site.nodes.iter().filter(|(_, node)| node.standing != Standing::Gone) {
        if node.is_silent() {
            set_node(&mut dump, name, &record_of(node, NodeState::Removed));
            lost.push(name.clone());
        } else {
            survivors.push(name.clone());
        }
    }
    if !survivors.contains(&record.node.name) {
        return Err(SiteError::OwnReplicaSilent);
    }
    let missing_keys = site_key::missing(host, &found).unwrap_or_default();
    let found = DumpFile { node: record.node.clone(), dump: found, is_from_member: freshness == Freshness::Current };
    Ok(Recovery { record, dump, found, survivors, lost, disks, missing_keys, is_new_host, _lock: lock })
}

/// Records that a disk is owed its copies, and that it has no host until it is attached again.
fn note_losses(dump: &mut Dump, disk: &RecoveredDisk, has_lost_settings: bool) -> Result<(), SiteError> {
    let Fate::GoesOn(plan) = &disk.fate else { return Ok(()) };
    if let Some(wish) = plan.owed_copies() {
        wish.store(dump, disk.volume)?;
    }
    if has_lost_settings {
        dump.set_record(RecordKind::Orphan, &disk.volume.to_string(), "{}".to_owned());
    }
    Ok(())
}

impl Recovery {
    /// Drops the plan. A host that was set up only for the plan is no node any more.
    pub fn decline(self, host: &Host) -> Result<(), SiteError> {
        stand_in::withdraw(host).map(drop)
    }

    /// Replaces etcd, and starts this host's services.
    pub fn carry_out(self, host: &Host) -> Result<(), SiteError> {
        let Recovery { mut record, mut dump, found, _lock: lock, .. } = self;
        let files = SiteFiles::new(&host.root);
        let node = record.node.clone();
        let etcd = LocalEtcd::new(host, &node);
        let generation = record.generation.max(Generation::of(&found.dump)).next();
        generation.store_in(&mut dump)?;
        found.write(&files.recovery_dump())?;
        // A host whose keys are shut, or damaged, still recovers the site.
        if let Err(error) = site_key::take_from_loaded(host, &found.dump) {
            log::warn!("{error}");
        }
        if record.stage == Stage::Member {
            etcd.vacate()?;
            record.stage = Stage::Recovering;
            record.write(&files)?;
        }
        let mut options = install::options_of_services(host)?;
        options.view = Some(etcd.found_unseen(generation)?);
        install::membership(&options)?.database().load(&dump)?;

        install::write_defaults(&files, &format!("etcd:{}", node.client_url()))?;
        disks::order(host, Refresh::ReloadOrRestart)?;
        HostRecord { generation, ..HostRecord::new(&node, Stage::Member) }.write(&files)?;
        etcd.open_to_all()?;
        remove_durably(&files.recovery_dump()).map_err(of_file(&files.recovery_dump()))?;
        disks::refresh_if_due(host)?;
        drop(lock);
        install::start_services(host)
    }
}

/// Gives this host a valid certificate and its settings, if it lacks them, and starts its replica.
fn start_own_replica(host: &Host, record: &HostRecord) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let node = &record.node;
    if secrets::own_certificate(&files).is_err() {
        secrets::create_missing_authority(&files)?;
        renew::renew_own(&files, node)?;
    }
    renew::renew_own_if_due(&files, node)?;
    if install::view_in_defaults(&files)?.is_none() {
        LocalEtcd::new(host, node).take_over()?;
        install::write_replica_settings(&files, node)?;
        install::write_defaults(&files, &format!("etcd:{}", node.client_url()))?;
    }
    install::start_replica(host, node)
}

/// The newest content of the old etcd that its members, this host's drive or an interrupted recovery have.
fn newest_dump(host: &Host) -> Result<(Dump, Freshness), SiteError> {
    let root = host.root.replica_root();
    let mut dumps = install::membership(&install::options_of_services(host)?)?.database().dumps_of_members();
    let mut freshness = if dumps.is_empty() { Freshness::Lagging } else { Freshness::Current };
    dumps.extend(DumpFile::of_node(&root)?.map(|file| file.dump));
    if let Some(file) = DumpFile::read(&SiteFiles::new(&host.root).recovery_dump())? {
        freshness = if file.is_from_member { Freshness::Current } else { freshness };
        dumps.push(file.dump);
    }
    dumps.sort_by_key(|dump| (Generation::of(dump), dump.revision));
    let mut newest = dumps.pop().unwrap_or_default();
    let copies = LocalCopies::of(&root).unwrap_or_default();
    dumps.iter().rev().for_each(|earlier| copies.keep(&mut newest, earlier));
    Ok((newest, freshness))
}

/// Fails if another host has recovered the site already.
fn check_no_later_generation(host: &Host, record: &HostRecord, dump: &Dump) -> Result<(), SiteError> {
    let roster = Roster::of(dump.clone())?;
    let others = roster.present().filter(|name| **name != record.node.name).cloned().collect();
    let Some(news) = News::ask(host, &roster, others)? else { return Ok(()) };
    let is_later = news.generation > record.generation.max(Generation::of(dump));
    if is_later || news.removed.contains(&record.node.name) { Err(SiteError::RecoveredElsewhere) } else { Ok(()) }
}

/// The nodes, and what their copies say of themselves.
struct Inquest {
    site: Site,
    answers: BTreeMap<Uuid, Vec<NodeAnswer>>,
}

impl Inquest {
    /// Asks the nodes of a dump. Nodes that only a copy names are asked, too, and added to the dump.
    fn hold(dump: &mut Dump, configs: &Configs) -> Result<Inquest, SiteError> {
        loop {
            let mut site = HostSite::of_dump(dump.clone()).read()?.site;
            site.survey(configs);
            let mut answers: BTreeMap<Uuid, Vec<NodeAnswer>> = BTreeMap::new();
            let examined = each(site.nodes.iter().collect(), |(name, node)| examine_all(name, node, configs));
            for (volume, answer) in examined.into_iter().flatten() {
                answers.entry(volume).or_default().push(answer);
            }
            let copies = answers.values().flatten().flat_map(|answer| &answer.result);
            let members = copies.flat_map(|copy| copy.view.present());
            let unknown: Vec<_> = members.filter(|member| !site.nodes.contains_key(&member.node)).collect();
            if unknown.is_empty() {
                return Ok(Inquest { site, answers });
            }
            for member in unknown {
                let node = Node::new(member.address.clone(), member.zone.clone(), Standing::Open);
                set_node(dump, &member.node, &record_of(&node, NodeState::Active));
            }
        }
    }
}

fn examine_all(name: &NodeName, node: &Node, configs: &Configs) -> Vec<(Uuid, NodeAnswer)> {
    let examine = |&volume: &Uuid| {
        let result = transport::examine(&node.address, name, configs, volume, Instant::now() + ANSWER_TIME);
        (volume, NodeAnswer { node: name.clone(), result: result.map(|(examination, _)| examination) })
    };
    node.inventory().iter().flat_map(|inventory| inventory.copies.keys()).map(examine).collect()
}

/// The key that signs the views of a volume, if the ring opens the volume's key.
fn signer_of(dump: &Dump, volume: Uuid, ring: &KeyRing) -> Option<WriterKey> {
    let record = dump.record(RecordKind::Key, &volume.to_string())?;
    let found = ring.open(volume, record.as_bytes()).ok()?;
    WriterKey::derive(&found.key, volume).ok()
}

/// Where a volume's key has signed the volume's name.
enum SignedName {
    InDeed,
    /// The dump has no deed, and this is the name in the latest signed view.
    InView(Option<DiskName>),
    Nowhere,
}

fn find_name(dump: &Dump, volume: Uuid, answers: &[NodeAnswer], public: PublicKey) -> SignedName {
    if Deed::in_dump(dump, volume, Some(public)).is_some() {
        return SignedName::InDeed;
    }
    let stored = dump.view(volume);
    let signed = deeds::latest_signed(stored.as_ref(), answers, public);
    signed.map_or(SignedName::Nowhere, |view| SignedName::InView(view.name.clone()))
}

/// Puts the view with which a volume goes on into the dump. Returns `None` for a deleted volume.
fn recover_volume(
    dump: &mut Dump,
    freshness: Freshness,
    volume: Uuid,
    public: Option<PublicKey>,
    mut answers: Vec<NodeAnswer>,
    site: &Arc<Site>,
    lost: &BTreeSet<&NodeName>,
) -> Option<RecoveredDisk> {
    let mut stored = dump.view(volume);
    if let Some(witnesses) = Witnesses::in_dump(dump, volume, public) {
        stored.take_if(|view| witnesses.discredit(view, &answers, true));
        witnesses.discount_beside(stored.as_ref(), &mut answers, None);
    }
    let newest = recovery::newest_view(stored.as_ref(), &answers)?.clone();
    if stored.as_ref().is_some_and(View::is_deleted) {
        return None;
    }
    let mut findings = Findings { volume, stored, answers, site: site.clone() };
    let mut other_copies = findings.copies();
    findings.answers.retain(|answer| newest.member_on(&answer.node).is_some());
    let fate = match Plan::rebuild(&findings, freshness, |node| lost.contains(node)) {
        Ok(mut plan) => {
            plan.next = with_new_addresses(plan.next, site);
            dump.set_view(&plan.next);
            other_copies.retain(|copy| copy.former.is_none() && newest.member_on(&copy.node).is_none());
            Fate::GoesOn(Box::new(plan))
        }
        Err(RecoveryError::Nobody { .. }) => Fate::NoCopy,
        Err(disagreement) => Fate::Undecided(disagreement),
    };
    let has_lost_host = !newest.is_kept && newest.home_node().is_some_and(|node| lost.contains(node));
    let next = if let Fate::GoesOn(plan) = &fate { &plan.next } else { &newest };
    let origin = next.origin.as_ref().filter(|origin| !origin.is_filled());
    let parent = origin.and_then(|origin| origin.parent()).cloned();
    Some(RecoveredDisk {
        volume,
        label: label(&newest),
        fate,
        has_lost_host,
        has_unsigned_name: false,
        other_copies,
        parent,
    })
}

/// The next view, with the present addresses of members that have moved. The same view if none has.
fn with_new_addresses(view: View, site: &Site) -> View {
    let mut next = recovery::renumbered(&view);
    for member in &mut next.members {
        if let Some(node) = site.nodes.get(&member.node)
            && node.left_addresses.contains(&member.address)
        {
            member.address.clone_from(&node.address);
        }
    }
    if next.members == view.members { view } else { next }
}

fn record_of(node: &Node, state: NodeState) -> NodeRecord {
    let Node { address, left_addresses, zone, .. } = node.clone();
    NodeRecord { address, left_addresses, zone, state }
}

fn set_node(dump: &mut Dump, name: &NodeName, record: &NodeRecord) {
    dump.set_record(RecordKind::Node, name.as_str(), serde_json::to_string(record).expect("a record of strings"));
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
