//! Records which process holds the lock of a volume, so that another process can name it, or stop it.
//!
//! `flock` does not tell who holds a lock. So the holder writes the file `holder`, with its process id and its start
//! time in clock ticks since boot. Together these identify one process until the next boot, even if the id is reused.
//!
//! The holder removes the file before it releases the lock. After a crash the file stays and names a process that has
//! ended. Only the lock decides who may use the volume, never this file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use process::durable::{Access, ReplaceError, replace_unsynced};

/// The process that holds the lock of a volume. Dropping the value that [`record`](Self::record) returned removes the
/// file.
#[derive(Debug, PartialEq, Eq)]
pub struct LockHolder {
    pid: u32,
    /// The start time of the process, in clock ticks since boot.
    started: u64,
    /// When the file was written.
    noted: Option<SystemTime>,
    /// The path of the file, if this process wrote it.
    note: Option<PathBuf>,
}

impl LockHolder {
    /// Records that this process holds the lock of the volume in `dir`.
    ///
    /// On a full disk it only warns, because serving the volume matters more.
    pub fn record(dir: &Path) -> Result<LockHolder, LockHolderError> {
        LockHolder::record_by(dir, File::write_all)
    }

    fn record_by(dir: &Path, write: fn(&mut File, &[u8]) -> io::Result<()>) -> Result<LockHolder, LockHolderError> {
        let path = dir.join(HOLDER_FILE);
        let pid = std::process::id();
        let started =
            start_time(pid).map_err(|source| LockHolderError { action: "write", path: path.clone(), source })?;
        // Without a sync: after a power loss, the process is gone, too.
        let line = format!("{pid} {started}\n");
        let written = replace_unsynced(dir, HOLDER_FILE, Access::PRIVATE, |file| write(file, line.as_bytes()));
        let note = match written.map_err(ReplaceError::into_parts) {
            Ok(()) => Some(path),
            Err((_, full)) if matches!(full.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                log::warn!(
                    "{}: {full}: cannot record that this process has the copy open, so a new writer could not stop it",
                    dir.display()
                );
                // An old note would name another process.
                let _ = std::fs::remove_file(&path);
                None
            }
            Err((path, source)) => return Err(LockHolderError { action: "write", path, source }),
        };
        Ok(LockHolder { pid, started, noted: Some(SystemTime::now()), note })
    }

    /// Reads which process last recorded itself as the holder of the volume in `dir`. `None` if the file is missing or
    /// damaged.
    pub fn read(dir: &Path) -> Result<Option<LockHolder>, LockHolderError> {
        let path = dir.join(HOLDER_FILE);
        let mut text = String::new();
        let read = |file: File| {
            let noted = file.metadata()?.modified().ok();
            file.take(NOTE_BYTES_MAX).read_to_string(&mut text)?;
            Ok(noted)
        };
        match File::open(&path).and_then(read) {
            Ok(noted) => Ok(parse(&text, noted)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => Ok(None),
            Err(source) => Err(LockHolderError { action: "read", path, source }),
        }
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// How long the process has held the lock. `None` if the clock went back.
    pub fn held_for(&self) -> Option<Duration> {
        self.noted.and_then(|noted| noted.elapsed().ok())
    }

    /// Returns true if the recorded process is still running.
    ///
    /// To send it a signal, first open it with pidfd_open(2) and then call this: only then does the descriptor
    /// certainly belong to that process.
    pub fn is_alive(&self) -> bool {
        start_time(self.pid).is_ok_and(|started| started == self.started)
    }

    /// Whether this process holds the volume.
    pub fn is_self(&self) -> bool {
        self.pid == std::process::id() && self.is_alive()
    }
}

impl Drop for LockHolder {
    fn drop(&mut self) {
        if let Some(path) = &self.note {
            // A note that stays does no harm: other processes find the lock free.
            let _ = std::fs::remove_file(path);
        }
    }
}

/// The error for a file `holder` that cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}: {source}: check the disk and the permissions of the directory", .path.display())]
pub struct LockHolderError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl LockHolderError {
    /// Whether this process may not use the file.
    pub fn is_denied(&self) -> bool {
        self.source.kind() == io::ErrorKind::PermissionDenied
    }
}

pub(super) fn parse(text: &str, noted: Option<SystemTime>) -> Option<LockHolder> {
    let (pid, started) = text.strip_suffix('\n')?.split_once(' ')?;
    let pid = pid.parse().ok().filter(|pid| (1..=i32::MAX as u32).contains(pid))?;
    Some(LockHolder { pid, started: started.parse().ok()?, noted, note: None })
}

/// Reads the start time of a process: field 22 of /proc/PID/stat, see proc(5).
///
/// Field 2 is the program's name in parentheses, which can contain any character, so the fields are counted from the
/// last parenthesis.
fn start_time(pid: u32) -> io::Result<u64> {
    let stat = std::fs::read(format!("/proc/{pid}/stat"))?;
    let stat = String::from_utf8_lossy(&stat);
    let fields = stat.rsplit_once(')').map(|(_, fields)| fields).unwrap_or_default();
    let field = fields.split_ascii_whitespace().nth(22 - 3).and_then(|field| field.parse().ok());
    field.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "/proc/PID/stat has no start time"))
}

const HOLDER_FILE: &str = "holder";
const NOTE_BYTES_MAX: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_names_its_process_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(LockHolder::read(dir.path()).unwrap(), None);
        let held = LockHolder::record(dir.path()).unwrap();
        let read = LockHolder::read(dir.path()).unwrap().unwrap();
        assert!(read.is_alive() && read.is_self());
        assert_eq!(read.pid(), std::process::id());
        assert!(read.held_for().unwrap() < Duration::from_secs(60));
        drop(read);
        assert!(LockHolder::read(dir.path()).unwrap().is_some(), "a reader took the note away");
        drop(held);
        assert_eq!(LockHolder::read(dir.path()).unwrap(), None);
    }

    #[test]
    fn on_a_full_disk_there_is_no_note_and_no_error() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(HOLDER_FILE), "1 1\n").unwrap();
        let held = LockHolder::record_by(dir.path(), |_, _| Err(io::ErrorKind::StorageFull.into())).unwrap();
        assert_eq!(LockHolder::read(dir.path()).unwrap(), None, "the old note names another process");
        drop(held);
        // Now there is room again.
        let held = LockHolder::record(dir.path()).unwrap();
        assert!(LockHolder::read(dir.path()).unwrap().unwrap().is_self());
        drop(held);
    }

    #[test]
    fn a_process_id_that_is_used_again_does_not_name_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let pid = std::process::id();
        let started = start_time(pid).unwrap();
        std::fs::write(dir.path().join(HOLDER_FILE), format!("{pid} {}\n", started + 1)).unwrap();
        let read = LockHolder::read(dir.path()).unwrap().unwrap();
        assert!(!read.is_alive() && !read.is_self());
    }

    #[test]
    fn a_process_that_has_ended_is_not_alive() {
        let mut child = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let holder = LockHolder { pid: child.id(), started: start_time(child.id()).unwrap(), noted: None, note: None };
        assert!(holder.is_alive() && !holder.is_self());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!holder.is_alive());
    }

    #[test]
    fn damaged_notes_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        for text in
            ["", "\n", "12 34", "12\n", "0 34\n", "-1 34\n", "4294967295 1\n", "12 34 56\n", "a b\n", "12  34\n"]
        {
            std::fs::write(dir.path().join(HOLDER_FILE), text).unwrap();
            assert_eq!(LockHolder::read(dir.path()).unwrap(), None, "{text:?}");
        }
    }
}
