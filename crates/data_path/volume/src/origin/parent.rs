//! The open parent of a clone, and its files if they are on this node.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::snapshot::SnapshotSectors;
use crate::storage::Storage;
use disk_format::layers::FileRange;
use process::locks::lock;
use replication_io::snapshot::DirectSnapshot;

/// The snapshot that a clone was made from, open for reading.
pub(super) struct OpenedParent {
    /// The blocking reader, which works wherever the snapshot is.
    pub(super) sectors: Arc<SnapshotSectors>,
    files: Mutex<Option<Arc<ParentFiles>>>,
}

/// The files of a parent on this node, which the queues of its clone read themselves.
pub(super) struct ParentFiles {
    snapshot: DirectSnapshot,
    /// The parent's storage, whose key decrypts the files.
    pub(super) storage: Arc<Storage>,
    /// True once a read of the files could not be confirmed, or was overdue.
    is_outdated: AtomicBool,
}

impl OpenedParent {
    pub(super) fn new(sectors: Arc<SnapshotSectors>) -> OpenedParent {
        OpenedParent { sectors, files: Mutex::default() }
    }

    /// The parent's files, unless they are unknown or outdated.
    pub(super) fn files(&self) -> Option<Arc<ParentFiles>> {
        lock(&self.files).clone().filter(|files| !files.is_outdated.load(Ordering::Relaxed))
    }

    /// Lets queues read the surroundings of `range` by themselves from now on, if the parent's files are on this node.
    ///
    /// Call it after a blocking read of that range has succeeded. It blocks, too.
    pub(super) fn prepare_direct_reads(&self, range: Range<u64>) {
        let Some(files) = self.files().or_else(|| self.renew_files()) else { return };
        if let Err(error) = files.snapshot.make_maps(range) {
            log::debug!("reads of the parent stay slow, as its files cannot be searched: {error}");
        }
    }

    fn renew_files(&self) -> Option<Arc<ParentFiles>> {
        let renewed = self.sectors.direct().map(|snapshot| {
            let storage = self.sectors.storage().clone();
            Arc::new(ParentFiles { snapshot, storage, is_outdated: AtomicBool::new(false) })
        });
        lock(&self.files).clone_from(&renewed);
        renewed
    }
}

impl ParentFiles {
    /// Splits a range by the files that have it. Returns `None` if the range needs the blocking reader.
    pub(super) fn locate(&self, range: Range<u64>) -> Option<Vec<FileRange>> {
        self.snapshot.layout().locate(range)
    }

    /// Whether all that was read from the files before this call is the parent's content. After false, queues leave
    /// these files alone.
    pub(super) fn confirms_reads(&self) -> bool {
        let is_confirmed = self.snapshot.confirms_reads();
        if !is_confirmed {
            self.give_up();
        }
        is_confirmed
    }

    /// Makes queues leave these files alone.
    pub(super) fn give_up(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }
}
