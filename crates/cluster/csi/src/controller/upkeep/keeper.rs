//! Keeps the recovery record on each copy right: after a new copy, a changed PVC, a new wrapping key, or shredding.
//!
//! Invariant: a wrapped key is replaced only by another wrapped key, or while the volume's Secret has the key, or after a person has
//! shredded the volume. A key under a wrapping key that this cluster does not know stays, as the cluster may be the outdated one.

use std::collections::{BTreeSet, HashMap};
use std::slice;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use uuid::Uuid;

use super::cluster_keys::ClusterKeys;
use super::labels::PvcPhase;
use super::watched::BackedUp;
use super::{Failure, Round, completion, rebinding};
use crate::controller::records::{
    self, Binding, BindingHistory, Description, NewRecord, Record, RecordedHolds, copies,
};
use crypto::xts::XtsKey;
use disk_format::RecordTag;
use health::status::site::cluster::{RecordFacts, WrappingFacts};
use keys::Cluster;
use keys::ring::{KeyId, KeyRing};
use manager::catalog::ObjectKey;
use manager::site::{Site, Standing};
use manager::{in_cluster, reasons};
use model::{NewMember, ViewNumber};
use process::alloc::Wiping;
use process::wait::Wait;
use replication_io::each;
use view_store::kubernetes::{Mark, WatchedVolume};

/// The last attempt for each volume.
#[derive(Default)]
pub struct Keeper(HashMap<Uuid, Attempt>);

struct Attempt {
    wish: Wish,
    /// The record that the copies should have. `None` if none could be made.
    tag: Option<RecordTag>,
    /// The records that the copies had before.
    listed: Vec<ListedRecord>,
    has_failed: bool,
    at: Instant,
}

/// All that a volume's record follows from.
#[derive(PartialEq)]
struct Wish {
    /// Without a binding, the record keeps the one that it has.
    description: Description,
    wrapping_key: Option<KeyId>,
    recovery: Option<String>,
    /// True if a copy has a record under a wrapping key that this cluster does not know.
    has_foreign_record: bool,
    /// The last PVC's Secret, if a volume without a PVC has yet to be seen with a key after the end of that Secret.
    ended_secret: Option<String>,
}

/// A copy or a former copy, and its record.
#[derive(Clone, PartialEq)]
struct ListedRecord {
    node: NewMember,
    is_former: bool,
    tag: Option<RecordTag>,
    /// False for a replica of release 0.9.0, so that its upgrade makes the volume due.
    is_record_kept: bool,
}

/// The work on one volume.
pub(super) struct Task<'a> {
    pub round: &'a Round<'a>,
    pub volume: &'a WatchedVolume,
    pub ring: Option<&'a KeyRing>,
    wish: Wish,
    listed: Vec<ListedRecord>,
}

impl Keeper {
    /// Sends no request while all records are right. Returns true if it has worked on a volume.
    pub fn update(&mut self, round: &Round<'_>, keys: &ClusterKeys) -> Result<bool, Failure> {
        self.0.retain(|id, _| round.volumes.contains_key(id));
        let (Ok(wrapping), Some(_)) = (&keys.facts.wrapping, &round.objects.bindings) else { return Ok(false) };
        let mut all_listed = listed_records(&round.site);
        let mut due = Vec::new();
        for (id, volume) in round.volumes.iter().filter(|(_, volume)| has_records(round, volume)) {
            let listed = all_listed.remove(id).unwrap_or_default();
            let wish = wish(round, volume, wrapping, &listed);
            let task = Task { round, volume, ring: keys.ring.as_ref(), wish, listed };
            if let Some(last) = self.0.get_mut(id)
                && !last.is_outdated(&task)
            {
                // A record that is lost later is then a change.
                last.listed = task.listed;
            } else {
                due.push(task);
            }
        }
        due.sort_by_key(|task| {
            (task.wish.recovery.is_none(), self.0.get(&task.volume.view.volume).map(|last| last.at))
        });
        let began = Instant::now();
        let runtime = Handle::current();
        let mut result = Ok(!due.is_empty());
        while !due.is_empty() && began.elapsed() < TIME_IN_A_ROUND {
            let batch: Vec<Task<'_>> = due.drain(..due.len().min(AT_ONCE)).collect();
            let run = |task: &Task<'_>| {
                let _runtime = runtime.enter();
                let _wiping = Wiping::start();
                task.run()
            };
            let outcomes = each(batch.iter().collect(), run);
            for (Task { volume, wish, listed, .. }, outcome) in batch.into_iter().zip(outcomes) {
                let has_failed = outcome.is_err();
                let tag = outcome.unwrap_or_else(|error| {
                    result = Err(format!("volume {}: {error}", volume.name).into());
                    None
                });
                self.0.insert(volume.view.volume, Attempt { wish, tag, listed, has_failed, at: Instant::now() });
            }
        }
        result
    }

    /// Sums up the records that the nodes have listed, for the commands that wait for them.
    pub fn facts(&self, round: &Round<'_>, wrapping: &WrappingFacts) -> RecordFacts {
        let request = round.objects.saved_key.as_ref().and_then(|saved| saved.request);
        let mut facts = RecordFacts { request, keys: wrapping.keys.clone(), ..RecordFacts::default() };
        let mut foreign = BTreeSet::new();
        for (name, node) in &round.site.nodes {
            let lists_records = node.inventory().is_some_and(|inventory| inventory.keeps_records);
            if node.is_expected(1) && (!lists_records || node.drives().iter().any(|drive| drive.fault.is_some())) {
                facts.unseen_nodes.push(name.to_string());
            }
            let copies = node.inventory().into_iter().flat_map(|inventory| inventory.all_copies());
            for id in copies.filter_map(|copy| Some(KeyId::from(copy.record?.wrapping_key?))) {
                facts.under_earlier_keys += usize::from(wrapping.keys.contains(&id) && wrapping.present() != Some(id));
                facts.lacking_keys.extend(Some(id).filter(|id| !wrapping.keys.contains(id)));
                foreign.extend(wrapping.is_foreign(id).then_some(id));
            }
        }
        facts.foreign_keys = foreign.into_iter().collect();
        for volume in round.volumes.values().filter(|volume| volume.is_of_driver && !volume.view.is_deleted()) {
            let key_on = |node| round.site.listed(node, volume.view.volume)?.record?.wrapping_key.map(KeyId::from);
            let has_key = |node| key_on(node).is_some_and(|id| wrapping.present() == Some(id));
            let is_gone = |node| round.site.nodes.get(node).is_some_and(|node| node.standing == Standing::Gone);
            // Release 0.9.0 shreds without a mark.
            let has_no_key = self.0.get(&volume.view.volume).is_some_and(Attempt::has_found_no_key);
            let is_released = binding(round, volume).is_some_and(|binding| binding.pvc.is_none());
            let is_in_dispute = volume.marks.get(Mark::MovedTo).is_some();
            if volume.marks.is_set(Mark::Shredded) || has_no_key && is_released && !is_in_dispute {
                continue;
            } else if !has_records(round, volume) || !records::may_wrap(&volume.spec, &volume.marks) {
                facts.with_own_key += 1;
            } else {
                let nodes = || volume.view.present().map(|member| &member.node);
                let is_covered = nodes().any(|node| has_key(node) && volume.view.is_in_sync(node));
                let is_complete = nodes().all(|node| has_key(node) || is_gone(node));
                facts.covered += usize::from(is_covered);
                facts.lacking += usize::from(!is_complete);
            }
        }
        facts
    }
}

impl Attempt {
    fn has_found_no_key(&self) -> bool {
        self.tag.is_none() && !self.has_failed && !self.wish.has_foreign_record
    }

    fn is_outdated(&self, task: &Task<'_>) -> bool {
        if self.wish != task.wish {
            return true;
        }
        if self.tag.is_some() && task.listed.iter().all(|copy| copy.tag == self.tag) {
            return false;
        }
        let pause = if self.has_failed || task.wish.recovery.is_some() { RETRY_PAUSE.duration() } else { PAUSE };
        self.listed != task.listed || self.at.elapsed() >= pause
    }
}

impl Task<'_> {
    /// Brings the records up to date. Returns the tag that they should have, if that is known.
    fn run(&self) -> Result<Option<RecordTag>, Failure> {
        if let Some(request) = &self.wish.recovery {
            completion::complete(self, request)?;
            return Ok(None);
        }
        if let Some(secret) = &self.wish.ended_secret
            && self.key_in_secret()?.is_some()
        {
            in_cluster(&self.volume.name, &self.cluster()).mark(Mark::Outlasted, Some(secret))?;
            return Ok(None);
        }
        let _turn = self.round.service.record_turn(&self.volume.name)?;
        let object = in_cluster(&self.volume.name, &self.cluster());
        if !self.wish.description.clones.settle(&object, &self.read_records()?)? {
            return Ok(None);
        }
        if self.wish.has_foreign_record {
            return self.update_bindings_only(self.key_in_secret()?);
        }
        let mut description = self.wish.description.clone();
        let key = match self.key_in_secret()? {
            Some(_) if description.is_shredded => {
                // A person has restored the Secret.
                object.mark(Mark::Shredded, None)?;
                return Ok(None);
            }
            Some(key) => key,
            None if description.is_shredded => match self
                .read_records()?
                .iter()
                .find_map(|record| record.unwrap(self.ring))
            {
                Some(key) => key,
                None => {
                    return Ok(self.listed.iter().find_map(|copy| copy.tag.filter(|tag| tag.wrapping_key.is_none())));
                }
            },
            // The records may have the last key.
            None => return self.update_bindings_only(None),
        };
        let is_wrapped = self.listed.iter().any(|copy| copy.tag.is_some_and(|tag| tag.wrapping_key.is_some()));
        if is_wrapped && !self.volume.spec.has_own_key && self.volume.marks.get(Mark::WrapKey).is_none() {
            // A restore has lost the request. Only the value `false` takes it back.
            object.mark(Mark::WrapKey, Some("true"))?;
            return Ok(None);
        }
        if description.binding.is_none() {
            description.binding = BindingHistory::of(&self.volume.marks).deciding(&self.read_records()?).cloned();
        }
        let ring = self.ring.filter(|_| self.wish.wrapping_key.is_some() && !description.is_shredded);
        let record = NewRecord::of(self.volume.view.volume, &description, &key, ring)?;
        let tag = Some(record.stored.tag());
        let mut nodes: Vec<NewMember> =
            self.listed.iter().filter(|copy| copy.tag != tag).map(|copy| copy.node.clone()).collect();
        nodes.dedup();
        let is_in_doubt = !nodes.is_empty() || self.volume.marks.get(Mark::MovedTo).is_some();
        if is_in_doubt
            && let Some(present) = &self.wish.description.binding
            && !rebinding::is_settled(self, present, &self.read_records()?)?
        {
            return Ok(None);
        }
        // A node refuses the record if the key is not that of its copy.
        let mut failures = copies::store(&record, &nodes, &self.round.service.tls.current());
        failures.retain(|error| !error.is_not_understood() && !error.is_absent());
        if failures.is_empty() { Ok(tag) } else { Err(reasons(&failures).into()) }
    }

    /// Tells the copies of a change of the PVC, and leaves each wrapped key as it is. Without a `key`, a record may open.
    fn update_bindings_only(&self, key: Option<XtsKey>) -> Result<Option<RecordTag>, Failure> {
        let Some(present) = &self.wish.description.binding else { return Ok(None) };
        let records = self.read_records()?;
        if !rebinding::is_settled(self, present, &records)? {
            return Ok(None);
        }
        let Some(key) = key.or_else(|| records.iter().find_map(|record| record.unwrap(self.ring))) else {
            return Ok(None);
        };
        let configs = self.round.service.tls.current();
        for copy in self.listed.iter().filter(|copy| !copy.is_former && copy.tag.is_some()) {
            let node = slice::from_ref(&copy.node);
            let Some(own) = copies::read(self.volume.view.volume, node, &configs)?.pop() else { continue };
            // Only a record without a key may say that the volume is shredded.
            let description = Description { is_shredded: own.description.is_shredded, ..self.wish.description.clone() };
            if own.description != description
                && let Some(failure) = copies::store(&NewRecord::after(&own, &description, &key)?, node, &configs).pop()
            {
                return Err(failure.into());
            }
        }
        Ok(None)
    }

    pub(super) fn cluster(&self) -> Cluster<'static> {
        Cluster { patience: PATIENCE, ..self.round.service.cluster.clone() }
    }

    /// Loads the key in the volume's Secret. `None` if there is no such Secret.
    pub(super) fn key_in_secret(&self) -> Result<Option<XtsKey>, Failure> {
        let WatchedVolume { name, spec, view, .. } = self.volume;
        let driver_namespace = Some(&self.round.service.namespace);
        Ok(ObjectKey { name, spec, id: view.volume, cluster: &self.cluster(), driver_namespace }.find()?)
    }

    /// Reads the records of the present copies. Those of the copies in sync come first.
    ///
    /// A new copy may have got its first record since it was listed.
    pub(super) fn read_records(&self) -> Result<Vec<Record>, Failure> {
        let present = self.listed.iter().filter(|copy| !copy.is_former && copy.is_record_kept);
        let mut nodes: Vec<NewMember> = present.map(|copy| copy.node.clone()).collect();
        nodes.sort_by_key(|copy| !self.volume.view.is_in_sync(&copy.node));
        Ok(copies::read(self.volume.view.volume, &nodes, &self.round.service.tls.current())?)
    }
}

fn has_records(round: &Round<'_>, volume: &WatchedVolume) -> bool {
    records::has_records(&volume.name, &volume.spec, round.service.namespace.as_str()) && !volume.view.is_deleted()
}

fn wish(round: &Round<'_>, volume: &WatchedVolume, wrapping: &WrappingFacts, listed: &[ListedRecord]) -> Wish {
    let mut description = Description::new(&volume.name, &volume.spec, binding(round, volume));
    description.clones = RecordedHolds::of(&volume.marks, &volume.holds);
    description.recovered = Some(volume.view.history.recovered).filter(|number| *number != ViewNumber::NONE);
    // The operator sets the mark, deletes the volume's Secret, and then removes this UID.
    let has_operator_ended = volume.spec.pvc.as_ref().is_some_and(|holder| holder.namespace_uid.is_none());
    description.is_shredded = volume.marks.is_set(Mark::Shredded) && has_operator_ended;
    // A new volume has no PersistentVolume yet.
    let has_been_bound = description.binding.is_some() || volume.marks.get(Mark::Binding).is_some();
    let is_retained = has_been_bound && round.objects.pvcs_of(volume).is_empty();
    let ended_secret = if is_retained && !volume.marks.is_set(Mark::Shredded) {
        records::secret_that_may_have_shredded(&volume.spec, &volume.marks)
    } else {
        None
    };
    Wish {
        ended_secret: ended_secret.map(str::to_owned),
        description,
        wrapping_key: wrapping.present().filter(|_| records::may_wrap(&volume.spec, &volume.marks)),
        recovery: volume.marks.get(Mark::Recovery).map(str::to_owned),
        has_foreign_record: listed
            .iter()
            .filter_map(|copy| copy.tag?.wrapping_key)
            .any(|id| wrapping.is_foreign(id.into())),
    }
}

/// The volume's PersistentVolume and PVC. `None` while one of them is missing, unless Kubernetes has seen the PVC's deletion.
fn binding(round: &Round<'_>, volume: &WatchedVolume) -> Option<Binding> {
    let bindings = round.objects.bindings.as_ref()?;
    let history = BindingHistory::of(&volume.marks);
    let number = history.present();
    let Some(pvc) = round.objects.pvc_of(volume) else {
        let released = bindings.sources_of(&volume.name).iter().find(|source| source.is_released)?;
        return Some(Binding {
            persistent_volume: released.record.clone(),
            pvc: None,
            has_backups: false,
            number,
            history,
        });
    };
    let source = bindings.source_of(pvc).filter(|_| pvc.phase == PvcPhase::Bound)?;
    let has_backups = round.objects.backups_of(&pvc.name.namespace) == Some(BackedUp::Wanted);
    Some(Binding {
        persistent_volume: source.record.clone(),
        pvc: Some(pvc.record.clone()),
        has_backups,
        number,
        history,
    })
}

/// The copies and former copies of each volume, in the order of their nodes.
fn listed_records(site: &Site) -> HashMap<Uuid, Vec<ListedRecord>> {
    let mut all: HashMap<Uuid, Vec<ListedRecord>> = HashMap::new();
    for (name, node) in &site.nodes {
        let Some(inventory) = node.inventory() else { continue };
        for copy in inventory.all_copies() {
            // A damaged copy gets no first record.
            if copy.record.is_some() || !copy.is_damaged {
                let listed = ListedRecord {
                    node: node.as_member(name),
                    is_former: copy.former.is_some(),
                    tag: copy.record,
                    is_record_kept: inventory.keeps_records,
                };
                all.entry(copy.volume).or_default().push(listed);
            }
        }
    }
    all
}

const AT_ONCE: usize = 8;
/// After an upgrade all volumes are due, which must not hold repairs up.
const TIME_IN_A_ROUND: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Wait = Wait { real: Duration::from_secs(15), short: Duration::from_secs(2) };
/// The pause for a volume whose records cannot be made right.
const PAUSE: Duration = Duration::from_secs(60);
const PATIENCE: Duration = Duration::from_secs(3);
