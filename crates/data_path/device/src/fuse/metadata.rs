//! The attributes of the file. Programs use them to decide what they need not read:
//!
//! | program | skips |
//! | --- | --- |
//! | `tar --sparse` | a file without blocks, and all beyond the size |
//! | `cp --update` | a file that is older than its copy |
//! | `rsync` | a file with the size and the time of its copy, in whole seconds |
//! | `restic` | a file with the size, the inode and both times of the last backup |
//!
//! Other processes and nodes write and grow the volume, so each `stat` asks the
//! [service](ownership::service::Service::describe). Unknown values err towards more reading: the modification time is
//! now, and the file has many blocks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use super::directory::BLOCK_BYTES;
use crate::Disk;
use ownership::contract::{ClaimError, Description};
use process::locks::lock;
use process::wait;

pub struct Metadata {
    disk: Arc<Disk>,
    state: Mutex<State>,
}

/// The attributes of the file that follow from the volume's content.
#[derive(Clone, Copy, Debug)]
pub struct FileDescription {
    /// In units of 512 bytes. Programs look for holes if this is less than the size.
    pub blocks: u64,
    pub modified: SystemTime,
    pub status_changed: SystemTime,
}

#[derive(Default)]
struct State {
    /// The last answer to any program.
    last: Option<FileDescription>,
    /// When a program wrote last, while the file is open.
    written: Option<SystemTime>,
    /// What each program was told while the file is open, by its thread id.
    programs: HashMap<u32, Told>,
    /// How much was read since the last complete pass over the file.
    read_bytes: u64,
}

struct Told {
    description: FileDescription,
    /// True if the program has claimed the volume since, so that no other process can write to the volume.
    has_claimed: bool,
}

impl Metadata {
    pub fn new(disk: Arc<Disk>) -> Metadata {
        Metadata { disk, state: Mutex::default() }
    }

    /// Answers a `stat` of `program`, and brings the size of the volume up to date.
    ///
    /// A program that reads the file gets the same answer until the file is closed or written. A merge or a resync
    /// changes the volume's time and not its content, and `tar` fails if the time changes while it reads.
    ///
    /// # Errors
    ///
    /// Fails if the size of the volume cannot be determined.
    pub fn describe(&self, program: u32, is_open: bool) -> Result<FileDescription, ClaimError> {
        let state = lock(&self.state);
        if let Some(told) = state.programs.get(&program).filter(|told| told.has_claimed) {
            return Ok(told.description);
        }
        let written = state.written;
        drop(state);
        let service = self.disk.service();
        let description = self.of_file(match written {
            Some(_) => Description { modified: written, allocated_bytes: service.volume().allocated_bytes() },
            None => service.describe()?,
        });
        let mut state = lock(&self.state);
        state.last = Some(description);
        if is_open && state.written.is_none() && state.programs.len() < PROGRAMS_MAX {
            state.programs.insert(program, Told { description, has_claimed: false });
        }
        Ok(description)
    }

    /// The last answer, for replies that no program takes its attributes from.
    pub fn last_description(&self) -> FileDescription {
        let last = lock(&self.state).last;
        last.unwrap_or_else(|| self.of_file(Description::default()))
    }

    /// Records that `program` has claimed the volume.
    pub fn note_use(&self, program: u32) {
        if let Some(told) = lock(&self.state).programs.get_mut(&program) {
            told.has_claimed = true;
        }
    }

    pub fn note_write(&self) {
        let mut state = lock(&self.state);
        state.written = Some(SystemTime::now());
        state.programs.clear();
    }

    /// Resets the state after the last program has closed the file.
    pub fn note_closed(&self) {
        let mut state = lock(&self.state);
        *state = State { last: state.last, ..State::default() };
    }

    /// Counts a read. A read that completes a pass over the file waits for the end of the second in which the file was
    /// modified.
    ///
    /// Otherwise a write after this copy could have the same time in whole seconds, and `rsync` would never copy it.
    /// Only a small disk that was just written can be read so quickly.
    pub fn before_read(&self, bytes: u64) {
        let mut state = lock(&self.state);
        state.read_bytes += bytes;
        if state.read_bytes < self.disk.service().volume().size_bytes() {
            return;
        }
        state.read_bytes = 0;
        let Some(last) = state.last else { return };
        drop(state);
        let second = last.modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let rest = Duration::from_secs(second).saturating_add(WAIT_MAX).saturating_sub(now);
        wait::pause(rest.min(WAIT_MAX));
    }

    fn of_file(&self, description: Description) -> FileDescription {
        let volume = self.disk.service().volume();
        let block_bytes = u64::from(BLOCK_BYTES);
        // The files of a clone lack the data of its origin.
        let allocated_bytes = if volume.origin().is_some() { None } else { description.allocated_bytes };
        // Just less than the size, so that programs ask for the holes.
        let allocated_bytes = allocated_bytes.unwrap_or(volume.size_bytes().saturating_sub(block_bytes));
        let modified = description.modified.unwrap_or_else(SystemTime::now);
        // Every disk has the same inode number, and snapshots of several disks may have the same time and size. An
        // offset derived from the disk's id makes their ctimes differ.
        let mark = Duration::from_nanos((volume.disk_id().as_u128() % 1_000_000) as u64);
        FileDescription {
            // Never 0: another node may write before the program reads.
            blocks: allocated_bytes.max(block_bytes) / 512,
            modified,
            status_changed: modified.checked_add(mark).unwrap_or(modified),
        }
    }
}

/// One second, plus the lag of the clock that file systems use.
const WAIT_MAX: Duration = Duration::from_millis(1020);
/// The most programs whose answers are remembered. Further programs get a new answer each time.
const PROGRAMS_MAX: usize = 1024;
