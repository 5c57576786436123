//! One copy of a volume, opened to take part in replication.
//!
//! An [`OpenCopy`] is one incarnation of a copy: the locked folder, the region table, the data file with its engines, and
//! the [`Replica`], the state machine that decides what may happen. Threads share it. Each has a
//! [`ReplicaSession`](session::ReplicaSession), which does what the replica decides. `sealblk replica` serves writers on other
//! nodes in this way, and `sealblk serve` uses the copy on its own node in the same way.
//!
//! | file | what it does |
//! | --- | --- |
//! | `shared_replica` | passes the replica's decisions between the threads of its connections |
//! | `session` | one connection of a writer |
//! | `executor` | disk operations of one thread |
//! | `persist` | makes rows and views durable, in a thread of its own |
//! | `turned_away` | remembers a writer between its sessions, while the copy fails it |
//!
//! Invariant: the records of the folder are consistent before the first connection. A crash may leave a recorded view that the
//! region table has not accepted; the next opening accepts it. The copy gets the snapshots of a view between these two steps.

mod error;
pub mod executor;
mod persist;
pub mod session;
pub mod shared_replica;
#[cfg(test)]
mod tests;
pub mod turned_away;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use block_io::disk::DiskState;
use block_io::replace::ReplaceError;
use block_io::request_queue::Target;
use block_io::{Engine, EngineKind, Engines};
use disk_format::layers::{ServedStack, Stack};
use disk_format::{
    LockHolder, LockMode, RegionTableError, RegionTableFile, Store, StoreError, Superblock, keep_room_for_views,
    read_superblock, read_view_record, replace_view_record,
};
use model::{Checkpoint, Incarnation, View, ViewNumber};
use process::locks::lock;
use replication::message::{ROWS_MAX, Request};
use replication::region::{RegionIndex, Regions, Row};
use replication::replica::Replica;
use view_store::record;

pub use error::{CopyError, PersistError};
pub use executor::{DiskMemory, Ended, Executor};

/// One incarnation of a copy.
pub struct OpenCopy {
    regions: Regions,
    incarnation: Incarnation,
    /// Those of `data`.
    engines: Engines,
    /// From the first snapshot on, all requests go here.
    stack: OnceLock<ServedStack>,
    replica: Mutex<Replica>,
    table: Mutex<RegionTableFile>,
    disk: DiskState,
    /// Before the store: the note has to be removed before the lock is released.
    _holder: LockHolder,
    store: Store,
}

impl OpenCopy {
    /// Opens the copy in the folder `dir`, exclusively and in a new incarnation. A copy without a region
    /// table gets one. Without a `kind`, the engine is one that suits the file.
    ///
    /// # Errors
    ///
    /// [`CopyError`], whose sentence names the folder or file and says what to do.
    pub fn open(dir: &Path, kind: Option<EngineKind>) -> Result<Arc<OpenCopy>, CopyError> {
        Self::open_in(dir, kind, None)
    }

    /// As [`open`](Self::open), in the incarnation of the process that has just given the copy up in order, if it has said
    /// that. Nothing is lost then, and the view need not be changed.
    pub fn open_in(
        dir: &Path,
        kind: Option<EngineKind>,
        incarnation: Option<Incarnation>,
    ) -> Result<Arc<OpenCopy>, CopyError> {
        let store = Store::open(dir, LockMode::Exclusive)?;
        let holder = LockHolder::record(dir)?;
        // Before another view takes the place of the one that may have them.
        store.move_writers()?;
        let superblock = store.superblock();
        let regions = Regions::of(store.extent_bytes()?);
        let view = recorded_view(dir, superblock.id)?;
        let mut table = open_table(dir, superblock.id, &regions, view.is_some())?;
        table.keep_room();
        keep_room_for_views(dir);
        renew_rows(dir, &mut table)?;
        settle_view(dir, &mut table, view.as_ref())?;

        let sectors = store.sector_file();
        let data = |source| CopyError::Data { path: sectors.path().to_owned(), source };
        let file = Arc::new(sectors.open(false, superblock.sector_size.bytes()).map_err(data)?);
        let kind = kind.unwrap_or_else(|| sectors.suitable_engine().0);
        let disk = DiskState::new(sectors.path().to_owned(), Some(file.clone()), false);
        let engines = Engines::new(kind, file).map_err(data)?;

        let incarnation = incarnation.unwrap_or_else(|| Incarnation(Uuid::new_v4()));
        let rows = table.rows().iter().map(|&bits| Row::from_bits(bits)).collect();
        let replica = Replica::new(regions, incarnation, view.as_ref(), rows, Checkpoint(table.checkpoint()));
        let copy = OpenCopy {
            regions,
            incarnation,
            engines,
            stack: OnceLock::new(),
            replica: Mutex::new(replica),
            table: Mutex::new(table),
            disk,
            _holder: holder,
            store,
        };
        copy.store.tidy_layers()?;
        match &view {
            Some(view) if view.has_layers() || !copy.store.layers()?.is_empty() => {
                copy.served_stack()?.follow(view)?;
            }
            None if !copy.store.layers()?.is_empty() => {
                // The first view would delete the snapshots of a volume in one folder.
                let accepted = ViewNumber::NONE;
                let recorded = ViewNumber::NONE;
                return Err(CopyError::ViewLost { dir: dir.to_owned(), accepted, recorded });
            }
            _ => {}
        }
        Ok(Arc::new(copy))
    }

    /// Opens the stack unless it is open. One thread at a time calls this.
    fn served_stack(&self) -> Result<&ServedStack, CopyError> {
        if let Some(stack) = self.stack.get() {
            return Ok(stack);
        }
        let served = ServedStack::new(Stack::open(&self.store, false)?, false);
        let served = served.map_err(|source| CopyError::Data { path: self.dir().to_owned(), source })?;
        Ok(self.stack.get_or_init(|| served))
    }

    /// Whether files of deleted snapshots are left. The copy merges them for as long as it is open.
    pub fn is_merging(&self) -> bool {
        self.stack.get().is_some_and(|served| served.stack().list().needs_merge())
    }

    /// Identity and geometry of the volume.
    pub fn superblock(&self) -> &Superblock {
        self.store.superblock()
    }

    /// The largest volume that the copy can keep.
    pub fn extent_bytes(&self) -> u64 {
        self.regions.size_bytes()
    }

    /// Makes the copy long enough for a volume of this size. Only the next [`open`](Self::open) uses that.
    ///
    /// # Errors
    ///
    /// [`StoreError::DataTooShort`] for a block device, and [`StoreError::Io`].
    pub fn lengthen(&self, size_bytes: u64) -> Result<(), StoreError> {
        self.store.lengthen(size_bytes)
    }

    /// The folder of the copy.
    pub fn dir(&self) -> &Path {
        self.store.dir()
    }

    /// Finds the data or the hole that follows a byte of the copy.
    ///
    /// # Errors
    ///
    /// `ENXIO` if there is none, and `EINVAL` for a block device, which has no holes.
    pub fn seek(&self, place: SeekFrom) -> Result<u64, Errno> {
        match self.stack.get() {
            Some(served) => served.stack().seek(place),
            None => rustix::fs::seek(self.engines.file(), place),
        }
    }

    /// The kind of its engines.
    pub fn engine(&self) -> Option<EngineKind> {
        self.engines.kind()
    }

    /// The incarnation: it is new with each opening, unless another process of the node has just given the copy up in order.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The state machine. Hold the lock only for a call, never while anything is written.
    pub fn replica(&self) -> MutexGuard<'_, Replica> {
        lock(&self.replica)
    }

    /// An executor for the calling thread, with at most `depth` operations of the engine at once.
    pub fn executor<T>(self: &Arc<Self>, depth: usize) -> io::Result<Executor<T>> {
        Ok(Executor::new(self.clone(), self.engines.engine(depth)?, depth))
    }

    fn has_stack(&self) -> bool {
        self.stack.get().is_some()
    }

    /// An engine of the stack, if the copy has one.
    fn stack_engine(&self, depth: usize) -> io::Result<Box<dyn Engine>> {
        self.stack.get().ok_or(Errno::INVAL)?.engine(&self.engines, depth)
    }

    /// Makes rows and a view durable, as the replica's `Persist` demands. The caller passes the result to
    /// the [`Replica`]. Waits for the disk, so the replica must not be locked meanwhile.
    ///
    /// # Errors
    ///
    /// [`PersistError`], which tells whether the copy has to be opened again.
    pub fn persist(
        &self,
        rows: &[(RegionIndex, Row)],
        checkpoint: Option<Checkpoint>,
        view: Option<&View>,
    ) -> Result<(), PersistError> {
        let rows: Vec<(u32, u64)> = rows.iter().map(|(region, row)| (region.0, row.to_bits())).collect();
        let mut table = lock(&self.table);
        if let Some(checkpoint) = checkpoint {
            let failed = |source| CopyError::Rows { dir: self.dir().to_owned(), source };
            table.set_checkpoint(checkpoint.0, if view.is_none() { &rows } else { &[] }).map_err(failed)?;
        }
        match view {
            Some(view) => {
                // A lower view is refused by the table, and must not be on record then.
                if view.number.0 >= table.accepted() {
                    self.record(view)?;
                }
                Ok(table.set_accepted(view.number.0, &rows).map_err(CopyError::from)?)
            }
            None if checkpoint.is_some() => Ok(()),
            None => {
                let dir = self.dir().to_owned();
                Ok(table.set_rows(&rows).map_err(|source| CopyError::Rows { dir, source })?)
            }
        }
    }

    /// Records a view, and gives the copy its layers.
    fn record(&self, view: &View) -> Result<(), PersistError> {
        // With a view on record that it cannot follow, the copy would not open again.
        let list = self.stack.get().map(|served| served.stack().list()).unwrap_or_default();
        let next = list.changed(self.dir(), &view.snapshots, view.origin.as_deref()).map_err(CopyError::from)?;
        if next.top() > list.top() {
            self.store.prepare_layer().map_err(|error| PersistError::Refused(error.into()))?;
        }
        replace_view_record(self.dir(), &record::render(view)).map_err(|error| match error {
            ReplaceError::Untouched { .. } => PersistError::Refused(CopyError::Store(error.into())),
            ReplaceError::Uncertain { .. } => PersistError::Final(CopyError::Store(error.into())),
        })?;
        if self.has_stack() || view.has_layers() {
            self.served_stack()?.follow(view).map_err(CopyError::from)?;
        }
        Ok(())
    }

    /// Whether a request that was sent in `view` is within the volume. To be checked before the replica gets it; others are
    /// answered with `EINVAL`.
    pub fn covers(&self, view: ViewNumber, request: &Request) -> bool {
        match *request {
            Request::Write { offset, len, .. }
            | Request::Read { offset, len, .. }
            | Request::Digest { offset, len, .. } => self.has_range(offset, len.into()),
            Request::Zero { offset, len, .. } => self.has_range(offset, len),
            Request::Rows { first, count } => {
                let end = first.0.checked_add(count);
                (1..=ROWS_MAX).contains(&count) && end.is_some_and(|end| end <= self.regions.count())
            }
            Request::Settle { ref regions, .. } => {
                regions.iter().all(|(region, written)| region.0 < self.regions.count() && written.view() <= view)
            }
            Request::Accept(ref view) => {
                view.volume == self.superblock().id && view.size_bytes <= self.regions.size_bytes()
            }
            Request::Flush | Request::Ping => true,
        }
    }

    /// Makes everything that was written durable, at the end of service. Waits for the disk.
    ///
    /// # Errors
    ///
    /// The error of the kernel, or that an earlier sync has failed.
    pub fn sync(&self) -> io::Result<()> {
        self.disk.sync()?;
        self.stack.get().map_or(Ok(()), |served| served.stack().sync())
    }

    fn has_range(&self, offset: u64, len: u64) -> bool {
        let sector = u64::from(self.superblock().sector_size.bytes());
        let end = offset.checked_add(len);
        len > 0
            && offset.is_multiple_of(sector)
            && len.is_multiple_of(sector)
            && end.is_some_and(|end| end <= self.regions.size_bytes())
    }
}

impl Target for OpenCopy {
    fn disk(&self) -> &DiskState {
        &self.disk
    }
}

/// The recorded view of the copy in `dir`; none if it has never accepted one. The superblock has the size that is missing in the
/// view of a copy from the first release.
///
/// # Errors
///
/// [`CopyError`] when the record cannot be read or is of another volume.
pub fn recorded_view(dir: &Path, volume: Uuid) -> Result<Option<View>, CopyError> {
    let Some(record) = read_view_record(dir)? else { return Ok(None) };
    let view = record::parse(&record, volume);
    let view = view.map_err(|damage| CopyError::ViewRecord { dir: dir.to_owned(), damage })?;
    Ok(Some(if view.size_bytes == 0 { view.sized(read_superblock(dir)?.size_bytes) } else { view }))
}

/// Records a view. The region table has to accept it afterwards.
///
/// # Errors
///
/// [`CopyError`] when it cannot be written.
pub fn record_view(dir: &Path, view: &View) -> Result<(), CopyError> {
    Ok(replace_view_record(dir, &record::render(view)).map_err(StoreError::from)?)
}

/// Opens the region table, or creates it for a volume that was not replicated before. A copy that has accepted a view must
/// have its table: a new one would say that the copy has no newer writes than the others, and they would not be resynced.
fn open_table(dir: &Path, volume: Uuid, regions: &Regions, accepted: bool) -> Result<RegionTableFile, CopyError> {
    match RegionTableFile::open(dir, volume, regions.region_bytes(), regions.count()) {
        Err(RegionTableError::Missing { .. }) if !accepted => {
            Ok(RegionTableFile::create(dir, volume, regions.region_bytes(), regions.count())?)
        }
        opened => Ok(opened?),
    }
}

/// Stores the rows of a copy from the first release in today's form. A crash may leave rows of both.
fn renew_rows(dir: &Path, table: &mut RegionTableFile) -> Result<(), CopyError> {
    let renewed = (0u32..).zip(table.rows()).map(|(region, &bits)| (region, bits, Row::from_stored(bits).to_bits()));
    let changed: Vec<(u32, u64)> =
        renewed.filter(|(_, before, after)| before != after).map(|(region, _, after)| (region, after)).collect();
    table.set_rows(&changed).map_err(|source| CopyError::Rows { dir: dir.to_owned(), source })
}

/// Accepts a view that was recorded but is not in the table, as the replica would have: regions with an intent may differ from
/// other copies in the new view as well.
fn settle_view(dir: &Path, table: &mut RegionTableFile, view: Option<&View>) -> Result<(), CopyError> {
    let recorded = view.map_or(ViewNumber::NONE, |view| view.number);
    let accepted = table.accepted();
    if recorded.0 < accepted {
        return Err(CopyError::ViewLost { dir: dir.to_owned(), accepted: ViewNumber(accepted), recorded });
    }
    if let Some(view) = view.filter(|_| recorded.0 > accepted) {
        // The crash may have come before the file's name was durable.
        record_view(dir, view)?;
        let open = (0u32..).zip(table.rows()).filter(|(_, bits)| Row::from_bits(**bits).intent);
        let marked = Row { written: recorded.into(), intent: true }.to_bits();
        let rows: Vec<(u32, u64)> = open.map(|(region, _)| (region, marked)).collect();
        table.set_accepted(recorded.0, &rows)?;
    }
    Ok(())
}
