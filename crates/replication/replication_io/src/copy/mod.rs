//! One copy of a volume, opened to take part in replication.
//!
//! An [`OpenCopy`] is one incarnation of a copy: the locked folder, the region table, the data file with its engines,
//! and the [`Replica`], the state machine that decides what may happen. Threads share it. Each has a
//! [`ReplicaSession`](session::ReplicaSession), which does what the replica decides. `sealblk replica` serves writers
//! on other nodes in this way, and `sealblk serve` uses the copy on its own node in the same way.
//!
//! | file | what it does |
//! | --- | --- |
//! | `shared_replica` | passes the replica's decisions between the threads of its connections |
//! | `session` | one connection of a writer |
//! | `executor` | disk operations of one thread |
//! | `blocks` | proves, saves and loses single blocks |
//! | `growth` | extends the copy |
//! | `persist` | makes rows and views durable, in a thread of its own |
//! | `restore_mark` | keeps the copy closed while old files are copied over it |
//! | `turned_away` | remembers a writer between its sessions, while the copy fails it |
//!
//! Invariant: the records of the folder are consistent before the first connection. A crash may leave a recorded view
//! that the region table has not accepted; the next opening accepts it. The copy gets the snapshots of a view between
//! these two steps.

mod blocks;
mod error;
pub mod executor;
pub mod growth;
mod persist;
mod restore_mark;
pub mod session;
pub mod shared_replica;
#[cfg(test)]
mod tests;
pub mod turned_away;

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use crate::drive_reads::reads_nothing;
use block_io::cache_seal;
use block_io::disk::DiskState;
use block_io::request_queue::Target;
use block_io::{Engine, EngineKind, Engines};
use disk_format::layers::{LayerList, ServedStack, Stack};
use disk_format::{
    AtPath, LastFlushFile, LockHolder, LockMode, RegionTableError, RegionTableFile, SUPERBLOCK_FILE, Store, StoreError,
    Superblock, VIEW_RECORD_FILE, keep_room_for_views, read_superblock, read_view_record, replace_view_record,
};
use model::{Checkpoint, FlushNumber, Incarnation, MemberState, NodeName, View, ViewNumber};
use process::durable::ReplaceError;
use process::locks::lock;
use replication::message::{ROWS_MAX, Request};
use replication::region::{Completeness, RegionIndex, Regions, Row};
use replication::replica::Replica;
use replication::writer::LocalCache;
use view_store::record;

pub use error::{CopyError, PersistError};
pub use executor::{DiskMemory, Ended, Executor};

/// A copy that this process has locked and opened for replication. Each opening is one incarnation of the copy.
pub struct OpenCopy {
    regions: Regions,
    incarnation: Incarnation,
    /// The engines of the file `data`.
    engines: Engines,
    /// The stack of files, once the copy has a snapshot or an origin. All requests then go to it.
    stack: OnceLock<ServedStack>,
    replica: Mutex<Replica>,
    table: Mutex<RegionTableFile>,
    /// `None` if the file could not be opened, as on a full disk.
    last_flush: Option<Mutex<LastFlushFile>>,
    disk: DiskState,
    /// What the copy was last made to have because of a view.
    has_sums: Mutex<Option<bool>>,
    /// True if the copy's view has several copies in sync.
    is_one_of_several: AtomicBool,
    /// True once the log has named the file `overwritten`.
    has_saved: AtomicBool,
    /// True once a file was missing. A file that has its name later is not the one that is open.
    has_missed_file: AtomicBool,
    /// The file `regions`, which has a [seal](cache_seal) while a kill of this process would lose no acknowledged write.
    sealed: Arc<File>,
    /// The node of the last writer before this opening.
    earlier_writer: Option<NodeName>,
    /// True if writes may be answered before the kernel has them.
    writes_behind: AtomicBool,
    /// Declared before the store, so that the file `holder` is removed before the lock is released.
    _holder: LockHolder,
    store: Store,
}

impl OpenCopy {
    /// Opens the copy in the folder `dir`, exclusively and in a new incarnation. A copy that has no region table yet
    /// gets one.
    ///
    /// Without a `kind`, it picks the engine that suits the file.
    pub fn open(dir: &Path, kind: Option<EngineKind>) -> Result<Arc<OpenCopy>, CopyError> {
        Self::open_in(dir, kind, None)
    }

    /// Opens a copy as [`open`](Self::open) does, but continues `incarnation` if one is given.
    ///
    /// That must come from a process that has just flushed and released the copy. No write is lost then, and the view
    /// need not change.
    pub fn open_in(
        dir: &Path,
        kind: Option<EngineKind>,
        incarnation: Option<Incarnation>,
    ) -> Result<Arc<OpenCopy>, CopyError> {
        restore_mark::check_ended(dir)?;
        let store = Store::open(dir, LockMode::Exclusive)?;
        let holder = LockHolder::record(dir)?;
        // Do this before a new view replaces the record in which the first release stored the writers.
        store.move_writers()?;
        let superblock = store.superblock();
        let regions = Regions::of(store.extent_bytes()?);
        let view = recorded_view(dir, superblock.id)?;
        growth::complete(&store, regions)?;
        let mut table = open_table(dir, superblock.id, &regions, view.is_some())?;
        table.keep_room();
        keep_room_for_views(dir);
        renew_rows(dir, &mut table)?;
        settle_view(dir, &mut table, view.as_ref())?;
        restore_mark::clear(dir, &mut table, view.as_ref())?;
        store.note_outdated_sums();

        let sectors = store.sector_file();
        let data = |source| CopyError::Data { path: sectors.path().to_owned(), source };
        let file = Arc::new(sectors.open(false, superblock.sector_size.bytes()).map_err(data)?);
        let is_chosen = kind.is_some();
        let kind = kind.unwrap_or_else(|| sectors.suitable_engine().0);
        let disk = DiskState::new(sectors.path().to_owned(), Some(file.clone()), false);
        let engines = Engines::new(kind, file).map_err(data)?;
        // A replica has a ring for each connection of each copy, and must not turn a writer away for lack of one.
        let engines = if is_chosen { engines } else { engines.with_fallback() };

        let incarnation = incarnation.unwrap_or_else(|| Incarnation(Uuid::new_v4()));
        let rows = table.rows().iter().map(|&bits| Row::from_bits(bits)).collect();
        let mut replica = Replica::new(regions, incarnation, view.as_ref(), rows, Checkpoint(table.checkpoint()));
        let last_flush = LastFlushFile::open(dir);
        match &last_flush {
            Ok(file) => replica.set_last_flush(file.noted()),
            Err(error) => log::warn!("{}: cannot open the file `last-flush`: {error}", dir.display()),
        }
        let copy = OpenCopy {
            regions,
            incarnation,
            engines,
            stack: OnceLock::new(),
            replica: Mutex::new(replica),
            sealed: table.file(),
            earlier_writer: view.as_ref().and_then(|view| Some(view.writer.as_ref()?.node.clone())),
            table: Mutex::new(table),
            last_flush: last_flush.ok().map(Mutex::new),
            disk,
            has_sums: Mutex::default(),
            is_one_of_several: AtomicBool::new(false),
            has_saved: AtomicBool::new(false),
            has_missed_file: AtomicBool::new(false),
            writes_behind: AtomicBool::new(false),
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
                return Err(CopyError::ViewLost {
                    dir: dir.to_owned(),
                    accepted: ViewNumber::NONE,
                    recorded: ViewNumber::NONE,
                });
            }
            _ => {}
        }
        if let Some(view) = &view {
            copy.follow_sums(view);
        }
        Ok(Arc::new(copy))
    }

    /// Gives the copy sums, or takes them away, as a view asks. After a failure the next view brings another try.
    fn follow_sums(&self, view: &View) {
        self.is_one_of_several.store(view.in_sync().count() > 1, Ordering::Relaxed);
        let Some(is_wanted) = view.upkeep.sums.filter(|is_wanted| *lock(&self.has_sums) != Some(*is_wanted)) else {
            return;
        };
        let changed = match self.stack.get() {
            Some(served) => served.stack().set_sums(is_wanted),
            None => self.store.set_sums(is_wanted, &[self.engines.file()]),
        };
        match changed {
            Ok(()) => *lock(&self.has_sums) = Some(is_wanted),
            Err(error) => log::warn!("{}: cannot change whether the copy has checksums: {error}", self.dir().display()),
        }
    }

    /// Returns the stack, and opens it at the first call. Only one thread at a time may call this.
    fn served_stack(&self) -> Result<&ServedStack, CopyError> {
        if let Some(stack) = self.stack.get() {
            return Ok(stack);
        }
        let served = ServedStack::new(Stack::above(self.engines.file(), &self.store, false)?, false);
        let served = served.map_err(|source| CopyError::Data { path: self.dir().to_owned(), source })?;
        Ok(self.stack.get_or_init(|| served))
    }

    /// Returns true while the copy merges files of deleted snapshots, or computes sums. It does so only while it is open.
    pub fn has_background_work(&self) -> bool {
        match self.stack.get() {
            Some(served) => served.stack().list().needs_merge() || served.stack().is_learning(),
            None => self.engines.file().is_learning(),
        }
    }

    /// Identity and geometry of the volume.
    pub fn superblock(&self) -> &Superblock {
        self.store.superblock()
    }

    /// The size of the largest volume that the copy can store.
    pub fn extent_bytes(&self) -> u64 {
        self.regions.size_bytes()
    }

    /// Extends the copy's files for a volume of `size_bytes`, and closes the copy.
    ///
    /// Fails with [`StoreError::DataTooShort`] for a block device that is shorter.
    pub fn lengthen(self: Arc<Self>, size_bytes: u64, completeness: Completeness) -> Result<(), CopyError> {
        growth::lengthen(&self.store, size_bytes, completeness)
    }

    /// The folder of the copy.
    pub fn dir(&self) -> &Path {
        self.store.dir()
    }

    /// Finds the next data or hole, like `lseek`. Fails with `ENXIO` if there is none, and with `EINVAL` for a block
    /// device.
    pub fn seek(&self, place: SeekFrom) -> Result<u64, Errno> {
        match self.stack.get() {
            Some(served) => served.stack().seek(place),
            None => self.engines.file().seek(place),
        }
    }

    /// The kind of the copy's I/O engines.
    pub fn engine(&self) -> Option<EngineKind> {
        self.engines.kind()
    }

    /// The copy's incarnation. It is new with each opening, unless another process of the node has handed the copy
    /// over.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Locks the replica's state machine. Hold the lock only for a call, never during disk I/O.
    pub fn replica(&self) -> MutexGuard<'_, Replica> {
        lock(&self.replica)
    }

    /// Creates an executor for the calling thread, with at most `depth` operations in flight.
    pub fn executor<T>(self: &Arc<Self>, depth: usize) -> io::Result<Executor<T>> {
        Ok(Executor::new(self.clone(), self.engines.engine(depth)?, depth))
    }

    fn layer_list(&self) -> LayerList {
        self.stack.get().map(|served| served.stack().list()).unwrap_or_default()
    }

    fn has_stack(&self) -> bool {
        self.stack.get().is_some()
    }

    /// Creates an engine of the stack. Fails if the copy has none.
    fn stack_engine(&self, depth: usize) -> io::Result<Box<dyn Engine>> {
        self.stack.get().ok_or(Errno::INVAL)?.engine(&self.engines, depth)
    }

    /// Makes rows, a checkpoint and a view durable, for the replica's action `Persist`. The caller passes the result on
    /// to the [`Replica`].
    ///
    /// It waits for the disk, so the replica must not be locked meanwhile. The error tells whether the copy has to be
    /// opened again.
    pub fn persist(
        &self,
        rows: &[(RegionIndex, Row)],
        checkpoint: Option<Checkpoint>,
        view: Option<&View>,
    ) -> Result<(), PersistError> {
        let rows: Vec<(u32, u64)> = rows.iter().map(|(region, row)| (region.0, row.to_bits())).collect();
        let mut table = lock(&self.table);
        if checkpoint.is_some() || view.is_some() {
            self.check_not_restored(&table, &rows, view)?;
        }
        // The same checkpoint again comes from a probe or a resync, so the volume is about to depend on this copy.
        let is_repeated = checkpoint == Some(Checkpoint(table.checkpoint()));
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
                table.set_accepted(view.number.0, &rows).map_err(CopyError::from)?;
                if view.members.iter().any(|member| member.state == MemberState::InSync(self.incarnation)) {
                    self.renew_seal(&self.replica());
                }
            }
            None if checkpoint.is_some() => {}
            None => {
                let dir = self.dir().to_owned();
                table.set_rows(&rows).map_err(|source| CopyError::Rows { dir, source })?;
            }
        }
        if is_repeated {
            self.check_paths()?;
            self.check_reads()?;
        }
        Ok(())
    }

    /// Fails if files of an earlier time have taken the place of the copy's. Its next opening then shows how old they are.
    fn check_not_restored(
        &self,
        table: &RegionTableFile,
        rows: &[(u32, u64)],
        view: Option<&View>,
    ) -> Result<(), PersistError> {
        let is_row_overwritten = rows.first().is_some_and(|(region, _)| table.is_row_overwritten(*region));
        if table.is_overwritten() || is_row_overwritten {
            restore_mark::set(self.dir());
            return Err(CopyError::Overwritten { dir: self.dir().to_owned() }.into());
        }
        if self.has_missed_file() && !self.has_unlinked_files() {
            restore_mark::remove(self.dir());
        }
        if self.has_replaced_file() {
            // The open files of a copy in sync may be all that is left of the newest writes, so only the writer gives it up.
            let own_state = MemberState::InSync(self.incarnation);
            if view.is_none_or(|view| view.members.iter().any(|member| member.state == own_state)) {
                if !self.has_rescued_files() {
                    restore_mark::set(self.dir());
                }
                return Ok(());
            }
            restore_mark::set_behind(self.dir());
            return Err(CopyError::Overwritten { dir: self.dir().to_owned() }.into());
        }
        // A view is recorded by its path, and would land among the other files.
        if view.is_some()
            && matches!(self.store.check_identity(), Err(StoreError::Replaced { .. }))
            && let Err(error @ PersistError::Final(_)) = self.check_paths()
        {
            return Err(error);
        }
        Ok(())
    }

    /// Whether another file has the name of an open one in the copy's folder, as after `rsync`.
    fn has_replaced_file(&self) -> bool {
        let has_replaced_layer = || self.stack.get().is_some_and(|served| served.stack().has_unlinked_layer());
        let is_replaced = self.store.has_replaced_file(&self.sealed) || has_replaced_layer();
        // A file that was missing first has been put back on purpose.
        is_replaced
            && !self.has_missed_file()
            && self.store.has_files_in_own_folder(&self.layer_list(), self.extent_bytes())
    }

    /// Lets the copy answer so many bytes of writes before its drive has them.
    pub fn write_behind(&self, bytes_max: u64) {
        self.writes_behind.store(true, Ordering::Relaxed);
        self.replica().write_behind(bytes_max);
    }

    /// Whether the copy was last in sync within a writer's process on this `node`, and has lost no write since.
    pub fn cache(&self, node: &NodeName) -> LocalCache {
        // A replica of 0.9.0 leaves the seal in place when a writer on another node follows.
        if self.earlier_writer.as_ref() != Some(node) || !cache_seal::is_set(&self.sealed) {
            return LocalCache::MaybeLost;
        }
        let has_checksums = match self.stack.get() {
            Some(served) => served.stack().top_has_checksums(),
            None => self.engines.file().sums_writes(),
        };
        if has_checksums { LocalCache::KeptWithChecksums } else { LocalCache::Kept }
    }

    /// Sets or clears the seal, when a view names this incarnation and when the copy fails.
    fn renew_seal(&self, replica: &Replica) {
        let may_lose_writes = replica.has_failed() || self.writes_behind.load(Ordering::Relaxed);
        let renewed = if may_lose_writes { cache_seal::clear(&self.sealed) } else { cache_seal::set(&self.sealed) };
        if let Err(error) = renewed {
            log::debug!("{}: the seal stays as it is: {error}", self.dir().display());
        }
    }

    /// Whether a probe has found a file deleted. Closing the copy frees the data of that file.
    pub fn has_missed_file(&self) -> bool {
        self.has_missed_file.load(Ordering::Relaxed)
    }

    /// Whether a file of the copy is missing, cut, replaced or written over. This changes nothing, and only a probe gives the copy up.
    pub fn has_unlinked_files(&self) -> bool {
        let list = self.layer_list();
        let has_failed = self.store.check_paths_of_copy(&list, self.extent_bytes()).is_err();
        // A snapshot or a merge may have changed the files meanwhile.
        (has_failed && self.layer_list() == list)
            // A change of the table may hang, and checks this itself.
            || self.table.try_lock().is_ok_and(|table| table.is_overwritten())
            || self.store.has_replaced_file(&self.sealed)
            || self.stack.get().is_some_and(|served| served.stack().has_unlinked_layer())
    }

    /// Whether the copy checks no reads until it is opened again, because its drive has failed on checksums.
    pub fn has_given_sums_up(&self) -> bool {
        match self.stack.get() {
            Some(served) => served.stack().has_given_sums_up(),
            None => self.engines.file().has_given_sums_up(),
        }
    }

    /// Fails if the copy's files are gone.
    fn check_paths(&self) -> Result<(), PersistError> {
        if self.has_replaced_file() {
            return Err(PersistError::Unlinked(StoreError::Replaced { path: self.dir().to_owned() }));
        }
        let error = match self.store.check_paths_of_copy(&self.layer_list(), self.extent_bytes()) {
            Ok(()) | Err(StoreError::Replaced { .. }) if self.has_missed_file() => self.error_after_return(),
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        let is_incomplete = self.has_missed_file() && !matches!(error, StoreError::Replaced { .. });
        if self.has_missed_file() && !is_incomplete && self.has_rescued_files() {
            restore_mark::remove(self.dir());
        }
        if !error.is_missing_file() && !is_incomplete {
            return Err(CopyError::from(error).into());
        }
        if !self.has_missed_file.swap(true, Ordering::Relaxed) {
            // The file that takes the place of the missing one may be of any age.
            if self.is_one_of_several.load(Ordering::Relaxed) && self.store.is_in_own_folder() {
                restore_mark::set(self.dir());
            }
            log::error!(
                "{error}. If no other copy is left, stop nothing: the deleted data is still open in /proc/{}/fd",
                std::process::id()
            );
        }
        Err(PersistError::Unlinked(error))
    }

    /// Whether the deleted files with sectors were put back from their open descriptors, and so have every write.
    fn has_rescued_files(&self) -> bool {
        let layers = self.stack.get().map_or(AtPath::OpenFile, |served| served.stack().layers_at_paths());
        self.store.data_at_path().max(layers) == AtPath::Duplicate
    }

    /// The error of a copy whose missing files have come back: what it still lacks, or else that it is replaced.
    fn error_after_return(&self) -> StoreError {
        for path in [SUPERBLOCK_FILE, VIEW_RECORD_FILE].map(|name| self.dir().join(name)) {
            if let Err(source) = path.metadata() {
                return StoreError::Io { action: "examine", path, source };
            }
        }
        let path = self.store.sector_file().path().to_owned();
        let size_bytes = self.extent_bytes();
        if let Ok(data) = path.metadata()
            && data.is_file()
            && data.len() < size_bytes
        {
            return StoreError::DataTooShort { path, length_bytes: data.len(), size_bytes };
        }
        StoreError::Replaced { path: self.dir().to_owned() }
    }

    /// Fails if the copy's drive cannot read. A read of sectors may meet a hole, and not show that.
    ///
    /// Beside other copies, it also fails if reads are not checked any more. The next opening checks them again.
    fn check_reads(&self) -> Result<(), CopyError> {
        let is_unchecked = self.is_one_of_several.load(Ordering::Relaxed) && self.has_given_sums_up();
        if is_unchecked || reads_nothing(self.dir()) {
            return Err(CopyError::Data { path: self.dir().to_owned(), source: Errno::IO.into() });
        }
        Ok(())
    }

    /// Notes the last flush, for the replica's action `NoteFlush`. After a failure the copy merely looks older than it is.
    fn note_flush(&self, flush: FlushNumber) {
        if let Some(file) = &self.last_flush
            && let Err(error) = lock(file).note(flush)
        {
            log::debug!("{}: cannot write the file `last-flush`: {error}", self.dir().display());
        }
    }

    /// Stores a view in `view.json`, and gives the copy the view's snapshots and origin.
    fn record(&self, view: &View) -> Result<(), PersistError> {
        // Check first that the copy can follow the view. With such a view on record, it would never open again.
        let list = self.layer_list();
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
        self.follow_sums(view);
        Ok(())
    }

    /// Returns true if a request that was sent in `view` lies within the volume.
    ///
    /// Check this before the replica gets the request, and answer other requests with `EINVAL`.
    pub fn covers(&self, view: ViewNumber, request: &Request) -> bool {
        match *request {
            Request::Write { offset, len, .. }
            | Request::Read { offset, len, .. }
            | Request::Digest { offset, len, .. }
            | Request::Save { offset, len, .. }
            | Request::Prove { offset, len, .. }
            | Request::Lose { offset, len, .. }
            | Request::Hide { offset, len, .. }
            | Request::Recall { offset, len, .. } => self.has_range(offset, len.into()),
            Request::Extents { offset, len } | Request::Zero { offset, len, .. } => self.has_range(offset, len),
            Request::Rows { first, count } => {
                let end = first.0.checked_add(count);
                (1..=ROWS_MAX).contains(&count) && end.is_some_and(|end| end <= self.regions.count())
            }
            Request::Settle { ref regions, .. } => {
                regions.iter().all(|(region, written)| region.0 < self.regions.count() && written.view() <= view)
            }
            Request::Accept(ref view) => {
                let has_same_regions = Regions::of(view.size_bytes).region_bytes() == self.regions.region_bytes();
                view.volume == self.superblock().id && view.size_bytes <= self.regions.size_bytes() && has_same_regions
            }
            Request::Flush | Request::Ping => true,
        }
    }

    /// Makes everything that was written durable, at the end of service. Fails, too, if an earlier sync has failed.
    pub fn sync(&self) -> io::Result<()> {
        self.disk.sync()?;
        if let Some(served) = self.stack.get() {
            served.stack().sync()?;
            served.stack().close_zones();
        }
        Ok(())
    }

    fn has_range(&self, offset: u64, len: u64) -> bool {
        let sector = u64::from(self.superblock().sector_size.bytes());
        let Some(end) = offset.checked_add(len) else { return false };
        len > 0 && offset.is_multiple_of(sector) && len.is_multiple_of(sector) && end <= self.regions.size_bytes()
    }
}

impl Target for OpenCopy {
    fn disk(&self) -> &DiskState {
        &self.disk
    }

    fn has_steady_memory(&self) -> bool {
        true
    }
}

/// Reads the view that the copy in `dir` has recorded. `None` if it has never accepted one.
///
/// A view of the first release gets its missing size from the superblock. Fails if the record is unreadable or belongs
/// to another volume.
pub fn recorded_view(dir: &Path, volume: Uuid) -> Result<Option<View>, CopyError> {
    let Some(record) = read_view_record(dir)? else { return Ok(None) };
    let view = record::parse(&record, volume);
    let view = view.map_err(|damage| CopyError::ViewRecord { dir: dir.to_owned(), damage })?;
    Ok(Some(if view.size_bytes == 0 { view.sized(read_superblock(dir)?.size_bytes) } else { view }))
}

/// Stores a view in `view.json`. The region table has to accept it afterwards.
pub fn record_view(dir: &Path, view: &View) -> Result<(), CopyError> {
    Ok(replace_view_record(dir, &record::render(view)).map_err(StoreError::from)?)
}

/// Opens the region table, or creates it for a volume that was not replicated before. A copy that has accepted a view
/// must have its table: a new one would say that the copy has no newer writes than the others, and they would not be
/// resynced.
fn open_table(dir: &Path, volume: Uuid, regions: &Regions, accepted: bool) -> Result<RegionTableFile, CopyError> {
    match RegionTableFile::open(dir, volume, regions.region_bytes(), regions.count()) {
        Err(RegionTableError::Missing { .. }) if !accepted => {
            Ok(RegionTableFile::create(dir, volume, regions.region_bytes(), regions.count())?)
        }
        opened => Ok(opened?),
    }
}

/// Converts the rows of a copy from the first release to the present encoding. A crash may leave rows of both kinds.
fn renew_rows(dir: &Path, table: &mut RegionTableFile) -> Result<(), CopyError> {
    let mut changed = Vec::new();
    for (region, &stored) in table.rows().iter().enumerate() {
        let renewed = Row::from_stored(stored).to_bits();
        if renewed != stored {
            changed.push((region as u32, renewed));
        }
    }
    table.set_rows(&changed).map_err(|source| CopyError::Rows { dir: dir.to_owned(), source })
}

/// Completes the acceptance of a view that a crash has left recorded, but not in the region table.
///
/// As the replica would have done, it carries the intents over: those regions may differ from other copies in the new
/// view, too.
fn settle_view(dir: &Path, table: &mut RegionTableFile, view: Option<&View>) -> Result<(), CopyError> {
    let recorded = match view {
        Some(view) => view.number,
        None => ViewNumber::NONE,
    };
    let accepted = table.accepted();
    if recorded.0 < accepted {
        return Err(CopyError::ViewLost { dir: dir.to_owned(), accepted: ViewNumber(accepted), recorded });
    }
    if recorded.0 > accepted
        && let Some(view) = view
    {
        // The crash may have come before the file's name was durable.
        record_view(dir, view)?;
        let marked = Row { written: recorded.into(), intent: true }.to_bits();
        let mut rows = Vec::new();
        for (region, &bits) in table.rows().iter().enumerate() {
            if Row::from_bits(bits).intent {
                rows.push((region as u32, marked));
            }
        }
        table.set_accepted(recorded.0, &rows)?;
    }
    Ok(())
}
