//! Sets space aside for etcd, which may share its drive with thin disks that fill it.
//!
//! etcd allocates its log in advance, but its database is a sparse file. So the database gets its blocks in advance, too. A
//! **reserve** is freed when etcd has failed on a full drive, as a start allocates a part of the log anew.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, OFlags, fallocate, statvfs};

use process::durable::OWNER_ONLY;

/// Allocates what is missing of the database and of the reserve, beside etcd's folder `data`.
pub(crate) fn set_aside(data: &Path) -> io::Result<()> {
    // The folder belongs to the user of etcd.
    let open = |path: &Path, may_create| {
        File::options()
            .write(true)
            .create(may_create)
            .mode(OWNER_ONLY)
            .custom_flags(OFlags::NOFOLLOW.bits() as i32)
            .open(path)
    };
    let database = open(&data.join("member/snap/db"), false)?;
    let allocated = allocate(&database, database.metadata()?.len() + GROWTH_BYTES);
    if free_bytes(data) > 2 * RESERVE_BYTES {
        fill(&open(&reserve(data), true)?, RESERVE_BYTES)?;
    }
    allocated
}

/// Whether the drive has too little room for a start of etcd.
pub(crate) fn is_short(data: &Path) -> bool {
    free_bytes(data) < RESERVE_BYTES
}

pub(crate) fn free_reserve(data: &Path) {
    // There may be none.
    let _ = fs::remove_file(reserve(data));
}

/// Gives a file the blocks for so many bytes. Its length and its content stay.
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    if file.metadata()?.blocks() * 512 < bytes {
        fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)?;
    }
    Ok(())
}

/// Makes a file so long, with random bytes. ZFS allocates nothing in advance, and compresses zeros away.
fn fill(mut file: &File, bytes: u64) -> io::Result<()> {
    let length = file.seek(SeekFrom::End(0))?;
    if length < bytes {
        io::copy(&mut File::open("/dev/urandom")?.take(bytes - length), &mut file)?;
    }
    Ok(())
}

fn free_bytes(dir: &Path) -> u64 {
    statvfs(dir).map_or(u64::MAX, |space| space.f_bavail.saturating_mul(space.f_frsize))
}

fn reserve(data: &Path) -> PathBuf {
    data.with_extension("reserve")
}

/// etcd enlarges its database by 16 MiB at a time.
const GROWTH_BYTES: u64 = 32 << 20;
/// A part of etcd's log has 64 MB.
const RESERVE_BYTES: u64 = 80 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_has_content_that_no_file_system_can_leave_out() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("sealblk");
        fs::create_dir_all(data.join("member/snap")).unwrap();
        fs::write(data.join("member/snap/db"), b"").unwrap();
        // An earlier release has left an empty file.
        fs::write(reserve(&data), b"").unwrap();

        set_aside(&data).unwrap();

        let content = fs::read(reserve(&data)).unwrap();
        assert_eq!(content.len() as u64, RESERVE_BYTES);
        assert!(content.chunks(4096).all(|block| block[..32] != block[32..64]));
    }
}
