//! The drives of this host, and what is on them beside the present copies: former copies, and volumes without copies.
//!
//! A host needs no replica to keep volumes without copies on its drives.

use std::cmp::Reverse;
use std::fs;
use std::path::{Path, PathBuf};

use crate::ManagerError;
use crate::drive_class::ClassRefusal;
use crate::installed::is_copy;
use admin::client::replica_status;
use admin::discovery::drive_dirs;
use disk_format::node_root::{DRIVES, drive_dir, former_copies_in, former_dir};
use disk_format::{LockMode, Store, StoreError};
use model::{DriveClass, DriveName, DriveReport, DriveState, FormerCopy, View};
use process::mount_table::is_mount_point;
use replication_io::copy::recorded_view;
use replication_io::drive_reads::{can_read, reads_nothing};
use replication_io::own_drive::does_drive_hang;
use replication_io::{drive_choice, measure};

/// A former copy on a drive of this host.
pub struct LocalFormer {
    pub copy: FormerCopy,
    pub drive: DriveName,
    /// The last view that the copy has accepted, if that can be read.
    pub view: Option<View>,
}

/// Why a volume without copies is of no use now.
#[derive(Debug, thiserror::Error)]
pub enum FolderFault {
    #[error("the drive of {} fails or hangs", .0.display())]
    Drive(PathBuf),
    #[error(transparent)]
    Files(#[from] StoreError),
}

/// Opens a volume without copies to look at it. Its drive is tried, too, as the kernel's cache outlasts a drive.
pub fn inspect(dir: &Path) -> Result<Store, FolderFault> {
    if does_drive_hang(dir) {
        return Err(FolderFault::Drive(dir.to_owned()));
    }
    let store = Store::open(dir, LockMode::Inspect)?;
    store.check_layers()?;
    if !can_read(dir, 0) && reads_nothing(dir) {
        return Err(FolderFault::Drive(dir.to_owned()));
    }
    Ok(store)
}

/// The drives below `root` as its replica reports them. `None` if no replica runs that knows drives.
fn of_replica(root: &Path) -> Result<Option<Vec<DriveReport>>, ManagerError> {
    let status = replica_status(root).map_err(|source| ManagerError::Open { path: root.to_owned(), source })?;
    Ok(status.map(|status| status.drives).filter(|drives| !drives.is_empty()))
}

/// Measures the drives of a host without a replica. Their reports have no ids, and count no copies.
pub fn measured(root: &Path) -> Result<Vec<DriveReport>, ManagerError> {
    let mut names: Vec<DriveName> = drive_dirs(root).iter().filter_map(|dir| drive_under(dir)).collect();
    let is_root_closed = !names.is_empty() && !is_mount_point(root);
    names.push(DriveName::Root);
    names.sort();
    let mut drives = Vec::new();
    for name in names {
        let dir = drive_dir(root, &name);
        let mut drive = DriveReport { name, ..DriveReport::default() };
        if is_mounted(root, &drive.name) {
            let space = measure::file_system(&dir)?;
            drive.free_bytes = space.free_bytes;
            drive.total_bytes = space.total_bytes.unwrap_or(0);
        } else {
            drive.fault = Some("is not mounted".to_owned());
        }
        if drive.name == DriveName::Root && is_root_closed {
            drive.state = DriveState::Closed;
        }
        drives.push(drive);
    }
    Ok(drives)
}

/// Chooses the drive for a volume without copies: the one that has least provisioned for its free space.
pub fn choose(root: &Path, class: &DriveClass) -> Result<DriveName, ManagerError> {
    choose_among(reports(root)?, root, class, 0)
}

/// Chooses the drive to which the volume of this size in `dir` moves. `None` if its drive has the class, and is not drained.
pub fn choose_other(
    root: &Path,
    dir: &Path,
    class: &DriveClass,
    bytes: u64,
) -> Result<Option<DriveName>, ManagerError> {
    let own = drive_under(dir).unwrap_or_default();
    let drives = reports(root)?;
    let is_drained = drives.iter().any(|drive| drive.name == own && drive.fault.is_none() && drive.state.is_leaving());
    if own.class() == class && !is_drained {
        return Ok(None);
    }
    let has_root =
        drive_choice::closed_root(&drives, class).and_then(|root| drive_choice::room_beside(root, bytes)).is_some();
    match choose_among(drives, root, class, bytes) {
        Err(_) if has_root => Ok(Some(DriveName::Root)),
        chosen => chosen.map(Some),
    }
}

fn reports(root: &Path) -> Result<Vec<DriveReport>, ManagerError> {
    match of_replica(root)? {
        Some(drives) => Ok(drives),
        None => measured(root),
    }
}

fn choose_among(
    mut drives: Vec<DriveReport>,
    root: &Path,
    class: &DriveClass,
    bytes: u64,
) -> Result<DriveName, ManagerError> {
    drives.retain(|drive| drive.takes(class) && drive_choice::room_beside(drive, bytes).is_some());
    // The replica's report may be a second old.
    drives.retain(|drive| is_mounted(root, &drive.name));
    let load = |drive: &DriveReport| {
        let superblocks =
            volumes_without_copies(root, &drive.name).into_iter().flat_map(|dir| disk_format::read_superblock(&dir));
        let local_bytes: u128 = superblocks.map(|superblock| u128::from(superblock.size_bytes)).sum();
        (local_bytes + u128::from(drive.provisioned_bytes)) * 1_000_000 / u128::from(drive.free_bytes)
    };
    let best = drives.into_iter().min_by_key(|drive| (drive.is_rotting, load(drive), Reverse(drive.free_bytes)));
    Ok(best.ok_or_else(|| ClassRefusal::NotOnHost(class.clone()))?.name)
}

fn is_mounted(root: &Path, drive: &DriveName) -> bool {
    *drive == DriveName::Root || is_mount_point(&drive_dir(root, drive))
}

/// The drive below whose mount point a folder is. `None` for a folder in the root, or anywhere else.
pub fn drive_under(dir: &Path) -> Option<DriveName> {
    drive_in_path(&dir.canonicalize().ok()?)
}

/// As [`drive_under`], by the path alone.
pub fn drive_in_path(dir: &Path) -> Option<DriveName> {
    let drives = dir.ancestors().find(|above| above.ends_with(DRIVES))?;
    let place: PathBuf = dir.strip_prefix(drives).ok()?.iter().take(2).collect();
    place.to_str()?.parse().ok()
}

/// The folders of the volumes without copies on a drive, which this reads.
pub fn volumes_without_copies(root: &Path, drive: &DriveName) -> Vec<PathBuf> {
    let entries = fs::read_dir(drive_dir(root, drive)).into_iter().flatten().flatten();
    let folders = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path());
    folders.filter(|dir| disk_format::is_volume(dir) && !is_copy(dir)).collect()
}

/// Reads the former copies on those of the replica's `drives` that are sound.
pub fn former_copies(root: &Path, drives: &[DriveReport]) -> Result<Vec<LocalFormer>, ManagerError> {
    let mut found = Vec::new();
    for drive in drives.iter().filter(|drive| drive.fault.is_none()) {
        let path = drive_dir(root, &drive.name);
        for copy in former_copies_in(&path, drive.id).map_err(|source| ManagerError::Open { path, source })? {
            let view = recorded_view(&former_dir(root, copy), copy.volume).ok().flatten();
            found.push(LocalFormer { copy, drive: drive.name.clone(), view });
        }
    }
    found.sort_by_key(|former| former.copy);
    Ok(found)
}
