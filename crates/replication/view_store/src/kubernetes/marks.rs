//! The annotations of a `Volume` that say what is to become of its key.

use std::collections::BTreeMap;

use serde_json::json;

use super::ClusterVolume;
use crate::ViewStoreError;

/// An annotation of a `Volume`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// The operator has seen that a person has shredded the volume.
    Shredded,
    /// An administrator wants the key wrapped, although it was not made for this volume alone.
    WrapKey,
    /// A recovery asks the driver's controller for the objects that its own account may not create.
    Recovery,
    /// What opens the volume's newest backup without this cluster.
    BackupKey,
    /// When the volume has changed its PVC or its reclaim policy. The copies have one of these times, unless etcd has gone back.
    Binding,
    /// The PVC that the volume had at a later time than this object knows of, as `NAMESPACE/NAME`.
    MovedTo,
    /// The name of the last PVC's Secret, whose end the volume's own Secret has outlasted. So that end has shredded nothing.
    Outlasted,
    /// When the volume has last got a hold that its copies did not know. They have no later time, unless etcd has gone back.
    Holds,
    /// The VM or pod that has used the volume last, as `vm/NAME` or `pod/NAME`. Its volumes get their backups together.
    User,
}

/// The marks of one `Volume`, with their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks(BTreeMap<Mark, String>);

impl Mark {
    pub const fn annotation(self) -> &'static str {
        match self {
            Mark::Shredded => "sealblk.io/shredded",
            Mark::WrapKey => "sealblk.io/wrap-key",
            Mark::Recovery => "sealblk.io/recovery",
            Mark::BackupKey => "sealblk.io/backup-key",
            Mark::Binding => "sealblk.io/binding",
            Mark::MovedTo => "sealblk.io/moved-to",
            Mark::Outlasted => "sealblk.io/outlasted",
            Mark::Holds => "sealblk.io/holds-changed",
            Mark::User => "sealblk.io/used-by",
        }
    }
}

impl Marks {
    pub(super) fn among(annotations: &BTreeMap<String, String>) -> Marks {
        let all = [
            Mark::Shredded,
            Mark::WrapKey,
            Mark::Recovery,
            Mark::BackupKey,
            Mark::Binding,
            Mark::MovedTo,
            Mark::Outlasted,
            Mark::Holds,
            Mark::User,
        ];
        Marks(all.into_iter().filter_map(|mark| Some((mark, annotations.get(mark.annotation())?.clone()))).collect())
    }

    pub fn get(&self, mark: Mark) -> Option<&str> {
        self.0.get(&mark).map(String::as_str)
    }

    /// Whether a mark has the value `true`.
    pub fn is_set(&self, mark: Mark) -> bool {
        self.get(mark) == Some("true")
    }
}

impl ClusterVolume {
    /// Stores a mark, or removes it for `None`.
    pub fn mark(&self, mark: Mark, value: Option<&str>) -> Result<(), ViewStoreError> {
        self.change_metadata(&json!({"annotations": {mark.annotation(): value}}))
    }
}
