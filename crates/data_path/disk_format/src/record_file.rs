//! Reads and atomically replaces the records `volume.json` and `view.json`, even on a full disk.
//!
//! A record is normally replaced by a new file. If there is no space for one, the content goes into the record's
//! **spare**, a preallocated file beside it, and the two files exchange their names. The old record becomes the next
//! spare. So this never needs a new block, and frees none that another program could take.
//!
//! Between two replacements the spare has the same content as the record, and stands in for a damaged record. A crash or
//! a release up to 0.8.0 can leave an outdated spare, so each kind of record has its own test of the spare.
//!
//! Invariant: the spare is written only when its name is durable, so a crash leaves either the old record or the new
//! one, intact.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;

use super::layers::is_unreadable;
use super::reserve::{Reserve, RoomError, Share, allocate};
use super::{checksum, damage_notes, give_to_owner};
use process::durable::{Access, OWNER_ONLY, ReplaceError, replace_with, sync_folder};

/// Opens a file for reading, with these further flags. A new access time would wait for a hung drive, even in a read from the
/// cache or by an `io_uring`.
pub fn open_without_access_time(path: &Path, flags: i32) -> io::Result<File> {
    let open = |flags| File::options().read(true).custom_flags(flags).open(path);
    match open(flags | libc::O_NOATIME) {
        // Only root and the file's owner may use that flag.
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => open(flags),
        opened => opened,
    }
}

/// A file with a [checksum] in the folder of a copy.
pub(crate) struct RecordFile<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) name: &'static str,
    /// The length of the longest content.
    pub(crate) bytes_max: usize,
    /// Whether the other files of the folder show that a spare with this content is up to date.
    pub(crate) is_current: fn(&Path, &[u8]) -> bool,
}

impl RecordFile<'_> {
    /// Reads the record, up to one byte more than `bytes_max`, or the spare that stands in for it. Needs no lock.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let read = self.read_record();
        self.stand_in(&read).map_or(read, Ok)
    }

    pub(crate) fn relies_on_spare(&self) -> bool {
        self.stand_in(&self.read_record()).is_some()
    }

    /// Gives a damaged record the content of its spare, and notes the damage. Needs no lock: the damaged file is written in
    /// place, so a replacement that comes between stays in force.
    pub(crate) fn restore(&self) -> io::Result<()> {
        if !self.relies_on_spare() {
            return Ok(());
        }
        let path = self.path();
        let file = File::options().write(true).custom_flags(libc::O_NOFOLLOW).open(&path)?;
        File::open(self.spare_path())?.sync_all()?;
        let Some(content) = self.stand_in(&self.read_record()) else { return Ok(()) };
        file.write_all_at(&content, 0)?;
        file.set_len(content.len() as u64)?;
        file.sync_all()?;
        log::warn!("{} was damaged, and is restored from its spare", path.display());
        damage_notes::note_file(self.dir, &path);
        Ok(())
    }

    /// The content of the spare, if the record that was `read` is damaged and the spare is up to date. A missing record may
    /// have been deleted on purpose.
    fn stand_in(&self, read: &io::Result<Vec<u8>>) -> Option<Vec<u8>> {
        let damaged = match read {
            Ok(content) if checksum::verify(content).is_err() => content.as_slice(),
            Err(error) if is_unreadable(error) => &[],
            _ => return None,
        };
        let spare = self.read_spare()?;
        (checksum::is_damaged_form(damaged, &spare) || (self.is_current)(self.dir, &spare)).then_some(spare)
    }

    /// Reads the record itself, and retries if that races with a replacement.
    fn read_record(&self) -> io::Result<Vec<u8>> {
        let path = self.path();
        let mut content = Vec::new();
        for _ in 0..READS_MAX {
            let file = open_without_access_time(&path, 0)?;
            content.clear();
            (&file).take(self.bytes_max as u64 + 1).read_to_end(&mut content)?;
            // The file may have become the spare meanwhile, and have been written again.
            let is_in_force = file.metadata()?.ino() == path.metadata()?.ino();
            if is_in_force && checksum::verify(&content).is_ok() {
                break;
            }
        }
        Ok(content)
    }

    /// Durably replaces the record. The caller must hold the locks of the copy.
    pub(crate) fn replace(&self, content: &[u8]) -> Result<(), ReplaceError> {
        match self.replace_by_new_file(content) {
            Err(ReplaceError::Untouched { source, .. }) if source.lacks_room() => self.replace_by_spare(content)?,
            replaced => replaced?,
        }
        self.copy_to_spare(content);
        Ok(())
    }

    /// Gives the spare the content of the record, if that is intact. The caller must hold the locks of the copy.
    pub(crate) fn refresh_spare(&self) {
        let Some(content) = self.read().ok().filter(|content| checksum::verify(content).is_ok()) else { return };
        // An earlier process may have ended in the middle of an exchange.
        if self.read_spare().as_ref() != Some(&content) && sync_folder(self.dir).is_ok() {
            self.copy_to_spare(&content);
        }
    }

    /// The content of the spare, if that is an intact record.
    pub(crate) fn read_spare(&self) -> Option<Vec<u8>> {
        // A named pipe would wait for its writer.
        let path = Some(self.spare_path()).filter(|path| path.is_file())?;
        let mut content = Vec::new();
        File::open(path).ok()?.take(self.bytes_max as u64).read_to_end(&mut content).ok()?;
        checksum::verify(&content).is_ok().then_some(content)
    }

    /// Creates and allocates the spare, unless it exists.
    pub(crate) fn keep_spare(&self) -> io::Result<()> {
        let spare = self.open_spare()?;
        match allocate(&spare, self.bytes_max as u64) {
            // The spare is a former record, and has the blocks for one of that length.
            Err(error) if error.lacks_room() && spare.metadata()?.blocks() > 0 => Ok(()),
            allocated => allocated,
        }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join(self.name)
    }

    pub(crate) fn spare_path(&self) -> PathBuf {
        self.dir.join(format!("{}{SPARE_SUFFIX}", self.name))
    }

    fn replace_by_new_file(&self, content: &[u8]) -> Result<(), ReplaceError> {
        replace_with(self.dir, self.name, Access::PRIVATE, |file| {
            give_to_owner(self.dir, file);
            // It may become the spare, and then has to take a record that is a little longer.
            allocate(file, (content.len() + GROWTH_BYTES) as u64)?;
            file.write_all(content)
        })
    }

    fn replace_by_spare(&self, content: &[u8]) -> Result<(), ReplaceError> {
        let written = Reserve::of(self.dir).lend(Share::All, || self.write_spare(content));
        written.map_err(|source| ReplaceError::Untouched { path: self.spare_path(), source })?;
        self.exchange().map_err(|source| ReplaceError::Uncertain { path: self.path(), source })
    }

    fn write_spare(&self, content: &[u8]) -> io::Result<()> {
        // An earlier process may have ended in the middle of an exchange.
        sync_folder(self.dir)?;
        self.fill_spare(content)?.sync_all()
    }

    /// Writes the spare, whose name must be durable, without a sync. The record is whole without it.
    fn copy_to_spare(&self, content: &[u8]) {
        if let Err(error) = self.fill_spare(content) {
            log::debug!("{}: cannot write it: {error}", self.spare_path().display());
        }
    }

    fn fill_spare(&self, content: &[u8]) -> io::Result<File> {
        let spare = self.open_spare()?;
        spare.write_all_at(content, 0)?;
        let is_shorter = (content.len() as u64) < spare.metadata()?.len();
        if is_shorter {
            spare.set_len(content.len() as u64)?;
        }
        // Shortening a file frees the blocks behind its end. The record is whole without them.
        let _ = allocate(&spare, (content.len() + GROWTH_BYTES) as u64);
        Ok(spare)
    }

    #[expect(clippy::disallowed_methods, reason = "exchanges two names")]
    fn exchange(&self) -> io::Result<()> {
        match rustix::fs::renameat_with(CWD, self.spare_path(), CWD, self.path(), RenameFlags::EXCHANGE) {
            // There is no record yet, or the file system cannot exchange names.
            Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
                fs::rename(self.spare_path(), self.path())?;
            }
            exchanged => exchanged?,
        }
        sync_folder(self.dir)
    }

    fn open_spare(&self) -> io::Result<File> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
        let spare = options.open(self.spare_path())?;
        give_to_owner(self.dir, &spare);
        Ok(spare)
    }
}

pub(crate) const SPARE_SUFFIX: &str = ".spare";
/// How much a record can grow without needing a new block.
const GROWTH_BYTES: usize = 4096;
/// How often a record is read before it counts as damaged.
const READS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn record(dir: &Path) -> RecordFile<'_> {
        RecordFile { dir, name: "record", bytes_max: 8192, is_current: |_, _| false }
    }

    fn content(number: usize) -> Vec<u8> {
        checksum::append(vec![b'a' + (number % 26) as u8; number * 997 % 8000])
    }

    #[test]
    fn spare_and_record_take_turns_without_a_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let record = record(dir.path());
        record.replace(&content(0)).unwrap();
        record.keep_spare().unwrap();
        let inodes = || [record.path(), record.spare_path()].map(|path| path.metadata().unwrap().ino());
        for number in 1..12 {
            let [in_force, spare] = inodes();
            record.replace_by_spare(&content(number)).unwrap();
            assert_eq!(fs::read(record.path()).unwrap(), content(number));
            assert_eq!(inodes(), [spare, in_force]);
        }
    }

    #[test]
    fn reader_never_sees_a_spare_that_is_being_written() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let record = record(dir.path());
        record.replace(&content(0)).unwrap();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (1..3000).for_each(|number| record.replace_by_spare(&content(number)).unwrap());
                is_done.store(true, Ordering::Release);
            });
            while !is_done.load(Ordering::Acquire) {
                assert_eq!(checksum::verify(&record.read().unwrap()), Ok(()));
            }
        });
    }
}
