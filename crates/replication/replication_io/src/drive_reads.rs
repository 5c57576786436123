//! Reads that show whether the drive under a copy works, whatever they deliver.
//!
//! A read that judges a drive bypasses the kernel's cache. Even so, a hole needs no drive, and btrfs takes a small file from memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::SeekFrom;

use block_io::buffer::{BUFFER_ALIGN, Scratch};
use block_io::uring;
use disk_format::sums::files_of_sectors_and_sums;
use disk_format::{DATA_FILE, SUPERBLOCK_FILE, VIEW_RECORD_FILE, open_without_access_time};

/// Waits until the drive of the copy in `dir` has answered a read, with whatever result.
///
/// Call it before anything else touches the drive. A thread that hangs in another call keeps its process from entering the
/// sandbox and from ending, and one that waits for an `io_uring` does not.
pub(crate) fn await_read(dir: &Path) {
    let Ok(superblock) = Block::at(&dir.join(SUPERBLOCK_FILE), 0) else { return };
    superblock.await_read();
    if let Some(block) = stored_blocks(dir).next() {
        block.await_read();
    }
}

/// Waits as [`await_read`] does, until the records of the copy in `dir` are in the kernel's cache or have failed to get there.
pub(crate) fn await_records(dir: &Path) {
    for name in [SUPERBLOCK_FILE, VIEW_RECORD_FILE] {
        if let Ok(file) = open_without_access_time(&dir.join(name), 0) {
            Block { file, offset: 0 }.await_read();
        }
    }
}

/// Whether the drive of the copy in `dir` delivers the superblock, and the oldest sectors at `offset`.
pub fn can_read(dir: &Path, offset: u64) -> bool {
    let can_read_block = |name, offset| match Block::at(&dir.join(name), offset) {
        Ok(block) => !block.is_unreadable(),
        // The file system has no direct I/O.
        Err(error) => error.raw_os_error() == Some(libc::EINVAL),
    };
    can_read_block(SUPERBLOCK_FILE, 0) && can_read_block(DATA_FILE, offset)
}

/// Whether the drive of the copy in `dir` fails reads in general, and not only at a bad sector.
pub fn reads_nothing(dir: &Path) -> bool {
    let records = [SUPERBLOCK_FILE, VIEW_RECORD_FILE].into_iter().flat_map(|name| Block::at(&dir.join(name), 0));
    if are_several_and_unreadable(records) {
        return true;
    }
    match Block::write_new(dir) {
        Ok(block) => block.is_unreadable(),
        // The drive may be full.
        Err(_) => are_several_and_unreadable(stored_blocks(dir)),
    }
}

fn are_several_and_unreadable(blocks: impl Iterator<Item = Block>) -> bool {
    let mut count = 0;
    for block in blocks {
        if !block.is_unreadable() {
            return false;
        }
        count += 1;
    }
    count > 1
}

/// The first block that is no hole, of each file with sectors or checksums.
fn stored_blocks(dir: &Path) -> impl Iterator<Item = Block> {
    files_of_sectors_and_sums(dir).unwrap_or_default().into_iter().flat_map(|path| Block::first_stored(&path))
}

/// One block of an open file.
struct Block {
    file: File,
    offset: u64,
}

impl Block {
    fn at(path: &Path, offset: u64) -> io::Result<Block> {
        let file = open_without_access_time(path, libc::O_DIRECT)?;
        Ok(Block { file, offset: offset - offset % BUFFER_ALIGN as u64 })
    }

    fn first_stored(path: &Path) -> io::Result<Block> {
        let offset = rustix::fs::seek(File::open(path)?, SeekFrom::Data(0))?;
        Block::at(path, offset)
    }

    /// Writes a block to a file without a name.
    fn write_new(dir: &Path) -> io::Result<Block> {
        let file = File::options().read(true).write(true).custom_flags(libc::O_TMPFILE | libc::O_DIRECT).open(dir)?;
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes(BUFFER_ALIGN);
        bytes.fill(1);
        file.write_all_at(bytes, 0)?;
        Ok(Block { file, offset: 0 })
    }

    fn await_read(&self) {
        if uring::await_block(&self.file, self.offset).is_err() {
            let _ = self.read();
        }
    }

    fn is_unreadable(&self) -> bool {
        self.read().is_err_and(|error| is_fault_of_drive(&error))
    }

    fn read(&self) -> io::Result<usize> {
        self.file.read_at(Scratch::default().bytes(BUFFER_ALIGN), self.offset)
    }
}

/// Linux has many errors for a drive, such as `ENODATA` for a medium error, and few others for a read.
fn is_fault_of_drive(error: &io::Error) -> bool {
    !matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOMEM | libc::EINTR | libc::EAGAIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_drive_changes_no_access_time() {
        let dir = tempfile::tempdir().unwrap();
        let file = File::create(dir.path().join(SUPERBLOCK_FILE)).unwrap();
        file.write_all_at(b"{}", 0).unwrap();
        file.set_times(std::fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH)).unwrap();
        await_read(dir.path());
        await_records(dir.path());
        assert_eq!(file.metadata().unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
    }

    #[test]
    fn any_error_counts_but_one_bad_block_is_no_fault_of_the_drive() {
        let sound = || Block { file: File::open("/dev/zero").unwrap(), offset: 0 };
        // A read of a folder fails with an error that is not `EIO`.
        let bad = || Block { file: File::open("/").unwrap(), offset: 0 };
        assert!(are_several_and_unreadable([bad(), bad()].into_iter()));
        assert!(!are_several_and_unreadable([bad()].into_iter()));
        assert!(!are_several_and_unreadable([bad(), bad(), sound()].into_iter()));
    }
}
