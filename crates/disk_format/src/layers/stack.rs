//! The files of a copy with snapshots, for the process that has its lock.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::chunks::Chunks;
use super::files::Files;
use super::list::LayerList;
use super::merge::Merge;
use super::{SnapshotError, chunk_parts, folder};
use crate::reserve::Reserve;
use crate::{Store, StoreError, read_view_record};
use block_io::blocking::Blocking;
use block_io::buffer::Scratch;
use block_io::segments::{Cursor, Segment, total};
use block_io::{LayerAccess, Operation};
use model::{Layer, Origin, SNAPSHOTS_MAX, Snapshot, SnapshotName, View};
use process::locks::lock;

/// Any thread may call it, and waits for the disk. Ranges are whole sectors within the copy, and memory is aligned for direct I/O.
pub struct Stack {
    pub(super) dir: PathBuf,
    pub(super) current: Mutex<Current>,
    pub(super) chunks: Chunks,
    pub(super) reserve: Reserve,
    /// Locked for writing during a step of a merge, and for reading while marks change otherwise.
    pub(super) merging: RwLock<()>,
    /// Held while the list changes.
    pub(super) listing: Mutex<()>,
    /// Counts the guest's requests, by which a merge finds its pace.
    pub(super) requests: AtomicU64,
}

/// What a request needs to know. It holds for as long as the request has entered its chunk.
#[derive(Clone)]
pub(super) struct Current {
    pub(super) files: Arc<Files>,
    pub(super) merge: Merge,
}

impl Stack {
    /// Opens the files of a copy whose lock the caller has and keeps. Without snapshots that is only `data`.
    pub fn open(store: &Store, read_only: bool) -> Result<Stack, StoreError> {
        let files = loop {
            let list = store.layers()?;
            let opened =
                folder::open(store.dir(), store.superblock().sector_size, list.clone(), list.0.len(), read_only);
            // For a caller that only wants to see whether it can open them, a merge may have ended meanwhile.
            if opened.is_ok() || store.layers()? == list {
                break opened?;
            }
        };
        if read_view_record(store.dir())?.is_none() {
            // Only a resync writes to the others. To sync all would hold the guest at each snapshot.
            let is_merged = |file: usize| files.list.0.get(file).is_some_and(|entry| entry.snapshot.is_none());
            let settled = (0..files.top()).filter(|&file| !is_merged(file) && !is_merged(file.wrapping_sub(1)));
            settled.for_each(|file| files.open[file].assume_synced());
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

    /// Takes a snapshot of a volume in one folder, unless one has the name. No write may be in flight.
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

    /// [Hides](Snapshot::hide) a snapshot of a volume in one folder, if there is one of the name.
    pub fn hide(&self, name: &SnapshotName) -> Result<(), SnapshotError> {
        let mut snapshots = self.list().snapshots();
        snapshots.iter_mut().filter(|snapshot| snapshot.name == *name).for_each(Snapshot::hide);
        self.adopt(&snapshots)
    }

    /// Deletes a snapshot of a volume in one folder, if there is one of the name. Its file is left to be merged.
    pub fn delete(&self, name: &SnapshotName) -> Result<(), SnapshotError> {
        let mut snapshots = self.list().snapshots();
        snapshots.retain(|snapshot| snapshot.name != *name);
        self.adopt(&snapshots)
    }

    /// Makes the copy have exactly these snapshots, durably. New ones have everything that was written so far.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`]. The old list or the new one is stored then, so the stack must not be written any more.
    pub fn adopt(&self, snapshots: &[Snapshot]) -> Result<(), SnapshotError> {
        self.change_list(|list| list.changed(&self.dir, snapshots, list.origin()))
    }

    /// Makes the copy have the snapshots and the origin of a view.
    pub fn follow(&self, view: &View) -> Result<(), SnapshotError> {
        self.change_list(|list| list.changed(&self.dir, &view.snapshots, view.origin.as_deref()))
    }

    /// Notes durably that a clone in one folder has all of its origin below a byte.
    pub fn note_filled(&self, filled_bytes: u64) -> Result<(), SnapshotError> {
        self.now().files.open[0].sync().map_err(StoreError::io(&self.dir, "flush"))?;
        self.change_list(|list| {
            let filled = |origin: &Origin| {
                let filled_bytes = filled_bytes.clamp(origin.filled_bytes, origin.size_bytes);
                Origin { filled_bytes, ..origin.clone() }
            };
            list.changed(&self.dir, &list.snapshots(), list.origin().map(filled).as_ref())
        })
    }

    /// Drops the origin of a clone in one folder, if that is filled. Its first file is left to be merged.
    pub fn drop_origin(&self) -> Result<(), SnapshotError> {
        self.change_list(|list| {
            list.changed(&self.dir, &list.snapshots(), list.origin().filter(|origin| !origin.is_filled()))
        })?;
        if self.now().files.list.origin().is_none() {
            // It means nothing without the record.
            let _ = std::fs::remove_file(crate::origin_link(&self.dir));
        }
        Ok(())
    }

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
        }
        for entry in new {
            let file = folder::begin(&self.dir, entry.layer, &files)?;
            files.open.push(Arc::new(file));
        }
        folder::store_list(&self.dir, &list)?;
        lock(&self.current).files = Arc::new(Files { list, ..files });
        Ok(())
    }

    /// Reads the disk as its guest sees it. Sectors that a clone lacks have the [`LACKING`](super::LACKING) pattern.
    ///
    /// # Errors
    ///
    /// The operating system's, and `EIO` for sectors that depend on damaged marks. So for all that follows.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        chunk_parts(offset..offset + bytes.len() as u64).try_for_each(|(chunk, part)| {
            // First this: older files may leave `data` out, into which a merge has moved the chunk since.
            let _entered = self.chunks.enter(chunk);
            let bytes = &mut bytes[(part.start - offset) as usize..(part.end - offset) as usize];
            self.now().files.read_disk(part.start, bytes)
        })
    }

    /// Reads what one layer has: zeros where it lacks a sector, and the pattern where it hides those below.
    ///
    /// # Errors
    ///
    /// `EINVAL` if there is no such layer.
    pub fn read_layer(&self, layer: Layer, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let files = self.now().files;
        files.read(files.of_layer(layer).ok_or(Errno::INVAL)?, offset, bytes, |chunk| self.chunks.enter(chunk))
    }

    /// Makes all changes durable that have ended.
    ///
    /// # Errors
    ///
    /// The operating system's. All later calls fail, too, unless it only lacked room.
    pub fn sync(&self) -> io::Result<()> {
        self.now().files.open.iter().try_for_each(|file| file.sync())
    }

    /// Finds the data or the hole that follows a byte. Discarded ranges may count as data.
    ///
    /// # Errors
    ///
    /// `ENXIO` if there is none.
    pub fn seek(&self, place: SeekFrom) -> Result<u64, Errno> {
        self.now().files.seek(place).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
    }

    pub(super) fn now(&self) -> Current {
        lock(&self.current).clone()
    }

    pub(super) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Has later reads of the range go straight to the right files.
    fn make_maps(&self, range: Range<u64>) -> io::Result<()> {
        chunk_parts(range).try_for_each(|(chunk, _)| {
            let _entered = self.chunks.enter(chunk);
            self.chunks.make_map(&self.now().files, chunk)
        })
    }
}

impl Blocking for Stack {
    unsafe fn perform(&self, operation: Operation, segments: &[Segment]) -> Result<(), block_io::Errno> {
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
                // The queue would take this for a disk without holes, and drop discards.
                let unsupported = |errno: &block_io::Errno| errno.is_unsupported();
                let zeroed = self.zero(offset..offset + len).map_err(block_io::Errno::from);
                zeroed.map_err(|errno| if unsupported(&errno) { block_io::Errno(libc::EIO) } else { errno })?;
            }
            Operation::Layer { layer, offset, len, access } => match access {
                LayerAccess::Read => self.read_layer(Layer(layer), offset, bytes)?,
                LayerAccess::Write => self.write_layer(Layer(layer), offset, bytes)?,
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
