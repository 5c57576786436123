//! Clones in folders, and their holds on their parents: see [`disk_format::holds`].
//!
//! A parent that is deleted while it has clones moves to a [hidden folder](disk_format::kept_folder) beside its own. The process that removes the
//! last hold deletes that, or has the hidden snapshot dropped.
//!
//! A backup of a folder has the same id. So a hold binds only the clone at the place that it names, and the parent that this one reads.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::snapshots::drop_unneeded;
use admin::client;
use admin::discovery::{SERVED, search};
use admin::snapshots::{CloneStatus, SnapshotEdit, SnapshotFailure};
use crypto::xts::XtsKey;
use disk_format::holds::{Hold, HoldFolder};
use disk_format::layers::{SnapshotError, merge_at_rest, read_list};
use disk_format::{Store, StoreError};
use model::{OriginSource, Parent, Snapshot, SnapshotName};
use volume::origin::{NewOrigin, parent_folder};
use volume::{Creation, Volume, VolumeError};

/// Makes a clone in the folder `dir`, and returns its id.
///
/// # Errors
///
/// [`VolumeError`]. Nothing is left then.
pub fn create(
    dir: &Path,
    creation: Creation<'_>,
    key: Option<&XtsKey>,
    origin: &NewOrigin,
) -> Result<Uuid, VolumeError> {
    let id = Uuid::new_v4();
    let create = || Volume::create_clone((dir, id), creation, key, origin).map(|()| id);
    let (OriginSource::Parent(parent), Some(place)) = (origin.source(), origin.path()) else { return create() };
    origin.record(id, creation, key)?;
    let own = resolved(dir);
    if own.as_ref().is_some_and(|own| own.starts_with(place)) {
        let reason = "it would be in its parent's folder, which moves when that is deleted".to_owned();
        return Err(VolumeError::Unfit { origin: parent.name.clone(), reason });
    }
    let own = own.map(|dir| dir.display().to_string());
    HoldFolder::of(place).add(&Hold { clone: id, layer: parent.layer, place: own })?;
    let is_offered = |one: &Snapshot| parent.is(one) && !one.is_hidden();
    let created = match read_list(place) {
        Ok(list) if list.snapshots().iter().any(is_offered) && is_volume(place, parent.volume) => create(),
        Ok(_) | Err(StoreError::NotAVolume { .. }) => {
            Err(VolumeError::Unfit { origin: parent.name.clone(), reason: "that has just been deleted".to_owned() })
        }
        Err(error) => Err(error.into()),
    };
    let kinship = Kinship { clone: id, parent: parent.volume, place: place.to_owned(), standing: Standing::Holder };
    created.inspect_err(|_| kinship.end_or_warn())
}

/// The absolute path without links of a folder that need not exist yet.
fn resolved(dir: &Path) -> Option<PathBuf> {
    let dir = std::path::absolute(dir).ok()?;
    dir.canonicalize().ok().or_else(|| Some(resolved(dir.parent()?)?.join(dir.file_name()?)))
}

/// What became of a deleted volume.
pub enum Deleted {
    Gone {
        with_folder: bool,
    },
    /// It stays in this folder for its clones.
    Kept(PathBuf),
}

/// Deletes the volume in `dir`. Its parent may go with it.
pub fn delete(dir: &Path) -> Result<Deleted, StoreError> {
    let kinship = Kinship::of(dir);
    for hold in HoldFolder::of(dir).list().unwrap_or_default().iter().filter(|hold| is_void(hold, dir)) {
        HoldFolder::of(dir).remove(hold.clone)?;
    }
    match disk_format::delete(dir) {
        Ok(with_folder) => {
            kinship.iter().for_each(Kinship::end_or_warn);
            Ok(Deleted::Gone { with_folder })
        }
        Err(StoreError::Held { .. }) if is_kept(dir) => Ok(Deleted::Kept(dir.to_owned())),
        // The last clone may go meanwhile.
        Err(StoreError::Held { .. }) => delete(&disk_format::keep_for_clones(dir)?),
        Err(error) => Err(error),
    }
}

/// Whether a hold in the folder `dir` has come with a backup: its clone is filled, or reads another folder.
fn is_void(hold: &Hold, dir: &Path) -> bool {
    let Some(clone) = folder_of(hold) else { return false };
    let read = Kinship::of(&clone).and_then(|kinship| kinship.parent_folder());
    read.is_some_and(|read| is_same_folder(&read, dir) == Some(false))
        || read_list(&clone).is_ok_and(|list| list.origin().is_none())
}

/// The folder of the clone that a hold names, if it is still there.
fn folder_of(hold: &Hold) -> Option<PathBuf> {
    parent_folder(Path::new(hold.place.as_ref()?), hold.clone)
}

fn is_same_folder(one: &Path, other: &Path) -> Option<bool> {
    let (one, other) = (one.metadata().ok()?, other.metadata().ok()?);
    Some((one.dev(), one.ino()) == (other.dev(), other.ino()))
}

/// A clone and its parent.
#[derive(Clone, Debug)]
pub struct Kinship {
    clone: Uuid,
    parent: Uuid,
    /// The folder that the parent had.
    place: PathBuf,
    standing: Standing,
}

/// Whether the parent's hold is that clone's to remove.
#[derive(Clone, Copy, Debug)]
enum Standing {
    Holder,
    /// The hold names another folder, which has the clone.
    Backup,
    /// The hold names a folder that lacks the clone. This one may be the moved clone, or a backup of that.
    Unknown,
}

impl Kinship {
    /// None unless the volume in `dir` is a clone of a snapshot.
    pub fn of(dir: &Path) -> Option<Kinship> {
        let Parent { volume: parent, .. } = *read_list(dir).ok()?.origin()?.parent()?;
        let (dir, clone) = (dir.canonicalize().ok()?, disk_format::read_superblock(dir).ok()?.id);
        let place = dir.join(disk_format::origin_link(&dir).read_link().ok()?);
        let holds = parent_folder(&place, parent).map_or(Ok(Vec::new()), |parent| HoldFolder::of(&parent).list());
        // A hold has a path that is no UTF-8 only as it is shown.
        let is_named = |place: &Path| {
            let shown = dir.display().to_string();
            place == Path::new(&shown) || disk_format::kept_folder(place, clone) == Path::new(&shown)
        };
        let standing = match holds.map(|holds| holds.into_iter().find(|hold| hold.clone == clone)) {
            Ok(Some(hold)) if hold.place.as_ref().is_some_and(|place| is_named(Path::new(place))) => Standing::Holder,
            Ok(Some(hold)) => match folder_of(&hold).and_then(|named| is_same_folder(&named, &dir)) {
                Some(true) => Standing::Holder,
                Some(false) => Standing::Backup,
                None => Standing::Unknown,
            },
            Ok(None) | Err(_) => Standing::Unknown,
        };
        Some(Kinship { clone, parent, place, standing })
    }

    /// Where the parent is now.
    pub fn parent_folder(&self) -> Option<PathBuf> {
        parent_folder(&self.place, self.parent)
    }

    /// Removes the clone's hold, unless another folder may need it. Returns the parent's folder, if that is there.
    pub fn release(&self) -> Result<Option<PathBuf>, StoreError> {
        match self.standing {
            Standing::Holder => {}
            Standing::Backup => return Ok(None),
            Standing::Unknown => {
                let dir = self.parent_folder();
                let file = dir.as_ref().map(|dir| HoldFolder::of(dir).file(self.clone));
                if let Some(file) = file.filter(|file| file.exists()) {
                    let file = file.display();
                    log::warn!(
                        "the parent keeps its snapshot for this clone in another folder: if none has it, remove {file}"
                    );
                }
                return Ok(dir);
            }
        }
        loop {
            let dir = self.parent_folder();
            dir.iter().try_for_each(|dir| HoldFolder::of(dir).remove(self.clone))?;
            // A deletion may have moved it.
            if self.parent_folder() == dir {
                return Ok(dir);
            }
        }
    }

    fn end_or_warn(&self) {
        match self.release() {
            Ok(parent) => parent.iter().for_each(|parent| collect(parent)),
            Err(error) => log::warn!("{} keeps its snapshot for a clone that is gone: {error}", self.place.display()),
        }
    }
}

/// Frees what the volume in `dir` has kept only for clones that have gone. This may take as long as a merge.
pub fn collect(dir: &Path) {
    let collected = match is_kept(dir) {
        true => collect_kept(dir).map_err(SnapshotFailure::from),
        false => collect_snapshots(dir),
    };
    // Another clone may have been faster.
    if let Some(error) = collected.err().filter(|_| disk_format::is_volume(dir)) {
        log::warn!("{} keeps space that no clone needs any more: {error}", dir.display());
    }
}

fn collect_kept(dir: &Path) -> Result<(), StoreError> {
    let began = Instant::now();
    while HoldFolder::of(dir).list()?.is_empty() {
        match delete(dir) {
            // The processes of two clones that end together keep each other out, so each waits for a random time.
            Err(StoreError::Open { .. } | StoreError::InUse { .. }) if began.elapsed() < PATIENCE => {
                thread::sleep(Duration::from_millis(Uuid::new_v4().as_bytes()[0].into()));
            }
            deleted => return deleted.map(drop),
        }
    }
    Ok(())
}

fn collect_snapshots(dir: &Path) -> Result<(), SnapshotFailure> {
    let Some(name) = unneeded(dir)?.pop() else { return Ok(()) };
    let Some(pid) = disk_format::user_of(dir) else {
        let store = Store::open_unused(dir)?;
        drop_unneeded(&store)?;
        return Ok(merge_at_rest(&store, &|| false).map(drop)?);
    };
    // While its machine is off, a process does not listen in the folder.
    let sockets = search(&[SERVED.into()]).served.into_iter().filter(|(_, status)| status.device.process == pid);
    for place in sockets.map(|(socket, _)| socket).chain([dir.to_owned()]) {
        let edit = SnapshotEdit::DeleteHeld(name.clone());
        if let Some(edited) = client::edit_snapshots(&place, &edit).map_err(SnapshotFailure::other)? {
            return edited.map(drop);
        }
    }
    Err(SnapshotFailure::other(format!("process {pid} frees it when its machine starts")))
}

/// The hidden snapshots without a hold.
pub(super) fn unneeded(dir: &Path) -> Result<Vec<SnapshotName>, SnapshotError> {
    let mut hidden = read_list(dir)?.snapshots();
    hidden.retain(Snapshot::is_hidden);
    let holds = if hidden.is_empty() { Vec::new() } else { HoldFolder::of(dir).list()? };
    hidden.retain(|snapshot| holds.iter().all(|hold| hold.layer != snapshot.layer));
    Ok(hidden.into_iter().map(|snapshot| snapshot.name).collect())
}

/// As [`Snapshots::clones`](admin::snapshots::Snapshots::clones).
pub(super) fn of(dir: &Path) -> Option<Vec<(SnapshotName, CloneStatus)>> {
    let snapshots = read_list(dir).ok()?.snapshots();
    let status = |Hold { clone, layer, place }| {
        let mut status = CloneStatus { volume: clone, name: place?, filled_bytes: None };
        look_at(&mut status);
        Some((snapshots.iter().find(|snapshot| snapshot.layer == layer)?.name.clone(), status))
    };
    Some(HoldFolder::of(dir).list().ok()?.into_iter().filter_map(status).collect())
}

/// Finds out how far a clone in a folder is filled. The process of its parent cannot read that folder.
pub fn look_at(clone: &mut CloneStatus) {
    let dir = Some(Path::new(&clone.name)).filter(|dir| dir.is_absolute());
    let list = dir.and_then(|dir| read_list(&parent_folder(dir, clone.volume)?).ok());
    clone.filled_bytes = clone.filled_bytes.or_else(|| Some(list?.origin()?.filled_bytes));
}

fn is_volume(dir: &Path, id: Uuid) -> bool {
    disk_format::read_superblock(dir).is_ok_and(|superblock| superblock.id == id)
}

/// Whether `dir` has a deleted volume, which stays for its clones.
pub fn is_kept(dir: &Path) -> bool {
    let dir = &dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    disk_format::read_superblock(dir).is_ok_and(|superblock| disk_format::kept_folder(dir, superblock.id) == *dir)
}

const PATIENCE: Duration = Duration::from_secs(10);
