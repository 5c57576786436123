//! Proves the copies and the data of a disk by its directory, or by its process. The site has more to say of its own volumes.

use std::num::NonZeroU64;
use std::path::Path;

use super::Asker;
use super::local_disk::{LocalDisk, OF_CLUSTER};
use super::store::Stored;
use crate::problem::remedies::{ADD_HOSTS, put_origin_back};
use crate::problem::{Bytes, Problem};
use crate::proof::Proof;
use crate::status::disks::data::{LastScrub, judge_accepted};
use crate::stored_volume::StoredVolume;
use crate::survey::Look;
use admin::volume_status::{ReplicationStatus, StatusSource, VolumeStatus};
use disk_format::node_root::drive_dir;
use disk_format::{ScrubFile, StoreError, layers, origin_link, sums};
use manager::local_drives::{self, FolderFault};
use manager::site::placement::USUAL_COPIES;
use manager::words::shell_word;
use model::{DAMAGE_BLOCK_BYTES, DriveState, ImageFile, Origin, OriginSource};
use volume::image::check_in_place;
use volume::origin::parent_folder;

/// Proves the copies of a disk. `site` is `None` if the store has not answered.
pub fn prove_copies(disk: &LocalDisk<'_>, look: &Look, site: Option<&Stored>) -> Proof {
    if disk.is_replicated {
        return match disk.status() {
            Some(status @ VolumeStatus { copies: Some(copies), .. })
                if site.is_some() || copies.source == StatusSource::Writer =>
            {
                prove_by_process(disk, status, copies)
            }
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
    if look.is_late() {
        return Proof::unknown(NO_DIRECTORY);
    }
    if let Err(fault) = inspect(&stored.dir) {
        return Problem::DirectoryFails { disk: disk.argument(), reason: fault.to_string() }.into();
    }
    let active_nodes = site.map_or(0, |site| site.active_nodes);
    let remedy = match active_nodes.min(USUAL_COPIES) {
        _ if active_nodes == 0 || disk.file.is_none() => {
            return Proof::proven("it is made without copies, and its directory opens");
        }
        1 => ADD_HOSTS.to_owned(),
        count => format!("stop it, and run `sealblk disk replicate {} --copies {count}`", disk.argument()),
    };
    Problem::OneCopy { remedy }.into()
}

/// Opens the files of a directory. A first look may fall into a change, such as a snapshot.
fn inspect(dir: &Path) -> Result<(), FolderFault> {
    local_drives::inspect(dir).or_else(|_| local_drives::inspect(dir)).map(drop)
}

fn prove_by_process(disk: &LocalDisk<'_>, status: &VolumeStatus, copies: &ReplicationStatus) -> Proof {
    let replacements = status.integrity.as_ref().and_then(|integrity| integrity.replacements.as_ref());
    let wanted = copies.present().count().saturating_sub(replacements.map_or(0, Vec::len));
    let in_sync = copies.in_sync.min(wanted);
    if in_sync < wanted {
        let state = format!("degraded, with {in_sync}/{wanted} copies in sync");
        return Problem::Degraded { state, remedy: format!("sealblk disk status {}", disk.argument()) }.into();
    }
    if copies.source != StatusSource::Writer && disk.has_object() {
        return Proof::unneeded(OF_CLUSTER);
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
            dir.starts_with(drive_dir(&replica.root, &drive.name)) && drive.state != DriveState::Removed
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
    if let Some(offset) = disk.status().and_then(|status| status.device.origin.as_ref()?.damaged_at) {
        return Problem::OriginDamaged { disk: disk.argument(), offset }.into();
    }
    match (&disk.stored, disk.status()) {
        (Some(stored), _) if !disk.is_replicated && !look.is_late() => {
            prove_folder(disk, stored, asker).unwrap_or_else(|error| Problem::unseen(error, "dmesg").into())
        }
        _ if !disk.is_replicated && disk.file.is_some() => Proof::unknown(NO_DIRECTORY),
        (_, Some(status)) => prove_data_by_process(disk, status),
        (_, None) => Proof::unknown(NO_SOURCE),
    }
}

/// Proves the data of a disk whose store this host does not know.
fn prove_data_by_process(disk: &LocalDisk<'_>, status: &VolumeStatus) -> Proof {
    let integrity = status.integrity.as_ref();
    let proof = match integrity.and_then(|known| known.scrubbed) {
        Some(ended_s) => LastScrub::Ended(ended_s).prove(disk.scrubs(), status.device.size_bytes, scrub_of(disk)),
        None => Proof::proven("its process knows of no damage"),
    };
    let origin = status.device.origin.as_ref().filter(|origin| origin.filled_bytes < origin.size_bytes);
    let accepted = integrity.and_then(|known| known.accepted.as_ref());
    proof
        .and(origin.map(|origin| Problem::Unfilled { disk: disk.argument(), origin: origin.name.clone() }))
        .and(accepted.and_then(|accepted| judge_accepted(accepted, disk.argument())))
        .and(disk.lacks_checksums().then(|| Problem::ChecksumsMissing { disk: disk.argument() }))
}

fn prove_folder(disk: &LocalDisk<'_>, stored: &StoredVolume, asker: Asker) -> Result<Proof, StoreError> {
    let dir = &stored.dir;
    let record = ScrubFile::read(dir);
    let lost_bytes = record.as_ref().map_or(0, |record| record.lost.bytes());
    let last = match &record {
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
    if disk.lacks_checksums() || (sums::has_sums(dir)? && sums::are_missing(dir)?) {
        proof.add(Problem::ChecksumsMissing { disk: disk.argument() });
    }
    if let Some(record) = &record {
        let incomplete =
            |bytes: NonZeroU64| Problem::ScrubIncomplete { disk: disk.argument(), size: Bytes(bytes.get()) };
        proof = proof.and(record.unverified_bytes.map(incomplete));
        proof = proof.and(judge_accepted(&record.accepted, disk.argument()));
    }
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
    let lost = |reason| Problem::OriginLost { reason, remedy: put_origin_back(&disk.argument()) }.into();
    let folder = parent_folder(&place, parent.volume);
    let list = folder.as_ref().and_then(|folder| layers::read_list(folder).ok());
    let list = list.filter(|list| list.snapshots().iter().any(|snapshot| parent.is(snapshot)));
    let (Some(folder), Some(list)) = (folder, list) else {
        return lost(format!("{} is not in {}", parent.name, place.display()));
    };
    if let Err(fault) = inspect(&folder) {
        return lost(fault.to_string());
    }
    if ScrubFile::read(&folder).is_some_and(|record| !record.lost.is_empty()) {
        return Proof::unknown(format!("its origin {} has lost blocks", parent.name));
    }
    // Each ancestor has a smaller depth, so this ends.
    let is_needed = |next: &&Origin| !next.is_filled() && next.parent().is_none_or(|next| next.depth < parent.depth);
    Proof::proven("its parent is there")
        .and(list.origin().filter(is_needed).map(|next| prove_origin(disk, &folder, next, asker)))
}

/// Looks at the image that an unfilled disk still needs.
pub fn judge_image(disk: &str, path: &Path, image: &ImageFile, asker: Asker) -> Problem {
    let disk = shell_word(disk);
    match check_in_place(path, image) {
        Err(error) if !is_hidden(path, asker) => {
            Problem::OriginLost { reason: error.to_string(), remedy: put_origin_back(&disk) }
        }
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
