//! Listing, taking and deleting snapshots, the same for every kind of volume and whoever has it open.

use std::path::Path;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use disk_format::StoreError;
use disk_format::layers::{self, SnapshotError};
use model::{Snapshot, SnapshotName};

/// The snapshots of one volume.
pub trait Snapshots {
    /// # Errors
    ///
    /// The reason for which they are not known.
    fn list(&self) -> Result<SnapshotList, SnapshotFailure>;

    /// The clones that need snapshots, each with the name of that. None if that is not known.
    fn clones(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        None
    }

    /// The list with its clones, which may take a while to find.
    fn describe(&self) -> Result<SnapshotList, SnapshotFailure> {
        let list = self.list()?;
        Ok(if list.snapshots.is_empty() { list } else { list.with_clones(self.clones()) })
    }

    /// Makes a change, and returns how long the guest's requests have waited for it. Callers use [`edit`](Self::edit).
    ///
    /// # Errors
    ///
    /// The reason for which it may not have been made.
    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure>;

    /// Makes a change, unless the volume is as wanted already. So it can be repeated after any failure.
    fn edit(&self, edit: &SnapshotEdit) -> Result<Edited, SnapshotFailure> {
        let find = |name: &SnapshotName| {
            Ok::<_, SnapshotFailure>(self.list()?.snapshots.into_iter().find(|found| found.name == *name))
        };
        let unchanged = |snapshot| Ok(Edited { snapshot, is_changed: false, pause_us: 0 });
        let (pause, snapshot) = match (edit, find(edit.name())?) {
            (SnapshotEdit::Take(_), Some(found)) => return unchanged(Some(found)),
            (_, None) if edit.is_deletion() => return unchanged(None),
            (_, None) => {
                let pause = self.apply(edit)?;
                (pause, find(edit.name())?.ok_or_else(|| SnapshotFailure::other("the snapshot was deleted at once"))?)
            }
            (_, Some(found)) => (self.apply(edit)?, found),
        };
        Ok(Edited { snapshot: Some(snapshot), is_changed: true, pause_us: pause.as_micros() as u64 })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotEdit {
    Take(SnapshotName),
    /// A snapshot that clones need is hidden, and goes with the last of them.
    Delete(SnapshotName),
    /// The same, from a caller that knows of clones. A process of version 0.5, which would not keep the snapshot, refuses this.
    DeleteHeld(SnapshotName),
}

impl SnapshotEdit {
    pub fn name(&self) -> &SnapshotName {
        let (SnapshotEdit::Take(name) | SnapshotEdit::Delete(name) | SnapshotEdit::DeleteHeld(name)) = self;
        name
    }

    pub fn is_deletion(&self) -> bool {
        !matches!(self, SnapshotEdit::Take(_))
    }
}

/// What an edit has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edited {
    /// The snapshot that was taken or deleted. None if there was none to delete.
    pub snapshot: Option<SnapshotStatus>,
    /// False if the volume was as wanted before.
    pub is_changed: bool,
    /// How long the guest's requests have waited.
    pub pause_us: u64,
}

/// What `volume snapshots --json` prints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotList {
    /// Oldest first.
    pub snapshots: Vec<SnapshotStatus>,
    /// What the copy on this node has yet to move for deleted snapshots. None if nothing is left, or there is no such copy.
    pub merging_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotStatus {
    pub name: SnapshotName,
    /// When it was taken, in seconds since 1970.
    pub taken_s: u64,
    /// The size that the disk had.
    pub size_bytes: u64,
    /// What was written between this snapshot and the next one, or since. None if this node has no copy that can tell.
    pub changed_bytes: Option<u64>,
    /// It stays only for its clones.
    #[serde(default)]
    pub deleted: bool,
    /// None if that is not known.
    #[serde(default)]
    pub needed_by: Option<Vec<CloneStatus>>,
}

/// A clone that is not filled yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneStatus {
    pub volume: Uuid,
    /// Its name, its folder, its object or its id.
    pub name: String,
    /// None if the clone was not found.
    pub filled_bytes: Option<u64>,
}

impl SnapshotList {
    /// The list of these snapshots. `copy` is the folder in which this node may have their files.
    pub fn of<'a>(snapshots: impl IntoIterator<Item = &'a Snapshot>, copy: Option<&Path>) -> SnapshotList {
        let usage = copy.and_then(|dir| layers::usage(dir).ok()).unwrap_or_default();
        let status = |snapshot @ Snapshot { name, taken_s, size_bytes, .. }: &Snapshot| SnapshotStatus {
            name: name.clone(),
            taken_s: *taken_s,
            size_bytes: *size_bytes,
            changed_bytes: usage.snapshots.iter().find(|used| used.name == *name).map(|used| used.changed_bytes),
            deleted: snapshot.is_hidden(),
            needed_by: None,
        };
        SnapshotList { snapshots: snapshots.into_iter().map(status).collect(), merging_bytes: usage.merging_bytes }
    }

    /// The same with these [clones](Snapshots::clones).
    pub fn with_clones(mut self, clones: Option<Vec<(SnapshotName, CloneStatus)>>) -> SnapshotList {
        for SnapshotStatus { name, needed_by, .. } in &mut self.snapshots {
            let of_it = |(of, clone): &(SnapshotName, CloneStatus)| (of == name).then(|| clone.clone());
            *needed_by = clones.as_ref().map(|clones| clones.iter().filter_map(of_it).collect());
        }
        self
    }
}

/// Why snapshots were not listed or changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct SnapshotFailure {
    pub cause: Cause,
    /// As a sentence.
    pub reason: String,
}

/// What a program can do about a [`SnapshotFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// Such a volume cannot have snapshots.
    Unfit,
    /// There is too little room, or there are too many snapshots.
    Exhausted,
    /// Another process serves the volume, and has to be asked.
    Elsewhere,
    /// The last writer has left writes unfinished, and its virtual machine may still run.
    Unsettled,
    /// Another change is under way, and this one has not begun.
    Busy,
    /// Another try may succeed.
    #[serde(other)]
    Other,
}

impl SnapshotFailure {
    pub fn new(cause: Cause, reason: impl ToString) -> SnapshotFailure {
        SnapshotFailure { cause, reason: reason.to_string() }
    }

    pub fn other(reason: impl ToString) -> SnapshotFailure {
        SnapshotFailure::new(Cause::Other, reason)
    }
}

impl From<SnapshotError> for SnapshotFailure {
    fn from(error: SnapshotError) -> SnapshotFailure {
        let cause = match &error {
            SnapshotError::NotEncrypted | SnapshotError::OnDevice(_) | SnapshotError::NoHoles(_) => Cause::Unfit,
            SnapshotError::LittleRoom { .. } | SnapshotError::TooMany | SnapshotError::TooManyMerges => {
                Cause::Exhausted
            }
            SnapshotError::Store(error) if error.is_no_room() => Cause::Exhausted,
            SnapshotError::Unknown(_)
            | SnapshotError::GivenUp { .. }
            | SnapshotError::OriginGivenUp(_)
            | SnapshotError::Store(_) => Cause::Other,
        };
        SnapshotFailure::new(cause, error)
    }
}

impl From<StoreError> for SnapshotFailure {
    fn from(error: StoreError) -> SnapshotFailure {
        SnapshotError::from(error).into()
    }
}

/// The time of a snapshot that is taken now.
pub fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// How long each of the steps may take that come before a guest has to wait.
pub const PREPARATION_TIME: Duration = Duration::from_secs(5);
