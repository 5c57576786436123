//! A snapshot whose files are on this node, for readers that do their own I/O and must not block.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::local::LocalSnapshot;
use crate::own_drive::OwnDrive;
use disk_format::RecordBytes;
use disk_format::layers::{SnapshotFiles, SnapshotLayout};
use process::locks::lock;

/// The files of a snapshot on this node, and the check that makes a read of them count. Thread-safe.
pub struct DirectSnapshot {
    source: Source,
    layout: Arc<SnapshotLayout>,
    /// The drive of the files, if other copies can stand in for it.
    drive: Option<OwnDrive>,
    /// The records that have passed the last check.
    checked: Mutex<Option<RecordBytes>>,
}

enum Source {
    Folder(Arc<SnapshotFiles>),
    Copy(Arc<LocalSnapshot>),
}

impl DirectSnapshot {
    pub(super) fn of_folder(files: Arc<SnapshotFiles>) -> DirectSnapshot {
        DirectSnapshot::of(Source::Folder(files))
    }

    pub(super) fn of_copy(copy: Arc<LocalSnapshot>, drive: Option<OwnDrive>) -> DirectSnapshot {
        DirectSnapshot { drive, ..DirectSnapshot::of(Source::Copy(copy)) }
    }

    fn of(source: Source) -> DirectSnapshot {
        DirectSnapshot { layout: source.files().layout(), source, drive: None, checked: Mutex::default() }
    }

    pub fn layout(&self) -> &SnapshotLayout {
        &self.layout
    }

    /// Builds the layout's maps for `range`: see [`SnapshotLayout::make_maps`].
    pub fn make_maps(&self, range: Range<u64>) -> io::Result<()> {
        let Some(drive) = &self.drive else { return self.layout.make_maps(range) };
        let layout = self.layout.clone();
        drive.run(move |_| layout.make_maps(range)).map_err(io::Error::other)?
    }

    /// Whether all that was read through the layout before this call is the snapshot's content.
    ///
    /// It is the check that follows each blocking read, and one call serves any number of reads. It reads a few small
    /// records, which the page cache has.
    pub fn confirms_reads(&self) -> bool {
        let files = self.source.files();
        let Ok(before) = files.record_bytes() else { return false };
        if lock(&self.checked).as_ref() == Some(&before) {
            return true;
        }
        if !self.source.confirms(&self.layout) {
            return false;
        }
        // The check has seen these records only if they have not changed meanwhile.
        if files.record_bytes().is_ok_and(|after| after == before) {
            *lock(&self.checked) = Some(before);
        }
        true
    }
}

impl Source {
    fn files(&self) -> &SnapshotFiles {
        match self {
            Source::Folder(files) => files,
            Source::Copy(copy) => copy.files(),
        }
    }

    fn confirms(&self, layout: &SnapshotLayout) -> bool {
        match self {
            Source::Folder(files) => files.confirms(layout),
            Source::Copy(copy) => copy.confirms(layout),
        }
    }
}
