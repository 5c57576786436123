//! The holds of a volume's clones, as the volume's copies record them.
//!
//! A restore of etcd loses the holds of younger clones, whose own copies may be out of sight. Each new hold gets a number in the `Volume`
//! first, and then in the records. So a record with a higher number has holds that etcd has lost, and that nobody has removed.

use std::collections::BTreeSet;
use std::slice;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Description, NewRecord, Record, copies};
use admin::snapshots::now_s;
use crypto::LockedError;
use crypto::xts::XtsKey;
use disk_format::holds::Hold;
use manager::holds::{for_unknown_clones, is_for_unknown_clones};
use manager::reasons;
use model::{Member, NewMember, NodeName};
use replication_io::each;
use replication_io::transport::OpenError;
use tls::Configs;
use view_store::kubernetes::{Found, Mark, Marks, VolumeName};
use view_store::{ClusterVolume, ViewStoreError};

/// The holds of a volume's clones at one time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecordedHolds {
    number: u64,
    holds: Vec<Hold>,
}

/// Whether a `Volume` has the holds that its copies know.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HoldsCheck {
    Complete,
    /// A copy that may have a record with further holds is missing, or all such copies are silent.
    Unanswered,
}

/// Why no copy of a parent knows a new clone.
#[derive(Debug, thiserror::Error)]
pub enum Unrecorded {
    #[error("{}", reasons(.0))]
    Copies(Vec<OpenError>),
    #[error(transparent)]
    Store(#[from] ViewStoreError),
    #[error(transparent)]
    Key(#[from] LockedError),
}

/// What the copies in sync of a volume have answered.
struct Answers {
    records: Vec<Record>,
    /// The node of each record.
    nodes: Vec<NewMember>,
    /// The failures of the nodes that may still answer with a record.
    silences: Vec<OpenError>,
    /// True if a node has answered that its copy is missing or unusable.
    has_missing_copy: bool,
}

impl RecordedHolds {
    /// Those of a `Volume`, without stand-ins. One hold for each snapshot replaces those that a record has no room for.
    pub fn of(marks: &Marks, all: &[Hold]) -> RecordedHolds {
        let has_object = |hold: &&Hold| hold.place.as_ref().is_some_and(|place| place.parse::<VolumeName>().is_ok());
        let mut of_clones = all.iter().filter(has_object);
        let mut holds: Vec<Hold> = of_clones.by_ref().take(NAMED_HOLDS_MAX).cloned().collect();
        let unnamed = of_clones.chain(all.iter().filter(|hold| is_for_unknown_clones(hold)));
        let layers: BTreeSet<_> = unnamed.map(|hold| hold.layer).collect();
        holds.extend(layers.into_iter().map(for_unknown_clones));
        RecordedHolds { number: number_in(marks), holds }
    }

    pub fn clones(&self) -> impl Iterator<Item = Uuid> {
        self.holds.iter().map(|hold| hold.clone)
    }

    pub fn is_empty(&self) -> bool {
        *self == RecordedHolds::default()
    }

    /// Compares these holds of a `Volume` with the `records`. Returns true if the records may get them.
    ///
    /// Otherwise this may change the `Volume`, and a later round compares them again.
    pub fn settle(&self, object: &ClusterVolume, records: &[Record]) -> Result<bool, ViewStoreError> {
        let recorded = RecordedHolds::latest(records);
        if recorded.number > self.number {
            recorded.give_back(object)?;
            return Ok(false);
        }
        if recorded.number == self.number && self.holds.iter().any(|hold| !recorded.holds.contains(hold)) {
            advance_number(object, self.number)?;
            return Ok(false);
        }
        Ok(true)
    }

    fn latest(records: &[Record]) -> RecordedHolds {
        let all = records.iter().map(|record| &record.description.clones);
        all.max_by_key(|recorded| recorded.number).cloned().unwrap_or_default()
    }

    /// Adds these holds of a record to their `Volume`, if that is older than the record.
    fn give_back(&self, object: &ClusterVolume) -> Result<(), ViewStoreError> {
        let Some(Found { view: Some(view), marks, .. }) = object.find()? else { return Ok(()) };
        if self.number <= number_in(&marks) {
            return Ok(());
        }
        let mut store = object.views(view.volume);
        let stored = store.holds()?;
        for hold in self.holds.iter().filter(|hold| !stored.contains(hold)) {
            store.add_hold(hold)?;
            log::warn!("volume {} stays for its clone {}, of which only its copies knew", object.name, hold.clone);
        }
        object.mark(Mark::Holds, Some(&self.number.to_string()))
    }
}

impl Answers {
    fn of(object: &ClusterVolume, volume: Uuid, members: Vec<NewMember>, configs: &Configs) -> Answers {
        let read = copies::read_each(volume, &members, configs);
        let mut answers =
            Answers { records: Vec::new(), nodes: Vec::new(), silences: Vec::new(), has_missing_copy: false };
        for (member, answer) in members.into_iter().zip(read) {
            match answer {
                Ok(Some(record)) => {
                    answers.records.push(record);
                    answers.nodes.push(member);
                }
                Ok(None) => {}
                Err(error) if error.is_not_understood() => {}
                Err(error) if error.is_lasting() => answers.has_missing_copy = true,
                Err(_) if object.views(volume).is_gone(&member.node) => {}
                Err(error) => answers.silences.push(error),
            }
        }
        answers
    }

    fn are_missing(&self) -> bool {
        self.records.is_empty() && !self.silences.is_empty()
    }

    /// Whether a hold may be known only to copies that have given no record. The root of a missing copy may not be mounted.
    fn may_miss_hold(&self) -> bool {
        self.are_missing() || (self.has_missing_copy && !self.records.is_empty())
    }
}

/// Stores the holds that only the copies of a volume know. Upkeep would do that too late for a deletion.
pub fn restore_holds(object: &ClusterVolume, configs: &Configs) -> Result<HoldsCheck, ViewStoreError> {
    let Some(Found { view: Some(view), .. }) = object.find()? else { return Ok(HoldsCheck::Complete) };
    let in_sync = view.present().filter(|member| view.is_in_sync(&member.node));
    let answers = Answers::of(object, view.volume, in_sync.map(Member::as_new).collect(), configs);
    RecordedHolds::latest(&answers.records).give_back(object)?;
    Ok(if answers.may_miss_hold() { HoldsCheck::Unanswered } else { HoldsCheck::Complete })
}

/// Gives the holds of a `Volume` to its records on these `members`, and returns the nodes that have taken them.
///
/// One record is enough, as upkeep sees to the others.
pub fn record_holds(
    object: &ClusterVolume,
    volume: Uuid,
    members: Vec<NewMember>,
    key: &XtsKey,
    configs: &Configs,
) -> Result<Vec<NodeName>, Unrecorded> {
    let answers = Answers::of(object, volume, members, configs);
    if answers.are_missing() {
        return Err(Unrecorded::Copies(answers.silences));
    }
    let recorded = RecordedHolds::latest(&answers.records);
    recorded.give_back(object)?;
    let Some(Found { marks, .. }) = object.find()? else { return Ok(Vec::new()) };
    let mut clones = RecordedHolds::of(&marks, &object.views(volume).holds()?);
    clones.number = advance_number(object, clones.number)?;

    let mut changed = Vec::new();
    for (node, record) in answers.nodes.iter().zip(&answers.records) {
        let description = Description { clones: clones.clone(), ..record.description.clone() };
        changed.push((node, NewRecord::after(record, &description, key)?));
    }
    let store = |(node, record): (&NewMember, NewRecord)| copies::store(&record, slice::from_ref(node), configs);
    let failures = each(changed, store);
    let taken = answers.nodes.iter().zip(&failures).filter(|(_, failures)| failures.is_empty());
    let witnesses: Vec<NodeName> = taken.map(|(member, _)| member.node.clone()).collect();
    if witnesses.is_empty() && !failures.is_empty() {
        return Err(Unrecorded::Copies(failures.into_iter().flatten().collect()));
    }
    Ok(witnesses)
}

fn number_in(marks: &Marks) -> u64 {
    marks.get(Mark::Holds).and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Gives the holds of a `Volume` a number above the `present` one, and returns it.
fn advance_number(object: &ClusterVolume, present: u64) -> Result<u64, ViewStoreError> {
    let next = now_s().max(present + 1);
    object.mark(Mark::Holds, Some(&next.to_string()))?;
    Ok(next)
}

/// A record has at most 64 KiB, and a hold takes up to 200 bytes there.
const NAMED_HOLDS_MAX: usize = 200;

#[cfg(test)]
mod tests {
    use model::Layer;

    use super::*;

    #[test]
    fn each_snapshot_has_a_recorded_hold_however_many_clones_there_are() {
        let hold_on = |layer| {
            let clone = Uuid::new_v4();
            Hold { clone, layer: Layer(layer), place: Some(format!("sealblk-system/pvc-{clone}")) }
        };
        let mut all: Vec<Hold> = (0..1000).map(|_| hold_on(1)).collect();
        all.push(hold_on(2));

        let recorded = RecordedHolds::of(&Marks::default(), &all);

        assert_eq!(recorded.holds[NAMED_HOLDS_MAX..], [Layer(1), Layer(2)].map(for_unknown_clones));
        assert_eq!(RecordedHolds::of(&Marks::default(), &recorded.holds), recorded);
        let nested = serde_json::to_string(&serde_json::to_string(&recorded).unwrap()).unwrap();
        assert!(nested.len() < 40_000, "{}", nested.len());
    }
}
