//! What a status says about damage: what was healed, what is lost, and what no checksum protects.

use serde::{Deserialize, Serialize};

use block_io::sums::LENGTH_BYTES_MAX;
use disk_format::DamageNotes;
use model::{AcceptedBlocks, DAMAGE_BLOCK_BYTES, LostRanges, NodeName, Replacement, Snapshot, View};

/// The damage of a disk, in one folder or with copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Integrity {
    /// True if the disk is meant to have checksums, and is not too large for them.
    pub sums: bool,
    /// Set if the disk cannot have checksums, or if some of its files have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_checksums: Option<NoChecksums>,
    /// The stored bytes that no checksum protects, on the copy that has the most. `None` if no copy was asked.
    pub unchecked_bytes: Option<u64>,
    /// How many blocks were healed on the present copies.
    pub healed_blocks: u64,
    /// How many blocks no copy can read, at least.
    pub lost_blocks: u64,
    /// Where those blocks are.
    pub lost: Vec<LostPlace>,
    /// The blocks that were accepted unproven after a power cut, for as long as that is of use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted: Option<AcceptedBlocks>,
    /// The bytes in which the last scrub has left the copies different, or unreadable.
    pub unrepaired_bytes: u64,
    /// When the last scheduled scrub ended, in seconds since 1970. `None` before the first.
    pub scrubbed: Option<u64>,
    /// The small files of the copies that were found damaged within 90 days.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged_files: Vec<DamagedFile>,
    /// True if the process has files open that were deleted or replaced, so that the next process will not find its writes.
    #[serde(rename = "unlinked_files", skip_serializing_if = "std::ops::Not::not")]
    pub has_unlinked_files: bool,
    /// One entry for each copy. Empty for a disk in one folder.
    pub copies: Vec<CopyIntegrity>,
    /// The copies that stay until their successors are known to be good. `None` for a disk in one folder, and if the
    /// answer has come from or through a process of 0.8.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replacements: Option<Vec<ReplacementStatus>>,
}

/// A copy that is being replaced, as by a move or a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacementStatus {
    pub old: NodeName,
    pub new: NodeName,
    /// True if the new copy is in sync, and the old copy stays until the copies were compared.
    pub comparing: bool,
    /// Why the old copy stays until an operator acts or a node returns. Only the writer knows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

impl ReplacementStatus {
    /// The part that a view can tell.
    pub fn of_view(view: &View, pair: &Replacement) -> ReplacementStatus {
        let comparing = view.awaits_comparison(pair);
        ReplacementStatus { old: pair.old.clone(), new: pair.new.clone(), comparing, obstacle: None }
    }
}

/// Why a disk has no checksums, whatever its setting is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NoChecksums {
    /// The disk is larger than checksums can cover.
    TooLarge,
    /// Some file of some copy goes without them.
    #[serde(other)]
    Missing,
}

/// A range of a disk that no copy can read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostPlace {
    pub offset: u64,
    pub len: u64,
    /// The oldest snapshot that contains the range. `None` if it was written after the last snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
}

/// A small file of a copy that was found damaged, such as its marks or its region table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedFile {
    /// `None` for a disk in one folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The path within the folder.
    pub name: String,
    /// When the damage was last seen, in seconds since 1970.
    #[serde(rename = "found")]
    pub found_s: u64,
}

impl DamagedFile {
    /// The files that the notes of a copy name.
    pub fn of_notes(notes: &DamageNotes, node: Option<&NodeName>) -> Vec<DamagedFile> {
        let node = node.map(NodeName::to_string);
        let files = notes.recent_files();
        files.map(|file| DamagedFile { node: node.clone(), name: file.name.clone(), found_s: file.noted_s }).collect()
    }
}

/// The damage of one copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyIntegrity {
    pub node: String,
    pub healed_blocks: u64,
    /// `None` if the copy has not told.
    pub unchecked_bytes: Option<u64>,
    /// True if the copy was healed so often that upkeep replaces it.
    pub rotting: bool,
}

impl Integrity {
    /// The part that a view can tell.
    pub fn of_view(view: &View) -> Integrity {
        let copies = view.present().map(|member| {
            let damage = view.damage_of(&member.node);
            CopyIntegrity {
                node: member.node.to_string(),
                healed_blocks: damage.map_or(0, |damage| damage.healed_blocks),
                unchecked_bytes: None,
                rotting: damage.is_some_and(|damage| damage.keeps_rotting(crate::snapshots::now_s())),
            }
        });
        let copies: Vec<CopyIntegrity> = copies.collect();
        let scrub = view.upkeep.scrub.unwrap_or_default();
        Integrity {
            replacements: Some(view.replacements().map(|pair| ReplacementStatus::of_view(view, pair)).collect()),
            healed_blocks: copies.iter().fold(0, |blocks, copy| blocks.saturating_add(copy.healed_blocks)),
            unrepaired_bytes: scrub.wrong_bytes,
            scrubbed: Some(scrub.ended_s).filter(|ended_s| *ended_s > 0),
            copies,
            ..Integrity::of_lost(&view.upkeep.lost, &view.snapshots)
        }
        .with_accepted(&view.upkeep.accepted)
        .with_sums(view.upkeep.sums == Some(true), view.size_bytes)
    }

    /// Adds a record of accepted blocks, unless it is empty or has expired.
    pub fn with_accepted(self, record: &AcceptedBlocks) -> Integrity {
        let is_current = !record.is_empty() && !record.has_expired(crate::snapshots::now_s());
        Integrity { accepted: is_current.then(|| record.clone()), ..self }
    }

    /// Adds whether a disk of `size_bytes` has checksums, if its setting is `is_wanted`.
    pub fn with_sums(self, is_wanted: bool, size_bytes: u64) -> Integrity {
        let is_too_large = size_bytes > LENGTH_BYTES_MAX;
        let no_checksums = is_too_large.then_some(NoChecksums::TooLarge);
        Integrity { sums: is_wanted && !is_too_large, no_checksums, ..self }
    }

    /// Adds that some file has no checksums. That is worth telling only if the disk is meant to have them.
    pub fn note_missing_sums(&mut self) {
        if self.sums {
            self.no_checksums = Some(NoChecksums::Missing);
        }
    }

    /// The part that a list of lost ranges can tell, for a disk with these snapshots.
    pub fn of_lost(lost: &LostRanges, snapshots: &[Snapshot]) -> Integrity {
        let places = lost.iter().map(|range| LostPlace {
            offset: range.offset,
            len: range.len,
            snapshot: range.snapshot(snapshots).map(ToString::to_string),
        });
        Integrity {
            lost_blocks: lost.bytes().div_ceil(DAMAGE_BLOCK_BYTES),
            lost: places.collect(),
            ..Integrity::default()
        }
    }
}
