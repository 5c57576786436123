//! Backs volumes up, and makes new volumes from backups. The crate [`backup`] has the stored form.
//!
//! | file | what it does |
//! | --- | --- |
//! | `create` | takes the snapshot for a backup, and deletes the snapshots that no later backup needs |
//! | `leftovers` | decides which those are, while other backups may run |
//! | `group` | takes the snapshots for the backups of several disks at one instant |
//! | `mounts` | notices that the drive of a target is not mounted |
//! | `source` | reads a snapshot's ciphertext, with the volume's key or without it |
//! | `edition` | tells whether bytes that earlier backups have read may have been corrected |
//! | `home` | describes where a volume is, and finds out later whether it was deleted |
//! | `find` | finds the backups of a disk in a target |
//! | `restore` | makes a volume of a backup |
//! | `filling` | writes the pieces of a backup to that volume, and goes on after an interruption |
//! | `wrapped_key` | wraps and opens the key in the backup of a PVC |
//! | `schedule` | the settings of nightly backups, and the record of their outcome |

mod create;
mod edition;
mod filling;
mod find;
pub mod group;
mod home;
mod leftovers;
mod mounts;
mod restore;
mod schedule;
mod source;
mod wrapped_key;

pub use create::{BackupJob, BackupRequest, PvcOfVolume, Right, VmDefinition, issue_permit};
pub use edition::edition;
pub use filling::{Bookmark, Filling};
pub use find::{BackupRef, Found, archives_of, find, find_even_unfinished, is_place_of};
pub use home::{host_name, is_deleted, object_of, schedule_of_host};
pub use leftovers::is_under_way;
pub use mounts::check_mounted;
pub use restore::{
    RestoredCopies, RestoredVolume, UnfinishedRestore, is_restore_draft, restore_copies, restore_folder,
    unfinished_restores,
};
pub use schedule::{
    BackupKey, Days, FreezeCommands, NightlyJob, Schedule, ScheduledDisk, ScheduledExpiry, ScheduledTarget, Surplus,
};
pub use wrapped_key::{unwrap_any_key, unwrap_key, wrap_key};
