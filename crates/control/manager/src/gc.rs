//! Frees what no clone needs of a volume, and reports what stays and why: `sealblk volume gc`.
//!
//! Two things stay until a user says that they may go, because no program can know that:
//!
//! - The hold of a clone that is not found. The clone may be in the making, or moved, or its view may be lost.
//! - A temporary snapshot of the CSI driver. The call that has taken it may still be repeated.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Serialize;
use uuid::Uuid;

use crate::catalog::{Catalog, FolderCatalog, Life, Need, Obstacle, Role, SnapshotRecord};
use crate::collect::{Asking, Outcome, collect};
use crate::delete::delete_snapshot;
use crate::holds::{is_stand_in, status_of};
use crate::installed::{self, DISKS, DiskFile, SettingsChecks, VOLUMES};
use crate::plan::{HoldState, State, Step};
use crate::{DiskRef, ManagerError};
use admin::discovery::drive_dirs;
use disk_format::node_root::is_former;
use model::SnapshotName;

/// What a run has done to a volume, and what stays.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The clones whose holds were removed.
    pub removed_holds: Vec<Uuid>,
    /// The snapshots whose space returns.
    pub dropped_snapshots: Vec<SnapshotName>,
    /// True if the volume was deleted, and now its data is gone, too.
    pub destroyed: bool,
    /// True if the volume is deleted, and its data stays.
    pub deleted: bool,
    /// The snapshots that clones hold, and those that no user has asked to keep.
    pub kept_snapshots: Vec<KeptSnapshot>,
    /// The clones that wait for a snapshot which a recovery has given up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waiting_clones: Vec<HoldingClone>,
    /// What could be freed, and why this process has not freed it.
    pub obstacle: Option<String>,
}

/// A snapshot that stays.
#[derive(Debug, Serialize)]
pub struct KeptSnapshot {
    pub name: SnapshotName,
    /// True if the snapshot stays only for its clones.
    pub deleted: bool,
    /// True if the CSI driver has taken the snapshot to clone a PVC.
    pub temporary: bool,
    pub clones: Vec<HoldingClone>,
}

/// A clone whose hold counts.
#[derive(Debug, Serialize)]
pub struct HoldingClone {
    pub volume: Uuid,
    /// The clone's name, folder or object, or else its id.
    pub name: String,
    pub state: CloneState,
}

/// The reason why the hold of a clone counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CloneState {
    /// The clone still reads the snapshot.
    Unfilled,
    /// The clone is not where its hold says.
    NotFound,
    /// The clone's record cannot be read now.
    Unreadable,
}

/// Frees what no clone needs, and asks every clone whether it still needs its snapshot.
pub fn gc(catalog: &mut dyn Catalog) -> Result<Report, ManagerError> {
    let collection = collect(catalog, Asking::All)?;
    let mut report = Report::default();
    for step in collection.done {
        match step {
            Step::RemoveHold(clone) => report.removed_holds.push(clone),
            Step::DropSnapshot(name) => report.dropped_snapshots.push(name),
            Step::AskClone(_) | Step::MarkDeleted | Step::ReleaseParent | Step::Destroy => {}
        }
    }
    match collection.outcome {
        Outcome::Gone(_) => report.destroyed = true,
        Outcome::Needed(state) => report.describe(&state),
        Outcome::Blocked { state, step, obstacle } => {
            report.describe(&state);
            report.obstacle = Some(match step {
                Step::DropSnapshot(name) => {
                    format!("no clone needs snapshot {name}, but it is not dropped yet: {obstacle}")
                }
                _ if obstacle == Obstacle::NoKey => {
                    "no clone needs the volume: give its key with --key, or run `sealblk replica clean` on its nodes"
                        .to_owned()
                }
                _ => format!("no clone needs the volume, but it is not destroyed yet: {obstacle}"),
            });
        }
    }
    Ok(report)
}

/// Checks that the volume has a hold of this clone, and that the clone does not need it as far as can be seen. Returns
/// the clone's name.
pub fn check_lost(catalog: &mut dyn Catalog, clone: Uuid) -> Result<String, ManagerError> {
    let refused = |reason: String| ManagerError::HoldKept { clone, reason };
    let holds = catalog.all_holds()?;
    let Some(hold) = holds.iter().find(|hold| hold.clone == clone) else {
        return Err(refused("the volume has no hold of that clone".to_owned()));
    };
    let need = catalog.need(hold);
    let name = status_of(hold, &need).name;
    match need {
        Need::NotFound | Need::Over => Ok(name),
        Need::Unfilled { .. } => Err(refused(format!("{name} still reads the snapshot: fill or delete that clone"))),
        Need::Unknown => Err(refused(format!("{name} cannot be read now, so it may still need the snapshot"))),
    }
}

/// Removes the hold of a clone that is [lost](check_lost). A following [`gc`] frees the snapshot.
pub fn drop_hold(catalog: &mut dyn Catalog, clone: Uuid) -> Result<(), ManagerError> {
    check_lost(catalog, clone)?;
    catalog.give_up_clone(clone)
}

/// Deletes the temporary snapshots that the CSI driver has left, and returns their names. One that a clone holds stays
/// hidden.
pub fn drop_temporary_snapshots(catalog: &mut dyn Catalog) -> Result<Vec<SnapshotName>, ManagerError> {
    let Some(record) = catalog.record()? else { return Ok(Vec::new()) };
    let mut names = Vec::new();
    for snapshot in record.snapshots_with(Role::Temporary) {
        delete_snapshot(catalog, &snapshot.name)?;
        names.push(snapshot.name.clone());
    }
    Ok(names)
}

/// The volumes of this host, and the mistakes in the settings of the disks that are left out.
pub struct HostVolumes {
    pub volumes: Vec<DiskRef>,
    pub mistakes: Vec<ManagerError>,
}

/// The volumes of this host: those of its disks, the deleted ones beside them, and those of which this node has a copy.
///
/// Other folders are left out, because they may be backups. So may the folder of a disk whose settings have a mistake,
/// such as a misspelt `read-only`.
pub fn volumes_of_host(checks: SettingsChecks) -> Result<HostVolumes, ManagerError> {
    let mut volumes = Vec::new();
    let mut mistakes = Vec::new();
    let mut ids = BTreeSet::new();
    let mut roots = BTreeSet::from([PathBuf::from(VOLUMES), installed::replica_root()]);
    roots.extend(drive_dirs(&installed::replica_root()));
    for file in installed::disk_files(Path::new(DISKS))? {
        let disk = match DiskFile::read_checked(&file, checks) {
            Ok(disk) => disk,
            Err(mistake) => {
                mistakes.push(mistake);
                continue;
            }
        };
        // Such a disk may serve a backup.
        if disk.is_read_only {
            continue;
        }
        ids.extend(disk.replicated_id());
        roots.extend(disk.dir.as_deref().and_then(Path::parent).map(PathBuf::from));
        volumes.push(DiskRef::from(PathBuf::from(disk.name)));
    }
    for root in roots {
        for dir in folders_in(&root)? {
            if FolderCatalog::is_kept(&dir) || disk_format::is_interrupted(&dir) {
                volumes.push(DiskRef::from(dir));
            } else if installed::is_live_copy(&dir) {
                let id = installed::volume_of_copy(&dir)?;
                if ids.insert(id) {
                    volumes.push(DiskRef::from(id));
                }
            }
        }
    }
    Ok(HostVolumes { volumes, mistakes })
}

/// The folders in `root`, in the order of their names. A missing `root` has none.
fn folders_in(root: &Path) -> Result<BTreeSet<PathBuf>, ManagerError> {
    let failed = |source| ManagerError::Open { path: root.to_owned(), source };
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries.map_err(failed)?,
    };
    let mut folders = BTreeSet::new();
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if entry.file_type().map_err(failed)?.is_dir() && !is_former(&entry.path()) {
            folders.insert(entry.path());
        }
    }
    Ok(folders)
}

impl Report {
    /// Adds what stays.
    fn describe(&mut self, state: &State) {
        self.deleted = state.record.life != Life::Live;
        if state.has_stand_in() {
            let reason = "what is deleted keeps its space until each node, drive and copy that `sealblk status` misses is back or given up";
            self.obstacle = Some(reason.to_owned());
        }
        if state.record.may_get_snapshots_back {
            self.waiting_clones = state.holds_on_lost_snapshots().map(HoldingClone::of).collect();
        }
        for SnapshotRecord { snapshot, role } in &state.record.snapshots {
            let holds = state.holds_on(snapshot.layer).filter(|held| !is_stand_in(&held.hold));
            let clones: Vec<_> = holds.map(HoldingClone::of).collect();
            let is_of_retired = *role == Role::Offered && self.deleted;
            if clones.is_empty() && *role != Role::Temporary && !is_of_retired {
                continue;
            }
            self.kept_snapshots.push(KeptSnapshot {
                name: snapshot.name.clone(),
                deleted: *role == Role::Hidden,
                temporary: *role == Role::Temporary,
                clones,
            });
        }
    }
}

impl HoldingClone {
    fn of(held: &HoldState) -> HoldingClone {
        let need = held.need.as_ref().unwrap_or(&Need::Unknown);
        let state = match need {
            Need::Unfilled { .. } => CloneState::Unfilled,
            Need::NotFound => CloneState::NotFound,
            Need::Unknown | Need::Over => CloneState::Unreadable,
        };
        HoldingClone { volume: held.hold.clone, name: status_of(&held.hold, need).name, state }
    }
}
