//! Turns a volume in one folder into the first copy of a replicated volume. Its id, key and data stay as they are.
//!
//! 1. The other members make empty copies.
//! 2. The first view is stored. In that view the folder's copy is in sync, and the other copies are added: the first
//!    writer syncs them. A second view has the folder's tickets, so that its guest goes on.
//! 3. The folder gets a region table, in which each region with data counts as written, and then its record of the
//!    view. From then on no process serves the folder alone.
//! 4. The folder moves to where the replica of its node keeps copies. A folder on one of the node's drives stays on that
//!    drive, and gives the volume its class.
//!
//! Until it has the record, the folder is an ordinary volume and may be used. After a crash at any point the same call
//! goes on.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use uuid::Uuid;

use super::ManagerError;
use super::create::{Maker, NewVolume};
use crate::local_drives;
use crypto::xts::XtsKey;
use disk_format::holds::HoldFolder;
use disk_format::node_root::{KnownDrive, copy_dir, drive_dir};
use disk_format::{Claims, RegionTableFile, Store, StoreError};
use model::{
    Checkpoint, DiskName, DriveName, Incarnation, Member, MemberState, NewMember, NodeName, Upkeep, View, ViewNumber,
};
use process::durable::move_durably;
use process::wait::poll_until;
use replication::region::{Regions, Row, Stamp};
use replication_io::copy::{CopyError, record_view, recorded_view};
use view_store::kubernetes::Spec;
use view_store::{ClusterVolume, Swap, ViewStore, ViewStoreError};
use volume::Volume;

/// A request to give the volume in the folder `dir` copies on other nodes.
pub struct Replication<'a> {
    pub dir: &'a Path,
    /// Where the replica of this node keeps its copies.
    pub root: &'a Path,
    pub key: Option<&'a XtsKey>,
    /// This node, which is one of the members.
    pub node: &'a NodeName,
    /// The members, the failure mode and the lease.
    pub spec: &'a Spec,
    pub name: Option<DiskName>,
    pub maker: Maker<'a>,
}

/// Why a folder cannot become a copy.
#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    #[error("its sectors are on {}, and copies are files: use `sealblk disk export` and `import`", .0.display())]
    Device(PathBuf),
    #[error("it is on another file system than {}: move it there first", .0.display())]
    OtherFileSystem(PathBuf),
    #[error("it is a mount point, and has to move into {}: copy it there first", .0.display())]
    MountPoint(PathBuf),
    #[error("it is a clone that is not filled yet: run `sealblk disk fill` first")]
    Unfilled,
    #[error("clones read it where it is: fill or delete them first, see `sealblk disk snapshots`")]
    Held,
    #[error("it is a copy already: add others with `sealblk disk add-member`")]
    IsCopy,
    #[error("{} exists, and may be a copy of a volume with the same id", .0.display())]
    Occupied(PathBuf),
    #[error(
        "there is a list of copies with its id already. If an earlier try was interrupted, give the same options again. If the \
         directory was copied or restored, use `sealblk disk export` and `import`"
    )]
    OtherView,
}

impl Replication<'_> {
    /// Replicates the volume, and returns the new path of its folder. In a cluster this also makes the `object` that
    /// stores `views`. After an error the folder still has all its data.
    pub fn carry_out(
        &self,
        views: &mut dyn ViewStore,
        object: Option<&ClusterVolume>,
    ) -> Result<PathBuf, ManagerError> {
        // Otherwise a link to the folder would move in place of the folder.
        let dir = self.dir.canonicalize().unwrap_or_else(|_| self.dir.to_owned());
        let store = Store::open_unused(&dir).map_err(CopyError::from)?;
        let superblock = store.superblock();
        // Checks the key.
        Volume::elsewhere(superblock.clone(), self.key)?;
        let drive = drive_for_copy(self.root, &dir);
        let mut first = self.first_view(&store).map_err(CopyError::from)?;
        first.upkeep.class = drive.class().clone();
        first.check()?;
        let recorded = recorded_view(&dir, superblock.id)?;
        if let Some(recorded) = &recorded
            && *recorded != first
        {
            return Err(self.unfit(Unfit::IsCopy));
        }
        let home = drive_dir(self.root, &drive);
        self.check_move(&store, &home)?;
        match views.read() {
            Ok(stored) if is_unclaimed(&stored, &first) => {}
            Ok(_) => return Err(self.unfit(Unfit::OtherView)),
            Err(ViewStoreError::NotFound { .. }) => {
                let new = NewVolume::around(superblock.clone(), self.key, &first, self.maker)?;
                new.check_nodes()?;
                if let Some(object) = object {
                    self.make_object(object)?;
                }
                new.create_added(&first, views)?;
            }
            Err(error) => return Err(error.into()),
        }
        if recorded.is_none() {
            self.pass_on_tickets(&store, &first, views)?;
            mark_as_copy(&store, &first)?;
        }
        move_durably(&dir, &copy_dir(&home, superblock.id)).map_err(failed("move", &dir))?;
        let copy = copy_dir(self.root, superblock.id);
        // The replica makes the link to a copy on a drive after its next trial of that drive.
        poll_until(LINK_LOOK, LINK_TIME, || copy.exists());
        copy.metadata().map_err(failed("find the replica's link", &copy))?;
        Ok(copy)
    }

    /// Stores a view by which the guests of the folder go on. It replaces that of an earlier try, as the folder may have
    /// been used since.
    fn pass_on_tickets(&self, store: &Store, first: &View, views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        let claims = Claims::read(store);
        let stored = views.read()?;
        if !is_unclaimed(&stored, first) {
            return Err(self.unfit(Unfit::OtherView));
        }
        let mut next = View { number: stored.number.next(), ..first.clone() };
        let record = next.ticket_record_mut();
        record.begin_with(claims.tickets(store));
        record.snapshots = claims.snapshot_marks().clone();
        record.cache_loss = claims.cache_loss().cloned();
        record.has_tickets_of_folder = true;
        if let Some(last) = claims.last() {
            // A repair by release 0.9.0 drops the tickets, and keeps the list of writers.
            next.history.begin(next.number, Some(last));
        }
        match views.swap(stored.number, &next)? {
            Swap::Conflict(actual) if actual != next => Err(self.unfit(Unfit::OtherView)),
            Swap::Stored | Swap::Conflict(_) => Ok(()),
        }
    }

    /// Makes the `Volume` object, unless an earlier try has made it.
    fn make_object(&self, object: &ClusterVolume) -> Result<(), ViewStoreError> {
        match object.find()? {
            Some(found) if found.spec == *self.spec => object.protect(),
            _ => object.create(self.spec),
        }
    }

    /// The volume's first view. Each try computes the same view, so that a later try recognises the stored one.
    fn first_view(&self, store: &Store) -> Result<View, StoreError> {
        let layers = store.layers()?;
        let mut snapshots = layers.snapshots();
        for snapshot in &mut snapshots {
            // Every copy that has noted any checkpoint has these snapshots.
            snapshot.committed = Some(Checkpoint::default());
        }
        let mut members = Vec::new();
        for NewMember { node, address, zone } in self.spec.members.clone() {
            // The copy on this node gets its incarnation when it is opened.
            let state =
                if node == *self.node { MemberState::InSync(Incarnation(Uuid::nil())) } else { MemberState::Added };
            members.push(Member { node, address, zone, state });
        }
        Ok(View {
            volume: store.superblock().id,
            name: self.name.clone(),
            // Higher than view 1 of the empty copies, so that an order to discard those spares this copy. Also higher
            // than the number of every layer.
            number: ViewNumber(2 + layers.top().0),
            history: Default::default(),
            writer: None,
            members,
            failure_mode: self.spec.failure_mode,
            size_bytes: store.superblock().size_bytes,
            lease_ms: self.spec.lease_milliseconds,
            snapshots,
            origin: None,
            is_kept: false,
            signature: Default::default(),
            upkeep: Upkeep { sums: disk_format::sums::has_sums(store.dir())?.then_some(true), ..Upkeep::default() },
        })
    }

    /// Checks that the folder can move into `home`, and be a copy there.
    fn check_move(&self, store: &Store, home: &Path) -> Result<(), ManagerError> {
        let dir = store.dir();
        if let Some(device) = store.device() {
            return Err(self.unfit(Unfit::Device(device)));
        }
        if store.layers().map_err(CopyError::from)?.origin().is_some() {
            return Err(self.unfit(Unfit::Unfilled));
        }
        if !HoldFolder::of(dir).list().map_err(CopyError::from)?.is_empty() {
            return Err(self.unfit(Unfit::Held));
        }
        if file_system(dir)? != file_system(&dir.join(".."))? {
            return Err(self.unfit(Unfit::MountPoint(self.root.to_owned())));
        }
        if file_system(dir)? != file_system(home)? {
            return Err(self.unfit(Unfit::OtherFileSystem(self.root.to_owned())));
        }
        for place in [self.root, home] {
            let destination = copy_dir(place, store.superblock().id);
            let has_moved = destination.canonicalize().is_ok_and(|destination| destination == dir);
            if destination.symlink_metadata().is_ok() && !has_moved {
                return Err(self.unfit(Unfit::Occupied(destination)));
            }
        }
        Ok(())
    }

    fn unfit(&self, why: Unfit) -> ManagerError {
        ManagerError::Unfit { dir: self.dir.to_owned(), why }
    }
}

/// Whether the `stored` view is the `first` one, apart from its tickets.
fn is_unclaimed(stored: &View, first: &View) -> bool {
    View { number: first.number, history: first.history.clone(), ..stored.clone() } == *first
}

/// The drive on which the folder `dir` becomes a copy of the replica in `root`.
pub fn drive_for_copy(root: &Path, dir: &Path) -> DriveName {
    let is_in_use =
        |name: &DriveName| KnownDrive::all(root).iter().any(|known| known.name == *name && !known.is_barred);
    local_drives::drive_under(dir).filter(is_in_use).unwrap_or(DriveName::Root)
}

/// Gives the folder its region table, and its record of the view.
fn mark_as_copy(store: &Store, first: &View) -> Result<(), CopyError> {
    let dir = store.dir();
    let regions = Regions::of(first.size_bytes);
    // A process that was killed may have left writes in the page cache, and the rows will call them durable.
    store.sync_sectors()?;
    let written = Row { written: Stamp::from(first.number), intent: false }.to_bits();
    let with_data = store.parts_with_data(regions.region_bytes(), first.size_bytes)?;
    let rows: Vec<(u32, u64)> = with_data.into_iter().map(|region| (region as u32, written)).collect();
    // The volume may have been written since an earlier try made a table.
    RegionTableFile::remove(dir)?;
    RegionTableFile::create(dir, first.volume, regions.region_bytes(), regions.count())?
        .set_accepted(first.number.0, &rows)?;
    record_view(dir, first)
}

/// The device number of the file system that contains `path`.
fn file_system(path: &Path) -> Result<u64, CopyError> {
    let metadata = path.metadata().map_err(failed("examine", path))?;
    Ok(metadata.dev())
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CopyError {
    let path = path.to_owned();
    move |source| StoreError::Io { action, path, source }.into()
}

const LINK_TIME: Duration = Duration::from_secs(60);
const LINK_LOOK: Duration = Duration::from_millis(50);
