//! The metrics of snapshots, from the folders of this host. So a node has them whether or not it serves the disk.

use std::fmt;
use std::path::PathBuf;

use prometheus_client::registry::Unit;
use uuid::Uuid;

use super::family::{Families, Labels, Value};
use admin::snapshots::{SnapshotList, SnapshotStatus};

/// A volume or copy that has snapshots, or files of deleted ones.
#[derive(Debug)]
pub struct StoredSnapshots {
    pub volume: Uuid,
    pub name: String,
    /// A backup of the folder has the same id and name.
    pub dir: PathBuf,
    pub list: SnapshotList,
}

pub fn encode(stored: &[StoredSnapshots], families: &mut Families<'_>) -> fmt::Result {
    let by_snapshot = |value: fn(&SnapshotStatus) -> Option<u64>| {
        let all = stored.iter().flat_map(|one| one.list.snapshots.iter().map(move |snapshot| (one, snapshot)));
        all.filter_map(move |(one, snapshot)| {
            let labels = [one.labels(), vec![("snapshot", snapshot.name.to_string())]].concat();
            Some((labels, Value::Gauge(value(snapshot)?)))
        })
    };
    let taken = by_snapshot(|snapshot| Some(snapshot.taken_s));
    families.gauge("snapshot_timestamp", "When a snapshot was taken, since 1970", Some(Unit::Seconds), taken)?;
    let changed = by_snapshot(|snapshot| snapshot.changed_bytes);
    families.gauge(
        "snapshot_changed",
        "Data written between a snapshot and the next one",
        Some(Unit::Bytes),
        changed,
    )?;
    let deleted = by_snapshot(|snapshot| Some(snapshot.deleted.into()));
    families.gauge(
        "snapshot_kept_for_clones",
        "Whether a snapshot is deleted, and stays only for its clones",
        None,
        deleted,
    )?;
    let merging = stored.iter().map(|one| (one.labels(), Value::Gauge(one.list.merging_bytes.unwrap_or(0))));
    families.gauge("snapshot_merging", "What is left to merge for deleted snapshots", Some(Unit::Bytes), merging)
}

impl StoredSnapshots {
    fn labels(&self) -> Labels {
        vec![("volume", self.volume.to_string()), ("name", self.name.clone()), ("dir", super::path_label(&self.dir))]
    }
}
