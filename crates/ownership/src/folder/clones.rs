//! Clones in folders, and what they mean for their parents: see [`store::holds`].
//!
//! A parent that is deleted while it has clones moves to a [hidden folder](store::kept_folder) beside its own. Whoever removes the
//! last hold deletes that, or has the hidden snapshot dropped.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::snapshots::drop_unneeded;
use admin::client;
use admin::discovery::{SERVED, search};
use admin::snapshots::{CloneStatus, SnapshotEdit, SnapshotFailure};
use crypto::xts::XtsKey;
use replication::view::{Parent, Snapshot, SnapshotName, Source};
use store::holds::{Hold, HoldFolder};
use store::layers::{SnapshotError, merge_at_rest, read_list};
use store::{Store, StoreError};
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
    let (Source::Parent(parent), Some(place)) = (origin.source(), origin.path()) else { return create() };
    origin.record(id, creation, key)?;
    let own = std::path::absolute(dir).ok().map(|dir| dir.display().to_string());
    HoldFolder::of(place).add(&Hold { clone: id, layer: parent.layer, place: own })?;
    let is_offered = |one: &Snapshot| parent.is(one) && !one.is_hidden();
    let created = match read_list(place) {
        Ok(list) if list.snapshots().iter().any(is_offered) && is_volume(place, parent.volume) => create(),
        Ok(_) | Err(StoreError::NotAVolume { .. }) => {
            Err(VolumeError::Unfit { origin: parent.name.clone(), reason: "that has just been deleted".to_owned() })
        }
        Err(error) => Err(error.into()),
    };
    created.inspect_err(|_| Kinship { clone: id, parent: parent.volume, place: place.to_owned() }.end_or_warn())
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
///
/// # Errors
///
/// Those of [`store::delete`].
pub fn delete(dir: &Path) -> Result<Deleted, StoreError> {
    let kinship = Kinship::of(dir);
    match store::delete(dir) {
        Ok(with_folder) => {
            kinship.iter().for_each(Kinship::end_or_warn);
            Ok(Deleted::Gone { with_folder })
        }
        Err(StoreError::Held { .. }) if is_kept(dir) => Ok(Deleted::Kept(dir.to_owned())),
        // The last clone may go meanwhile.
        Err(StoreError::Held { .. }) => delete(&store::keep_for_clones(dir)?),
        Err(error) => Err(error),
    }
}

/// A clone and its parent.
#[derive(Clone, Debug)]
pub struct Kinship {
    clone: Uuid,
    parent: Uuid,
    /// The folder that the parent had.
    place: PathBuf,
}

impl Kinship {
    /// None unless the volume in `dir` is a clone of a snapshot.
    pub fn of(dir: &Path) -> Option<Kinship> {
        let Parent { volume: parent, .. } = *read_list(dir).ok()?.origin()?.parent()?;
        let place = dir.canonicalize().ok()?.join(store::origin_link(dir).read_link().ok()?);
        Some(Kinship { clone: store::read_superblock(dir).ok()?.id, parent, place })
    }

    /// Where the parent is now.
    pub fn parent_folder(&self) -> Option<PathBuf> {
        parent_folder(&self.place, self.parent)
    }

    /// Removes the clone's hold. Returns the parent's folder, if that is there.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`].
    pub fn release(&self) -> Result<Option<PathBuf>, StoreError> {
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
        true => delete(dir).map(drop).map_err(SnapshotFailure::from),
        false => collect_snapshots(dir),
    };
    // Another clone may have been faster.
    if let Some(error) = collected.err().filter(|_| store::is_volume(dir)) {
        log::warn!("{} keeps space that no clone needs any more: {error}", dir.display());
    }
}

fn collect_snapshots(dir: &Path) -> Result<(), SnapshotFailure> {
    let Some(name) = unneeded(dir)?.pop() else { return Ok(()) };
    let Some(pid) = store::user_of(dir) else {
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
    store::read_superblock(dir).is_ok_and(|superblock| superblock.id == id)
}

fn is_kept(dir: &Path) -> bool {
    store::read_superblock(dir).is_ok_and(|superblock| store::kept_folder(dir, superblock.id) == dir)
}
