//! Turns a volume in one folder into the first copy of a replicated volume. Its id, key and data stay as they are.
//!
//! 1. The other members make empty copies.
//! 2. The first view is stored. It calls the folder's copy in sync, and the others added: the first writer syncs them.
//! 3. The folder gets a region table, in which each region with data counts as written, and then its record of the view. From
//!    then on no process serves it alone.
//! 4. The folder moves to where the replica of its node keeps copies.
//!
//! Up to the record the folder is an ordinary volume, and may be used. After a crash at any point the same call goes on.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::ManagerError;
use super::create::{Maker, NewVolume};
use crypto::xts::XtsKey;
use disk_format::holds::HoldFolder;
use disk_format::{RegionTableFile, Store, StoreError};
use model::{Checkpoint, DiskName, Incarnation, Member, MemberState, NewMember, NodeName, Snapshot, View, ViewNumber};
use replication::region::{Regions, Row, Stamp};
use replication_io::copy::{CopyError, record_view, recorded_view};
use view_store::kubernetes::Spec;
use view_store::{ClusterVolume, ViewStore, ViewStoreError};
use volume::Volume;

/// Which folder gets which copies.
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
    #[error("its sectors are on {}, and copies are files: use `sealblk volume export` and `import`", .0.display())]
    Device(PathBuf),
    #[error("it is on another file system than {}: move it there first", .0.display())]
    OtherFileSystem(PathBuf),
    #[error("it is a mount point, and has to move into {}: copy it there first", .0.display())]
    MountPoint(PathBuf),
    #[error("it is a clone that is not filled yet: run `sealblk volume fill` first")]
    Unfilled,
    #[error("clones read it where it is: fill or delete them first, see `sealblk volume snapshots`")]
    Held,
    #[error("it is a copy already: add others with `sealblk volume add-member`")]
    IsCopy,
    #[error("{} exists, and may be a copy of a volume with the same id", .0.display())]
    Occupied(PathBuf),
    #[error(
        "there is a list of copies with its id already. If an earlier try was interrupted, give the same options again. If the \
         folder was copied or restored, use `sealblk volume export` and `import`"
    )]
    OtherView,
}

impl Replication<'_> {
    /// Returns the folder of the copy. In a cluster this makes the `object` that `views` is in.
    ///
    /// # Errors
    ///
    /// [`ManagerError`]. The folder has all its data in any case.
    pub fn carry_out(
        &self,
        views: &mut dyn ViewStore,
        object: Option<&ClusterVolume>,
    ) -> Result<PathBuf, ManagerError> {
        // A link to the folder would move in its place.
        let dir = self.dir.canonicalize().unwrap_or_else(|_| self.dir.to_owned());
        let store = Store::open_unused(&dir).map_err(CopyError::from)?;
        let superblock = store.superblock();
        Volume::elsewhere(superblock.clone(), self.key)?;
        let (first, place) =
            (self.first_view(&store).map_err(CopyError::from)?, self.root.join(superblock.id.to_string()));
        first.check()?;
        let recorded = recorded_view(&dir, superblock.id)?;
        if recorded.as_ref().is_some_and(|recorded| *recorded != first) {
            return Err(self.unfit(Unfit::IsCopy));
        }
        self.check_place(&store, &place)?;
        match views.read() {
            Ok(stored) if stored == first => {}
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
            mark_as_copy(&store, &first)?;
        }
        let moved = fs::rename(&dir, &place).and_then(|()| sync_above(&place)).and_then(|()| sync_above(&dir));
        moved.map_err(failed("move", &dir))?;
        Ok(place)
    }

    /// An earlier try may have made it.
    fn make_object(&self, object: &ClusterVolume) -> Result<(), ViewStoreError> {
        match object.find()? {
            Some(found) if found.spec == *self.spec => object.protect(),
            _ => object.create(self.spec),
        }
    }

    /// The same for each try, so that a later one recognises it.
    fn first_view(&self, store: &Store) -> Result<View, StoreError> {
        let layers = store.layers()?;
        // Every copy that has noted a checkpoint has them.
        let committed = |snapshot| Snapshot { committed: Some(Checkpoint::default()), ..snapshot };
        let member = |NewMember { node, address, zone }| {
            // The copy gets its incarnation when it is opened.
            let state =
                if node == *self.node { MemberState::InSync(Incarnation(Uuid::nil())) } else { MemberState::Added };
            Member { node, address, zone, state }
        };
        Ok(View {
            volume: store.superblock().id,
            name: self.name.clone(),
            // Empty copies have view 1, and an order to discard them spares this copy. No layer has a higher number.
            number: ViewNumber(2 + layers.top().0),
            history: Default::default(),
            writer: None,
            members: self.spec.members.iter().cloned().map(member).collect(),
            failure_mode: self.spec.failure_mode,
            size_bytes: store.superblock().size_bytes,
            lease_ms: self.spec.lease_milliseconds,
            snapshots: layers.snapshots().into_iter().map(committed).collect(),
            origin: None,
            is_kept: false,
        })
    }

    /// Checks that the folder can get the name `place`.
    fn check_place(&self, store: &Store, place: &Path) -> Result<(), ManagerError> {
        let file_system = |path: &Path| path.metadata().map(|found| found.dev()).map_err(failed("examine", path));
        let (dir, root) = (store.dir(), self.root.to_owned());
        let unfit = if let Some(device) = store.device() {
            Unfit::Device(device)
        } else if store.layers().map_err(CopyError::from)?.origin().is_some() {
            Unfit::Unfilled
        } else if !HoldFolder::of(dir).list().map_err(CopyError::from)?.is_empty() {
            Unfit::Held
        } else if file_system(dir)? != file_system(&dir.join(".."))? {
            Unfit::MountPoint(root)
        } else if file_system(dir)? != file_system(&root)? {
            Unfit::OtherFileSystem(root)
        } else if place.symlink_metadata().is_ok() && !place.canonicalize().is_ok_and(|place| place == dir) {
            Unfit::Occupied(place.to_owned())
        } else {
            return Ok(());
        };
        Err(self.unfit(unfit))
    }

    fn unfit(&self, why: Unfit) -> ManagerError {
        ManagerError::Unfit { dir: self.dir.to_owned(), why }
    }
}

/// Gives the folder its region table, and its record of the view.
fn mark_as_copy(store: &Store, first: &View) -> Result<(), CopyError> {
    let (dir, regions) = (store.dir(), Regions::of(first.size_bytes));
    // A process that was killed may have left writes in the page cache, and the rows will call them durable.
    store.sync_sectors()?;
    let written = Row { written: Stamp::from(first.number), intent: false }.to_bits();
    let with_data = store.parts_with_data(regions.region_bytes(), first.size_bytes)?;
    let rows: Vec<(u32, u64)> = with_data.into_iter().map(|region| (region as u32, written)).collect();
    // The volume may have been written since an earlier try.
    RegionTableFile::remove(dir)?;
    RegionTableFile::create(dir, first.volume, regions.region_bytes(), regions.count())?
        .set_accepted(first.number.0, &rows)?;
    record_view(dir, first)
}

fn sync_above(dir: &Path) -> io::Result<()> {
    File::open(std::path::absolute(dir)?.parent().unwrap_or(dir))?.sync_all()
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CopyError {
    let path = path.to_owned();
    move |source| StoreError::Io { action, path, source }.into()
}
