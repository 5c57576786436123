//! The catalog of a volume: the record of its snapshots and its parent, the holds of its clones, and whether it is
//! deleted.
//!
//! Every place that stores volumes implements the trait [`Catalog`]. An implementation only reads and changes what is
//! stored. The [plan](crate::plan) decides what to change.
//!
//! | catalog | for a volume |
//! | --- | --- |
//! | [`FolderCatalog`] | in one folder |
//! | [`ViewCatalog`] | with copies, whose view is in any store |
//! | [`ObjectCatalog`] | with copies and a `Volume` object, which goes with the volume, as do the Secrets of its key |
//!
//! A new clone and a deletion meet without a lock. The clone stores its hold and then reads the record. The deletion
//! changes the record and then reads the holds. So at least one of the two sees the other.

mod folder;
mod object;
mod object_key;
mod of_handle;
mod parent_link;
mod record;
mod views;

use std::path::PathBuf;

use uuid::Uuid;

use crate::ManagerError;
use admin::snapshots::SnapshotEdit;
use disk_format::holds::Hold;
pub use folder::FolderCatalog;
use model::NodeName;
pub use object::{Driver, DriverTurn, ObjectAccess, ObjectCatalog};
pub use object_key::ObjectKey;
pub use parent_link::ParentLink;
pub use record::{Life, ParentRecord, Record, Role, SnapshotRecord, offered_snapshots};
pub use views::{Key, ViewCatalog};

/// What is stored about one volume, and the changes that its life cycle needs.
///
/// Every change is durable when it returns, and may be repeated after a crash. A change that this process may not
/// make fails with [`ManagerError::Obstacle`].
pub trait Catalog {
    /// Names the volume in messages.
    fn label(&self) -> String;

    /// Reads the volume's record. Returns `None` if nothing is stored of the volume.
    fn record(&mut self) -> Result<Option<Record>, ManagerError>;

    /// Lists the holds of the volume's clones.
    fn holds(&mut self) -> Result<Vec<Hold>, ManagerError>;

    /// Lists the holds that the deeds of a site imply, beside the `stored` ones. That reads all deeds.
    fn lost_holds(&mut self, _stored: &[Hold]) -> Result<Vec<Hold>, ManagerError> {
        Ok(Vec::new())
    }

    /// Lists the holds that may keep something from being freed: the stored ones, and the lost ones.
    fn all_holds(&mut self) -> Result<Vec<Hold>, ManagerError> {
        let mut holds = self.holds()?;
        holds.extend(self.lost_holds(&holds)?);
        Ok(holds)
    }

    /// Reads the record of the clone that a hold names, to learn whether the clone still needs its snapshot.
    fn need(&self, hold: &Hold) -> Need;

    /// Stores the hold of a new clone. After an error the hold may be stored or not.
    fn add_hold(&mut self, hold: &Hold) -> Result<(), ManagerError>;

    /// Removes the hold of a clone, if there is one.
    fn remove_hold(&mut self, clone: Uuid) -> Result<(), ManagerError>;

    /// Removes the hold of a clone that a person has declared lost, whatever that clone's deed says.
    fn give_up_clone(&mut self, clone: Uuid) -> Result<(), ManagerError> {
        self.remove_hold(clone)
    }

    /// Has the volume's writer delete a snapshot. The writer hides the snapshot, and drops every hidden snapshot that no
    /// clone needs.
    fn delete_snapshot(&mut self, edit: &SnapshotEdit) -> Result<(), ManagerError>;

    /// Makes the volume's life [`Life::Deleted`]. Fails while a process serves the volume.
    fn mark_deleted(&mut self) -> Result<(), ManagerError>;

    /// Removes the data and the record of a deleted volume.
    fn destroy(&mut self) -> Result<Destroyed, ManagerError>;

    /// The catalog of the volume's parent. Returns `None` if the volume has no parent, or no hold of its own there.
    fn parent(&mut self) -> Result<Option<Box<dyn Catalog + '_>>, ManagerError>;

    /// The folder in which a deleted volume stays for its clones, if the volume is in one folder.
    fn kept_folder(&self) -> Option<PathBuf> {
        None
    }
}

/// Whether a clone needs the snapshot that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    /// The clone still reads the snapshot.
    Unfilled {
        /// The clone's name, if its record has one.
        name: Option<String>,
        filled_bytes: u64,
    },
    /// The clone is not where its hold says. The parent keeps the snapshot, because the clone may be in the making, or
    /// may have been moved.
    NotFound,
    /// The clone's record cannot be read now. The parent keeps the snapshot, because the clone may need it.
    Unknown,
    /// The clone is filled or deleted, and the hold does not count.
    Over,
}

/// The reason why this process leaves a step to another process.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The nodes of a cluster may not change holds, for example.
    #[error("this process has no right to do that")]
    NoRight,
    /// Replicas obey only a process that has the volume's key.
    #[error("that needs the volume's key")]
    NoKey,
    /// The volume's writer drops hidden snapshots by itself.
    #[error("the process that serves the volume will do that")]
    Served,
    #[error("another process or call is changing the volume")]
    Busy,
}

/// What the destruction of a volume has removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Destroyed {
    /// The nodes that have deleted a copy.
    pub nodes: Vec<NodeName>,
    /// True if the volume's folder is still there, because it contains other files or is a mount point.
    pub folder_stays: bool,
}
