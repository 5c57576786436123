//! Proves the copies and the data of a disk by its directory, or by its process. The site has more to say of its own volumes.

use std::path::Path;

use super::Asker;
use super::local_disk::LocalDisk;
use crate::problem::{Bytes, Problem};
use crate::proof::Proof;
use crate::status::disks::data::LastScrub;
use crate::stored_volume::StoredVolume;
use crate::survey::Look;
use admin::volume_status::{ReplicationStatus, StatusSource, VolumeStatus};
use disk_format::node_root::drive_dir;
use disk_format::{ScrubFile, StoreError, layers, origin_link, sums};
use manager::words::shell_word;
use model::{DAMAGE_BLOCK_BYTES, ImageFile, Origin, OriginSource};
use volume::image::check_in_place;
use volume::origin::parent_folder;

pub fn prove_copies(disk: &LocalDisk<'_>, look: &Look, has_site: bool) -> Proof {
    if disk.is_replicated {
        return match disk.status() {
            Some(status @ VolumeStatus { copies: Some(copies), .. }) => prove_by_process(disk, status, copies),
            _ => Proof::unknown(NO_SOURCE),
        };
    }
    let Some(stored) = &disk.stored else {
        return match disk.file.and_then(|file| file.dir.as_ref()) {
            Some(dir) if look.host.unread.is_empty() => {
                Problem::DirectoryLost { dir: dir.display().to_string() }.into()
            }
            None if disk.status().is_some() => Proof::proven("its process has its one directory"),
            _ => Proof::unknown(NO_DIRECTORY),
        };
    };
    if let Some(fault) = fault_of_drive(&stored.dir, look) {
        return Proof::failed(fault);
    }
    if has_site && disk.file.is_some() {
        let remedy = format!("stop it, and run `sealblk disk replicate {} --copies 3`", disk.argument());
        return Problem::OneCopy { remedy }.into();
    }
    Proof::proven("it is made without copies, and its directory is there")
}

fn prove_by_process(disk: &LocalDisk<'_>, status: &VolumeStatus, copies: &ReplicationStatus) -> Proof {
    let replacements = status.integrity.as_ref().and_then(|integrity| integrity.replacements.as_ref());
    let wanted = copies.present().count().saturating_sub(replacements.map_or(0, Vec::len));
    let in_sync = copies.in_sync.min(wanted);
    if in_sync < wanted {
        let state = format!("degraded, with {in_sync}/{wanted} copies in sync");
        return Problem::Degraded { state, remedy: format!("sealblk disk status {}", disk.argument()) }.into();
    }
    if copies.source != StatusSource::Writer {
        return Problem::NoStore.into();
    }
    Proof::proven(format!("its process has {in_sync} of {wanted} in sync"))
}

fn fault_of_drive(dir: &Path, look: &Look) -> Option<String> {
    look.host.replicas.iter().find_map(|replica| {
        let mut drives = replica.answer.status()?.drives.iter().filter(|drive| !drive.id.is_root());
        let drive = drives.rfind(|drive| {
            dir.starts_with(drive_dir(&replica.root, &drive.name)) && drive.state != model::DriveState::Removed
        })?;
        Some(format!("its drive {} {}", drive.name, drive.fault.as_ref()?))
    })
}

pub fn prove_data(disk: &LocalDisk<'_>, look: &Look, asker: Asker) -> Proof {
    let integrity = disk.status().and_then(|status| status.integrity.as_ref());
    let wrong_bytes =
        integrity.map_or(0, |known| known.lost_blocks.saturating_mul(DAMAGE_BLOCK_BYTES).max(known.unrepaired_bytes));
    if wrong_bytes > 0 {
        return Problem::BlocksLost { disk: disk.argument(), size: Bytes(wrong_bytes) }.into();
    }
    match (&disk.stored, disk.status()) {
        (Some(stored), _) if !disk.is_replicated && !look.is_late() => {
            prove_folder(disk, stored, asker).unwrap_or_else(|error| Problem::unseen(error, "dmesg").into())
        }
        _ if !disk.is_replicated && disk.file.is_some() => Proof::unknown(NO_DIRECTORY),
        (_, Some(status)) => match integrity.and_then(|known| known.scrubbed) {
            Some(ended_s) => LastScrub::Ended(ended_s).prove(disk.scrubs(), status.device.size_bytes, scrub_of(disk)),
            None => Proof::proven("its process knows of no damage"),
        },
        (_, None) => Proof::unknown(NO_SOURCE),
    }
}

fn prove_folder(disk: &LocalDisk<'_>, stored: &StoredVolume, asker: Asker) -> Result<Proof, StoreError> {
    let dir = &stored.dir;
    let record = ScrubFile::read(dir);
    let lost_bytes = record.as_ref().map_or(0, |record| record.lost.bytes());
    let last = match record {
        Some(record) if record.was_scrubbed => LastScrub::Ended(record.ended_s),
        Some(record) => LastScrub::NoneSince(record.ended_s),
        None => LastScrub::NoneSince(stored.changed_s),
    };
    let mut proof = if lost_bytes > 0 {
        Problem::BlocksLost { disk: disk.argument(), size: Bytes(lost_bytes) }.into()
    } else if sums::has_sums(dir)? {
        last.prove(disk.scrubs(), stored.size_bytes, scrub_of(disk))
    } else {
        Problem::NoChecksums { disk: disk.argument() }.into()
    };
    if let Some(origin) = layers::read_list(dir)?.origin().filter(|origin| !origin.is_filled()) {
        proof.add(prove_origin(disk, dir, origin, asker));
    }
    Ok(proof)
}

fn prove_origin(disk: &LocalDisk<'_>, dir: &Path, origin: &Origin, asker: Asker) -> Proof {
    let link = origin_link(dir);
    let place = link.read_link().map_or(link, |target| dir.join(target));
    let parent = match &origin.source {
        OriginSource::Image(image) => return judge_image(disk.name(), &place, image, asker).into(),
        OriginSource::Parent(parent) => parent,
    };
    if is_hidden(&place, asker) {
        return Problem::Unfilled { disk: disk.argument(), origin: parent.name.clone() }.into();
    }
    let list = parent_folder(&place, parent.volume).and_then(|dir| layers::read_list(&dir).ok());
    if list.is_some_and(|list| list.snapshots().iter().any(|snapshot| parent.is(snapshot))) {
        return Proof::proven("its parent is there");
    }
    Problem::OriginLost { disk: disk.argument(), reason: format!("{} is not in {}", parent.name, place.display()) }
        .into()
}

/// Looks at the image that an unfilled disk still needs.
pub fn judge_image(disk: &str, path: &Path, image: &ImageFile, asker: Asker) -> Problem {
    let disk = shell_word(disk);
    match check_in_place(path, image) {
        Err(error) if !is_hidden(path, asker) => Problem::OriginLost { disk, reason: error.to_string() },
        _ => Problem::Unfilled { disk, origin: path.display().to_string() },
    }
}

/// Whether the unit of upkeep hides a path. Only a process that was started by hand can have an origin there.
fn is_hidden(path: &Path, asker: Asker) -> bool {
    asker == Asker::OtherHost
        && ["/home", "/root", "/run/user", "/tmp", "/var/tmp"].iter().any(|dir| path.starts_with(dir))
}

fn scrub_of(disk: &LocalDisk<'_>) -> String {
    format!("sealblk disk scrub {}", disk.argument())
}

const NO_SOURCE: &str = "neither its process nor its site has answered";
const NO_DIRECTORY: &str = "its directory was not read";
