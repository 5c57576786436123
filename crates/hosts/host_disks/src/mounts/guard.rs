//! Makes the [mount point](block_device::mount_point) of each wanted mount immutable, until its line leaves `/etc/fstab`.
//!
//! The flag outlasts a reboot, so it also covers the time before the first mount. A list says which folders got the
//! flag from sealblk. No other folder loses it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{MountKind, WantedMount, wanted};
use crate::Root;
use block_device::mount_point::MountPoint;
use process::durable::replace;

/// The guard of one host's mount points.
pub struct Guard {
    root: Root,
    /// The folders that need no further look.
    guarded: BTreeSet<PathBuf>,
    /// The folders of which the log has told that they cannot be changed.
    failed: BTreeSet<PathBuf>,
}

impl Guard {
    pub fn new(root: Root) -> Guard {
        Guard { root, guarded: BTreeSet::new(), failed: BTreeSet::new() }
    }

    /// Brings the folders in line with `/etc/fstab`.
    pub fn update(&mut self) -> io::Result<()> {
        let mounts = wanted(&self.root)?;
        let wanted: BTreeSet<PathBuf> = mounts.iter().map(|mount| mount.dir.clone()).collect();
        self.guarded.retain(|dir| wanted.contains(dir));
        for mount in &mounts {
            if self.guarded.contains(&mount.dir) || !has_folder_to_guard(mount, &mounts) {
                continue;
            }
            let dir = mount.dir.clone();
            match self.lock(&dir) {
                Ok(()) => _ = self.guarded.insert(dir),
                Err(error) => self.warn(dir, "takes unencrypted files while its disk is not mounted", &error),
            }
        }
        for dir in &self.read_list()? - &wanted {
            if let Err(error) = self.unlock(&dir) {
                self.warn(dir, "stays immutable", &error);
            }
        }
        Ok(())
    }

    fn lock(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        let point = MountPoint::open(dir)?;
        if point.is_immutable()? {
            return Ok(());
        }
        let mut list = self.read_list()?;
        if list.insert(dir.to_owned()) {
            self.write_list(&list)?;
        }
        point.set_immutable(true)?;
        log::info!("{} takes no files while its disk is not mounted", dir.display());
        Ok(())
    }

    fn unlock(&self, dir: &Path) -> io::Result<()> {
        match MountPoint::open(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            point => point?.set_immutable(false)?,
        }
        let mut list = self.read_list()?;
        list.remove(dir);
        self.write_list(&list)
    }

    fn read_list(&self) -> io::Result<BTreeSet<PathBuf>> {
        match fs::read(self.root.mounts_state().join(LIST)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            content => Ok(serde_json::from_slice(&content?)?),
        }
    }

    fn write_list(&self, list: &BTreeSet<PathBuf>) -> io::Result<()> {
        replace(&self.root.mounts_state(), LIST, &serde_json::to_vec(list)?).map_err(io::Error::other)
    }

    fn warn(&mut self, dir: PathBuf, consequence: &str, error: &io::Error) {
        if !self.failed.contains(&dir) {
            log::warn!("{} {consequence}: {error}", dir.display());
        }
        self.failed.insert(dir);
    }
}

/// An entry in the folder below a mount, on the host's own drive. It takes plain text while the disk is not mounted.
pub struct Exposed {
    pub disk: String,
    pub mount_point: PathBuf,
    pub entry: String,
}

/// Finds the mount points whose own folders are not empty. Only root can look below a mount.
pub fn exposed(root: &Root) -> io::Result<Vec<Exposed>> {
    let mounts = wanted(root)?;
    let mut found = Vec::new();
    for mount in mounts.iter().filter(|mount| !is_inner(mount, &mounts)) {
        if let Ok(Some(entry)) = MountPoint::open(&mount.dir).and_then(|point| point.some_entry()) {
            found.push(Exposed { disk: mount.disk.clone(), mount_point: mount.dir.clone(), entry });
        }
    }
    Ok(found)
}

fn is_inner(mount: &WantedMount, all: &[WantedMount]) -> bool {
    all.iter().any(|outer| outer.dir != mount.dir && mount.dir.starts_with(&outer.dir))
}

/// Whether the folder of a mount exists, or may be made. A bind mount may be of a file, and the folder of a mount
/// inside another one belongs on the outer disk.
fn has_folder_to_guard(mount: &WantedMount, all: &[WantedMount]) -> bool {
    if is_inner(mount, all) || mount.kind == MountKind::Bind { mount.dir.is_dir() } else { true }
}

const LIST: &str = "immutable.json";
