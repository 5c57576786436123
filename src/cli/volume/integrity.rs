//! A disk's checksums, scrubs and damage, and the lines of `sealblk volume status` about them.

use std::fmt::Write;

use crate::cli::{CliError, duration, size};
use admin::integrity::{DamagedFile, Integrity, LostPlace, NoChecksums, ReplacementStatus};
use admin::snapshots::now_s;
use admin::volume_status::VolumeStatus;
use block_io::sums::{LENGTH_BYTES_MAX, MANY_BLOCKS};
use manager::orders::{Order, Terms, give};
use manager::{Handle, Kind};
use model::{AcceptedBlocks, Place};
use ownership::folder;

/// What is known of a disk's damage. `None` if nobody tells, as a process of 0.7.0 does not.
pub fn of_disk(handle: &Handle) -> Option<Integrity> {
    match (give::<VolumeStatus>(handle, &Order::Status, Terms::default()), handle.kind().ok()?) {
        (Ok(status), _) => status.integrity,
        (Err(_), Kind::Copies(replicated)) => replicated.view().ok().map(|view| Integrity::of_view(&view)),
        (Err(_), Kind::Folder(dir) | Kind::OneCopy(dir)) => folder::scrub::integrity(dir).ok(),
    }
}

/// The size of the blocks that a disk is known to have lost.
pub fn lost_bytes(handle: &Handle) -> u64 {
    of_disk(handle).map_or(0, |integrity| integrity.lost.iter().map(|place| place.len).sum())
}

/// The result of a command that has done its work, and has left lost blocks of this size in the disk.
pub fn fail_if_lost(handle: &Handle, lost_bytes: u64) -> Result<(), CliError> {
    if lost_bytes == 0 {
        return Ok(());
    }
    let lost = blocks(lost_bytes.div_ceil(model::DAMAGE_BLOCK_BYTES));
    Err(CliError::LostBlocks(format!(
        "{handle} has lost {lost}, where the guest gets an I/O error until it writes there again: see `sealblk disk status`"
    )))
}

pub fn for_people(integrity: &Integrity) -> String {
    let mut text = format!("checksums     {}\n", sums(integrity));
    if let Some(ended_s) = integrity.scrubbed {
        let _ = writeln!(text, "scrubbed      {} ago", duration::rounded(now_s().saturating_sub(ended_s)));
    }
    for ReplacementStatus { old, new, comparing, obstacle } in integrity.replacements.iter().flatten() {
        let state = match obstacle {
            Some(obstacle) => format!(", HELD UP: {obstacle}"),
            None if *comparing => ", once the copies are compared".to_owned(),
            None => String::new(),
        };
        let _ = writeln!(text, "replacing     {old} by {new}{state}");
    }
    for copy in integrity.copies.iter().filter(|copy| copy.healed_blocks > 0) {
        let verdict = if copy.rotting { ", which KEEPS ROTTING" } else { "" };
        let _ = writeln!(text, "healed        {} on {}{verdict}", blocks(copy.healed_blocks), copy.node);
    }
    for DamagedFile { node, name, found_s } in &integrity.damaged_files {
        let node = node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
        let age = duration::rounded(now_s().saturating_sub(*found_s));
        let _ = writeln!(text, "damaged file  {name}{node}, found {age} ago");
    }
    if let Some(record) = &integrity.accepted {
        text += &accepted(record);
    }
    if integrity.lost_blocks > 0 {
        let _ = writeln!(text, "LOST          {} cannot be read", blocks(integrity.lost_blocks));
        for LostPlace { offset, len, snapshot } in integrity.lost.iter().take(PLACES_MAX) {
            let snapshot = snapshot.as_ref().map(|name| format!(", from before snapshot {name}")).unwrap_or_default();
            let _ = writeln!(text, "              {len} bytes at {offset}{snapshot}");
        }
        if integrity.lost.len() > PLACES_MAX {
            let _ = writeln!(text, "              --json shows {} more places", integrity.lost.len() - PLACES_MAX);
        }
        if integrity.sums && integrity.copies.len() < 2 && integrity.lost_blocks >= MANY_BLOCKS {
            text += "              If a rollback or another host has written the disk: sealblk disk set DISK --checksums off\n";
        }
    } else if integrity.unrepaired_bytes > 0 {
        let bytes = size::rounded(integrity.unrepaired_bytes);
        let _ = writeln!(text, "UNREPAIRED    {bytes} were wrong at the last scrub: see `sealblk disk scrub`");
    }
    text
}

fn accepted(record: &AcceptedBlocks) -> String {
    let age = duration::rounded(now_s().saturating_sub(record.accepted_s));
    let mut text = format!("accepted      {} without proof, {age} ago\n", blocks(record.blocks));
    for Place { offset, len } in record.places.iter().take(PLACES_MAX) {
        let _ = writeln!(text, "              within {len} bytes at {offset}");
    }
    if record.places.len() > PLACES_MAX {
        let _ = writeln!(text, "              --json shows {} more places", record.places.len() - PLACES_MAX);
    }
    text
}

fn sums(integrity: &Integrity) -> String {
    match integrity.no_checksums {
        Some(NoChecksums::TooLarge) => return format!("off, because {}", size_limit()),
        Some(NoChecksums::Missing) => return "on, but some files have no checksums at present".to_owned(),
        None => {}
    }
    match (integrity.sums, integrity.unchecked_bytes) {
        (false, _) => "off".to_owned(),
        (true, None) => "on".to_owned(),
        (true, Some(0)) => "on, for all data".to_owned(),
        (true, Some(bytes)) => format!("on, but up to {} are not checked yet", size::rounded(bytes)),
    }
}

/// The reason why a large disk has no checksums, as a clause.
pub fn size_limit() -> String {
    format!("a disk of more than {} cannot have checksums", size::rounded(LENGTH_BYTES_MAX))
}

pub fn blocks(count: u64) -> String {
    if count == 1 { "1 block".to_owned() } else { format!("{count} blocks") }
}

/// How many lost or accepted ranges are listed.
const PLACES_MAX: usize = 8;

#[cfg(test)]
pub mod tests {
    use super::*;
    use admin::integrity::CopyIntegrity;

    /// A disk with every kind of damage.
    pub fn example() -> Integrity {
        let copy =
            CopyIntegrity { node: "node-a".to_owned(), healed_blocks: 17, unchecked_bytes: Some(1), rotting: true };
        Integrity {
            sums: true,
            no_checksums: Some(NoChecksums::Missing),
            unchecked_bytes: Some(64 << 20),
            healed_blocks: 17,
            lost_blocks: 1,
            lost: vec![LostPlace { offset: 8192, len: 4096, snapshot: Some("monday".to_owned()) }],
            accepted: Some(AcceptedBlocks {
                blocks: 2,
                places: vec![Place { offset: 65536, len: 8192 }],
                accepted_s: 1,
                absent: vec!["node-b".parse().unwrap()],
            }),
            unrepaired_bytes: 4096,
            scrubbed: Some(1),
            has_unlinked_files: true,
            damaged_files: vec![DamagedFile {
                node: Some("node-a".to_owned()),
                name: "regions".to_owned(),
                found_s: 1,
            }],
            copies: vec![copy],
            replacements: Some(vec![ReplacementStatus {
                old: "node-a".parse().unwrap(),
                new: "node-d".parse().unwrap(),
                comparing: true,
                obstacle: Some("the copies differ".to_owned()),
            }]),
        }
    }

    #[test]
    fn damage_is_named_with_its_copy_and_its_place() {
        let timeless = Integrity { scrubbed: None, accepted: None, damaged_files: Vec::new(), ..example() };
        let text = for_people(&Integrity { no_checksums: None, replacements: None, ..timeless });
        let lines = [
            "checksums     on, but up to 64 MiB are not checked yet",
            "healed        17 blocks on node-a, which KEEPS ROTTING",
            "LOST          1 block cannot be read",
            "              4096 bytes at 8192, from before snapshot monday",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), lines);
    }
}
