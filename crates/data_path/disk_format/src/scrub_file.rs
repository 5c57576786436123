//! The file `scrub.json` of a volume or copy: how far its scrub has come. A volume in one folder also lists its lost blocks there.
//!
//! The file is rewritten in place. For a volume on a block device, a change of the folder would tell a paused guest that
//! another process has had the disk.

use std::io;
use std::num::NonZeroU64;
use std::path::Path;

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::{StateFile, StateKind, linked_device};
use model::{AcceptedBlocks, LostRange, LostRanges, ScrubRecord};
use process::locks::{FileSystemLocks, lock};

/// The content of `scrub.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubFile {
    /// When the last scrub ended, or when the file was created, in seconds since 1970.
    #[serde(rename = "ended")]
    pub ended_s: u64,
    /// False until a scrub has reached the end of the disk.
    #[serde(rename = "scrubbed")]
    pub was_scrubbed: bool,
    /// The scheduled scrub under way has read everything before this byte.
    pub position: u64,
    /// How many bytes, at most, the last scrub has read without a checksum that confirms them.
    #[serde(rename = "unverified", skip_serializing_if = "Option::is_none")]
    pub unverified_bytes: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "LostRanges::is_empty")]
    pub lost: LostRanges,
    #[serde(skip_serializing_if = "AcceptedBlocks::is_empty")]
    pub accepted: AcceptedBlocks,
    /// The damage that has last kept the merge of a deleted snapshot from ending. A copy has this member, too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merge_obstacle: Option<String>,
}

impl ScrubFile {
    /// Reads the file. `None` if it is missing or empty.
    ///
    /// A damaged file reads as a scrub that is overdue, because only a scrub finds the lost blocks again.
    pub fn read(dir: &Path) -> Option<ScrubFile> {
        file_in(dir).read_or(ScrubFile::default())
    }

    /// The end of the last scrub, and the position of the present one.
    pub fn record(&self) -> ScrubRecord {
        ScrubRecord { ended_s: self.ended_s, position: self.position, wrong_bytes: 0 }
    }

    /// Creates the file, unless it exists. The caller has the lock of the volume.
    pub fn create(dir: &Path) -> io::Result<()> {
        file_in(dir).open()?;
        ScrubFile::change(dir, |_| ())
    }

    /// Adds a range that a job has written as lost.
    pub fn note_lost(dir: &Path, range: LostRange) {
        ScrubFile::keep(dir, |file| file.lost.add(range));
    }

    /// Changes the file if that is possible. A job goes on without it, as in a folder that is read-only or full.
    pub(crate) fn keep(dir: &Path, change: impl FnOnce(&mut ScrubFile)) {
        if let Err(error) = ScrubFile::change(dir, change) {
            log::debug!("{}: cannot record the damage: {error}", dir.display());
        }
    }

    /// Changes the file, and syncs it if it is new or tells of new damage. Only [`create`](Self::create) makes the file of a volume on a device.
    pub fn change(dir: &Path, change: impl FnOnce(&mut ScrubFile)) -> io::Result<()> {
        static TURNS: FileSystemLocks = FileSystemLocks::new();
        let turn = TURNS.of(dir);
        let _alone = lock(&turn);
        let before = ScrubFile::read(dir);
        let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut after = before.clone().unwrap_or(ScrubFile { ended_s: now_s, ..ScrubFile::default() });
        change(&mut after);
        if before.as_ref() == Some(&after) {
            return Ok(());
        }
        let file = file_in(dir);
        if linked_device(dir).is_some() && !file.exists() {
            return Err(io::ErrorKind::NotFound.into());
        }
        file.write(&after)?;
        // A power cut may leave a new file full of zeros, which would read as damaged.
        let must_last = before.is_none_or(|before| after.has_news_for(&before));
        if must_last { file.open()?.sync_data() } else { Ok(()) }
    }

    /// Whether the file has more lost blocks than `earlier`, or the first blocks that were accepted after a power cut.
    fn has_news_for(&self, earlier: &ScrubFile) -> bool {
        self.lost.bytes() > earlier.lost.bytes()
            || self.accepted.accepted_s.abs_diff(earlier.accepted.accepted_s) > ACCEPTING_PAUSE_S
    }
}

fn file_in(dir: &Path) -> StateFile<ScrubFile> {
    StateFile::new(dir.join(SCRUB_FILE), StateKind::RecordInPlace)
}

pub(crate) const SCRUB_FILE: &str = "scrub.json";
/// Blocks that are accepted within this time of others cause no sync, which would hold the guest up.
const ACCEPTING_PAUSE_S: u64 = 5;
