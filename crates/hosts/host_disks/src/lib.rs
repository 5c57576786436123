//! The life of a host's disk as a whole: its key file, its volume, its settings file and its service.
//!
//! Every command works on a [`Host`], which is a root directory and a [`Systemd`]. No command prints or asks. A command
//! that needs the user's consent returns its plan, and the caller then has the plan carried out.
//!
//! A command may be killed at any step, and the same command then finishes the work. A command that makes or changes a
//! disk first stores what it is going to do in the [journal]. A removal stores nothing, so that it works on a full
//! drive: it deletes the settings last, and they say what is left. A key goes only after the data that depends on it.
//!
//! | module | contents |
//! | --- | --- |
//! | [`add`], [`restore`] | a new disk: empty, from an origin, or from a backup |
//! | [`attach`], `attach_folder`, `attach_successor`, [`detach`] | brings an existing volume to this host, and takes a replicated one off |
//! | [`wrapping`] | the wrapping key: how it is saved, loaded and rotated |
//! | [`lock`] | the host key, under which all key files are locked |
//! | [`lost`] | the backups and the name of a disk that has lost all its copies |
//! | [`remove`], [`rename`], [`rekey`], [`relocate`] | the other commands |
//! | [`journal`], `creation` | the records of unfinished commands, and the lock of a disk's name |
//! | [`host`], [`root`], [`systemd`] | the disks, the paths and the services of a host |
//! | [`users`] | the virtual machine or block device that uses a disk |
//! | [`remote_users`] | the virtual machines on other hosts that use a disk |
//! | [`holdings`], [`namesakes`] | what the site knows of this host's own disks and VMs, and the disks that share a name |
//! | [`libvirt`], [`sockets`] | libvirt's VMs and its hook, and who may connect to a disk |
//! | [`mounts`] | the mounts of mapped disks: before they come, and when the host shuts down |
//! | [`nightly`], [`backup_environment`] | the disks of the nightly backups, and the file with their variables |
//! | [`freeze`] | the commands that freeze a guest for a backup |
//! | [`erase`] | the keys of a removed disk in its backups, and from before a change of key |
//! | [`old_keys`] | the files with the keys that disks have had before a change of key |
//! | [`key_holders`] | the other volumes that have the key of a disk |
//! | [`key_place`] | the places in which a user must not save a key |
//! | [`hidden`] | the paths that a service cannot use |
//! | [`new_settings`], [`choose_nodes`] | the settings file of a new disk, and the nodes for its copies |
//! | `attach_key`, `rekey_keys` | the key files of a disk that is attached, or gets a new key |
//! | `files`, `crash` | durable changes of files, and the points at which tests kill a command |

#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod add;
pub mod attach;
mod attach_folder;
mod attach_key;
mod attach_successor;
mod backlog;
pub mod backup_environment;
pub mod choose_nodes;
mod crash;
mod creation;
pub mod detach;
pub mod erase;
pub mod error;
mod files;
pub mod freeze;
pub mod hidden;
pub mod holdings;
pub mod host;
pub mod journal;
pub mod key_holders;
pub mod key_place;
pub mod libvirt;
pub mod links;
pub mod lock;
pub mod lost;
pub mod mounts;
pub mod namesakes;
pub mod new_settings;
pub mod nightly;
pub mod old_keys;
pub mod rekey;
mod rekey_keys;
pub mod relocate;
pub mod remote_users;
pub mod remove;
pub mod rename;
pub mod restore;
pub mod root;
pub mod sockets;
pub mod systemd;
#[cfg(test)]
mod tests;
pub mod users;
pub mod wrapping;

use std::path::Path;

use manager::Handle;
use manager::operations::Watcher;
use manager::operations::delete::KeyUse;

pub use attach_folder::unattached_folders;
pub use error::DiskError;
pub use host::Host;
pub use root::Root;
pub use systemd::{Service, Systemctl, Systemd};

/// The steps that the program shares with its commands for bare volumes, and shows to the user.
pub trait Caller {
    /// Returns the receiver for the progress of one long step. It is dropped at the end of that step.
    fn progress(&self) -> Box<dyn Watcher>;

    /// Fails if a block device has content that the new volume in `dir` would overwrite.
    fn check_device(&self, device: &Path, dir: &Path) -> Result<(), DiskError>;

    /// Deletes a volume without a question. An error of the manager has to come as [`DiskError::Manager`].
    fn delete_volume(&self, volume: &Handle, key_use: KeyUse) -> Result<(), DiskError>;
}
