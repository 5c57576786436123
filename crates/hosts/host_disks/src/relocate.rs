//! Moves a disk without copies to another drive of this host, also while its VM runs.
//!
//! The command [mirrors](Mirror) the folder into a draft. A snapshot before each pass keeps the next pass short. The command then
//! restarts the disk's service, whose [`before_start`] makes the last pass while the guest waits.
//!
//! Invariant: the settings decide. Until they name the new folder, that folder is a draft and the old one is the disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::error::not_changed;
use crate::files::{change_settings, is_taken, move_file};
use crate::journal::{CommandLine, SwitchLock, Unfinished};
use crate::lost::check_origin;
use crate::rekey::{GuestRefusal, refusal_of_restart};
use crate::rename::services_of_clones;
use crate::systemd::State;
use crate::users::{InUse, await_reconnection, user_of};
use crate::{Caller, DiskError, Host, crash};
use block_io::pass::JobKind;
use disk_format::layers::LayerList;
use disk_format::mirror::{Mirror, MirrorError};
use disk_format::node_root::drive_dir;
use disk_format::{LockMode, Store, StoreError};
use manager::installed::{DiskFile, is_same};
use manager::local_drives::FolderFault;
use manager::operations::rename::FolderMove;
use manager::operations::snapshots;
use manager::settings_edit::{self, Change};
use manager::{ManagerError, local_drives};
use model::{DiskName, DriveClass, DriveName, SnapshotName};
use process::durable::sync_folder_of;

/// Why a disk stays on its drive.
#[derive(Debug, thiserror::Error)]
pub enum RelocateRefusal {
    #[error("its settings name no directory with its sectors")]
    NoFolder,
    #[error("disk {other} has the same volume")]
    SameVolume { other: String },
    #[error("its guest would wait too long, and {0}")]
    TooBusy(InUse),
    #[error("the switch has failed: see the log of its service")]
    NotSwitched,
    #[error(transparent)]
    Guest(GuestRefusal),
    #[error("{} is in the way, and may be a folder that a recovery has given up: rename or delete it", .0.display())]
    InTheWay(PathBuf),
    #[error("{0}. Bring its drive back, or see `sealblk disk recover`")]
    Faulty(Box<FolderFault>),
    #[error(transparent)]
    Copying(Box<MirrorError>),
}

/// The journal's record of a move.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Relocation {
    pub name: DiskName,
    class: DriveClass,
    pub folder: FolderMove,
    /// The state of the service, if the command stops it.
    stopped: Option<State>,
    /// Set while the next start of the service is to switch: the layers at the start of the last pass.
    switch: Option<LayerList>,
}

/// Moves a disk to a drive of this class that is not drained, and returns that drive. `None` if the disk is on such a drive.
pub fn relocate(
    host: &Host,
    name: &DiskName,
    class: &DriveClass,
    caller: &dyn Caller,
) -> Result<Option<DriveName>, DiskError> {
    let _lock = host.lock(name)?;
    match host.journal().change_of(name)? {
        Some(Unfinished::Relocation(interrupted)) => interrupted.end(host)?,
        Some(other) => return Err(other.in_the_way()),
        None => {}
    }
    let disk = host.read_disk(name)?;
    let dir = match &disk.dir {
        Some(dir) if !disk.is_replicated() => dir,
        _ => return Err(refusal(name, RelocateRefusal::NoFolder)),
    };
    let stored_bytes =
        Store::open(dir, LockMode::Inspect).and_then(|store| store.allocated_bytes()).map_err(ManagerError::from)?;
    let root = host.root.replica_root();
    let Some(drive) = local_drives::choose_other(&root, dir, class, stored_bytes)? else { return Ok(None) };
    let new_dir = drive_dir(&root, &drive).join(name.as_str());
    if is_taken(&new_dir) {
        return Err(refusal(name, RelocateRefusal::InTheWay(new_dir)));
    }
    let folder = FolderMove::plan_by_copy(dir, &new_dir)?;
    let mut relocation = Relocation { name: name.clone(), class: class.clone(), folder, stopped: None, switch: None };
    relocation.check(host, &disk)?;
    relocation.store(host)?;
    let moved = relocation.carry_out(host, &disk, stored_bytes, caller);
    let command = relocation.command();
    relocation.end(host).map_err(|error| DiskError::Interrupted { source: Box::new(error), command })?;
    moved.map(|()| Some(drive))
}

/// The disks without copies whose move from a drive is unfinished, and then those whose folders are on that drive.
pub fn disks_on(host: &Host, drive_dir: &Path) -> Result<Vec<DiskName>, DiskError> {
    let is_on_drive = |dir: &Path| dir.parent().is_some_and(|above| is_same(above, drive_dir));
    let mut names = Vec::new();
    for disk in host.disks()?.iter().filter(|disk| !disk.is_replicated()) {
        let Ok(name) = disk.name.parse() else { continue };
        let is_unfinished = relocation_of(host, &name).is_some_and(|moving| is_on_drive(&moving.folder.from));
        if is_unfinished {
            names.insert(0, name);
        } else if disk.dir.as_deref().is_some_and(is_on_drive) {
            names.push(name);
        }
    }
    Ok(names)
}

/// The command that ends the move of a disk, if a move is unfinished.
pub fn unfinished_command(host: &Host, name: &DiskName) -> Option<CommandLine> {
    relocation_of(host, name).map(|relocation| relocation.command())
}

/// The whole folder that an unfinished move has left beside the one that the settings name.
pub fn other_folder(host: &Host, name: &DiskName) -> Option<PathBuf> {
    relocation_of(host, name)?.move_to_other_folder(host).map(|folder| folder.to)
}

/// Makes a disk go on from its [other folder](other_folder), as the present one is lost. That one is not touched.
pub fn use_other_folder(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    let _lock = host.lock(name)?;
    let folder = relocation_of(host, name).and_then(|relocation| relocation.move_to_other_folder(host));
    let folder = folder.ok_or_else(|| refusal(name, RelocateRefusal::NoFolder))?;
    host.service(name).stop()?;
    folder.point_family_to_copy()?;
    // With the record, the end of the move would take the lost folder for a draft.
    host.journal().end_change(name)?;
    change_settings(&host.root.disk_file(name), &[Change::set("dir", folder.to.display())])?;
    host.service(name).start()?;
    for service in services_of_clones(host, &folder)? {
        service.reload()?;
    }
    Ok(())
}

/// Forgets the unfinished move of a disk that is lost, and deletes no folder.
pub fn forget(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    let _lock = host.lock(name)?;
    relocation_of(host, name).map_or(Ok(()), |_| host.journal().end_change(name))
}

/// Switches a disk to its new folder between two processes of its service, if a command has asked for that. After a failure
/// the service goes on with the old folder.
pub(crate) fn before_start(host: &Host, name: &DiskName) {
    let Some(mut relocation) = relocation_of(host, name) else { return };
    let Some(layers) = relocation.switch.take() else { return };
    let mut mirror = Mirror::resume(&relocation.folder.from, &relocation.draft(), layers);
    let deadline = Instant::now() + SWITCH_TIME;
    let switched =
        relocation.store(host).and_then(|()| relocation.commit(host, &mut mirror, &mut |_| Instant::now() < deadline));
    if let Err(error) = switched {
        log::warn!("{error}");
    }
}

impl Relocation {
    /// The command line that goes on with this move.
    pub fn command(&self) -> CommandLine {
        CommandLine::Relocate { name: self.name.clone(), class: self.class.clone() }
    }

    fn check(&self, host: &Host, disk: &DiskFile) -> Result<(), DiskError> {
        if let Some(other) = host.other_disks(disk)?.iter().find(|other| other.reads_volume_of(disk)) {
            return Err(self.refusal(RelocateRefusal::SameVolume { other: other.name.clone() }));
        }
        self.check_guest(disk)?;
        host.journal().check_no_moving_relative(&self.folder)?;
        services_of_clones(host, &self.folder)?;
        settings_edit::check(&disk.file, &[self.new_setting()]).map_err(not_changed(&disk.file))
    }

    /// Fails if the service could not start again. Its process may be the last one to have a deleted file open.
    fn check_restart(&self) -> Result<(), DiskError> {
        self.check_whole(&self.folder.from)?;
        check_origin(&self.folder.from)
    }

    fn check_guest(&self, disk: &DiskFile) -> Result<(), DiskError> {
        refusal_of_restart(disk)?.map_or(Ok(()), |reason| Err(self.refusal(RelocateRefusal::Guest(reason))))
    }

    fn carry_out(
        &mut self,
        host: &Host,
        disk: &DiskFile,
        stored_bytes: u64,
        caller: &dyn Caller,
    ) -> Result<(), DiskError> {
        let size_bytes = disk_format::read_superblock(&self.folder.from).map_err(ManagerError::from)?.size_bytes;
        let mut watcher = caller.progress();
        let mut goes_on = |offset| {
            watcher.advanced(JobKind::Resync.at(offset, size_bytes));
            watcher.goes_on()
        };
        let mut mirror = Mirror::new(&self.folder.from, &self.draft());
        let service = host.service(&self.name);
        let is_active = || service.wanted_state().map(|state| state.is_active);
        if is_active()? && self.catch_up(host, disk, &mut mirror, stored_bytes, &mut goes_on)? && is_active()? {
            self.check_guest(disk)?;
            self.check_restart()?;
            self.switch = mirror.copied_layers().cloned();
            self.store(host)?;
            service.restart_keeping_sockets()?;
            return if self.is_committed(host)? { Ok(()) } else { Err(self.refusal(RelocateRefusal::NotSwitched)) };
        }
        if is_active()? {
            await_reconnection(&service, disk).map_err(|user| self.refusal(RelocateRefusal::TooBusy(user)))?;
            if let Some(user) = user_of(&host.root, disk)? {
                return Err(self.refusal(RelocateRefusal::TooBusy(user)));
            }
            self.check_restart()?;
            self.stopped = Some(service.wanted_state()?);
            self.store(host)?;
            service.stop()?;
        }
        self.commit(host, &mut mirror, &mut goes_on)
    }

    /// Makes passes beside the disk's service. Returns true once a pass was so short that a guest can wait for the next one.
    fn catch_up(
        &self,
        host: &Host,
        disk: &DiskFile,
        mirror: &mut Mirror,
        stored_bytes: u64,
        goes_on: &mut dyn FnMut(u64) -> bool,
    ) -> Result<bool, DiskError> {
        for pass in 0..PASSES_MAX {
            let is_small = pass == 0 && stored_bytes <= SMALL_BYTES;
            let has_snapshot = !is_small && snapshots::take(&host.volume_of(disk)?, &self.snapshot(pass)).is_ok();
            let began = Instant::now();
            mirror.pass(goes_on).map_err(|error| self.refusal(RelocateRefusal::Copying(Box::new(error))))?;
            if began.elapsed() <= SHORT_PASS {
                return Ok(true);
            }
            // Without a snapshot, as of a disk without encryption, each pass reads all data.
            if pass > 0 && !has_snapshot {
                break;
            }
        }
        Ok(false)
    }

    /// Makes the last pass under the old folder's lock, and has the settings name the new folder.
    fn commit(&self, host: &Host, mirror: &mut Mirror, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<(), DiskError> {
        let _locked = Store::open(&self.folder.from, LockMode::Exclusive).map_err(ManagerError::from)?;
        mirror.finish(goes_on).map_err(|error| self.refusal(RelocateRefusal::Copying(Box::new(error))))?;
        move_file(&self.draft(), &self.folder.to).map_err(not_changed(&self.folder.to))?;
        change_settings(&host.root.disk_file(&self.name), &[self.new_setting()])
    }

    /// Deletes the folder that the settings do not name, and the snapshots of the move.
    fn end(mut self, host: &Host) -> Result<(), DiskError> {
        let lock = SwitchLock::take(&host.root, &self.name)?;
        self.switch = None;
        self.store(host)?;
        drop(lock);
        let is_committed = self.is_committed(host)?;
        if let Some(state) = self.stopped {
            host.service(&self.name).enter(state)?;
        }
        if is_committed {
            self.check_whole(&self.folder.to)?;
            self.delete_old_folder(host)?;
        } else {
            self.check_whole(&self.folder.from)?;
            if self.folder.has_moved() {
                move_file(&self.folder.to, &self.draft()).map_err(not_changed(&self.folder.to))?;
            }
            remove_folder(&self.draft())?;
        }
        let volume = host.volume_of(&host.read_disk(&self.name)?)?;
        let present = snapshots::names(&volume)?;
        for snapshot in (0..PASSES_MAX).rev().map(|pass| self.snapshot(pass)).filter(|name| present.contains(name)) {
            snapshots::delete(&volume, &snapshot)?;
        }
        host.journal().end_change(&self.name)
    }

    fn delete_old_folder(&self, host: &Host) -> Result<(), DiskError> {
        let aside = self.folder.from.with_file_name(format!(".moved-{}", self.folder.volume()));
        crash::point();
        self.folder.point_family_to_copy()?;
        // Until its reload, the sandbox of a clone's process opens only the old folder.
        for service in services_of_clones(host, &self.folder)? {
            service.reload()?;
        }
        if disk_format::read_superblock(&self.folder.from).is_ok_and(|old| old.id == self.folder.volume()) {
            move_file(&self.folder.from, &aside).map_err(not_changed(&self.folder.from))?;
        }
        remove_folder(&aside)
    }

    /// Fails unless the folder that stays has all files of the volume. Its drive may have gone since an interruption.
    fn check_whole(&self, dir: &Path) -> Result<(), DiskError> {
        let store =
            local_drives::inspect(dir).map_err(|fault| self.refusal(RelocateRefusal::Faulty(Box::new(fault))))?;
        if store.superblock().id != self.folder.volume() {
            return Err(ManagerError::from(StoreError::Replaced { path: dir.to_owned() }).into());
        }
        Ok(())
    }

    fn move_to_other_folder(&self, host: &Host) -> Option<FolderMove> {
        let folder = if self.is_committed(host).ok()? { self.folder.reversed() } else { self.folder.clone() };
        self.check_whole(&folder.to).ok().map(|()| folder)
    }

    fn is_committed(&self, host: &Host) -> Result<bool, DiskError> {
        let dir = host.read_disk(&self.name)?.dir.unwrap_or_default();
        Ok(dir == self.folder.to || is_same(&dir, &self.folder.to))
    }

    fn new_setting(&self) -> Change {
        Change::set("dir", self.folder.to.display())
    }

    fn draft(&self) -> PathBuf {
        self.folder.to.with_file_name(format!(".moving-{}", self.folder.volume()))
    }

    fn snapshot(&self, pass: usize) -> SnapshotName {
        format!("moving-{:08x}-{pass}", self.folder.volume().as_fields().0).parse().expect("letters and digits")
    }

    fn store(&self, host: &Host) -> Result<(), DiskError> {
        host.journal().store_change(&Unfinished::Relocation(self.clone()))
    }

    fn refusal(&self, reason: RelocateRefusal) -> DiskError {
        refusal(&self.name, reason)
    }
}

fn relocation_of(host: &Host, name: &DiskName) -> Option<Relocation> {
    match host.journal().change_of(name) {
        Ok(Some(Unfinished::Relocation(relocation))) => Some(relocation),
        _ => None,
    }
}

fn remove_folder(dir: &Path) -> Result<(), DiskError> {
    crash::point();
    if !is_taken(dir) {
        return Ok(());
    }
    fs::remove_dir_all(dir).and_then(|()| sync_folder_of(dir)).map_err(not_changed(dir))
}

fn refusal(name: &DiskName, reason: RelocateRefusal) -> DiskError {
    DiskError::NotRelocated { name: name.clone(), reason }
}

/// A disk with no more data needs no snapshot for its first pass.
const SMALL_BYTES: u64 = 64 << 20;
const PASSES_MAX: usize = 8;
/// After a pass that has taken no longer, the switch is likely to end in time.
const SHORT_PASS: Duration = Duration::from_secs(4);
/// The longest time for which a switch copies while the guest waits.
const SWITCH_TIME: Duration = Duration::from_secs(10);
