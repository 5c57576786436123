//! Backups of snapshots, as ciphertext in a directory or in S3. `docs/format.md` describes the stored objects.
//!
//! A **target** has one **archive** for each volume. A **backup** divides a snapshot into **pieces** of 1 MiB, and has a
//! list of all pieces that are not holes. The list may name pieces that earlier backups have stored. Nothing here needs
//! the volume's key.
//!
//! | file | what it does |
//! | --- | --- |
//! | `objects`, `target`, `bucket` | what is needed of a store of objects, and the stores that users name |
//! | `archive` | the names of one volume's objects, and which backups exist |
//! | `id`, `digest`, `piece`, `list`, `manifest`, `pvc` | the stored forms |
//! | `claim` | gives a new backup its place among the others |
//! | `snapshot_name` | the names of the snapshots that are taken for backups |
//! | `permit` | the right to sign the backups of a volume |
//! | `create`, `read`, `prune` | make a backup, read and check one, and delete some |
//! | `retention` | chooses the backups to keep |
//! | `parallel` | works on several pieces at once |
//!
//! Any number of hosts may use one archive at once. They take no locks, and no time-out decides about data. Instead:
//!
//! - No object is ever replaced, and no name is used again after its object was deleted. So a deletion that arrives
//!   late cannot hit anything new.
//! - A backup exists exactly while its **claim** does. The claim is stored first and deleted first.
//! - A new backup stores its claim, and only then looks for pieces to share. A prune lists the pieces, and only then
//!   looks for claims. So the prune either sees the new backup and deletes nothing, or the new backup shares only
//!   pieces that the prune keeps.

mod archive;
#[cfg_attr(not(feature = "s3"), path = "without_s3.rs")]
mod bucket;
mod claim;
pub mod create;
mod digest;
mod error;
mod id;
mod list;
mod manifest;
mod objects;
mod parallel;
mod permit;
mod piece;
pub mod prune;
mod pvc;
mod read;
mod retention;
pub mod snapshot_name;
mod target;
#[cfg(test)]
mod tests;

pub use archive::{Archive, Backups};
pub use error::BackupError;
pub use id::BackupId;
pub use manifest::{Contents, Disk, Manifest};
pub use objects::Objects;
pub use permit::BackupPermit;
pub use piece::PIECE_BYTES;
pub use pvc::{Pvc, WrappedKey};
pub use read::{Backup, Piece, Verifier};
pub use retention::Retention;
pub use target::{Target, TargetPlace};

/// Receives the progress of an operation.
pub trait Watcher {
    /// So many bytes of the disk are done. Returning false stops the operation with [`BackupError::Stopped`].
    fn advance(&mut self, done_bytes: u64, total_bytes: u64) -> bool;
}
