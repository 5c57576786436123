//! Reads a snapshot while another process may serve the volume and merge its files.
//!
//! The reader takes no lock. The files below a snapshot keep its content as long as the list contains the snapshot:
//! newer data is merged into them only after it was dropped. So the reader checks the list again after each read. That
//! also shows whether the fill of a clone has advanced.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::files::Files;
use super::layout::SnapshotLayout;
use super::list::LayerList;
use super::{BLOCK_BYTES, Inspection, SnapshotError, folder, is_unreadable};
use crate::{RecordBytes, StoreError, Superblock, damage_notes, read_record};
use model::{Layer, Snapshot, SnapshotName};
use process::locks::lock;

/// The unit in which the changes between two snapshots are told.
pub const CHANGE_UNIT_BYTES: u64 = 1 << 20;
/// How much of a snapshot one search for changes covers.
pub const CHANGE_PAGE_BYTES: u64 = 16 << 30;
/// How much of a snapshot one search for changed blocks covers.
pub const CHANGE_PART_BYTES: u64 = 1 << 30;

/// The range of a snapshot in which changes are sought, and how finely they are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeSearch {
    /// The [units](CHANGE_UNIT_BYTES) of the [page](CHANGE_PAGE_BYTES) with this number.
    Page(u64),
    /// The blocks of the [part](CHANGE_PART_BYTES) with this number.
    Part(u64),
}

impl ChangeSearch {
    /// How many answers the search has in a disk of this size.
    pub fn unit_count(self, size_bytes: u64) -> usize {
        let range = self.range(size_bytes);
        (range.end - range.start).div_ceil(self.unit_bytes()) as usize
    }

    fn unit_bytes(self) -> u64 {
        match self {
            ChangeSearch::Page(_) => CHANGE_UNIT_BYTES,
            ChangeSearch::Part(_) => BLOCK_BYTES,
        }
    }

    fn range(self, size_bytes: u64) -> Range<u64> {
        let (number, length_bytes) = match self {
            ChangeSearch::Page(page) => (page, CHANGE_PAGE_BYTES),
            ChangeSearch::Part(part) => (part, CHANGE_PART_BYTES),
        };
        let start = number.saturating_mul(length_bytes).min(size_bytes);
        start..start.saturating_add(length_bytes).min(size_bytes)
    }
}

/// A snapshot of one copy, opened for reading. It returns ciphertext, and is thread-safe.
pub struct SnapshotFiles {
    dir: PathBuf,
    superblock: Superblock,
    snapshot: Snapshot,
    layout: Mutex<Arc<SnapshotLayout>>,
    /// The file that the snapshot began, kept open to detect its deletion. A later snapshot may reuse the name and the
    /// number, but not this inode.
    own: File,
}

impl SnapshotFiles {
    /// Opens the snapshot `name` of the volume or copy in `dir`. Fails with [`SnapshotError::Unknown`] if there is
    /// none.
    pub fn open(dir: &Path, name: &SnapshotName) -> Result<SnapshotFiles, SnapshotError> {
        let found = Self::find(dir, |snapshot| snapshot.name == *name)?;
        found.ok_or_else(|| SnapshotError::Unknown(name.clone()))
    }

    /// Opens the snapshot that began `layer`. Returns `None` if there is none.
    pub fn of_layer(dir: &Path, layer: Layer) -> Result<Option<SnapshotFiles>, StoreError> {
        Self::find(dir, |snapshot| snapshot.layer == layer)
    }

    fn find(dir: &Path, is_it: impl Fn(&Snapshot) -> bool) -> Result<Option<SnapshotFiles>, StoreError> {
        loop {
            let (superblock, list) = read_record(dir)?;
            let Some(snapshot) = list.snapshots().into_iter().find(&is_it) else { return Ok(None) };
            let below = list.0.iter().take_while(|entry| entry.layer < snapshot.layer).count();
            let path = folder::sectors_path(dir, snapshot.layer);
            let own = File::open(&path).map_err(StoreError::io(&path, "open"));
            let files = folder::open(dir, superblock.sector_size, list.clone(), below, true, None);
            // A merge may have removed files meanwhile. So errors count only if the list is unchanged.
            if folder::read_list(dir)? == list {
                let dir = dir.to_owned();
                let own = own?;
                let layout = Mutex::new(Arc::new(SnapshotLayout::new(files?)));
                return Ok(Some(SnapshotFiles { dir, superblock, snapshot, own, layout }));
            }
        }
    }

    /// The snapshot's record, as it was when the snapshot was opened.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// The copy's list of layers, as of the last time that the files were opened.
    pub fn list(&self) -> LayerList {
        self.layout().files.list.clone()
    }

    /// The present files, for a caller that reads them itself.
    pub fn layout(&self) -> Arc<SnapshotLayout> {
        lock(&self.layout).clone()
    }

    /// Whether all that was read through `layout` before this call is the snapshot's content.
    ///
    /// After false, a blocking [`read`](Self::read) either tells the reason or renews the layout.
    pub fn confirms(&self, layout: &SnapshotLayout) -> bool {
        self.present_list().is_ok_and(|list| self.is_current(&layout.files, &list))
    }

    /// The present bytes of the copy's records. While they stay the same, so does the outcome of every check of them.
    ///
    /// Fails with `ESTALE` if the snapshot's file was deleted, as when the folder was replaced by its backup.
    pub fn record_bytes(&self) -> io::Result<RecordBytes> {
        let bytes = RecordBytes::read(&self.dir)?;
        if self.own.metadata()?.nlink() > 0 { Ok(bytes) } else { Err(Errno::STALE.into()) }
    }

    /// Reads whole sectors of ciphertext. `bytes` must be aligned for direct I/O.
    ///
    /// Sectors that only a clone's origin contains get the [`LACKING`](super::LACKING) pattern. Fails with `ESTALE` if
    /// the snapshot was deleted, and with `EINVAL` for a range that is unaligned or beyond its end.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.read_by(offset, bytes, Files::read_disk)
    }

    /// Reads sectors as [`read`](Self::read) does, with their unproven blocks.
    pub fn read_unproven(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.read_by(offset, bytes, |files, offset, bytes| files.with_unproven().read_disk(offset, bytes))
    }

    fn read_by(
        &self,
        offset: u64,
        bytes: &mut [u8],
        read: impl Fn(&Files, u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_aligned = |value: u64| value.is_multiple_of(self.superblock.sector_size.bytes().into());
        let Some(end) = offset.checked_add(bytes.len() as u64) else { return Err(Errno::INVAL.into()) };
        if end > self.snapshot.size_bytes || !is_aligned(offset) || !is_aligned(end) {
            return Err(Errno::INVAL.into());
        }
        let read = self.checked(|files| read(files, offset, bytes));
        if read.as_ref().is_err_and(is_unreadable) {
            damage_notes::note(&self.dir, offset..end);
        }
        read
    }

    /// Looks into a read that has failed. Returns the offset of the first [lost](super::loss) block of the range.
    pub fn first_lost(&self, range: Range<u64>) -> Option<u64> {
        self.checked(|files| Ok(files.first_lost(&self.dir, range.clone()))).ok()?
    }

    /// Finds the next data or hole, like `lseek`. Ranges that only a clone's origin contains count as holes.
    ///
    /// The search for data passes over discarded ranges. If that takes long, it returns the offset that it has reached,
    /// from which the caller can go on. The search for a hole may count discarded ranges as data.
    ///
    /// Fails with `ENXIO` if no data follows, and with `ESTALE` if the snapshot was deleted.
    pub fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        match place {
            SeekFrom::Data(at) => Ok(self.checked(|files| files.next_data(at))?.ok_or(Errno::NXIO)?),
            _ => self.checked(|files| files.seek(place)),
        }
    }

    /// Returns the first offset of `range` whose block is marked as discarded in no layer, or the end of `range`.
    ///
    /// A clone's origin does not show in the blocks before that offset. The snapshot may have its own data there.
    pub fn skip_marked(&self, range: Range<u64>) -> io::Result<u64> {
        self.checked(|files| files.next_unmarked(range.clone()))
    }

    /// For each unit of a search, whether the snapshot may differ there from the earlier snapshot `base`.
    ///
    /// Returns `None` if `base` does not exist any more.
    pub fn changes_since(&self, base: &Snapshot, search: ChangeSearch) -> io::Result<Option<Vec<bool>>> {
        let range = search.range(self.snapshot.size_bytes);
        let written = self.checked(|files| files.written_from(base.layer, search.unit_bytes(), &range))?;
        // This comes last: after a deletion of `base`, the changes are merged into the files that were not asked.
        let snapshots = self.present_list()?.snapshots();
        let has_base = snapshots.iter().any(|snapshot| snapshot.is(base) && snapshot.name == base.name);
        Ok((has_base && base.layer <= self.snapshot.layer).then_some(written))
    }

    /// The numbers of the [units](CHANGE_UNIT_BYTES) in one page in which the copy's present content may differ from the snapshot.
    ///
    /// The answer holds only while nothing writes to the copy.
    pub fn later_writes(&self, page: u64) -> io::Result<Vec<u32>> {
        let all_layers = Inspection::open(&self.dir).map_err(io::Error::other)?;
        // The superblock of a copy does not follow a growth.
        let range = ChangeSearch::Page(page).range(all_layers.files.length_bytes);
        let written = all_layers.files.written_from(self.snapshot.layer, CHANGE_UNIT_BYTES, &range)?;
        // This comes last, as in `changes_since`.
        self.present_list()?;
        Ok((0..).zip(written).filter_map(|(unit, is_written)| is_written.then_some(unit)).collect())
    }

    /// Runs `work` on the files, and checks afterwards that the snapshot still exists. Repeats it if a fill has
    /// advanced, or a merge has dropped one of the files.
    fn checked<T>(&self, mut work: impl FnMut(&Files) -> io::Result<T>) -> io::Result<T> {
        loop {
            let layout = self.layout();
            let done = work(&layout.files);
            let list = self.present_list()?;
            if self.is_current(&layout.files, &list) {
                return done;
            }
            // Once the origin is gone, the files just read may have been merged into `data`, which the read has
            // skipped.
            let reopened = Self::of_layer(&self.dir, self.snapshot.layer).map_err(io::Error::other)?;
            let Some(reopened) = reopened else { return Err(Errno::STALE.into()) };
            *lock(&self.layout) = reopened.layout();
        }
    }

    /// Whether `files` are those that the stored `list` has below the snapshot, and are filled as far.
    fn is_current(&self, files: &Files, list: &LayerList) -> bool {
        let below = list.0.iter().take_while(|entry| entry.layer < self.snapshot.layer).count();
        below == files.top() && list.unfilled() == files.list.unfilled()
    }

    /// Reads the stored list. Fails with `ESTALE` if the snapshot or the volume was deleted.
    fn present_list(&self) -> io::Result<LayerList> {
        let (superblock, list) = match read_record(&self.dir) {
            Err(StoreError::NotAVolume { .. }) => return Err(Errno::STALE.into()),
            record => record.map_err(io::Error::other)?,
        };
        let is_listed =
            superblock.id == self.superblock.id && list.snapshots().iter().any(|one| one.is(&self.snapshot));
        if is_listed && self.own.metadata()?.nlink() > 0 { Ok(list) } else { Err(Errno::STALE.into()) }
    }
}
