//! The stack of files of a copy, in the process that holds the copy's lock: its snapshots, and blocking reads.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::chunks::Chunks;
use super::file::LayerFile;
use super::files::Files;
use super::list::LayerList;
use super::merge::Merge;
use super::{SnapshotError, chunk_parts, folder};
use crate::reserve::Reserve;
use crate::{AtPath, Store, StoreError, read_view_record, sums};
use block_io::blocking::Blocking;
use block_io::buffer::{BUFFER_ALIGN, Scratch};
use block_io::file::BlockFile;
use block_io::holes::is_zero;
use block_io::segments::{Cursor, Segment, total};
use block_io::sums::OnUnproven;
use block_io::sums::sum_of;
use block_io::{LayerAccess, Operation};
use model::{Layer, Origin, SNAPSHOTS_MAX, Snapshot, SnapshotName, View};
use process::locks::lock;

/// The open files of a copy with snapshots.
///
/// Any thread may call its methods, which block until the disk has answered. Ranges must be whole sectors within the
/// copy, and memory must be aligned for direct I/O.
pub struct Stack {
    pub(super) dir: PathBuf,
    pub(super) current: Mutex<Current>,
    pub(super) chunks: Chunks,
    pub(super) reserve: Reserve,
    /// Locked for writing during a step of a merge, and for reading by all other code that changes marks.
    pub(super) merging: RwLock<()>,
    /// Held while the list changes.
    pub(super) listing: Mutex<()>,
    /// Counts the guest's requests. A merge slows down while the count grows.
    pub(super) requests: AtomicU64,
}

/// The files and the merge progress that a request works with. A clone of it stays valid while the request is in its
/// chunk.
#[derive(Clone)]
pub(super) struct Current {
    pub(super) files: Arc<Files>,
    pub(super) merge: Merge,
}

impl Stack {
    /// Opens the files of a copy: only `data` if it has no snapshots. The caller must hold the copy's lock as long as
    /// it uses the stack.
    pub fn open(store: &Store, read_only: bool) -> Result<Stack, StoreError> {
        Self::open_with(store, read_only, None)
    }

    /// Opens the files as [`open`](Self::open) does, in a process that has `data` open for its engines.
    pub fn above(data: &Arc<BlockFile>, store: &Store, read_only: bool) -> Result<Stack, StoreError> {
        Self::open_with(store, read_only, Some(data))
    }

    fn open_with(store: &Store, read_only: bool, data: Option<&Arc<BlockFile>>) -> Result<Stack, StoreError> {
        let files = loop {
            let list = store.layers()?;
            let opened =
                folder::open(store.dir(), store.superblock().sector_size, list.clone(), list.0.len(), read_only, data);
            // A caller that only tests whether the files open may race with the end of a merge. Then try again.
            if opened.is_ok() || store.layers()? == list {
                break opened?;
            }
        };
        if read_view_record(store.dir())?.is_none() {
            // Without copies there is no resync, so only the top file and the files of a merge can have unsynced
            // changes. Syncing all files would stall the guest at each snapshot.
            let is_merged_into = |file: usize| files.list.0[file].snapshot.is_none();
            for (file, open) in files.open.iter().enumerate().take(files.top()) {
                let is_merged_down = file > 0 && is_merged_into(file - 1);
                if !is_merged_into(file) && !is_merged_down {
                    open.assume_synced();
                }
            }
        }
        Ok(Stack {
            dir: store.dir().to_owned(),
            current: Mutex::new(Current { files: Arc::new(files), merge: Merge::default() }),
            chunks: Chunks::default(),
            reserve: Reserve::of(store.dir()),
            merging: RwLock::default(),
            listing: Mutex::default(),
            requests: AtomicU64::new(0),
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn list(&self) -> LayerList {
        self.now().files.list.clone()
    }

    /// Takes a snapshot of a volume without copies. Does nothing if the name exists. No write may be in flight.
    pub fn take(&self, name: &SnapshotName, taken_s: u64, size_bytes: u64) -> Result<(), SnapshotError> {
        let list = self.list();
        let mut snapshots = list.snapshots();
        if list.find(name).is_some() {
            return Ok(());
        }
        if snapshots.len() >= SNAPSHOTS_MAX {
            return Err(SnapshotError::TooMany);
        }
        snapshots.push(Snapshot {
            layer: Layer(list.top().0 + 1),
            name: name.clone(),
            taken_s,
            size_bytes,
            committed: None,
        });
        self.adopt(&snapshots)
    }

    /// [Hides](Snapshot::hide) a snapshot of a volume without copies. Does nothing if the name is unknown.
    pub fn hide(&self, name: &SnapshotName) -> Result<(), SnapshotError> {
        let mut snapshots = self.list().snapshots();
        for snapshot in &mut snapshots {
            if snapshot.name == *name {
                snapshot.hide();
            }
        }
        self.adopt(&snapshots)
    }

    /// Deletes a snapshot of a volume without copies, and leaves its file to be merged. Does nothing if the name is
    /// unknown.
    pub fn delete(&self, name: &SnapshotName) -> Result<(), SnapshotError> {
        let mut snapshots = self.list().snapshots();
        snapshots.retain(|snapshot| snapshot.name != *name);
        self.adopt(&snapshots)
    }

    /// Durably changes the copy to have exactly `snapshots`. Each new snapshot contains everything written so far.
    ///
    /// After an error it is unknown whether the old or the new list is stored, so the stack must not be written any
    /// more.
    pub fn adopt(&self, snapshots: &[Snapshot]) -> Result<(), SnapshotError> {
        self.change_list(|list| list.changed(&self.dir, snapshots, list.origin()))
    }

    /// Durably changes the copy to have the snapshots and the origin of `view`.
    pub fn follow(&self, view: &View) -> Result<(), SnapshotError> {
        self.change_list(|list| list.changed(&self.dir, &view.snapshots, view.origin.as_deref()))
    }

    /// Syncs `data`, and records that the origin has been copied up to `filled_bytes`. For a clone without copies.
    pub fn note_filled(&self, filled_bytes: u64) -> Result<(), SnapshotError> {
        self.now().files.open[0].sync().map_err(StoreError::io(&self.dir, "flush"))?;
        self.change_list(|list| {
            let mut origin = list.origin().cloned();
            if let Some(Origin { filled_bytes: recorded, size_bytes, .. }) = &mut origin {
                *recorded = filled_bytes.clamp(*recorded, *size_bytes);
            }
            list.changed(&self.dir, &list.snapshots(), origin.as_ref())
        })
    }

    /// Drops the origin of a clone without copies if the fill is complete, and leaves its first file to be merged.
    pub fn drop_origin(&self) -> Result<(), SnapshotError> {
        self.change_list(|list| {
            list.changed(&self.dir, &list.snapshots(), list.origin().filter(|origin| !origin.is_filled()))
        })?;
        if self.now().files.list.origin().is_none() {
            // The link to the origin is ignored without the record, so a failure to remove it does no harm.
            let _ = std::fs::remove_file(crate::origin_link(&self.dir));
        }
        Ok(())
    }

    /// Replaces the list by the result of `change`: syncs the stack, creates the new files, and then stores the list.
    fn change_list(
        &self,
        change: impl FnOnce(&LayerList) -> Result<LayerList, SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let _listing = lock(&self.listing);
        let mut files = Files::clone(&self.now().files);
        let list = change(&files.list)?;
        if list == files.list {
            return Ok(());
        }
        if !list.is_valid() {
            return Err(SnapshotError::TooManyMerges);
        }
        let new = &list.0[files.list.0.len()..];
        if !new.is_empty() {
            self.sync().map_err(StoreError::io(&self.dir, "flush"))?;
            self.close_zones();
        }
        for entry in new {
            let file = folder::begin(&self.dir, entry.layer, &files)?;
            files.open.push(Arc::new(file));
        }
        folder::store_list(&self.dir, &list)?;
        lock(&self.current).files = Arc::new(Files { list, ..files });
        Ok(())
    }

    /// Reads the disk as its guest sees it. Sectors that only a clone's origin contains get the
    /// [`LACKING`](super::LACKING) pattern.
    ///
    /// Fails with `EIO` for sectors that depend on damaged marks.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        for (chunk, part) in chunk_parts(offset..offset + bytes.len() as u64) {
            // Enter before getting the files. Older ones may skip `data`, into which a merge has moved the chunk since.
            let _entered = self.chunks.enter(chunk);
            let bytes = &mut bytes[(part.start - offset) as usize..(part.end - offset) as usize];
            self.now().files.read_disk(part.start, bytes)?;
        }
        Ok(())
    }

    /// Reads one layer alone: zeros where it lacks a sector, and the [`CLEARED`](super::CLEARED) pattern where it hides
    /// lower layers.
    ///
    /// Fails with `EINVAL` if there is no such layer, and with `EIO` for sectors that depend on damaged marks.
    pub fn read_layer(&self, layer: Layer, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let files = self.now().files;
        let own = files.of_layer(layer).ok_or(Errno::INVAL)?;
        files.read(own, offset, bytes, |chunk| self.chunks.enter(chunk))
    }

    /// Reads one layer as [`read_layer`](Self::read_layer) does, with its unproven blocks.
    pub fn read_unproven(&self, layer: Layer, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let files = self.now().files.with_unproven();
        let own = files.of_layer(layer).ok_or(Errno::INVAL)?;
        files.read(own, offset, bytes, |chunk| self.chunks.enter(chunk))
    }

    /// The open files that make up a layer: more than one while a merge is due.
    pub fn files_of(&self, layer: Layer) -> Vec<Arc<BlockFile>> {
        let files = self.now().files;
        files.open[files.of_layer(layer).unwrap_or_default()].iter().map(|file| file.sectors.clone()).collect()
    }

    /// Whether the path of an open layer leads to another file, or to none. A merge deletes its own files.
    pub fn has_unlinked_layer(&self) -> bool {
        let files = self.now().files;
        let is_unlinked = |file: &Arc<LayerFile>| {
            let Ok(open) = rustix::fs::fstat(&*file.sectors) else { return false };
            match rustix::fs::stat(folder::sectors_path(&self.dir, file.layer)) {
                Ok(named) => named.st_dev != open.st_dev || named.st_ino != open.st_ino,
                Err(error) => error == Errno::NOENT,
            }
        };
        let mut lasting = files.open.iter().skip(1).filter(|file| !files.list.takes_part_in_merge(file.layer));
        lasting.any(is_unlinked) && Arc::ptr_eq(&files, &self.now().files)
    }

    /// Whether closing the stack would free the sectors or the marks of a layer above the lowest one.
    pub fn has_deleted_layer(&self) -> bool {
        let files = self.now().files;
        // A merge takes its file off the list before it deletes that file.
        files.open.iter().skip(1).any(|file| file.is_deleted()) && Arc::ptr_eq(&files, &self.now().files)
    }

    /// What the paths of the open layers above the lowest one lead to, at worst.
    pub fn layers_at_paths(&self) -> AtPath {
        let files = self.now().files;
        let at_path = |file: &Arc<LayerFile>| AtPath::of(&*file.sectors, &folder::sectors_path(&self.dir, file.layer));
        files.open.iter().skip(1).map(at_path).max().unwrap_or(AtPath::OpenFile)
    }

    /// Changes what all files make of unproven blocks.
    pub fn set_on_unproven(&self, on_unproven: OnUnproven) {
        for file in &self.now().files.open {
            file.sectors.set_on_unproven(on_unproven);
        }
    }

    /// The sum that a block of a layer is meant to have. `None` unless one file's block alone makes up that of the layer.
    pub fn kept_sum(&self, layer: Layer, offset: u64) -> Option<u32> {
        let files = self.now().files;
        let own = &files.open[files.of_layer(layer)?];
        let block = offset..offset + super::BLOCK_BYTES;
        let mut with_data = Vec::new();
        for file in own.iter().rev() {
            let marks = file.marks_of(offset / super::CHUNK_BYTES).ok()?;
            let mut unmarked = marks;
            unmarked.unmark(super::blocks(&block));
            if marks != unmarked {
                return None;
            }
            if file.has_data(&block).ok()? {
                with_data.push(file);
            }
        }
        let highest = with_data.first().copied().or(own.last())?;
        // While a merge waits, a lower file shows through the empty sectors of the highest one.
        if with_data.len() > 1 && highest.read_unchecked(offset).ok()?.chunks(files.sector_bytes).any(is_zero) {
            return None;
        }
        let kept = highest.sectors.kept_sum(offset)?;
        // The damage may be a stray write into a hole, through which a lower file is meant to show.
        let is_meant_as_hole = kept == sum_of(&[]);
        if with_data.len() > 1 && is_meant_as_hole { None } else { Some(kept) }
    }

    /// Makes all completed changes durable.
    ///
    /// After a failure all later calls fail, too, unless the cause was a full disk.
    pub fn sync(&self) -> io::Result<()> {
        let files = self.now().files;
        files.sync(files.all())
    }

    /// Closes the zones of all files: see [`BlockFile::close_zones`].
    pub fn close_zones(&self) {
        for file in &self.now().files.open {
            file.sectors.close_zones();
        }
    }

    /// Whether the sums of some file are being computed.
    pub fn is_learning(&self) -> bool {
        self.now().files.open.iter().any(|file| file.sectors.is_learning())
    }

    /// See [`BlockFile::has_given_sums_up`].
    pub fn has_given_sums_up(&self) -> bool {
        self.now().files.open.iter().any(|file| file.sectors.has_given_sums_up())
    }

    /// Gives the copy sums, or takes them away: see [`Store::set_sums`].
    pub fn set_sums(&self, is_wanted: bool) -> Result<(), StoreError> {
        let _listing = lock(&self.listing);
        let files = self.now().files;
        let open: Vec<&BlockFile> = files.open.iter().map(|file| &*file.sectors).collect();
        sums::set(&self.dir, is_wanted, &open)
    }

    /// Finds the next data or hole, like `lseek`. Discarded ranges may count as data. Fails with `ENXIO` if no data
    /// follows.
    pub fn seek(&self, place: SeekFrom) -> Result<u64, Errno> {
        self.now().files.seek(place).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
    }

    /// Returns the present files and merge progress.
    pub(super) fn now(&self) -> Current {
        lock(&self.current).clone()
    }

    pub(super) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Builds the maps of the chunks in `range`, so that later reads there can take the fast path.
    fn make_maps(&self, range: Range<u64>) -> io::Result<()> {
        for (chunk, _) in chunk_parts(range) {
            let _entered = self.chunks.enter(chunk);
            self.chunks.make_map(&self.now().files, chunk)?;
        }
        Ok(())
    }
}

impl Blocking for Stack {
    unsafe fn perform(&self, operation: Operation, segments: &[Segment]) -> Result<(), block_io::Errno> {
        // The memory of a request to a layer is never the guest's, so it needs no private copy.
        if let (Operation::Layer { layer, offset, access: LayerAccess::Write, .. }, [memory]) = (operation, segments)
            && memory.is_aligned(BUFFER_ALIGN, 1)
        {
            // SAFETY: the caller keeps the memory readable, and nothing writes to it meanwhile.
            let bytes = unsafe { std::slice::from_raw_parts(memory.base, memory.len) };
            return Ok(self.write_layer(Layer(layer), offset, bytes)?);
        }
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes(total(segments));
        let is_read = matches!(operation, Operation::Read { .. } | Operation::Layer { access: LayerAccess::Read, .. });
        if !is_read {
            // SAFETY: the caller keeps the segments readable, and `bytes` is as long as they are.
            unsafe { Cursor::default().gather(segments, bytes.as_mut_ptr(), bytes.len()) };
        }
        match operation {
            Operation::Read { offset } => {
                self.make_maps(offset..offset + bytes.len() as u64)?;
                self.read(offset, bytes)?;
            }
            Operation::Write { offset, durable } => {
                self.write(offset, bytes)?;
                if durable {
                    self.sync()?;
                }
            }
            Operation::Sync => self.sync()?,
            Operation::Zero { offset, len, .. } => {
                match self.zero(offset..offset + len).map_err(block_io::Errno::from) {
                    // The queue would conclude that the disk cannot punch holes, and drop all later discards.
                    Err(errno) if errno.is_unsupported() => return Err(block_io::Errno(libc::EIO)),
                    zeroed => zeroed?,
                }
            }
            Operation::Layer { layer, offset, len, access } => match access {
                LayerAccess::Read => self.read_layer(Layer(layer), offset, bytes)?,
                LayerAccess::Write => self.write_layer(Layer(layer), offset, bytes)?,
                LayerAccess::Hide => self.hide_in_layer(Layer(layer), offset..offset + u64::from(len))?,
                LayerAccess::Remove => self.remove_from_layer(Layer(layer), offset..offset + u64::from(len))?,
            },
        }
        if is_read {
            // SAFETY: the caller keeps the segments writable, and `bytes` is as long as they are.
            unsafe { Cursor::default().scatter(segments, bytes.as_ptr(), bytes.len()) };
        }
        Ok(())
    }
}
