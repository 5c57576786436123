//! The list of a node's copies, as its replica reports it.

use disk_format::RecordTag;
use model::{DriveId, DriveReport, FormerCopy, Position};
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// One page of the list of a node's copies, in the order of their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryPage {
    /// Bytes that the best drive of the default class has left.
    pub free_bytes: u64,
    /// The size of that file system. `None` from a replica of 0.7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
    pub copies: Vec<ListedCopy>,
    /// True if more copies follow the last one of this page.
    pub more: bool,
    /// True if the node's drive keeps rotting. Replicas up to 0.8.0 never say so.
    #[serde(rename = "rotting", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rotting: bool,
    /// The root and the drives below it. Empty from a replica up to 0.8.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drives: Vec<DriveReport>,
    /// False from a replica up to 0.9.0, which neither lists nor changes the recovery records on its drives.
    #[serde(rename = "records", default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_records: bool,
    /// The UUID in the root's own mark, which tells a new root from the earlier one. `None` from a replica up to 0.9.0.
    #[serde(rename = "root", default, skip_serializing_if = "Option::is_none")]
    pub root_mark: Option<Uuid>,
}

impl InventoryPage {
    /// Joins two pages. A drive that was faulty for either of them counts as faulty.
    pub(crate) fn followed_by(mut self, mut next: InventoryPage) -> InventoryPage {
        self.copies.append(&mut next.copies);
        for faulty in self.drives.into_iter().filter(|drive| drive.fault.is_some()) {
            match next.drives.iter_mut().find(|drive| drive.id == faulty.id) {
                Some(drive) => *drive = faulty,
                None => next.drives.push(faulty),
            }
        }
        InventoryPage { copies: self.copies, ..next }
    }
}

/// One copy on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedCopy {
    pub volume: Uuid,
    /// Bytes that the copy takes on its disk.
    pub bytes: u64,
    /// When the copy was made, in seconds since 1970.
    pub made_s: u64,
    /// True if a writer is connected to the copy, or a process of its node has it open.
    #[serde(rename = "used")]
    pub is_in_use: bool,
    /// True if the copy's files are missing, damaged or on a faulty drive, so that no writer can open it.
    #[serde(rename = "damaged")]
    pub is_damaged: bool,
    /// True if the copy is in use, and its files were deleted, cut or replaced. Replicas up to 0.9.0 never say so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_files: bool,
    /// How far the copy has come. `None` if its records cannot be read, and from a replica of 0.7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// When the copy was last written, in nanoseconds since 1970. A resync and a merge count, too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_ns: Option<u64>,
    /// True if the copy was made for a new member, and has never been complete.
    #[serde(rename = "unfinished", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unfinished: bool,
    /// The [count](disk_format::DamageNotes::count) of the copy's notes of damage.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub damage_notes: u64,
    #[serde(default, skip_serializing_if = "DriveId::is_root")]
    pub drive: DriveId,
    /// The tag of a former copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<NonZeroU32>,
    /// The time up to which the copy has every write, in seconds since 1970. 0 from a replica up to 0.9.0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub noted_s: u64,
    /// Set while the node mirrors the copy to another drive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<MirrorStage>,
    /// True if the copy has come to the root from another drive.
    #[serde(rename = "displaced", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_displaced: bool,
    /// True if the volume has no encryption. Replicas up to 0.9.0 never say so.
    #[serde(rename = "unencrypted", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unencrypted: bool,
    /// True if such a volume names this node as a writer, which needs no copy.
    #[serde(rename = "named_writer", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_named_writer: bool,
    /// The copy's recovery record, if it has a whole one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<RecordTag>,
}

/// How far the mirror of a copy has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorStage {
    /// What the mirror lacks can be copied while the guest waits.
    Ready,
    /// After many passes, the guest still changes too much during each.
    Outpaced,
    /// The mirror was given up a short while ago.
    Failed,
    #[serde(other)]
    Copying,
}

impl ListedCopy {
    pub fn as_former(&self) -> Option<FormerCopy> {
        Some(FormerCopy { volume: self.volume, drive: self.drive, tag: self.former? })
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The most copies in a page. An entry has at most 600 bytes, and the drives need room, too.
pub const PAGE_COPIES_MAX: usize = 278;
