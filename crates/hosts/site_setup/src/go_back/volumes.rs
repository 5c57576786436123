//! The features of the disk format that earlier releases refuse, on all volumes that this host's disks need.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{GoBackError, Obstacle, Release, Remedy};
use admin::discovery::drive_dirs;
use admin::integrity::Integrity;
use disk_format::layers::twin_removal;
use disk_format::node_root::{drives_of_copies, is_former};
use disk_format::{LockMode, REGIONS_FILE, RegionTableFile, Store, features, kept_folder, layers, origin_link, sums};
use host_disks::Host;
use manager::installed::{DISKS, DiskFile, VOLUMES, disk_files, replica_root};
use manager::orders::{Order, Terms, give};
use manager::{Handle, ManagerError, words};
use replication_io::copy::recorded_view;
use replication_io::own_drive::does_drive_hang;

/// A feature flag of `volume.json` or of a view.
struct Feature {
    name: &'static str,
    since: Release,
    /// What the user calls it.
    noun: &'static str,
    /// What a person has to do. `None` for the checksums, which the command removes.
    advice: Option<&'static str>,
}

const FEATURES: &[Feature] = &[
    Feature { name: "drive-class", since: Release::minor(9), noun: "classes of drives", advice: Some(DROP_CLASS) },
    Feature { name: "sums", since: Release::minor(8), noun: "checksums", advice: None },
    Feature { name: "diverged", since: Release::minor(8), noun: "diverged copies", advice: Some(CHOOSE_SIDE) },
    Feature { name: "origin", since: Release::minor(6), noun: "clones", advice: Some(FILL) },
    Feature { name: "kept", since: Release::minor(6), noun: "clones", advice: Some(FILL) },
    Feature { name: "snapshots", since: Release::minor(5), noun: "snapshots", advice: Some(DELETE_SNAPSHOTS) },
    Feature { name: "layers", since: Release::minor(5), noun: "snapshots", advice: Some(DELETE_SNAPSHOTS) },
];
const CHOOSE_SIDE: &str = "choose one side with `sealblk disk recover`";
pub(super) const DROP_CLASS: &str = "run `sealblk disk set --class default` for it";
const REPAIR_MARKS: &str =
    "have that file repaired: take a snapshot of an idle disk, and else restart the disk's service or the replica";
const FILL: &str = "fill all clones with `sealblk disk fill`";
const DELETE_SNAPSHOTS: &str = "delete its snapshots with `sealblk disk delete-snapshot --wait`";

/// The folders of volumes, each with the disk that names it, if one does.
type Folders = BTreeMap<PathBuf, Option<DiskFile>>;

/// Asks what a disk has lost.
pub type IntegrityOf = fn(&Handle) -> Option<Integrity>;

pub fn obstacles(host: &Host, release: Release, integrity_of: IntegrityOf) -> Result<Vec<Obstacle>, GoBackError> {
    let mut obstacles = Vec::new();
    if FEATURES.iter().all(|feature| feature.since <= release) {
        return Ok(obstacles);
    }
    for (dir, disk) in folders()? {
        let subject = subject_of(&dir, disk.as_ref());
        let flags = match features::of_folder(&dir) {
            Ok(flags) => flags,
            Err(error) => {
                let remedy = Remedy::ByHand("make its directory readable".to_owned());
                obstacles.push(Obstacle { subject, what: error.to_string(), remedy });
                continue;
            }
        };
        let mut lacking: Vec<&Feature> =
            FEATURES.iter().filter(|feature| release < feature.since && flags.has(feature.name)).collect();
        lacking.dedup_by_key(|feature| feature.noun);
        for feature in lacking {
            let remedy = match feature.advice {
                Some(advice) => Remedy::ByHand(advice.to_owned()),
                None => remedy_for_checksums(host, &dir, disk.clone(), integrity_of),
            };
            obstacles.push(Obstacle {
                subject: subject.clone(),
                what: format!("{release} has no {}", feature.noun),
                remedy,
            });
        }
    }
    Ok(obstacles)
}

/// The copies on drives below the root. Releases up to 0.8.0 open them, but can neither delete them nor serve them on this node.
pub fn copies_on_drives(release: Release) -> Option<Obstacle> {
    let copies = drives_of_copies(&replica_root()).ok()?;
    let count = copies.values().filter(|drive| !drive.is_root()).count();
    if release >= Release::minor(9) || count == 0 {
        return None;
    }
    Some(Obstacle {
        subject: format!("{} below _drives", words::copies(count)),
        what: format!("{release} knows only one drive"),
        remedy: Remedy::ByHand("move them away with `sealblk node drain` or `sealblk drive drain`".to_owned()),
    })
}

/// The disks whose copy on this host does not open. Releases up to 0.9.0 may not start beside such a copy.
pub fn unusable_own_copies(release: Release) -> Result<Vec<Obstacle>, GoBackError> {
    let mut obstacles = Vec::new();
    if release >= Release::minor(10) {
        return Ok(obstacles);
    }
    for file in disk_files(Path::new(DISKS))? {
        let Ok(disk) = DiskFile::read(&file) else { continue };
        let Some(dir) = disk.folder() else { continue };
        let is_hanging = does_drive_hang(&dir);
        if !is_hanging && disk_format::relies_on_spare(&dir) {
            obstacles.push(Obstacle {
                subject: format!("disk {}", disk.name),
                what: format!(
                    "{release} does not open {}, where a spare stands in for a damaged record",
                    dir.display()
                ),
                remedy: Remedy::ByHand("restart the disk's service, which restores the record".to_owned()),
            });
        } else if disk.is_replicated() && (is_hanging || is_damaged_copy(&dir)) {
            obstacles.push(Obstacle {
                subject: format!("disk {}", disk.name),
                what: format!("{release} may not start beside the copy in {}, which does not open", dir.display()),
                remedy: Remedy::ByHand("have that copy rebuilt, as `sealblk status` says".to_owned()),
            });
        }
    }
    Ok(obstacles)
}

/// The disks without copies that are on their way to another drive. Releases up to 0.9.0 cannot read that part of the journal.
pub fn unfinished_moves(host: &Host, release: Release) -> Result<Vec<Obstacle>, GoBackError> {
    let mut obstacles = Vec::new();
    if release >= Release::minor(10) {
        return Ok(obstacles);
    }
    for file in disk_files(Path::new(DISKS))? {
        if let Some(Ok(name)) = file.file_stem().map(|stem| stem.to_string_lossy().parse())
            && let Some(command) = host_disks::relocate::unfinished_command(host, &name)
        {
            obstacles.push(Obstacle {
                subject: format!("disk {name}"),
                what: format!("{release} cannot finish its move to another drive"),
                remedy: Remedy::ByHand(format!("run `{command}`")),
            });
        }
    }
    Ok(obstacles)
}

fn is_damaged_copy(dir: &Path) -> bool {
    let volume = match Store::open(dir, LockMode::Inspect) {
        Ok(store) => store.superblock().id,
        Err(error) => return disk_format::is_volume(dir) && error.is_fault_of_copy(),
    };
    let Ok(accepted) = RegionTableFile::peek_accepted(dir, volume) else { return true };
    match recorded_view(dir, volume) {
        Ok(Some(_)) => !dir.join(REGIONS_FILE).exists(),
        Ok(None) => accepted > 0,
        Err(_) => true,
    }
}

/// The volumes with damaged marks, for which a twin stands in. Releases up to 0.8.0 read no twin.
pub fn marks_that_need_twins(release: Release) -> Result<Vec<Obstacle>, GoBackError> {
    let mut obstacles = Vec::new();
    if release >= Release::minor(9) {
        return Ok(obstacles);
    }
    for (dir, disk) in folders()? {
        // The twins stay where the marks cannot be checked.
        let Ok(Some(marks)) = twin_removal::marks_that_need_twin(&dir) else { continue };
        obstacles.push(Obstacle {
            subject: subject_of(&dir, disk.as_ref()),
            what: format!("{release} would read {}, which is damaged, without its twin", marks.display()),
            remedy: Remedy::ByHand(REPAIR_MARKS.to_owned()),
        });
    }
    Ok(obstacles)
}

/// Removes the files that a release would leave behind when it deletes a volume. A volume that is in use loses only its twins,
/// as its process needs the other files after a crash.
pub fn remove_unknown_files(release: Release) -> Result<(), GoBackError> {
    if release >= Release::minor(9) {
        return Ok(());
    }
    for dir in folders()?.into_keys() {
        if let Err(error) = twin_removal::remove_unneeded(&dir) {
            log::warn!("the twins of the marks stay: {error}");
        }
        if disk_format::user_of(&dir).is_some() {
            continue;
        }
        if let Err(error) = Store::open(&dir, LockMode::Exclusive).and_then(|store| store.remove_files_of_0_9()) {
            log::debug!("{error}");
        }
    }
    Ok(())
}

/// What a line of the report calls the volume in a folder.
fn subject_of(dir: &Path, disk: Option<&DiskFile>) -> String {
    match disk {
        Some(disk) => format!("disk {}", disk.name),
        None => dir.display().to_string(),
    }
}

/// The folders of this host's disks and copies, of the volumes beside them, and of all their ancestors.
fn folders() -> Result<Folders, GoBackError> {
    let mut folders = Folders::new();
    for file in disk_files(Path::new(DISKS))? {
        if let Ok(disk) = DiskFile::read(&file)
            && let Some(dir) = disk.folder()
        {
            // A read-only disk cannot take orders, and may name a snapshot as DIR@NAME.
            let without_snapshot = dir.to_str().and_then(|text| text.rsplit_once('@')).map(|(dir, _)| dir.into());
            let dir = if dir.exists() { dir } else { without_snapshot.unwrap_or(dir) };
            add(&mut folders, &dir, Some(disk).filter(|disk| !disk.is_read_only));
        }
    }
    for root in [PathBuf::from(VOLUMES), replica_root()].into_iter().chain(drive_dirs(&replica_root())) {
        for entry in fs::read_dir(root).into_iter().flatten().flatten() {
            add(&mut folders, &entry.path(), None);
        }
    }
    Ok(folders)
}

/// Adds a folder if it has a volume, and the folders of that volume's ancestors.
fn add(folders: &mut Folders, dir: &Path, disk: Option<DiskFile>) {
    let Some(dir) = dir.canonicalize().ok().filter(|dir| disk_format::is_volume(dir) && !is_former(dir)) else {
        return;
    };
    if let Some(known) = folders.get_mut(&dir) {
        *known = known.take().or(disk);
        return;
    }
    folders.insert(dir.clone(), disk);
    let Ok(list) = layers::read_list(&dir) else { return };
    if let Some(parent) = list.origin().and_then(|origin| origin.parent())
        && let Ok(link) = origin_link(&dir).read_link()
    {
        let place = dir.join(link);
        add(folders, &kept_folder(&place, parent.volume), None);
        if disk_format::read_superblock(&place).is_ok_and(|superblock| superblock.id == parent.volume) {
            add(folders, &place, None);
        }
    }
}

fn remedy_for_checksums(host: &Host, dir: &Path, disk: Option<DiskFile>, integrity_of: IntegrityOf) -> Remedy {
    let handle = match disk {
        Some(disk) => Handle::of_disk(disk, host.options.clone()),
        None => Ok(Handle::of_folder(dir.to_owned(), host.options.clone())),
    };
    let known = handle.as_ref().ok().and_then(integrity_of);
    let known = known.or_else(|| ownership::folder::scrub::integrity(dir).ok());
    if known.is_some_and(|integrity| integrity.lost_blocks > 0) {
        let advice = "overwrite or restore its lost blocks: without checksums, the guest would get wrong data for them";
        return Remedy::ByHand(advice.to_owned());
    }
    let dir = dir.to_owned();
    let description =
        "remove the checksums. After the next upgrade, `sealblk disk set --checksums on` brings them back";
    Remedy::Undo { description: description.to_owned(), work: Box::new(move || remove_checksums(&dir, handle)) }
}

/// Gives the order to the volume's writer. No order reaches a deleted parent, a copy that is out of sync, or a volume whose key
/// this host lacks, so such a folder is changed directly.
fn remove_checksums(dir: &Path, handle: Result<Handle, ManagerError>) -> Result<(), GoBackError> {
    let ordered = handle.and_then(|handle| give::<()>(&handle, &Order::SetSums(false), Terms::default()));
    if !sums::has_sums(dir).map_err(ManagerError::from)? {
        return Ok(());
    }
    match Store::open(dir, LockMode::Exclusive).and_then(|store| store.set_sums(false, &[])) {
        Ok(()) => Ok(()),
        Err(error) => Err(ordered.err().unwrap_or(error.into()).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_feature_of_the_disk_format_is_in_the_table() {
        for name in features::KNOWN {
            assert!(FEATURES.iter().any(|feature| feature.name == *name), "{name}");
        }
    }
}
