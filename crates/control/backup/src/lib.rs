//! Backups of snapshots, as ciphertext in a directory or in S3. `docs/format.md` describes the stored objects.
//!
//! A **target** has one **archive** for each volume. A **backup** divides a snapshot into **parts** of 1 GiB, those into
//! **pieces** of 1 MiB, and those into **blocks** of 4 KiB. It stores blocks in **packs**, and for each part a **map** that names the
//! **source** of each block. Earlier releases have stored whole pieces, which are sources, too. Packs, maps and stored pieces are **blobs**.
//!
//! The **list** of a backup has all its blobs, also those that earlier backups have stored. A backup is **whole** if the target has all
//! of them, and none is known to be damaged. Nothing here needs the volume's key.
//!
//! A backup of a disk that has **lost** blocks names them in its manifest, and is whole without them.
//!
//! | file | what it does |
//! | --- | --- |
//! | `objects`, `target` | what is needed of a store of objects, and the stores that users name |
//! | `archive` | the names of one volume's objects, and which backups exist |
//! | `id`, `digest`, `blob`, `piece`, `pack`, `map`, `part`, `list`, `lost`, `manifest`, `pvc`, `mark` | the stored forms |
//! | `inventory` | the blobs that an archive has |
//! | `key_objects` | the wrapped key of a volume, and the labels of a target |
//! | `earlier_keys` | the wrapped keys that deleted backups of a PVC leave behind |
//! | `line` | tells apart the backups of two directories with the same volume |
//! | `group` | the backups of several disks from one instant |
//! | `snapshot_name` | the names of the snapshots that are taken for backups |
//! | `permit` | the right to sign the backups of a volume |
//! | `create`, `read` | make a backup, and read one |
//! | `review` | checks the backups of an archive, deletes old ones, and frees their space |
//! | `retention` | chooses the backups to keep |
//! | `delete`, `expiry` | delete one backup, and the backups of a deleted volume |
//! | `spool` | lists that outgrow the memory |
//!
//! Any number of hosts may use one archive at once. They take no locks. Instead:
//!
//! - An object is only ever replaced by the content that it should have, and the name of a blob that no backup needs
//!   is never used again. So a deletion that arrives late cannot hit anything new.
//! - A backup exists exactly while its manifest does. Its **claim** is stored first and deleted last.
//! - A new backup stores its claim, and only then looks for blobs to share, among the backups that have a claim. A
//!   sweep lists the blobs, and only then looks for claims. So the sweep either sees the new backup and deletes
//!   nothing, or the new backup shares only blobs that the sweep keeps.
//!
//! The target is not trusted to keep what it was given, or to list all that it has. A new backup shares only blobs that
//! it has seen listed. A review deletes a backup only in favour of whole ones, and asks for an object by its name before
//! it acts on the absence of that object.

mod archive;
mod blob;
pub mod create;
pub mod delete;
mod digest;
mod earlier_keys;
mod error;
pub mod expiry;
#[cfg(feature = "testing")]
#[path = "../../../../fuzz/harness/backups.rs"]
pub mod fuzz;
mod group;
mod id;
mod inventory;
pub mod key_objects;
mod line;
mod list;
mod lost;
mod manifest;
mod map;
mod mark;
mod objects;
mod pack;
mod part;
mod permit;
mod piece;
mod pvc;
mod read;
pub mod retention;
pub mod review;
pub mod snapshot_name;
mod spool;
mod target;
#[cfg(test)]
mod tests;

pub use archive::{Archive, Backups};
use block_io::pass::Watcher;
pub use error::BackupError;
pub use group::{Group, Groups};
pub use id::BackupId;
pub use line::Lines;
use list::BlobList;
pub use lost::LostRanges;
pub use manifest::{Contents, Disk, Home, Manifest, Provenance};
pub use mark::{Hold, mark_group_complete, protect, unprotect};
pub use objects::{Listed, Objects, Visitor};
pub use part::PART_BYTES;
pub use permit::BackupPermit;
pub use piece::PIECE_BYTES;
pub use pvc::{KeyProof, Pvc, PvcRedundancy, WrappedKey};
pub use read::{Backup, Destination, OnDamage, Piece};
pub use retention::Retention;
pub use spool::{Spool, SpoolWriter};
pub use target::variables;
pub use target::{Target, TargetPlace};

const DAY_S: u64 = 24 * 3600;
