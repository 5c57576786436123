//! The file `scrub.json` of a volume in one folder: how far its scrub has come, and which blocks are lost.
//!
//! The file is rewritten in place. For a volume on a block device, a change of the folder would tell a paused guest that
//! another process has had the disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Mutex;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::{checksum, give_to_owner, linked_device};
use block_io::replace::OWNER_ONLY;
use model::{AcceptedBlocks, LostRange, LostRanges};
use process::locks::lock;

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
        let text = process::small_file::read(&dir.join(SCRUB_FILE), FILE_MEBIBYTES_MAX).ok()?;
        (!text.is_empty()).then(|| checksum::parse_line(&text).unwrap_or_default())
    }

    /// Creates the file, unless it exists. The caller has the lock of the volume.
    pub fn create(dir: &Path) -> io::Result<()> {
        open(dir, true)?;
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

    /// Changes the file, and syncs it if it tells of new damage. Only [`create`](Self::create) makes the file of a volume on a device.
    pub fn change(dir: &Path, change: impl FnOnce(&mut ScrubFile)) -> io::Result<()> {
        static ONE_THREAD: Mutex<()> = Mutex::new(());
        let _alone = lock(&ONE_THREAD);
        let before = ScrubFile::read(dir);
        let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut after = before.clone().unwrap_or(ScrubFile { ended_s: now_s, ..ScrubFile::default() });
        // A clock that was wrong must not put the next scrub off for years.
        after.ended_s = after.ended_s.min(now_s);
        change(&mut after);
        if before.as_ref() == Some(&after) {
            return Ok(());
        }
        let file = open(dir, linked_device(dir).is_none())?;
        let mut text = checksum::render_line(&after);
        // One write replaces all, and readers see no rest of a longer text.
        text.resize(text.len().max(file.metadata()?.len() as usize), b' ');
        file.write_all_at(&text, 0)?;
        if after.has_news_for(&before.unwrap_or_default()) { file.sync_data() } else { Ok(()) }
    }

    /// Whether the file has more lost blocks than `earlier`, or the first blocks that were accepted after a power cut.
    fn has_news_for(&self, earlier: &ScrubFile) -> bool {
        self.lost.bytes() > earlier.lost.bytes()
            || self.accepted.accepted_s.abs_diff(earlier.accepted.accepted_s) > ACCEPTING_PAUSE_S
    }
}

fn open(dir: &Path, may_create: bool) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(may_create).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
    options.open(dir.join(SCRUB_FILE)).inspect(|file| give_to_owner(dir, file))
}

pub(crate) const SCRUB_FILE: &str = "scrub.json";
const FILE_MEBIBYTES_MAX: u64 = 1;
/// Blocks that are accepted within this time of others cause no sync, which would hold the guest up.
const ACCEPTING_PAUSE_S: u64 = 5;
