//! Stores and reads the [`RecoveryRecord`] of a copy, without opening the copy.

use std::path::PathBuf;

use uuid::Uuid;

use super::ServerState;
use super::admission::superblock_of;
use super::create::failed;
use super::drive::{Drive, ask_each};
use super::orders::check_writer;
use super::refusal_log::Denied;
use crate::transport::Connection;
use crate::wire::{OrderFrame, Report};
use disk_format::node_root::{former_copies_in, former_name};
use disk_format::{RecoveryRecord, with_node_reserve};
use process::locks::lock;

pub fn read(drive: &Drive, volume: Uuid) -> Result<Report, Denied> {
    drive.trials.check_presence()?;
    let dir = drive.copies.dir(volume);
    superblock_of(&dir, volume)?;
    Ok(Report::Record { record: RecoveryRecord::file(&dir).read() })
}

/// Stores a record with each copy and former copy of the volume, for a sender that has the volume's key. A former copy would
/// otherwise keep a wrapped key that was shredded.
pub fn keep(
    state: &ServerState,
    connection: &Connection,
    frame: &OrderFrame,
    record: &RecoveryRecord,
) -> Result<Report, Denied> {
    if record.text.len() > RecoveryRecord::TEXT_BYTES_MAX {
        return Err(Denied::Mismatch("the record is too long"));
    }
    let volume = frame.volume;
    let drives = state.drives.present();
    let found = ask_each(&drives, move |drive| folders_on(drive, volume));
    // A copy may have been set aside because of its damaged superblock.
    let superblock = found.values().flatten().find_map(|dir| superblock_of(dir, volume).ok());
    check_writer(connection, frame, &superblock.ok_or(Denied::NoSuchVolume { volume })?, None)?;
    let mut result = Ok(Report::Done);
    for drive in &drives {
        for dir in found.get(&drive.id).into_iter().flatten() {
            let _naming = lock(&drive.naming);
            let written = with_node_reserve(drive.copies.root(), || RecoveryRecord::file(dir).write(record));
            if let Err(error) = written {
                result = Err(failed("store the recovery record in", dir)(error));
            }
        }
    }
    result
}

/// The folders of a volume's copy and former copies on one drive. The root has only a link to a copy on another drive.
fn folders_on(drive: &Drive, volume: Uuid) -> Vec<PathBuf> {
    let root = drive.copies.root();
    let mut former = former_copies_in(root, drive.id).unwrap_or_default();
    former.retain(|copy| copy.volume == volume);
    let mut dirs = vec![drive.copies.dir(volume)];
    dirs.extend(former.into_iter().map(|copy| root.join(former_name(copy))));
    dirs.retain(|dir| dir.symlink_metadata().is_ok_and(|found| found.is_dir()));
    dirs
}
