//! Reads blobs back. A damaged blob gets a note in the target, so that the next backup stores it again.

use std::sync::Mutex;
use std::thread;

use super::record::Slices;
use super::survey::Survey;
use super::unnoted::Signs;
use super::{Check, CheckRecord};
use crate::blob::BlobName;
use crate::inventory::{Condition, slice_of};
use crate::{Archive, BackupError, Backups, Watcher};
use block_io::pass::{Flight, JobKind, Pass};
use process::locks::lock;

/// A blob to read.
struct Due {
    blob: BlobName,
    was_in_doubt: bool,
}

/// What the read of one blob has shown.
struct Finding {
    blob: BlobName,
    condition: Condition,
    read_bytes: u64,
    /// True if the blob is damaged, and nobody has known that.
    is_new_damage: bool,
    /// Why the blob's note could not be stored.
    unrecorded: Option<BackupError>,
}

/// What the reads of some slices have shown.
#[derive(Default)]
struct Findings {
    has_new_damage: bool,
    /// The first failure to store a note.
    unrecorded: Option<BackupError>,
}

/// Reads the blobs that are due or in doubt. Returns the first failure to store a note.
///
/// What has damaged one blob may have damaged others, so a turn that finds damage goes on to read everything.
/// All blobs are due while there are `signs` of damage without notes.
pub fn take_turn(
    survey: &mut Survey<'_>,
    record: &mut CheckRecord,
    backups: &Backups,
    signs: &Signs,
    check: Check,
    now_s: u64,
    watcher: &mut dyn Watcher,
) -> Result<Option<BackupError>, BackupError> {
    let may_write = check != Check::Unrecorded;
    let check = if signs.is_empty() { check } else { Check::Everything };
    let due = record.take_turn(check, &backups.finished, now_s);
    let first = read_back(survey, &due, may_write, watcher)?;
    if !first.has_new_damage || !matches!(check, Check::InTurns { .. }) {
        return Ok(first.unrecorded);
    }
    log::warn!("a piece of volume {} is damaged, so all others are read, too", survey.archive.volume);
    record.take_turn(Check::Everything, &backups.finished, now_s);
    let second = read_back(survey, &due.map(|is_read| !is_read), may_write, watcher)?;
    Ok(first.unrecorded.or(second.unrecorded))
}

/// Reads the blobs of these slices, and all blobs that are in doubt.
fn read_back(
    survey: &mut Survey<'_>,
    slices: &Slices,
    may_write: bool,
    watcher: &mut dyn Watcher,
) -> Result<Findings, BackupError> {
    let archive = survey.archive;
    let inventory = &mut survey.inventory;
    let total_bytes =
        inventory.slice_bytes.iter().zip(slices).filter_map(|(bytes, is_due)| is_due.then_some(bytes)).sum();
    let mut pass = Pass::new(JobKind::Verify, Some(total_bytes), watcher);
    let blobs = inventory.blobs();
    let inventory = Mutex::new(inventory);
    let if_due = |blob: BlobName| {
        let was_in_doubt = lock(&inventory).condition(blob) != Some(Condition::Good);
        (was_in_doubt || slices[slice_of(blob.digest)]).then_some(Due { blob, was_in_doubt })
    };
    let due = blobs.filter_map(|blob| blob.map(if_due).transpose());
    thread::scope(|scope| {
        let flight = Flight::start(scope, archive.objects.concurrency(), due, |due| read(archive, &due, may_write))?;
        let mut findings = Findings::default();
        while let Some(finding) = pass.next_piece(&flight)? {
            lock(&inventory).set_condition(finding.blob, finding.condition);
            findings.has_new_damage |= finding.is_new_damage;
            findings.unrecorded = findings.unrecorded.or(finding.unrecorded);
            pass.advance_by(finding.read_bytes)?;
        }
        Ok(findings)
    })
}

fn read(archive: Archive<'_>, due: &Due, may_write: bool) -> Result<Finding, BackupError> {
    let blob = due.blob;
    let error = match archive.blob(blob) {
        Ok(content) => {
            // A note that stays costs one more upload of the blob.
            if may_write && due.was_in_doubt {
                let _ = archive.objects.delete(&archive.note_name(blob));
            }
            let read_bytes = content.len() as u64;
            return Ok(Finding {
                blob,
                condition: Condition::Good,
                read_bytes,
                is_new_damage: false,
                unrecorded: None,
            });
        }
        Err(error) if error.is_of_one_object() => error,
        Err(error) => return Err(error),
    };
    let condition = if error.is_damage() { Condition::Damaged } else { Condition::Unreadable };
    if condition == Condition::Unreadable {
        log::warn!("{error}");
    }
    let mut unrecorded = None;
    if may_write {
        unrecorded = archive.note_damage(blob, &error).err();
    }
    let is_new_damage = !due.was_in_doubt && matches!(error, BackupError::Damaged { .. });
    Ok(Finding { blob, condition, read_bytes: 0, is_new_damage, unrecorded })
}
