//! The interface for listing, taking and deleting snapshots. It is the same for every kind of volume, served or not.

use std::path::Path;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use disk_format::layers::{self, LayerUsage, SnapshotError};
use disk_format::{ScrubFile, StoreError};
use model::{Snapshot, SnapshotName};

/// The operations on the snapshots of one volume.
pub trait Snapshots {
    /// Lists the snapshots, without their clones.
    fn list(&self) -> Result<SnapshotList, SnapshotFailure>;

    /// Lists the clones that need a snapshot, each with that snapshot's name. Returns `None` if they cannot be
    /// determined.
    fn clones(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        None
    }

    /// Lists the snapshots with their clones. Finding the clones may take a while.
    fn describe(&self) -> Result<SnapshotList, SnapshotFailure> {
        let list = self.list()?;
        if list.snapshots.is_empty() {
            return Ok(list);
        }
        Ok(list.with_clones(self.clones()))
    }

    /// Takes or deletes a snapshot, and returns how long the guest's requests had to wait.
    ///
    /// After an error the change may or may not have been made. Callers use [`edit`](Self::edit) instead.
    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure>;

    /// Takes or deletes a snapshot, unless that is already done. So it is safe to repeat after any failure.
    fn edit(&self, edit: &SnapshotEdit) -> Result<Edited, SnapshotFailure> {
        let before = self.list()?.take(edit.name());
        let is_done = if edit.is_deletion() { before.is_none() } else { before.is_some() };
        if is_done {
            return Ok(Edited { snapshot: before, is_changed: false, pause_us: 0 });
        }
        let pause = self.apply(edit)?;
        let snapshot = match before {
            Some(deleted) => deleted,
            None => {
                let taken = self.list()?.take(edit.name());
                taken.ok_or_else(|| SnapshotFailure::other("the snapshot was deleted at once"))?
            }
        };
        Ok(Edited { snapshot: Some(snapshot), is_changed: true, pause_us: pause.as_micros() as u64 })
    }
}

/// A change of a volume's snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotEdit {
    /// Takes a snapshot with this name.
    Take(SnapshotName),
    /// Deletes a snapshot. If clones need it, it is only hidden, and is removed when the last of them is done with it.
    Delete(SnapshotName),
    /// Deletes a snapshot that is known to have clones. It acts like `Delete`, but a process of version 0.5, which
    /// would not keep the snapshot for them, refuses it.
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

/// The result of a [`SnapshotEdit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edited {
    /// The snapshot that was taken or deleted. `None` if there was none to delete.
    pub snapshot: Option<SnapshotStatus>,
    /// False if there was nothing to do.
    pub is_changed: bool,
    /// How long the guest's requests had to wait.
    pub pause_us: u64,
}

/// The result of an edit during a pause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PausedEdit {
    pub edited: Edited,
    /// False if the guest's requests have gone on before the edit had ended.
    pub has_pause_lasted: bool,
}

/// The snapshots of a volume, as `volume snapshots --json` prints them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotList {
    /// The snapshots, oldest first.
    pub snapshots: Vec<SnapshotStatus>,
    /// The bytes that this node's copy still has to merge for deleted snapshots. `None` if no merge is pending, or if
    /// the node has no copy.
    pub merging_bytes: Option<u64>,
    /// The damage that has last kept that merge from ending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merge_obstacle: Option<String>,
}

/// One snapshot in a [`SnapshotList`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotStatus {
    pub name: SnapshotName,
    /// When it was taken, in seconds since 1970.
    pub taken_s: u64,
    /// The size of the disk when the snapshot was taken.
    pub size_bytes: u64,
    /// The bytes written between this snapshot and the next one, or since this snapshot if it is the newest. `None` if
    /// this node has no copy to measure.
    pub changed_bytes: Option<u64>,
    /// True if the snapshot was deleted, and stays only for its clones.
    #[serde(default)]
    pub deleted: bool,
    /// The clones that still need the snapshot. `None` if they were not determined.
    #[serde(default)]
    pub needed_by: Option<Vec<CloneStatus>>,
}

/// A clone that is not filled yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneStatus {
    pub volume: Uuid,
    /// What to call the clone: its name, its folder, its Kubernetes object or its id.
    pub name: String,
    /// How far the clone is filled. `None` if the clone was not found.
    pub filled_bytes: Option<u64>,
}

impl SnapshotList {
    /// Builds the list of `snapshots`. Their space is measured in `copy`, the folder in which this node may have their
    /// files.
    pub fn of<'a>(snapshots: impl IntoIterator<Item = &'a Snapshot>, copy: Option<&Path>) -> SnapshotList {
        let usage = match copy {
            Some(dir) => layers::usage(dir).unwrap_or_default(),
            None => LayerUsage::default(),
        };
        let mut list = SnapshotList { merging_bytes: usage.merging_bytes, ..SnapshotList::default() };
        if list.merging_bytes.is_some() {
            list.merge_obstacle = copy.and_then(ScrubFile::read).and_then(|file| file.merge_obstacle);
        }
        for snapshot in snapshots {
            let used = usage.snapshots.iter().find(|used| used.name == snapshot.name);
            list.snapshots.push(SnapshotStatus {
                name: snapshot.name.clone(),
                taken_s: snapshot.taken_s,
                size_bytes: snapshot.size_bytes,
                changed_bytes: used.map(|used| used.changed_bytes),
                deleted: snapshot.is_hidden(),
                needed_by: None,
            });
        }
        list
    }

    /// Whether it is unknown if a merge is under way, because the drive has not answered.
    pub fn is_unmeasured(&self) -> bool {
        self.merging_bytes.is_none() && self.merge_obstacle.is_some()
    }

    /// Sets the clones of each snapshot, from the result of [`Snapshots::clones`].
    pub fn with_clones(mut self, clones: Option<Vec<(SnapshotName, CloneStatus)>>) -> SnapshotList {
        for snapshot in &mut self.snapshots {
            let Some(clones) = &clones else {
                snapshot.needed_by = None;
                continue;
            };
            let own = clones.iter().filter(|(name, _)| *name == snapshot.name);
            snapshot.needed_by = Some(own.map(|(_, clone)| clone.clone()).collect());
        }
        self
    }

    /// Returns the snapshot `name`, if the list contains it.
    fn take(self, name: &SnapshotName) -> Option<SnapshotStatus> {
        self.snapshots.into_iter().find(|snapshot| snapshot.name == *name)
    }
}

/// The error of listing, taking or deleting snapshots. It can be sent over an admin socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct SnapshotFailure {
    pub cause: Cause,
    /// The message for the user.
    pub reason: String,
}

/// The kind of a [`SnapshotFailure`], by which a program decides what to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// This kind of volume cannot have snapshots.
    Unfit,
    /// There is too little free space, or there are too many snapshots.
    Exhausted,
    /// Another process serves the volume, and has to be asked.
    Elsewhere,
    /// The last writer has left writes unfinished, and its virtual machine may still run.
    Unsettled,
    /// Another change is under way, and this one has not begun.
    Busy,
    /// Any other failure. Another attempt may succeed.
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

/// The present time in seconds since 1970, for [`Snapshot::taken_s`].
pub fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// The timeout for each step that prepares a snapshot, before the guest has to wait.
pub const PREPARATION_TIME: Duration = Duration::from_secs(5);
