//! Finds and opens the file systems on a block device, in whichever mount namespace they are mounted.
//!
//! The name by which a device was mounted says little: it may be a link, or a device file in a container. So the
//! search goes by device numbers.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dev, Mode, OFlags, StatxFlags};

use crate::loop_device::LoopDevice;
use crate::mounts::{self, Mounted};
use crate::users;

/// A mounted file system.
pub(super) struct FileSystem {
    /// The mount point, as its namespace names it.
    pub dir: PathBuf,
    /// A folder of the file system. An error if all its mounts are covered by others, or cannot be opened.
    pub folder: io::Result<File>,
}

/// Opens each file system on the device, on its partitions, and on the devices that are built on these, once.
pub(super) fn open_all(device: LoopDevice) -> Vec<FileSystem> {
    let numbers = device.numbers();
    let mut found: BTreeMap<Dev, FileSystem> = BTreeMap::new();
    for process in one_process_of_each_namespace() {
        let Ok(table) = mounts::of_process(&process) else { continue };
        for mounted in table.iter().filter(|mounted| mounted.is_on(&numbers)) {
            if !is_open(&found, mounted.device) {
                found.insert(mounted.device, FileSystem { dir: mounted.dir.clone(), folder: open(&process, mounted) });
            }
        }
        if numbers.iter().all(|&number| is_open(&found, number)) {
            break;
        }
    }
    found.into_values().collect()
}

fn is_open(found: &BTreeMap<Dev, FileSystem>, device: Dev) -> bool {
    found.get(&device).is_some_and(|file_system| file_system.folder.is_ok())
}

/// The folders in `/proc` of this process, and of one process of each other mount namespace.
fn one_process_of_each_namespace() -> impl Iterator<Item = PathBuf> {
    let others = users::processes().map(|process| process.folder());
    let all = [PathBuf::from("/proc/self")].into_iter().chain(others);
    let mut seen = HashSet::new();
    all.filter(move |process| match fs::metadata(process.join("ns/mnt")) {
        Ok(namespace) => seen.insert(namespace.ino()),
        Err(_) => false,
    })
}

/// Opens a mount point of a process. The path may lead to another file system by now, which must not be frozen.
fn open(process: &Path, mounted: &Mounted) -> io::Result<File> {
    let path = process.join("root").join(mounted.dir.strip_prefix("/").unwrap_or(&mounted.dir));
    let folder = rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let opened = rustix::fs::statx(&folder, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?;
    if opened.stx_mnt_id != mounted.id {
        return Err(io::Error::other("another mount covers it"));
    }
    Ok(folder.into())
}
