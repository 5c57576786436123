//! Changes the [links](disk_format::node_root) in the root, which say on which drive each copy is.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use uuid::Uuid;

use disk_format::node_root::{self, RootLink, copy_dir, drive_link};
use model::DriveId;
use process::durable::sync_folder;
use process::locks::lock;
use process::sandbox::helper::{self, Linker};

/// The links of one root.
pub struct Links {
    root: PathBuf,
    editing: Mutex<()>,
    is_stopped: AtomicBool,
}

/// The sole right to change links. All drives share it, so its holder touches nothing but the root.
pub struct LinkEditor<'a> {
    root: &'a Path,
    _alone: MutexGuard<'a, ()>,
}

impl Links {
    pub fn new(root: &Path) -> Links {
        Links { root: root.to_owned(), editing: Mutex::default(), is_stopped: AtomicBool::new(false) }
    }

    /// The drive that has the copy of a volume, or the root if the node has none.
    pub fn drive_of(&self, volume: Uuid) -> DriveId {
        node_root::drive_of(&copy_dir(&self.root, volume))
    }

    /// The drive that has the copy of a volume, if the node has one.
    pub fn find(&self, volume: Uuid) -> Option<DriveId> {
        copy_dir(&self.root, volume).symlink_metadata().ok().map(|_| self.drive_of(volume))
    }

    /// Waits for the right to change links. Fails once the replica stops.
    pub fn edit(&self) -> io::Result<LinkEditor<'_>> {
        let alone = lock(&self.editing);
        if self.is_stopped() {
            return Err(io::Error::from_raw_os_error(libc::ESHUTDOWN));
        }
        Ok(LinkEditor { root: &self.root, _alone: alone })
    }

    /// Ends all changes. A thread that a drive has held up must not change the links of the next replica.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }
}

impl LinkEditor<'_> {
    pub fn make(&self, link: &RootLink) -> io::Result<()> {
        helper::link(&serde_json::to_vec(link)?).unwrap_or_else(|| link.make(self.root))
    }

    /// Removes the link of a copy, if it leads to this drive.
    pub fn unlink_copy(&self, volume: Uuid, drive: DriveId) -> io::Result<()> {
        let link = copy_dir(self.root, volume);
        if drive.is_root() || node_root::drive_of(&link) != drive {
            return Ok(());
        }
        fs::remove_file(link)?;
        sync_folder(self.root)
    }

    pub fn unlink_drive(&self, drive: DriveId) -> io::Result<()> {
        fs::remove_file(drive_link(self.root, drive))
    }
}

/// The function by which the [`helper`] makes the links of the replica in `root`, whose sandbox allows none.
pub fn linker(root: PathBuf) -> Linker {
    Box::new(move |description| serde_json::from_slice::<RootLink>(description)?.make(&root))
}
