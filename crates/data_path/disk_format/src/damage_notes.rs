//! The file `damage.json` of a copy: ranges that a merge or a reader of a snapshot could not read, and small files that
//! were found damaged.
//!
//! Only the volume's writer can heal a copy, and it does not see those reads. So it looks at the notes now and then.
//! Any process may add one. The notes are hints: if one is lost, the next read or scrub finds the damage again.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::{StateFile, StateKind, Store, read_view_record, sums};

/// The latest notes of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageNotes {
    /// How many notes were ever made.
    pub count: u64,
    /// The last ones, oldest first.
    pub latest: Vec<DamageNote>,
    /// The last files that were found damaged, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<FileNote>,
}

/// A file of a copy that was found damaged, although no sector may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileNote {
    /// The path within the folder of the copy.
    pub name: String,
    /// When the damage was last seen, in seconds since 1970.
    #[serde(rename = "noted")]
    pub noted_s: u64,
}

/// A range in which some block cannot be read. An empty one says that a crash has left the copy with zones in doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageNote {
    pub offset: u64,
    pub len: u64,
    /// When the note was made, in seconds since 1970.
    #[serde(rename = "noted")]
    pub noted_s: u64,
}

impl DamageNotes {
    /// Reads the notes of the copy in `dir`. A missing or damaged file has none.
    pub fn read(dir: &Path) -> DamageNotes {
        file_in(dir).read().unwrap_or_default()
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0 && self.files.is_empty()
    }

    /// The files that were found damaged within the last 90 days.
    pub fn recent_files(&self) -> impl Iterator<Item = &FileNote> {
        self.files.iter().filter(|note| note.noted_s.abs_diff(now_s()) < FILE_NOTE_S)
    }

    /// Whether the file at `path`, in the folder `dir`, is one of the [recent files](Self::recent_files).
    pub(crate) fn names_file(&self, dir: &Path, path: &Path) -> bool {
        self.recent_files().any(|note| dir.join(&note.name) == path)
    }

    /// Adds a note of a file, unless there is a recent one. Returns whether it was added.
    fn add_file(&mut self, note: FileNote) -> bool {
        if self.files.iter().any(|other| other.name == note.name && other.noted_s.abs_diff(note.noted_s) < REPEAT_S) {
            return false;
        }
        self.files.retain(|other| other.name != note.name);
        self.files.push(note);
        self.files.drain(..self.files.len().saturating_sub(FILES_MAX));
        true
    }

    /// The notes that follow the first `count`, as far as they are kept.
    pub fn after(&self, count: u64) -> &[DamageNote] {
        let new = self.count.saturating_sub(count).min(self.latest.len() as u64);
        &self.latest[self.latest.len() - new as usize..]
    }

    /// Adds a note, unless a recent one covers it. Returns whether it was added.
    fn add(&mut self, note: DamageNote) -> bool {
        let covers = |other: &DamageNote| {
            let is_recent = other.noted_s.abs_diff(note.noted_s) < REPEAT_S;
            is_recent && other.offset <= note.offset && note.offset + note.len <= other.offset.saturating_add(other.len)
        };
        if self.latest.iter().any(covers) {
            return false;
        }
        self.count = self.count.saturating_add(1);
        self.latest.push(note);
        self.latest.drain(..self.latest.len().saturating_sub(LATEST_MAX));
        true
    }
}

impl Store {
    /// Makes a note if a crash has left zones in doubt. A scrub settles their unproven blocks.
    pub fn note_outdated_sums(&self) {
        let dir = self.dir();
        if sums::has_sums(dir).is_ok_and(|has_sums| has_sums) && sums::unchecked_bytes(dir).is_ok_and(|bytes| bytes > 0)
        {
            note(dir, 0..0);
        }
    }
}

/// Notes a range that could not be read, if `dir` is a copy of a replicated volume and this process may write there.
pub(crate) fn note(dir: &Path, range: Range<u64>) {
    if matches!(read_view_record(dir), Ok(Some(_)))
        && let Err(error) = add(dir, range)
    {
        log::debug!("{}: cannot note the damage: {error}", dir.display());
    }
}

/// Notes that the file at `path` in the folder `dir` is damaged, if this process may write there.
pub(crate) fn note_file(dir: &Path, path: &Path) {
    let name = path.strip_prefix(dir).unwrap_or(path).to_string_lossy().into_owned();
    if let Err(error) = change(dir, |notes| notes.add_file(FileNote { name, noted_s: now_s() })) {
        log::debug!("{}: cannot note the damage: {error}", dir.display());
    }
}

fn add(dir: &Path, range: Range<u64>) -> io::Result<()> {
    change(dir, |notes| notes.add(DamageNote { offset: range.start, len: range.end - range.start, noted_s: now_s() }))
}

/// Applies `change` to the notes, and stores them if it returns true.
fn change(dir: &Path, change: impl FnOnce(&mut DamageNotes) -> bool) -> io::Result<()> {
    let file = file_in(dir);
    let lock = file.open()?;
    lock.try_lock()?;
    let mut notes = DamageNotes::read(dir);
    if !change(&mut notes) {
        return Ok(());
    }
    file.write(&notes)
}

fn file_in(dir: &Path) -> StateFile<DamageNotes> {
    StateFile::new(dir.join(DAMAGE_FILE), StateKind::RecordInPlace)
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

pub(crate) const DAMAGE_FILE: &str = "damage.json";
const LATEST_MAX: usize = 32;
const FILES_MAX: usize = 8;
/// How long the status names a damaged file.
const FILE_NOTE_S: u64 = 90 * 24 * 3600;
/// After this many seconds, a range that still cannot be read is noted again.
const REPEAT_S: u64 = 600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_noted_once_and_the_oldest_notes_give_way() {
        let folder = tempfile::tempdir().unwrap();
        for range in [0..8192, 4096..8192, 8192..12288] {
            add(folder.path(), range).unwrap();
        }
        let notes = DamageNotes::read(folder.path());
        assert_eq!((notes.count, notes.after(1).len(), notes.after(1)[0].offset), (2, 1, 8192));
        for block in 10..100 {
            add(folder.path(), block * 4096..block * 4096 + 512).unwrap();
        }
        let notes = DamageNotes::read(folder.path());
        assert_eq!((notes.count, notes.after(0).len(), notes.after(200).len()), (92, LATEST_MAX, 0));
    }
}
