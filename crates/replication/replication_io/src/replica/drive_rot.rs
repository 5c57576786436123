//! Remembers that the drive of the copies keeps rotting.
//!
//! Writers count in a volume's view how often they have healed each copy, and the view forgets that when the copy moves
//! away. So the replica keeps the verdict in a file on the drive itself. That file outlives copies and restarts, and
//! leaves the node with the drive.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::measure::made_s;
use admin::snapshots::now_s;
use model::{ROTTING_TIME_S, View};
use process::durable::replace;
use process::locks::{lock, try_lock};
use tls::PeerNames;

/// What a replica knows about the rot of its drive.
pub struct DriveRot {
    root: PathBuf,
    drive: Uuid,
    state: Mutex<RotState>,
    storing: Mutex<()>,
}

struct RotState {
    /// When a copy was last found to keep rotting, in seconds since 1970.
    found_s: Option<u64>,
    /// True while the file lacks that time.
    is_unstored: bool,
}

/// The content of the file, as JSON.
#[derive(Serialize, Deserialize)]
struct RotNote {
    drive: Uuid,
    #[serde(rename = "found")]
    found_s: u64,
}

impl DriveRot {
    /// Reads what is noted in `root`, the folder of the copies on the drive with the id `drive`.
    pub fn read(root: &Path, drive: Uuid) -> DriveRot {
        let state = RotState { found_s: read_note(&root.join(NOTE_FILE), drive), is_unstored: false };
        DriveRot { root: root.to_owned(), drive, state: Mutex::new(state), storing: Mutex::default() }
    }

    /// Whether a copy on the drive was found to keep rotting within the last [`ROTTING_TIME_S`].
    pub fn is_rotting(&self) -> bool {
        lock(&self.state).found_s.is_some_and(is_recent)
    }

    /// Notes it if the copy in `dir` keeps rotting, according to the `view` that it has recorded. `names` are those of
    /// this node.
    pub fn learn_from(&self, dir: &Path, view: &View, names: &PeerNames) {
        let own = view.upkeep.damage.iter().filter(|damage| names.has(damage.node.as_str()));
        for damage in own.filter(|damage| damage.keeps_rotting(now_s())) {
            if !damage.is_of_earlier_copy(made_s(dir).unwrap_or(0)) {
                self.note(damage.since_s);
            }
        }
        self.store();
    }

    /// Notes rot that has been counted since `since_s`, unless it is noted already.
    fn note(&self, since_s: u64) {
        let mut state = lock(&self.state);
        if state.found_s.is_none_or(|found_s| found_s < since_s || !is_recent(found_s)) {
            log::warn!("the drive keeps rotting: it gets new copies only if no other node can take them");
            *state = RotState { found_s: Some(now_s().max(since_s)), is_unstored: true };
        }
    }

    /// Writes the file if it is outdated. After a failure, the next call tries again.
    pub fn store(&self) {
        // The state stays unlocked while this waits for the drive.
        let Some(_alone) = try_lock(&self.storing) else { return };
        let RotState { found_s: Some(found_s), is_unstored: true } = *lock(&self.state) else { return };
        let note = serde_json::to_vec(&RotNote { drive: self.drive, found_s }).expect("an id and a number");
        match replace(&self.root, NOTE_FILE, &note) {
            Ok(()) => {
                let mut state = lock(&self.state);
                state.is_unstored = state.found_s != Some(found_s);
            }
            Err(error) => log::debug!("cannot note that the drive keeps rotting: {error}"),
        }
    }
}

/// The time in the note of `drive`. A note that has rotted itself counts from the time at which it was written.
fn read_note(path: &Path, drive: Uuid) -> Option<u64> {
    let written = path.metadata().and_then(|file| file.modified()).ok()?;
    match serde_json::from_slice::<RotNote>(&fs::read(path).unwrap_or_default()) {
        Ok(note) => (note.drive == drive).then_some(note.found_s),
        Err(_) => Some(written.duration_since(UNIX_EPOCH).ok()?.as_secs()),
    }
}

fn is_recent(found_s: u64) -> bool {
    found_s.abs_diff(now_s()) <= ROTTING_TIME_S
}

const NOTE_FILE: &str = ".rot";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_of_rot_ends_with_its_drive_or_its_time_and_not_by_damage() {
        let root = tempfile::tempdir().unwrap();
        let drive = Uuid::from_u128(1);
        let is_rotting = |drive| DriveRot::read(root.path(), drive).is_rotting();
        let write = |found_s| {
            let note = serde_json::to_vec(&RotNote { drive, found_s }).unwrap();
            fs::write(root.path().join(NOTE_FILE), note).unwrap();
        };
        assert!(!is_rotting(drive));
        write(now_s() - ROTTING_TIME_S + 3600);
        assert!(is_rotting(drive));
        assert!(!is_rotting(Uuid::from_u128(2)));
        write(now_s() - ROTTING_TIME_S - 3600);
        assert!(!is_rotting(drive));
        fs::write(root.path().join(NOTE_FILE), [0; 64]).unwrap();
        assert!(is_rotting(drive));
    }
}
