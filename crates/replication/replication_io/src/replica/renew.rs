//! Puts another folder in the place of this node's copy, and keeps the copy as a former one.
//!
//! The other folder is a new, empty copy, a [mirror](super::mirrors), or a former copy that a person has recalled. The change of the link
//! decides. After a crash before or after it, [`tidy`](super::tidy) sets the folder aside to which no link leads.
//!
//! Invariant: a former copy is never opened, and only a request that names it deletes it.

use std::fs::File;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;
use uuid::Uuid;

use super::ServerState;
use super::create::{self, failed};
use super::drive::{Drive, DriveFolder};
use super::drives::Drives;
use super::handshake_limit::HandshakeSlot;
use super::refusal_log::Denied;
use crate::copy::recorded_view;
use crate::wire::Report;
use disk_format::node_root::{RootLink, copy_dir, former_name};
use disk_format::{Superblock, with_node_reserve};
use model::{DriveId, FormerCopy, View, ViewNumber};
use process::durable;
use process::locks::lock;
use process::wait::poll_while;
use replication::replica::Refusal;

/// Carries out [`Order::Renew`](crate::wire::Order::Renew), whose sender was checked.
pub fn renew(
    state: &ServerState,
    superblock: &Superblock,
    view: &View,
    from: DriveId,
    to: Option<DriveId>,
    slot: &mut Option<HandshakeSlot>,
) -> Result<Report, Denied> {
    let drives = &*state.drives;
    let volume = view.volume;
    let own = &state.tls.current().names;
    if view.present().any(|member| own.has(member.node.as_str()) && view.is_in_sync(&member.node)) {
        return Err(Denied::Mismatch("the view calls the present copy in sync"));
    }
    if drives.links.find(volume) != Some(from) {
        return Err(Denied::Mismatch("the present copy is not on that drive"));
    }
    let target = match to {
        Some(to) => drives.sound(to)?,
        None => drives.choose(view, Some(from))?,
    };
    let target = target.visit(slot)?;
    without_present_copy(drives, volume, view.number, || create::make(state, &target.0, superblock, view, Some(from)))?;
    log::info!("made the copy of volume {volume} anew on drive {}, in view {}", target.0.name(), view.number);
    Ok(Report::Done)
}

/// Makes a former copy the node's copy again. The command has stored a view that keeps writers away.
pub fn recall(drives: &Drives, former: FormerCopy) -> Result<(), Denied> {
    let volume = former.volume;
    let target = drives.sound(former.drive)?;
    let from = drives.links.find(volume);
    if drives
        .of(volume)
        .is_ok_and(|drive| drive.copies.has_user(volume) && !drive.copies.presence(volume).is_of_repair())
    {
        return Err(Denied::Served);
    }
    without_present_copy(drives, volume, ViewNumber::MAX, || {
        let _naming = lock(&target.naming);
        let folder = target.open()?;
        let source = folder.path().join(former_name(former));
        source.metadata().map_err(failed("find the former copy on", target.copies.root()))?;
        install(drives, &target, &folder, &source, volume, from)
    })?;
    log::warn!("recalled the former copy of volume {volume} on drive {}", target.name());
    Ok(())
}

/// Makes the copy of a node that is no member a former copy, so that the node can take a new one.
pub fn make_former(drives: &Drives, volume: Uuid, newest: ViewNumber) -> Result<(), Denied> {
    let drive = drives.sound(drives.links.drive_of(volume))?;
    while_locked(drives, &drive, volume, newest, || {
        let _naming = lock(&drive.naming);
        set_aside(&drive, &drive.open()?, volume)?;
        Ok(drives.links.edit()?.unlink_copy(volume, drive.id)?)
    })
}

/// Runs `replace` while nothing can open the present copy, and then sets that copy aside. Fails if the copy has accepted a
/// later view than `newest`, as after a late order. A faulty drive is not touched.
fn without_present_copy(
    drives: &Drives,
    volume: Uuid,
    newest: ViewNumber,
    replace: impl FnOnce() -> Result<(), Denied>,
) -> Result<(), Denied> {
    let from = drives.links.find(volume);
    let Some(old) = drives.present().into_iter().find(|drive| Some(drive.id) == from) else { return replace() };
    check_accepted(newest, old.copies.open_now().iter().find(|open| open.volume == volume).map(|open| open.accepted))?;
    if old.trials.fault().is_some() {
        replace()?;
        old.copies.end_sessions(volume);
        return Ok(());
    }
    while_locked(drives, &old, volume, newest, replace)
}

/// Does what [`without_present_copy`] does, for a copy on the sound drive `old`. The copy is closed and locked meanwhile.
pub fn while_locked(
    drives: &Drives,
    old: &Drive,
    volume: Uuid,
    newest: ViewNumber,
    replace: impl FnOnce() -> Result<(), Denied>,
) -> Result<(), Denied> {
    let deadline = Instant::now() + CLOSING_TIME;
    old.copies.while_closed(volume, deadline, || {
        let dir = old.copies.dir(volume);
        let patience = deadline.saturating_duration_since(Instant::now());
        let try_lock = || lock_folder(&dir);
        let _unused =
            poll_while(CLOSING_LOOK, patience, try_lock, |locked| matches!(locked, Err(Denied::InUse { .. })))?;
        check_accepted(newest, recorded_view(&dir, volume).ok().flatten().map(|view| view.number))?;
        replace()?;
        let _naming = lock(&old.naming);
        if !old.id.is_root()
            && drives.links.find(volume).is_some_and(|drive| drive != old.id)
            && let Err(error) = old.open().map_err(Denied::from).and_then(|folder| set_aside(old, &folder, volume))
        {
            log::warn!("the old copy of volume {volume} is set aside later: {error}");
        }
        Ok(())
    })
}

fn check_accepted(newest: ViewNumber, accepted: Option<ViewNumber>) -> Result<(), Denied> {
    match accepted {
        Some(accepted) if accepted > newest => Err(Refusal::Superseded(accepted).into()),
        _ => Ok(()),
    }
}

/// Makes the folder `source` of the drive `target` the node's copy, if the present copy is still on the drive `from`. The
/// caller holds the drive's [`naming`](Drive::naming), and has closed the present copy.
pub fn install(
    drives: &Drives,
    target: &Drive,
    folder: &DriveFolder,
    source: &Path,
    volume: Uuid,
    from: Option<DriveId>,
) -> Result<(), Denied> {
    let dir = copy_dir(&folder.path(), volume);
    let rename = || {
        let renamed = durable::rename(source, &dir).and_then(|renamed| renamed.sync(&folder.0));
        renamed.map_err(failed("move a copy to its place in", target.copies.root()))
    };
    if !target.id.is_root() {
        if from == Some(target.id) {
            set_aside(target, folder, volume)?;
        }
        rename()?;
    }
    if target.id.is_root() && from.is_some_and(|from| !from.is_root()) {
        drives.displaced.add(volume, &drives.links);
    }
    let editor = drives.links.edit()?;
    if drives.links.find(volume) != from {
        return Err(Denied::Exists { volume });
    }
    if from == Some(DriveId::ROOT) {
        set_aside(&drives.root, &drives.root.open()?, volume)?;
    }
    if target.id.is_root() {
        editor.unlink_copy(volume, from.unwrap_or_default())?;
        return rename();
    }
    editor.make(&RootLink::Copy { volume, drive: target.id }).map_err(failed("make a link in", drives.root_dir()))
}

/// Gives the folder of a volume on a drive the name of a former copy. The caller holds its [lock](lock_folder).
pub fn set_aside(drive: &Drive, folder: &DriveFolder, volume: Uuid) -> Result<(), Denied> {
    let tag = NonZeroU32::new(Uuid::new_v4().as_fields().0).unwrap_or(NonZeroU32::MIN);
    let top = folder.path();
    let former = top.join(former_name(FormerCopy { volume, drive: drive.id, tag }));
    let renamed = with_node_reserve(&top, || durable::rename(&copy_dir(&top, volume), &former));
    let synced = renamed.and_then(|renamed| renamed.sync(&folder.0));
    synced.map_err(failed("set a copy aside in", drive.copies.root()))?;
    log::info!("drive {} keeps a former copy of volume {volume}", drive.name());
    Ok(())
}

/// Takes the lock that each process holds while it has the copy open. The copy may be damaged.
pub fn lock_folder(dir: &Path) -> Result<File, Denied> {
    let folder = File::open(dir).map_err(failed("open", dir))?;
    rustix::fs::flock(&folder, FlockOperation::NonBlockingLockExclusive).map_err(|_| Denied::InUse { pid: None })?;
    Ok(folder)
}

const CLOSING_TIME: Duration = Duration::from_secs(10);
const CLOSING_LOOK: Duration = Duration::from_millis(20);
