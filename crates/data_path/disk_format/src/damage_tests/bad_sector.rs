//! A sector that the drive cannot read until it is written again, for the files that this thread uses.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A range of one file.
#[derive(Clone, Copy)]
struct BadRange {
    inode: u64,
    offset: u64,
    len: u64,
}

thread_local! {
    static BAD: Cell<Option<BadRange>> = const { Cell::new(None) };
}

pub(super) fn set(path: &Path, offset: u64, len: u64) {
    BAD.set(Some(BadRange { inode: path.metadata().unwrap().ino(), offset, len }));
}

/// Makes the sector readable, and returns whether it was still bad.
pub(super) fn take() -> bool {
    BAD.take().is_some()
}

/// Fails if a read touches the sector.
pub(crate) fn read(file: &File, offset: u64, len: usize) -> io::Result<()> {
    match in_file(file) {
        Some(bad) if offset < bad.offset + bad.len && bad.offset < offset + len as u64 => {
            Err(io::Error::from_raw_os_error(libc::EIO))
        }
        _ => Ok(()),
    }
}

/// Heals the sector if a write covers all of it.
pub(crate) fn write(file: &File, offset: u64, len: usize) {
    if in_file(file).is_some_and(|bad| offset <= bad.offset && bad.offset + bad.len <= offset + len as u64) {
        BAD.set(None);
    }
}

fn in_file(file: &File) -> Option<BadRange> {
    BAD.get().filter(|bad| file.metadata().unwrap().ino() == bad.inode)
}
