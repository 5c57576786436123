//! The holds of a volume's clones, as the volume's copies record them.
//!
//! A restore of etcd loses the holds of younger clones, whose own copies may be out of sight. Each new hold gets a number in the `Volume`
//! first, and then in the records. So a record with a higher number has holds that etcd has lost, and that nobody has removed.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Record, copies};
use admin::snapshots::now_s;
use disk_format::holds::Hold;
use model::{Member, View};
use tls::Configs;
use view_store::kubernetes::{Found, Mark, Marks, VolumeName};
use view_store::{ClusterVolume, ViewStoreError};

/// The holds of a volume's clones at one time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecordedHolds {
    number: u64,
    holds: Vec<Hold>,
}

impl RecordedHolds {
    /// Those of a `Volume`, without the holds that stand for no certain clone.
    pub fn of(marks: &Marks, all: &[Hold]) -> RecordedHolds {
        let number = marks.get(Mark::Holds).and_then(|number| number.parse().ok()).unwrap_or(0);
        let has_object = |hold: &&Hold| hold.place.as_ref().is_some_and(|place| place.parse::<VolumeName>().is_ok());
        RecordedHolds { number, holds: all.iter().filter(has_object).take(HOLDS_MAX).cloned().collect() }
    }

    pub fn clones(&self) -> impl Iterator<Item = Uuid> {
        self.holds.iter().map(|hold| hold.clone)
    }

    pub fn is_empty(&self) -> bool {
        *self == RecordedHolds::default()
    }

    /// Compares these holds of a `Volume` with the `records`. Returns true if the records may get them.
    ///
    /// Otherwise this changes the `Volume`, and a later round compares them again.
    pub fn settle(&self, object: &ClusterVolume, view: &View, records: &[Record]) -> Result<bool, ViewStoreError> {
        let recorded = RecordedHolds::latest(records);
        if recorded.number > self.number {
            self.take_back(&recorded, object, view)?;
            return Ok(false);
        }
        if recorded.number == self.number && self.holds.iter().any(|hold| !recorded.holds.contains(hold)) {
            let next = now_s().max(self.number + 1);
            object.mark(Mark::Holds, Some(&next.to_string()))?;
            return Ok(false);
        }
        Ok(true)
    }

    fn latest(records: &[Record]) -> RecordedHolds {
        let all = records.iter().map(|record| &record.description.clones);
        all.max_by_key(|recorded| recorded.number).cloned().unwrap_or_default()
    }

    /// Gives a `Volume` the `later` holds that it has lost.
    fn take_back(&self, later: &RecordedHolds, object: &ClusterVolume, view: &View) -> Result<(), ViewStoreError> {
        let mut store = object.views(view.volume);
        for hold in later.holds.iter().filter(|hold| !self.holds.contains(hold)) {
            store.add_hold(hold)?;
            log::warn!("volume {} stays for its clone {}, of which only its copies knew", object.name, hold.clone);
        }
        object.mark(Mark::Holds, Some(&later.number.to_string()))
    }
}

/// Stores the holds that only the copies of a volume know. Upkeep would do that too late for a deletion.
pub fn restore_holds(object: &ClusterVolume, configs: &Configs) -> Result<(), ViewStoreError> {
    let Some(Found { view: Some(view), marks, .. }) = object.find()? else { return Ok(()) };
    let in_sync = view.present().filter(|member| view.is_in_sync(&member.node));
    let members: Vec<_> = in_sync.map(Member::as_new).collect();
    let answers = copies::read_each(view.volume, &members, configs);
    let records: Vec<Record> = answers.into_iter().flatten().flatten().collect();
    let recorded = RecordedHolds::latest(&records);
    let stored = RecordedHolds::of(&marks, &object.views(view.volume).holds()?);
    if recorded.number > stored.number { stored.take_back(&recorded, object, &view) } else { Ok(()) }
}

/// A record has at most 64 KiB, and a hold takes up to 200 bytes there.
const HOLDS_MAX: usize = 200;
